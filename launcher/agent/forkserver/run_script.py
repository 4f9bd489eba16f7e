"""A program in a process that was forked with libraries loaded: it sees what `python -u script.py` would see.

    become()       environment, folder, arguments, random numbers: what a process begins with
    run_to_exit()  the program as __main__, then all of the interpreter's end that a program can observe:
                   threads joined, exit handlers, streams flushed, objects destroyed and so their files written

Only the end of what was loaded before the program is left out: with torch it takes half a second, and nobody sees it.
What still differs from a fresh process is listed in docs/reference/torchrun-compatibility.md. Not here: who forks,
and who tells what to run.
"""

from __future__ import annotations

import atexit
import builtins
import contextlib
import ctypes
import gc
import importlib.machinery
import io
import json
import os
import pkgutil
import random
import runpy
import signal
import struct
import sys
import threading
import types
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, NoReturn

from holdfast.proto import env

HEADER: Final = struct.Struct("!I")
UNFLUSHED: Final = 120  # the interpreter's exit code if a standard stream cannot be flushed


# ---- the beginning ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Assignment:
    """What a standby is to become. `argv` starts with the script or the module's name."""

    environment: dict[str, str]
    argv: list[str]
    is_module: bool
    cwd: str

    def encode(self) -> bytes:
        """As it goes over the standby's socket."""
        body = json.dumps([self.environment, self.argv, self.is_module, self.cwd]).encode()
        return HEADER.pack(len(body)) + body

    @staticmethod
    def decode(body: bytes) -> Assignment:
        """Inverse of encode, without the length."""
        return Assignment(*json.loads(body))


def become(assignment: Assignment) -> Callable[[], object]:
    """Turn this process into what `python -u script.py` would be. Returns the program, not yet begun."""
    argv, cwd = assignment.argv, assignment.cwd
    os.environ.clear()
    os.environ.update({**assignment.environment, env.PRELOADED: str(len(sys.modules))})
    os.chdir(cwd)
    sys.argv = list(argv)
    sys.orig_argv = [sys.executable, "-u", *(["-m"] if assignment.is_module else []), *argv]
    for folder in [folder for folder, finder in sys.path_importer_cache.items() if finder is None]:
        del sys.path_importer_cache[folder]  # was not there when the libraries were loaded, and may be now
    _forget_what_imports_drew()
    if assignment.is_module:
        _put_first_on_path(cwd)
        return lambda: _run_module(argv[0])
    path = os.path.join(cwd, argv[0])
    if pkgutil.get_importer(path) is not None:  # a folder or an archive
        sys.path.insert(0, path)  # even with safe_path
        return lambda: _run_module("__main__")
    _put_first_on_path(os.path.dirname(os.path.realpath(path)))
    return lambda: _run_script(path)


def _forget_what_imports_drew() -> None:
    """Random numbers, and what else an import takes from its process: all forks would share it.

    A rank that starts again draws what it drew at first: a script that seeds nothing divides its data as it did then.
    Of torch's generators only the one of the processor exists yet.
    """
    loaded: dict[str, Any] = sys.modules
    who = [os.environ.get(name, "") for name in (env.JOB, "RANK")]
    chance = random.Random(" ".join(who) if all(who) else None)
    random.seed(chance.getrandbits(64))
    if "numpy.random" in loaded:
        loaded["numpy.random"].seed(chance.getrandbits(32))
    if "torch" in loaded:
        loaded["torch"].default_generator.manual_seed(chance.getrandbits(63))
    if "tempfile" in loaded:
        loaded["tempfile"].tempdir = None
    if "multiprocessing.process" in loaded:
        process = loaded["multiprocessing.process"]
        process.current_process().authkey = os.urandom(32)
        process.ORIGINAL_DIR = os.getcwd()


def _put_first_on_path(folder: str) -> None:
    if not sys.flags.safe_path:
        sys.path.insert(0, folder)


def _new_main() -> types.ModuleType:
    # A real __main__ module, unlike runpy's temporary one: what the program defines can be pickled by name and
    # stays alive for its threads and exit handlers.
    main = types.ModuleType("__main__")
    main.__dict__.update(__annotations__={}, __builtins__=builtins)
    sys.modules["__main__"] = main
    if "__mp_main__" in sys.modules:  # multiprocessing's name for the same, set when it was imported
        sys.modules["__mp_main__"] = main
    return main


def _run_script(path: str) -> None:
    if path.endswith(".pyc"):
        runpy.run_path(path, run_name="__main__")
        return
    names = _new_main().__dict__
    names.update(__file__=path, __cached__=None, __loader__=importlib.machinery.SourceFileLoader("__main__", path))
    with io.open_code(path) as file:
        code = compile(file.read(), path, "exec", dont_inherit=True)
    exec(code, names)


def _run_module(name: str) -> None:
    _new_main()
    run: Any = runpy
    run._run_module_as_main(name, alter_argv=name != "__main__")  # what the interpreter itself calls


