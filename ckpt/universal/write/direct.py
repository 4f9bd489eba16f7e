"""Writes with O_DIRECT where the file system supports it, because a checkpoint is rarely read again soon.

    |edge|───────── complete pages: aligned memory ──▶ disk ─────────|edge|
      └─ page cache                                                   └─ page cache

Copying into the page cache costs more CPU time than the rest of the work, evicts other programs' data, and is
throttled when many pages are dirty. Direct writes still need an fsync to be durable. Invariants:

* each page is written either through the cache or directly, never both, so the two paths cannot race;
* a network file system, or one without O_DIRECT, receives ordinary writes.
"""

import errno
import os
import threading
from pathlib import Path
from typing import Final

from ..disk import Disk
from ..files import BLOCK_BYTES, scratch

PAGE_BYTES: Final = 4096
"""The alignment of offset, length and memory. It is sufficient for all disks in common use."""
DIRECT_BYTES_MIN: Final = 256 << 10
"""A direct write waits for the disk, so the page cache is faster below this size."""


class DirectFile:
    """A file with two descriptors: `fd`, which the caller still owns, and one that bypasses the page cache.

    `local` holds each thread's aligned buffer, which is shared by all files.
    """

    def __init__(self, disk: Disk, path: Path, fd: int, local: threading.local) -> None:
        self.fd: Final = fd
        self._disk: Final = disk
        # Without fsync, the page cache is faster.
        self._direct = _open(path) if disk.durable and is_on_block_device(path) else -1
        self._local = local

    def pwrite(self, data: memoryview, offset: int) -> None:
        """Write all of `data` at `offset`. Threads may call this concurrently with disjoint ranges."""
        low = -(-offset // PAGE_BYTES) * PAGE_BYTES
        high = (offset + data.nbytes) // PAGE_BYTES * PAGE_BYTES
        if self._direct < 0 or high - low < DIRECT_BYTES_MIN:
            self._disk.pwrite(self.fd, data, offset)
            return
        self._disk.pwrite(self.fd, data[: low - offset], offset)
        for start in range(low, high, BLOCK_BYTES):
            stop = min(start + BLOCK_BYTES, high)
            self._aligned(data[start - offset : stop - offset], start)
        self._disk.pwrite(self.fd, data[high - offset :], high)

    def _aligned(self, data: memoryview, offset: int) -> None:
        memory = scratch(self._local, data.nbytes)
        memory[:] = data
        try:
            self._disk.pwrite(self._direct, memory, offset)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            self._disk.pwrite(self.fd, data, offset)  # the device requires an unusual alignment

    def close(self) -> None:
        """Close the direct descriptor."""
        direct, self._direct = self._direct, -1
        if direct >= 0:
            os.close(direct)


def is_on_block_device(path: Path) -> bool:
    """Whether a local disk stores `path`. On a network file system, each direct write would cost a round trip."""
    try:
        return os.major(path.stat().st_dev) != 0
    except OSError:
        return False


def _open(path: Path) -> int:
    try:
        return os.open(path, os.O_WRONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_DIRECT)
    except OSError:  # tmpfs and some network file systems lack O_DIRECT; use the page cache
        return -1
