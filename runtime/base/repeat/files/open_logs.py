"""Connects the files that a repeated setup keeps open to the earlier files of their paths, so that logs continue."""

from __future__ import annotations

import contextlib
import glob
import os
import stat
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any


class OpenLogs:
    """The files that this process has opened for writing in place of a protected file."""

    def __init__(self) -> None:
        self._paths: dict[int, tuple[str, int]] = {}  # inode -> the path, and a descriptor that prevents its reuse
        self._streams = weakref.WeakSet[Any]()

    def add(self, descriptor: int, path: str) -> None:
        """Note that this descriptor stands in for the file at `path`."""
        if (inode := os.fstat(descriptor).st_ino) not in self._paths:
            self._paths[inode] = path, os.open(f"/proc/self/fd/{descriptor}", os.O_PATH)

    def add_stream(self, stream: Any) -> None:
        """Note a stream, whose buffer may hold a second header."""
        if self._paths and os.fstat(stream.fileno()).st_ino in self._paths:
            self._streams.add(stream)

    def unmovable(self) -> set[str]:
        """The paths that a C library, a child process or a memory map is writing to."""
        own = dict(_written_by("self"))
        paths = set(own.values())
        for listing in glob.glob("/proc/self/task/*/children"):
            with contextlib.suppress(OSError):
                paths.update(path for child in Path(listing).read_text().split() for _, path in _written_by(child))
        paths -= {path for descriptor, path in own.items() if self._path_of(descriptor)}
        maps = os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines()
        return paths | {line.split(maxsplit=5)[-1] for line in maps if " rw-s " in line}

    def flush(self) -> None:
        """Write what the setup has buffered to the setup's files."""
        for stream in list(self._streams):
            with contextlib.suppress(OSError, ValueError):
                stream.flush()

    def reconnect(self) -> None:
        """Make the descriptors that are still open append to the files that are now at their paths."""
        for descriptor, _ in _written_by("self") if self._paths else ():
            with contextlib.suppress(OSError):
                path = self._path_of(descriptor)
                if path and not os.path.samestat(os.stat(path), os.fstat(descriptor)):
                    earlier = os.open(path, os.O_RDWR | os.O_APPEND)
                    os.lseek(earlier, 0, os.SEEK_END)
                    os.dup2(earlier, descriptor, inheritable=os.get_inheritable(descriptor))
                    os.close(earlier)
        while self._paths:
            os.close(self._paths.popitem()[1][1])

    def _path_of(self, descriptor: int) -> str | None:
        with contextlib.suppress(OSError, KeyError):
            path, pinned = self._paths[os.fstat(descriptor).st_ino]
            return path if os.path.sameopenfile(descriptor, pinned) else None
        return None


def _written_by(process: str) -> Iterator[tuple[int, str]]:
    """The descriptors that a process can write to, with their paths."""
    for link in glob.glob(f"/proc/{process}/fd/*"):
        with contextlib.suppress(OSError):
            if os.lstat(link).st_mode & stat.S_IWUSR:
                yield int(os.path.basename(link)), os.readlink(link)
