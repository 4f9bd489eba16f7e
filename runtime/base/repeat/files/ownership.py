"""Decides from a file's path and times whether a repeated setup may destroy it."""

from __future__ import annotations

import ctypes
import enum
import os
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

_AT_FDCWD: Final = -100
_STATX_BTIME: Final = 0x800
_STATX: Final = struct.Struct("=I76xqI164x")  # stx_mask and stx_btime


class Owner(enum.Enum):
    """Whose a file is."""

    SETUP = enum.auto()
    """It is not protected."""
    TRAINING = enum.auto()
    """Training has written it, and does not need it until it resumes."""
    RUNNING_JOB = enum.auto()
    """Another process may be using it now."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Repetition:
    """The circumstances of a repeated setup. Times are in seconds since the epoch."""

    training_since: float
    began: float
    alone: bool = False
    """The other ranks continue meanwhile."""
    busy_folders: tuple[str, ...] = ()
    """Holdfast's services write to these at any time."""

    def owner(self, path: str, *, born: float, modified: float) -> Owner:
        """The owner of a regular file that this process has not written."""
        if path.endswith((".lock", "/lock")) or is_below(path, ("/proc", "/sys")):
            return Owner.SETUP  # A lock works only while all processes open the same file.
        if self.alone:
            return Owner.RUNNING_JOB
        if modified < self.training_since:
            return Owner.SETUP
        if is_below(path, self.busy_folders):
            return Owner.RUNNING_JOB
        if born >= self.began:
            return Owner.SETUP
        return Owner.TRAINING if modified < self.began else Owner.RUNNING_JOB


def is_below(path: str, folders: Iterable[str]) -> bool:
    """Whether a resolved path is one of these folders, or is inside one."""
    return any(f"{path}/".startswith(f"{folder}/") for folder in folders)


def birth_time(path: str) -> float | None:
    """When a file was created, if its file system records that."""
    statx = getattr(ctypes.CDLL(None), "statx", None)
    result = ctypes.create_string_buffer(_STATX.size)
    if statx is None or statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, result):
        return None
    mask, seconds, nanoseconds = _STATX.unpack(result.raw)
    return seconds + nanoseconds / 1e9 if mask & _STATX_BTIME else None


def resolved(path: str | bytes | os.PathLike[str], dir_fd: int | None = None) -> str:
    """The absolute path of a directory entry. Symbolic links are followed, except in the last component."""
    base = "" if dir_fd is None else os.readlink(f"/proc/self/fd/{dir_fd}")
    folder, name = os.path.split(os.path.join(base, os.fsdecode(path)).rstrip("/") or "/")
    return os.path.normpath(os.path.join(os.path.realpath(folder), name))
