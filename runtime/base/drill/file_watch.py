"""Observes which files a drill's steps change. Every call is carried out as the script makes it.

Only the script's own code and the libraries that save its state count. A compiler's cache or a tracker's store may
depend on files and processes that are not seen here, so undoing a part of its changes could damage it.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import os
import stat
import sys
import traceback
import weakref
from collections.abc import Callable, Container, Iterable
from typing import Any, Final

from holdfast.proto import env
from holdfast.proto.log import terminal

from ..compat.own_code import is_own
from ..inventory.parts import package_of
from ..inventory.walk import Place
from ..repeat import atomic_save, patches
from ..repeat.files import edits
from ..repeat.files.open_logs import written_by
from ..repeat.files.ownership import file_time, is_below, resolved
from ..repeat.files.rehearsed import RehearsedFiles

SAVERS: Final = (
    *("torch.distributed.checkpoint", "transformers", "accelerate", "peft", "trl", "diffusers", "deepspeed", "timm"),
    *("lightning", "pytorch_lightning", "lightning_fabric", "torchtitan", "megatron", "sentence_transformers"),
)
WRITERS: Final = (
    *("torch.serialization", "safetensors", "fsspec", "numpy", "pandas", "joblib", "omegaconf", "PIL", "matplotlib"),
    *("huggingface_hub.repocard", "huggingface_hub.serialization", __name__, atomic_save.__name__, patches.__name__),
)
"""Like the standard library, these write on behalf of their caller."""
DATABASES: Final = ("sqlite3", "sqlalchemy", "peewee", "duckdb", "_duckdb", "shelve", "h5py", "tables")


def _is_in(module: str, packages: tuple[str, ...]) -> bool:
    return f"{module}.".startswith(tuple(f"{package}." for package in packages))


def _is_scripts_call() -> bool:
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        if is_own(module) or _is_in(module, SAVERS):
            return True
        if module.partition(".")[0] not in sys.stdlib_module_names and not _is_in(module, WRITERS):
            return False
    return True  # A thread that only saves.


class FileWatch:
    """Wraps the file functions of this process from its construction until close()."""

    def __init__(self, files: RehearsedFiles, logs: Iterable[Any] = (), created: Container[Any] = ()) -> None:
        """`logs` are streams that are already open, and `created` those whose files this process has created."""
        self._files = files
        self._logs = weakref.WeakSet[Any]()
        self._created = created
        self._connected: set[str] = set()
        self._began = file_time()
        for stream in logs:
            self._watch_rows(stream)
        self._calls = patches.Interceptor()
        self._undo = contextlib.ExitStack()
        self._undo.callback(self._calls.close)
        observers: dict[Any, Callable[..., None]] = {
            **dict.fromkeys((os.remove, os.unlink, os.rmdir, os.mkdir), self._entry),
            **dict.fromkeys((os.rename, os.replace), self._rename),
            **dict.fromkeys((os.link, os.symlink), self._link),
            os.open: self._open_descriptor,
        }
        with contextlib.suppress(ImportError):
            import safetensors

            observers[safetensors.serialize_file] = lambda tensors, filename, *_, **__: self._open(filename, "w")
        with contextlib.suppress(ImportError):
            import sqlite3

            observers[sqlite3.connect] = lambda database, *_, **__: self._connected.add(resolved(database))
        self._calls.add({call: functools.partial(self._observed, observe) for call, observe in observers.items()})
        self._calls.add({builtins.open: self._open_stream})
        if (tokenizers := sys.modules.get("tokenizers")) is not None:
            self._watch_tokenizers(tokenizers.Tokenizer)

    def _watch_tokenizers(self, kind: Any) -> None:
        original = kind.save

        def save(tokenizer: Any, path: str, *given: Any, **named: Any) -> None:
            with self._calls.suspended():
                self._observed(lambda: self._open(path, "w"), lambda: original(tokenizer, path, *given, **named))

        with contextlib.suppress(TypeError):  # The class may be immutable.
            kind.save = save
            self._undo.callback(setattr, kind, "save", original)

    def close(self) -> None:
        """Stop observing."""
        self._undo.close()
        for stream in list(self._logs):
            edits.unwatch(stream)

    def flush(self) -> None:
        """Write the buffered rows, because this process is about to be killed."""
        for stream in list(self._logs):
            with contextlib.suppress(OSError, ValueError):
                stream.flush()

    def unseen(self) -> list[str]:
        """The open files that have changed without a record, such as a database. Holdfast's own are left out."""
        seen = {1, 2}
        for stream in list(self._logs):
            with contextlib.suppress(OSError, ValueError):
                seen.add(stream.fileno())
        opened = dict(written_by("self"))
        known = {path for descriptor, path in opened.items() if descriptor in seen}
        named = [os.environ.get(name) for name in (env.RUN_DIR, env.MEMORY, env.SETUP_RECORDS)]
        own = ["/dev", *map(os.path.realpath, filter(None, named))]
        paths = [path for path in set(opened.values()) - known if os.path.isfile(path) and not is_below(path, own)]
        return sorted(path for path in paths if os.path.getmtime(path) > self._began)

    def databases(self, search: Callable[[], Iterable[Place]]) -> list[str]:
        """The script's own databases that have changed. They may refuse a row twice, and other jobs may share them.

        A tracker's store accepts repeated steps. It differs in that none of the script's variables is connected to it.
        """
        paths = set(self._connected)
        unseen = self.unseen()
        if unseen and any(place.own and package_of(place.value) in DATABASES for place in search()):
            for descriptor, path in written_by("self"):
                with contextlib.suppress(OSError):  # Unlike a database, a log is not open for reading.
                    if path in unseen and os.lstat(f"/proc/self/fd/{descriptor}").st_mode & stat.S_IRUSR:
                        paths.add(path)
        paths = {path for path in paths if os.path.isfile(path) and not path.endswith("-shm")}  # Readers write that.
        return sorted(path for path in paths if os.path.getsize(path) and os.path.getmtime(path) > self._began)

    def accept(self) -> None:
        """Never undo the changes so far."""
        self.flush()
        with contextlib.suppress(OSError):
            self._files.accept()
        for stream in list(self._logs):
            self._watch_rows(stream)

    def _watch_rows(self, stream: Any) -> None:
        with contextlib.suppress(OSError, ValueError):
            if os.path.isfile(path := os.readlink(f"/proc/self/fd/{stream.fileno()}")):
                stream.flush()
                if stream in self._created:
                    self._files.note_created(path)
                self._files.note_append(path)
                edits.watch(stream, self._files.writing)
                self._logs.add(stream)

    def _open_stream(self, open_: Any, file: Any, mode: str = "r", *given: Any, **named: Any) -> Any:
        stream = self._observed(self._open, open_, file, mode, *given, **named)
        if not isinstance(file, int) and stream.writable() and _is_scripts_call():
            self._logs.add(stream)
            if "a" in mode or "r" in mode:
                self._watch_rows(stream)
        return stream

    def _observed(self, observe: Callable[..., None], call: Any, /, *given: Any, **named: Any) -> Any:
        try:
            if _is_scripts_call():
                observe(*given, **named)
        except (TypeError, ValueError, FileNotFoundError):
            pass  # The call itself reports wrong arguments.
        except OSError as error:
            terminal.warning(f"the drill cannot undo a change to the script's files: {error}")
        with self._calls.suspended(False):  # An opener is the caller's code.
            return call(*given, **named)

    def _entry(self, path: Any, mode: int = 0, *, dir_fd: int | None = None) -> None:
        self._files.note(resolved(path, dir_fd))

    def _link(self, src: Any, dst: Any, *_: Any, **named: Any) -> None:
        self._files.note(resolved(dst, named.get("dir_fd", named.get("dst_dir_fd"))))

    def _rename(self, src: Any, dst: Any, *, src_dir_fd: int | None = None, dst_dir_fd: int | None = None) -> None:
        source = resolved(src, src_dir_fd)
        target = resolved(dst, dst_dir_fd)
        paths = [source]
        for folder, subfolders, names in () if os.path.islink(source) else os.walk(source):
            paths += [os.path.join(folder, name) for name in (*subfolders, *names)]
        for path in reversed(paths) if atomic_save.PARTIAL not in source else ():
            self._files.note(path)
        for path in paths:
            self._files.note(target + path.removeprefix(source))

    def _open(self, file: Any, mode: str = "r", *_: Any, **__: Any) -> None:
        for letter, flag in (("w", os.O_TRUNC), ("x", os.O_EXCL), ("a", os.O_APPEND)):
            if letter in mode and not isinstance(file, int):
                self._open_descriptor(file, flag)

    def _open_descriptor(self, path: Any, flags: int, mode: int = 0, *, dir_fd: int | None = None) -> None:
        name = resolved(path, dir_fd)
        if name.startswith(("/proc/", "/sys/", "/dev/std")):
            return
        target = os.path.realpath(name)
        if flags & os.O_APPEND:
            self._files.note_append(target)
        elif flags & os.O_TRUNC or (flags & (os.O_CREAT | os.O_EXCL) and not os.path.exists(target)):
            self._files.note(target, in_place=True)