# ---- the end ---------------------------------------------------------------------------------------------


def run_to_exit(program: Callable[[], object]) -> NoReturn:
    """Run the program and end this process as the interpreter would."""
    loaded = frozenset(sys.modules) - {"__main__", "__mp_main__"}
    code, interrupted = 0, False
    try:
        program()
    except SystemExit as error:
        code = _exit_code(error)
    except BaseException as error:
        interrupted = isinstance(error, KeyboardInterrupt)
        code = _show(error)
    code = _finish(loaded) or code
    if interrupted:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    os._exit(code)


def _exit_code(error: SystemExit) -> int:
    if error.code is None:
        return 0
    if isinstance(error.code, int):
        return error.code & 0xFF if abs(error.code) < 1 << 63 else 0xFF
    with contextlib.suppress(OSError, ValueError):
        print(error.code, file=sys.stderr)
    return 1


def _show(error: BaseException) -> int:
    """Print as the interpreter does, without our own frames. Returns the exit code."""
    trace = _outside(error.__traceback__)
    sys.last_type, sys.last_value, sys.last_traceback = type(error), error.with_traceback(trace), trace
    try:
        sys.excepthook(type(error), error, trace)
    except SystemExit as wanted:
        return _exit_code(wanted)
    except BaseException as another:
        another.__context__ = None
        for title, one in (("Error in sys.excepthook", another), ("\nOriginal exception was", error)):
            _say(f"{title}:", one)
    return 1


def _outside(trace: types.TracebackType | None) -> types.TracebackType | None:
    """The traceback from the first frame on that is not of this file."""
    while trace is not None and trace.tb_frame.f_code.co_filename == __file__:
        trace = trace.tb_next
    return trace


def _say(title: str, error: BaseException) -> None:
    """What nobody can catch any more."""
    with contextlib.suppress(OSError, ValueError, AttributeError):
        print(title, file=sys.stderr)
        trace = _outside(error.__traceback__)
        sys.__excepthook__(type(error), error.with_traceback(trace), trace)


def _finish(loaded: frozenset[str]) -> int:
    """All that the interpreter does at its end, but for the modules in `loaded`. Returns an exit code, 0: none."""
    code, hook = 0, sys.unraisablehook

    def without_us(told: Any) -> None:
        if not threading.current_thread().daemon:  # the interpreter would have stopped those
            hook(type(told)((told.exc_type, told.exc_value, _outside(told.exc_traceback), told.err_msg, told.object)))

    sys.unraisablehook = without_us
    internals: Any = threading
    for step in (internals._shutdown, atexit._run_exitfuncs):
        try:
            step()
        except BaseException as error:  # Ctrl-C while a thread is waited for, for one
            _say(f"Exception ignored in: {threading!r}", error)
    for stream in (sys.stdout, sys.stderr):
        try:
            if stream is not None and not stream.closed:
                stream.flush()
        except Exception as error:
            code = UNFLUSHED
            _say(f"Exception ignored in: {stream!r}", error)
    _destroy_objects(loaded)
    ctypes.CDLL(None).fflush(None)  # what libraries in C have printed
    return code


def _destroy_objects(loaded: frozenset[str]) -> None:
    """Let go of the program's modules, so that its objects end: files are written, `__del__` is called.

    The interpreter would have stopped daemon threads by now. Ours go on for these milliseconds: what they miss is not
    said, and modules that something still refers to keep their names.
    """
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    for name in ("last_type", "last_value", "last_traceback"):
        sys.__dict__.pop(name, None)
    sys.excepthook, threading.excepthook = sys.__excepthook__, lambda told: None
    gc.collect()  # orders objects from holders to held: a file's text is to end before the file below it
    modules = []
    for name in [name for name in list(sys.modules) if name not in loaded]:  # another thread may be importing
        with contextlib.suppress(TypeError):  # anything may stand there
            modules.append(weakref.ref(sys.modules[name]))
        sys.modules[name] = None  # type: ignore[assignment]
    gc.collect()
    if threading.active_count() == 1:
        for reference in reversed(modules):
            _clear(reference())
        gc.collect()
    _flush_files()


def _clear(module: object) -> None:
    """Unbind all names of a module that something still refers to, in the interpreter's order: `_x` first."""
    if not isinstance(module, types.ModuleType):
        return
    names = module.__dict__
    underscored = [name for name in names if name.startswith("_") and not name.startswith("__")]
    for name in (*underscored, *names):
        if name != "__builtins__":
            names[name] = None


def _flush_files() -> None:
    """Write what lies in buffers of files that something still holds. Text before the bytes below it."""
    left = [one for one in gc.get_objects() if issubclass(type(one), io.IOBase)]
    for kind in (io.TextIOWrapper, io.BufferedIOBase):
        for file in left:
            if issubclass(type(file), kind):
                with contextlib.suppress(OSError, ValueError):  # closed, or for reading only
                    file.flush()
