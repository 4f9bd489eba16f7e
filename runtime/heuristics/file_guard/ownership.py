"""Decides from a file's path and times how it is protected from a repeated setup."""

import enum
import os
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from ...base.repeat.file_times import birth_time, is_since

LOCK_BYTES: Final = 128
"""A lock file holds at most the name of its holder, unlike a package manager's file with the same suffix."""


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
    busy_folders: tuple[str, ...] = ()
    """Holdfast's services write to these at any time."""

    def owner(self, path: str, status: os.stat_result) -> Owner:
        """The owner of a file or a symbolic link that this process has not written."""
        if is_lock(path, status) or is_below(path, ("/proc", "/sys")):
            return Owner.SETUP
        if self.alone or (is_below(path, self.busy_folders) and is_since(path, status.st_mtime, self.training_since)):
            return Owner.RUNNING_JOB
        if is_since(path, birth_time(path) or status.st_mtime, self.began):
            return Owner.SETUP
        return Owner.RUNNING_JOB if is_since(path, status.st_mtime, self.began) else Owner.EARLIER


def is_lock(path: str, status: os.stat_result) -> bool:
    """A lock works only while all processes open the same file."""
    return path.endswith((".lock", "/lock")) and status.st_size <= LOCK_BYTES


def is_below(path: str, folders: Iterable[str]) -> bool:
    """Whether a resolved path is one of these folders, or is inside one."""
    return any(f"{path}/".startswith(f"{folder}/") for folder in folders)


def resolved(path: str | bytes | os.PathLike[str], dir_fd: int | None = None) -> str:
    """The absolute path of a directory entry. Symbolic links are followed, except in the last component."""
    base = "" if dir_fd is None else os.readlink(f"/proc/self/fd/{dir_fd}")
    folder, name = os.path.split(os.path.join(base, os.fsdecode(path)).rstrip("/") or "/")
    return os.path.normpath(os.path.join(os.path.realpath(folder), name))
