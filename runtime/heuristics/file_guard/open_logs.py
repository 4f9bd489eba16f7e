"""Connects the files that a repeated setup keeps open to the earlier files of their paths, so that logs continue."""

import contextlib
import glob
import os
import stat
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from .edits import unwatch
from .process_files import children


class OpenLogs:
    """The files that this process has opened for writing."""

    def __init__(self) -> None:
        self._paths: dict[int, tuple[str, int]] = {}  # inode -> the path, and a descriptor that prevents its reuse
        self._streams = weakref.WeakKeyDictionary[Any, str]()
        self._at_end = weakref.WeakSet[Any]()

    def add(self, descriptor: int, path: str) -> None:
        """Note that this descriptor stands in for the file at `path`."""
        if (inode := os.fstat(descriptor).st_ino) not in self._paths:
            self._paths[inode] = path, os.open(f"/proc/self/fd/{descriptor}", os.O_PATH)

    def add_stream(self, stream: Any, path: str) -> None:
        """Note a stream, whose buffer may hold a second header."""
        if stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
            self._streams[stream] = path

    def follow(self, path: str) -> None:
        """Note that the streams that were opened at this path stand in for the file that is there now."""
        for stream, opened in list(self._streams.items()):
            with contextlib.suppress(OSError, ValueError):
                if opened == path:
                    stream.flush()
                    self.add(stream.fileno(), path)

    def unmovable(self) -> set[str]:
        """The paths that a C library, a child process or a memory map is writing to."""
        own = dict(written_by("self"))
        paths = set(own.values())
        paths.update(path for child in children("self") for _, path in written_by(child))
        paths -= {path for descriptor, path in own.items() if self._path_of(descriptor)}
        maps = os.fsdecode(Path("/proc/self/maps").read_bytes()).splitlines()
        return paths | {line.split(maxsplit=5)[-1] for line in maps if " rw-s " in line}

    def flush(self) -> None:
        """Write what the setup has buffered to the setup's files."""
        for stream in list(self._streams):
            with contextlib.suppress(OSError, ValueError):
                stream.flush()
                if os.lseek(stream.fileno(), 0, os.SEEK_CUR) == os.fstat(stream.fileno()).st_size:
                    self._at_end.add(stream)

    def reconnect(self) -> None:
        """Make the descriptors that are still open append to the files that are now at their paths."""
        for descriptor, _ in written_by("self") if self._paths else ():
            with contextlib.suppress(OSError):
                path = self._path_of(descriptor)
                if path and not os.path.samestat(os.stat(path), os.fstat(descriptor)):
                    earlier = os.open(path, os.O_RDWR | os.O_APPEND)
                    os.lseek(earlier, 0, os.SEEK_END)
                    os.dup2(earlier, descriptor, inheritable=os.get_inheritable(descriptor))
                    os.close(earlier)
        while self._paths:
            os.close(self._paths.popitem()[1][1])
        for stream in list(self._streams):
            unwatch(stream)
        while self._at_end:  # An edit that is undone moves the end.
            with contextlib.suppress(KeyError, OSError, ValueError):
                self._at_end.pop().seek(0, os.SEEK_END)

    def _path_of(self, descriptor: int) -> str | None:
        with contextlib.suppress(OSError, KeyError):
            path, pinned = self._paths[os.fstat(descriptor).st_ino]
            return path if os.path.sameopenfile(descriptor, pinned) else None
        return None


def written_by(process: str) -> Iterator[tuple[int, str]]:
    """The descriptors that a process can write to, with their paths."""
    for link in glob.glob(f"/proc/{process}/fd/*"):
        with contextlib.suppress(OSError):
            if os.lstat(link).st_mode & stat.S_IWUSR:
                yield int(os.path.basename(link)), os.readlink(link)
