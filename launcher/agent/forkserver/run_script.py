"""Runs a program in this process, which may be a fork, so that it behaves as under `python -u script.py`.

    become()       sets the environment, working directory, arguments and RNG state that a process starts with
    run_to_exit()  runs the program as __main__, then every part of interpreter shutdown that a program can observe:
                   joining threads, exit handlers, flushing streams, destroying objects and thus writing their files

Only the teardown of preloaded modules is skipped. It takes half a second with torch and is not observable.
docs/guides/healthy-job.md and docs/reference/torchrun-compatibility.md list the remaining differences.
"""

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
from dataclasses import astuple, dataclass, field
from typing import Any, Final, NoReturn

from holdfast.proto import env
from holdfast.proto.rank_options import options_in
from holdfast.runtime.base.children.sitecustomize import watching
from holdfast.runtime.base.compat.import_hooks import after_import, is_importing
from holdfast.runtime.base.repeat import code as own_code
from holdfast.runtime.base.repeat import setup

from .early_children import watch_children
from .lazy_groups import connect_groups_lazily
from .own_store import allow_own_store
from .recorded_imports import repeat_effects

HEADER: Final = struct.Struct("!I")
STARTUP: Final = "holdfast.runtime.protect.frameworks.preparation"
IN_USE: Final = sys.stdlib_module_names | {"holdfast", "torch", "numpy", "grpc", "google"}
UNFLUSHED: Final = 120  # the interpreter's exit code if a standard stream cannot be flushed


# ---- start-up ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Assignment:
    """The program that a standby must run. `argv` starts with the script or the module's name."""

    environment: dict[str, str]
    argv: list[str]
    is_module: bool
    cwd: str
    cpus: list[int] = field(default_factory=list)  # to bind to; empty means any
    waits: bool = False  # as a warm standby, at protect(), for a second assignment

    def encode(self) -> bytes:
        """Encode for the standby's socket, with a length prefix."""
        body = json.dumps(astuple(self)).encode()
        return HEADER.pack(len(body)) + body

    @staticmethod
    def decode(body: bytes) -> Assignment:
        """Decode a message whose length prefix has been removed."""
        return Assignment(*json.loads(body))


def show(what: str) -> None:
    """Set the title that `ps` shows, cut to the length of the process's arguments. The environment is left intact."""
    try:
        from setproctitle import setproctitle
    except ImportError:
        return
    setproctitle(f"holdfast {what}")


def show_assignment(assignment: Assignment) -> None:
    """Show the rank and its program in `ps`."""
    role = "standby for rank" if assignment.waits else "rank"
    show(f"{role} {assignment.environment.get('RANK', '?')}: {' '.join(assignment.argv)}")


def become(assignment: Assignment, await_promotion: Callable[[], None] | None = None) -> Callable[[], object]:
    """Set this process up as `python -u script.py` would. Returns a function that runs the program.

    A warm standby calls `await_promotion` when the program reaches protect().
    """
    argv, cwd = assignment.argv, assignment.cwd
    os.environ.clear()
    os.environ.update({**assignment.environment, env.PRELOADED: str(len(sys.modules))})
    os.chdir(cwd)
    for thread in os.listdir("/proc/self/task") if assignment.cpus else ():
        with contextlib.suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread), assignment.cpus)
    sys.argv[:] = argv  # a preloaded module may hold the list
    sys.orig_argv = [sys.executable, "-u", *(["-m"] if assignment.is_module else []), *argv]
    for folder in [folder for folder, finder in sys.path_importer_cache.items() if finder is None]:
        del sys.path_importer_cache[folder]  # it did not exist when the libraries were loaded, but may now
    _reset_inherited_state()
    repeat_effects()
    own_code.program_begins()
    setup.begin(waits=assignment.waits)
    if env.AGENT in os.environ:
        watch_children()
        connect_groups_lazily()
        if env.SETUP_ALONE not in os.environ:
            allow_own_store()
    options = options_in(os.environ)
    if options.protect:
        os.environ.update(watching(os.environ))
    if options.protect or options.warm_standbys:
        after_import({"torch": lambda _: _start_runtime(await_promotion)})
    if assignment.is_module:
        _put_first_on_path(cwd)
        return lambda: _run_module(argv[0])
    path = os.path.join(cwd, argv[0])
    if pkgutil.get_importer(path) is not None:  # a folder or an archive
        sys.path.insert(0, path)  # even with safe_path
        return lambda: _run_module("__main__")
    _put_first_on_path(os.path.dirname(os.path.realpath(path)))
    return lambda: _run_script(path)


