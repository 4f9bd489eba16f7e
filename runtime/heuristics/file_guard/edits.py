"""Undoes what a repeated setup appends to an earlier file, or changes in it.

Such a file is not set aside: it may be huge, locked, mapped, or shared with other jobs. Instead, each write is recorded
before it happens. It is undone only if the file is still as it left it, so nobody else's rows are cut off.
"""

import contextlib
import fcntl
import os
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Final

_HEADER: Final = struct.Struct("=5q")  # offset, replaced bytes, size before, size after, modification time

Watcher = Callable[[int, bytes, int | None], AbstractContextManager[None]]
"""Surrounds a change. It gets the descriptor, and either the bytes to write or the length to truncate to."""


def watch(stream: Any, watcher: Watcher) -> None:
    """Pass the changes that are made through a result of open() to `watcher`, until unwatch()."""
    descriptor = stream.fileno()

    def write(data: Any) -> int:
        with watcher(descriptor, bytes(data), None):
            return os.write(descriptor, data)

    def truncate(size: int | None = None) -> int:
        length = os.lseek(descriptor, 0, os.SEEK_CUR) if size is None else size
        with watcher(descriptor, b"", length):
            os.ftruncate(descriptor, length)
        return length

    raw = _raw(stream)
    raw.write = write
    raw.truncate = truncate


def unwatch(stream: Any) -> None:
    """Give a stream its own methods back."""
    with contextlib.suppress(AttributeError, ValueError):
        raw = _raw(stream)
        del raw.write, raw.truncate


def _raw(stream: Any) -> Any:
    binary = getattr(stream, "buffer", stream)
    return getattr(binary, "raw", binary)


def record(log: Path, descriptor: int, data: bytes, length: int | None) -> None:
    """Add the change that is about to be made to `log`, which is a folder for this file alone."""
    status = os.fstat(descriptor)
    if length is None:
        appends = fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_APPEND
        offset = status.st_size if appends else os.lseek(descriptor, 0, os.SEEK_CUR)
        size = max(status.st_size, offset + len(data))
    else:
        offset = size = length
    with open(f"/proc/self/fd/{descriptor}", "rb") as file:
        file.seek(offset)
        replaced = file.read(len(data) if length is None else -1)
    header = _HEADER.pack(offset, len(replaced), status.st_size, size, status.st_mtime_ns)
    log.mkdir(exist_ok=True)
    (log / f"{time.time_ns()}-{os.getpid()}").write_bytes(header + replaced + data)


def undo(log: Path, path: str) -> Iterator[bytes]:
    """Undo the changes in `log`, newest first. Yields what each had written."""
    with open(path, "r+b") as file:
        for entry in sorted(log.iterdir(), reverse=True):
            recorded = entry.read_bytes()
            if len(recorded) < _HEADER.size:  # A kill came before the change.
                continue
            offset, count, size_before, size_after, modified_ns = _HEADER.unpack_from(recorded)
            written = recorded[_HEADER.size + count :]
            if os.pread(file.fileno(), len(written), offset) != written or os.path.getsize(path) != size_after:
                continue
            file.seek(offset)
            file.write(recorded[_HEADER.size :][:count])
            file.truncate(size_before)
            with contextlib.suppress(PermissionError):
                os.utime(path, ns=(modified_ns, modified_ns))
            yield written
