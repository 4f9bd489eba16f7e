"""Keeps a repeated setup from destroying the files that the job has written.

    remove, rmdir, rename, truncate   of the job's files are left out
    open(..., "w")                    writes to a scratch file, and from close() on appends to the real one
    mkdir                             succeeds for a folder that the first setup has created

Python's file functions are wrapped, because an audit hook can only refuse an operation, and cannot be removed once
training resumes. Other programs and C libraries are not affected.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import os
import pkgutil
import stat
import sys
import time
import weakref
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

from ..log import terminal
from .journal import SetupJournal
from .patches import replace_everywhere

UNGUARDED: Final = frozenset({"holdfast", "torch", "triton", "filelock", "huggingface_hub", "datasets"})
"""Packages whose locks and caches are made for concurrent processes, and would break if an operation were left out."""
REPORTS: Final = 5


class FileGuard:
    """Wraps the file functions of this process from its construction until close().

    Args:
        journal: The rank's journal.
        scratch: A private folder.
        since: Files that have changed since this time are the job's. None in a first setup, which is only recorded.
        alone: The job is training meanwhile, so it may be using any file that this process has not created.
    """

    def __init__(self, journal: SetupJournal, scratch: str, since: float | None, *, alone: bool = False) -> None:
        self._journal, self._scratch, self._since, self._alone = journal, os.path.realpath(scratch), since, alone
        self.written: set[str] = set()
        """The paths that this process has created, replaced or removed."""
        self._spared: set[str] = set()
        self._diverted: dict[str, str] = {}  # scratch file -> the job's file
        self._streams = weakref.WeakSet[Any]()
        self._pid, self._began = os.getpid(), time.time()
        handlers: dict[Any, Callable[..., Any]] = {os.mkdir: self._mkdir}
        if since is not None:
            handlers |= dict.fromkeys((os.remove, os.unlink, os.rmdir), self._remove)
            handlers |= dict.fromkeys((os.rename, os.replace), self._rename)
            handlers |= {os.truncate: self._truncate, os.open: self._open_descriptor, builtins.open: self._open}
        self._os_open, self._unlink = os.open, os.unlink
        self._undo = replace_everywhere({one: _Wrapper(one, handler, self) for one, handler in handlers.items()})

    def applies(self, caller: FrameType | None) -> bool:
        """Whether a call from this frame is guarded. The first caller outside the standard library decides."""
        if self._pid != os.getpid():
            return False
        while caller is not None:
            package = str(caller.f_globals.get("__name__")).partition(".")[0]
            if package not in sys.stdlib_module_names and caller.f_globals is not globals():
                return package not in UNGUARDED
            caller = caller.f_back
        return True

    def close(self) -> None:
        """Stop guarding, and continue the job's files with the descriptors that are still open."""
        self._pid = 0
        self._undo()
        for stream in list(self._streams):
            with contextlib.suppress(OSError, ValueError):
                stream.flush()
        for number in os.listdir("/proc/self/fd") if self._diverted else ():
            with contextlib.suppress(OSError):
                if path := self._diverted.get(os.readlink(f"/proc/self/fd/{number}").removesuffix(" (deleted)")):
                    real = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o666)
                    os.lseek(real, 0, os.SEEK_END)
                    os.dup2(real, int(number), inheritable=os.get_inheritable(int(number)))
                    os.close(real)

    def spares(self, path: str) -> bool:
        """Whether the file or folder at this resolved path must stay as it is. Otherwise it now counts as written."""
        if not self._is_jobs(path):
            self.written.add(path)
            return False
        if path not in self._spared and len(self._spared) < REPORTS:
            terminal.warning(f"kept {path}, which the repeated setup would have destroyed")
        self._spared.add(path)
        return True

    def _is_jobs(self, path: str) -> bool:
        if self._since is None or path in self.written or path.startswith(("/proc/", "/sys/")):
            return False
        try:
            status = os.lstat(path)
            if stat.S_ISDIR(status.st_mode):
                return self._alone or any(self._is_jobs(os.path.join(path, name)) for name in os.listdir(path))
        except OSError:
            return False
        if not stat.S_ISREG(status.st_mode):
            return False
        if self._alone:
            return os.path.dirname(path) not in self.written
        return status.st_ctime >= self._since and not self._journal.is_from_setup(path, status)

    # ---- the wrapped functions, each with its original as the first argument --------------------------

    def _mkdir(self, mkdir: Any, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        folder = resolved(path, dir_fd)
        try:
            mkdir(path, mode, dir_fd=dir_fd)
        except FileExistsError:
            if self._since is None or not (folder in self._journal.folders or folder in self._spared):
                raise
        else:
            self.written.add(folder)
        self._journal.folders.add(folder)

    def _remove(self, remove: Any, path: Any, *, dir_fd: int | None = None) -> None:
        if not self.spares(resolved(path, dir_fd)):
            remove(path, dir_fd=dir_fd)

    def _truncate(self, truncate: Any, path: Any, length: int) -> None:
        if isinstance(path, int) or not self.spares(os.path.realpath(os.fsdecode(path))):
            truncate(path, length)

    def _rename(self, rename: Any, src: Any, dst: Any, **folders: int | None) -> None:
        source = resolved(src, folders.get("src_dir_fd"))
        # Unless the job is training meanwhile, a file this new is the setup's: a C library or a child has written it.
        is_new = not self._alone and os.path.isfile(source) and os.lstat(source).st_ctime >= self._began
        if not is_new and self.spares(source):
            return
        if not self.spares(resolved(dst, folders.get("dst_dir_fd"))):
            rename(src, dst, **folders)
        elif not os.path.isdir(source):
            self._unlink(source)

    def _open_descriptor(self, open_: Any, path: Any, flags: int, mode: int = 0o777, **folder: int | None) -> Any:
        if flags & (os.O_TRUNC | os.O_CREAT):
            target = os.path.realpath(resolved(path, folder.get("dir_fd")))
            # An exclusive open is a lock or a test for a free name, unless the setup has tried to remove the file.
            replaces = target in self._spared if flags & os.O_EXCL else flags & os.O_TRUNC
            if not replaces and os.path.lexists(target):
                return open_(path, flags, mode, **folder)
            if self.spares(target):
                return self._divert(target)
        return open_(path, flags, mode, **folder)

    def _open(self, open_: Any, file: Any, mode: str = "r", *rest: Any, **named: Any) -> Any:
        if isinstance(file, int) or named.get("opener") or not {"w", "x", "a"} & set(mode):
            return open_(file, mode, *rest, **named)
        target = os.path.realpath(os.fsdecode(file))
        if "x" in mode and os.path.lexists(target):
            if target not in self._spared and os.path.dirname(target) not in self._journal.folders:
                return open_(file, mode, *rest, **named)
            mode = mode.replace("x", "w")
        if os.path.isdir(target) or ("a" in mode and os.path.lexists(target)) or not self.spares(target):
            return open_(file, mode, *rest, **named)
        self._streams.add(stream := open_(file, mode, *rest, **named | {"opener": lambda *_: self._divert(target)}))
        return stream

    def _divert(self, path: str) -> int:
        scratch = os.path.join(self._scratch, f"discarded-{self._pid}-{len(self._diverted)}")
        self._diverted[scratch] = path
        descriptor = self._os_open(scratch, os.O_RDWR | os.O_CREAT, 0o600)
        self._unlink(scratch)
        return descriptor


class _Wrapper:
    """Stands in for a built-in function. Like one, it does not become a method when a class stores it."""

    def __init__(self, original: Any, handler: Callable[..., Any], guard: FileGuard) -> None:
        functools.update_wrapper(self, original)
        self._original, self._handler, self._guard = original, handler, guard

    def __call__(self, *given: Any, **named: Any) -> Any:
        if self._guard.applies(sys._getframe().f_back):
            return self._handler(self._original, *given, **named)
        return self._original(*given, **named)

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, (f"{self._original.__module__}:{self._original.__name__}",)


def resolved(path: Any, dir_fd: int | None = None) -> str:
    """The absolute path of a directory entry. Symbolic links are followed, except in the last component."""
    base = "" if dir_fd is None else os.readlink(f"/proc/self/fd/{dir_fd}")
    folder, name = os.path.split(os.path.join(base, os.fsdecode(path)).rstrip("/") or "/")
    return os.path.normpath(os.path.join(os.path.realpath(folder), name))