def _start_runtime(await_promotion: Callable[[], None] | None) -> None:
    """torch is imported. If a module that the runtime needs has imported it, that module must finish first."""
    needed = [name for name in list(sys.modules) if name.startswith(("holdfast.", "safetensors"))]
    waits_for = next(filter(is_importing, needed), "sys")
    after_import({waits_for: lambda _: importlib.import_module(STARTUP).before_script(await_promotion)})


def _reset_inherited_state() -> None:
    """Reset the RNG states and other per-process values from import time, which all forks would otherwise share.

    The seeds depend on the rank and on a number that the job has drawn at its start. A restarted rank therefore draws
    the same numbers, and a script that sets no seed splits its data as before. Of torch's generators, only the CPU one
    exists at this point. Recorded commands of earlier versions have only the job's name.
    """
    loaded: dict[str, Any] = sys.modules
    identity = [os.environ.get(env.SEED) or os.environ.get(env.JOB, ""), os.environ.get("RANK", "")]
    chance = random.Random(" ".join(identity) if all(identity) else None)
    random.seed(chance.getrandbits(64))
    numpy_seed = chance.getrandbits(32)
    torch_seed = chance.getrandbits(63)
    after_import({"numpy.random": lambda module: module.seed(numpy_seed)})
    after_import({"torch": lambda torch: torch.default_generator.manual_seed(torch_seed)})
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
    # Unlike runpy's temporary module, a real __main__ lets the program's definitions be pickled by name, and keeps them
    # alive for its threads and exit handlers.
    main = types.ModuleType("__main__")
    vars(main)["__builtins__"] = builtins
    sys.modules["__main__"] = main
    if "__mp_main__" in sys.modules:  # multiprocessing's alias, set when it was imported
        sys.modules["__mp_main__"] = main
    return main


def _run_script(path: str) -> None:
    if path.endswith(".pyc"):
        runpy.run_path(path, run_name="__main__")
        return
    names = _new_main().__dict__
    names.update(__file__=path, __cached__=None, __loader__=importlib.machinery.SourceFileLoader("__main__", path))
    with io.open_code(path) as file:
        source = file.read()
    own_code.note_script(path, source)
    exec(compile(source, path, "exec", dont_inherit=True), names)


def _run_module(name: str) -> None:
    _new_main()
    run: Any = runpy
    run._run_module_as_main(name, alter_argv=name != "__main__")  # what the interpreter itself calls


# ---- shutdown--------------------------------------------------------------------------------------------


def run_to_exit(program: Callable[[], object], *, is_fork: bool = True) -> NoReturn:
    """Run the program, then exit as the interpreter would. A fresh process without Holdfast's threads just exits."""
    loaded = frozenset(sys.modules) - {"__main__", "__mp_main__"}
    code, interrupted = 0, False
    after_import({"torch.nn.parallel.distributed": _order_ddp_destruction})
    try:
        _run_to_end(program)
        if options_in(os.environ).protect:
            importlib.import_module("torch")  # The runtime then reports if nothing was protected.
    except SystemExit as error:
        setup.ended_by(error)
        code = _exit_code(error)
    except BaseException as error:
        setup.ended_by(error)
        interrupted = isinstance(error, KeyboardInterrupt)
        code = _show(error)
    if not (is_fork or interrupted or setup.has_joined()):
        sys.exit(code)
    if not is_fork:  # Holdfast's threads still use these, as in a fork.
        loaded |= {name for name in list(sys.modules) if name.partition(".")[0] in IN_USE}
    setup.exits_with(code)
    code = _finish(loaded) or code
    if interrupted:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    os._exit(code)


def _run_to_end(program: Callable[[], object]) -> None:
    try:
        program()
    except SystemExit as error:
        setup.exiting(error)
        if error.code in (None, 0):
            setup.succeeded()
        raise
    setup.exiting(SystemExit())
    setup.succeeded()


def _order_ddp_destruction(module: types.ModuleType) -> None:
    """Make DDP release its reducer before its process group, which avoids a deadlock in torch.

    After destroy_process_group(), the reducer would hold the last reference to the group. It would wait for gloo's
    threads while it holds the GIL, which they need to free their last collective. If the group's Python object has the
    last reference, it releases the GIL for that wait.
    """

    def release_reducer(ddp: object) -> None:
        vars(ddp).update(logger=None, reducer=None)

    if not hasattr(module.DistributedDataParallel, "__del__"):
        module.DistributedDataParallel.__del__ = release_reducer


