"""Decides from a file's path and times how it is protected from a repeated setup."""

from __future__ import annotations

import ctypes
import enum
import os
import struct
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

LOCK_BYTES: Final = 128
"""A lock file holds at most the name of its holder, unlike a package manager's file with the same suffix."""
_CLOCK_REALTIME_COARSE: Final = 5
AT_FDCWD: Final = -100
_AT_SYMLINK_NOFOLLOW: Final = 0x100
_STATX_BTIME: Final = 0x800
_STATX: Final = struct.Struct("=I76xqI164x")  # stx_mask and stx_btime


class Owner(enum.Enum):
    """Whose a file is."""

    SETUP = enum.auto()
    """The repeated setup has created it, so it is not protected."""
    EARLIER = enum.auto()
    """It existed before, and the job does not need it until training resumes."""
    RUNNING_JOB = enum.auto()
    """Another process may be using it now."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Repetition:
    """The circumstances of a repeated setup. Times are in seconds since the epoch."""

    training_since: float
    began: float
    alone: bool = False
    """The other ranks continue meanwhile."""
    starts_over: bool = False
    """No step is restored, so a log that the setup has begun again need not continue the earlier one."""
    busy_folders: tuple[str, ...] = ()
    """Holdfast's services write to these at any time."""

    def owner(self, path: str, status: os.stat_result, *, born: float) -> Owner:
        """The owner of a file or a symbolic link that this process has not written."""
        if (path.endswith((".lock", "/lock")) and status.st_size <= LOCK_BYTES) or is_below(path, ("/proc", "/sys")):
            return Owner.SETUP  # A lock works only while all processes open the same file.
        if self.alone or (status.st_mtime >= self.training_since and is_below(path, self.busy_folders)):
            return Owner.RUNNING_JOB
        if born >= self.began:
            return Owner.SETUP
        return Owner.EARLIER if status.st_mtime < self.began else Owner.RUNNING_JOB


def file_time() -> float:
    """The earliest time that a file can get from now on. File times lag behind time.time()."""
    return time.clock_gettime(_CLOCK_REALTIME_COARSE)


def is_below(path: str, folders: Iterable[str]) -> bool:
    """Whether a resolved path is one of these folders, or is inside one."""
    return any(f"{path}/".startswith(f"{folder}/") for folder in folders)


def birth_time(path: str) -> float | None:
    """When a file was created, if its file system records that."""
    statx = getattr(ctypes.CDLL(None), "statx", None)
    result = ctypes.create_string_buffer(_STATX.size)
    if statx is None or statx(AT_FDCWD, os.fsencode(path), _AT_SYMLINK_NOFOLLOW, _STATX_BTIME, result):
        return None
    mask, seconds, nanoseconds = _STATX.unpack(result.raw)
    return seconds + nanoseconds / 1e9 if mask & _STATX_BTIME else None


def resolved(path: str | bytes | os.PathLike[str], dir_fd: int | None = None) -> str:
    """The absolute path of a directory entry. Symbolic links are followed, except in the last component."""
    base = "" if dir_fd is None else os.readlink(f"/proc/self/fd/{dir_fd}")
    folder, name = os.path.split(os.path.join(base, os.fsdecode(path)).rstrip("/") or "/")
    return os.path.normpath(os.path.join(os.path.realpath(folder), name))
