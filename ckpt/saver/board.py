"""The small files through which the hosts of an attempt communicate, in a shared folder or in object storage.

A file appears with its complete content. The methods raise OSError.
"""

import errno
import os
from pathlib import Path
from typing import Final

from ..remote.location import Location, Place
from ..remote.retry import within
from ..universal.disk import Disk
from ..universal.retention import committed, remove_objects
from .step_selection import BRIEF_S

_OPEN: Final = "open"


class FolderBoard:
    """A folder on a shared file system. The attempt is over when the folder is gone."""

    def __init__(self, folder: Path, disk: Disk) -> None:
        self._folder = folder
        self._disk = disk
        self._parts: set[str] = set()

    def create(self) -> None:
        self._disk.mkdir(self._folder)

    def is_open(self) -> bool:
        """Whether the attempt is under way, given that it was just listed."""
        return True

    def put(self, name: str, data: bytes) -> None:
        self._disk.write_file(self._folder / f".{name}", data)
        self._disk.rename(self._folder / f".{name}", self._folder / name)

    def touch(self, name: str) -> None:
        os.close(self._disk.open(self._folder / name))

    def unlink(self, name: str) -> None:
        self._disk.unlink(self._folder / name)

    def names(self) -> set[str]:
        found = {name for name in os.listdir(self._folder) if not name.startswith(".")}
        # Where folders cannot be renamed, a host's part has its name before it has its files.
        self._parts |= {
            name for name in found - self._parts if name.endswith(".part") and committed(self._folder / name)
        }
        return {name for name in found if not name.endswith(".part") or name in self._parts}


class ObjectBoard:
    """A prefix in object storage. A late heartbeat would recreate it, so the attempt is over when a marker is gone."""

    def __init__(self, folder: Location) -> None:
        self._folder = folder

    def create(self) -> None:
        self.touch(_OPEN)

    def is_open(self) -> bool:
        with within(BRIEF_S):
            return (self._folder / _OPEN).is_file()

    def put(self, name: str, data: bytes) -> None:
        (self._folder / name).write_bytes(data)

    def touch(self, name: str) -> None:
        with within(BRIEF_S):
            self.put(name, b"")

    def unlink(self, name: str) -> None:
        with within(BRIEF_S):
            (self._folder / name).unlink()

    def names(self) -> set[str]:
        with within(BRIEF_S):
            found = set(self._folder.files())
        if _OPEN not in found:
            raise OSError(errno.ENOENT, "its leader has ended it")
        return found

    def remove(self) -> None:
        with within(BRIEF_S):
            (self._folder / _OPEN).unlink()
        remove_objects(self._folder)


def board_at(folder: Place, disk: Disk) -> FolderBoard | ObjectBoard:
    """Return the board of the attempt in `folder`."""
    return ObjectBoard(folder) if isinstance(folder, Location) else FolderBoard(folder, disk)