def _exit_code(error: SystemExit) -> int:
    if error.code is None:
        return 0
    if isinstance(error.code, int):
        return error.code & 0xFF if abs(error.code) < 1 << 63 else 0xFF
    with contextlib.suppress(OSError, ValueError):
        print(error.code, file=sys.stderr)
    return 1


def _show(error: BaseException) -> int:
    """Print an exception as the interpreter does, without this module's frames. Returns the exit code."""
    trace = _outside(error.__traceback__)
    sys.last_type, sys.last_value, sys.last_traceback = type(error), error.with_traceback(trace), trace
    try:
        sys.excepthook(type(error), error, trace)
    except SystemExit as wanted:
        return _exit_code(wanted)
    except BaseException as another:
        another.__context__ = None
        for title, one in (("Error in sys.excepthook", another), ("\nOriginal exception was", error)):
            _print_uncatchable(f"{title}:", one)
    return 1


def _outside(trace: types.TracebackType | None) -> types.TracebackType | None:
    """The traceback without its leading frames from this file."""
    while trace is not None and trace.tb_frame.f_code.co_filename == __file__:
        trace = trace.tb_next
    return trace


def _print_uncatchable(title: str, error: BaseException) -> None:
    """Print an exception that the program can no longer catch."""
    with contextlib.suppress(OSError, ValueError, AttributeError):
        print(title, file=sys.stderr)
        trace = _outside(error.__traceback__)
        sys.__excepthook__(type(error), error.with_traceback(trace), trace)


def _finish(loaded: frozenset[str]) -> int:
    """Do what the interpreter does at exit, except for the modules in `loaded`. Returns an exit code, or 0."""
    code, hook = 0, sys.unraisablehook

    def without_own_frames(args: Any) -> None:
        if not threading.current_thread().daemon:  # the interpreter would have stopped daemon threads
            hook(type(args)((args.exc_type, args.exc_value, _outside(args.exc_traceback), args.err_msg, args.object)))

    sys.unraisablehook = without_own_frames
    internals: Any = threading
    for step in (internals._shutdown, atexit._run_exitfuncs):
        try:
            step()
        except BaseException as error:  # for example, Ctrl-C while a thread is being joined
            _print_uncatchable(f"Exception ignored in: {threading!r}", error)
    for name in ("stdout", "stderr"):
        stream = getattr(sys, name)
        try:
            if stream is not None and not getattr(stream, "closed", False):  # A tee often has only two methods.
                stream.flush()
        except Exception as error:
            code = UNFLUSHED
            _print_uncatchable(f"Exception ignored while flushing sys.{name}:", error)
    del stream
    _destroy_objects(loaded)
    ctypes.CDLL(None).fflush(None)  # flush the output of C libraries
    return code


def _destroy_objects(loaded: frozenset[str]) -> None:
    """Release the program's modules, so that its objects are destroyed: files are written and `__del__` is called.

    The interpreter would have stopped daemon threads by now. Here they keep running for these milliseconds, so their
    errors are suppressed, and modules that are still referenced keep their globals.
    """
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    for name in ("last_type", "last_value", "last_traceback"):
        sys.__dict__.pop(name, None)
    sys.stdout = sys.__stdout__
    sys.excepthook, threading.excepthook = sys.__excepthook__, lambda args: None
    gc.collect()  # orders objects from owner to owned, so a text wrapper is closed before its file
    modules = []
    for name in [name for name in list(sys.modules) if name not in loaded]:  # another thread may be importing
        with contextlib.suppress(TypeError):  # sys.modules may hold any object
            modules.append(weakref.ref(sys.modules[name]))
        sys.modules[name] = None  # type: ignore[assignment]
    gc.collect()
    if threading.active_count() == 1:
        for reference in reversed(modules):
            _clear(reference())
        gc.collect()
    _flush_files()


def _clear(module: object) -> None:
    """Clear the globals of a module that is still referenced, in the interpreter's order: `_x` names first."""
    if not isinstance(module, types.ModuleType):
        return
    names = module.__dict__
    underscored = [name for name in names if name.startswith("_") and not name.startswith("__")]
    for name in (*underscored, *names):
        if name != "__builtins__":
            names[name] = None


def _flush_files() -> None:
    """Flush the files that are still referenced, text wrappers before their underlying buffers."""
    left = [one for one in gc.get_objects() if issubclass(type(one), io.IOBase)]
    for kind in (io.TextIOWrapper, io.BufferedIOBase):
        for file in left:
            if issubclass(type(file), kind):
                with contextlib.suppress(OSError, ValueError):  # closed or read-only
                    file.flush()
