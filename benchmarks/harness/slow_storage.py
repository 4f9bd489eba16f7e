"""Emulates shared storage of a given rate for a job that runs in time slices. It needs no root.

The kernel counts the bytes that each process writes to files. A process that has written is stopped until the job's
link has carried all bytes, by the job's own clock. A file is thus on the storage when it is closed, as with NFS. Reads
are free, because the client's cache has what it has just written. All threads of a writer wait, not only its own.
"""

import contextlib
from collections.abc import Mapping, Sequence
from typing import Final

import psutil

POLL_S: Final = 0.01
LOG_BYTES: Final = 1 << 20
"""A process that writes less between two polls is not stopped, because logs are not on this storage."""


class SlowStorage:
    """The link of one job."""

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s = bytes_per_s
        self._written: Mapping[int, int] = {}
        self._idle_at_s = 0.0
        self._waiting: set[int] = set()

    def waiting(self, written: Mapping[int, int], now_s: float) -> set[int]:
        """The processes that must wait at `now_s`, given the bytes that each live one has written so far."""
        # A parent inherits the count of a child that has exited, so only the sum shows what is new.
        new_bytes = sum(written.values()) - sum(self._written.values())
        if new_bytes > LOG_BYTES:
            self._idle_at_s = max(self._idle_at_s, now_s - POLL_S) + new_bytes / self._bytes_per_s
            self._waiting |= {pid for pid, total in written.items() if total - self._written.get(pid, 0) > LOG_BYTES}
        self._written = written
        if now_s >= self._idle_at_s:
            self._waiting.clear()
        return set(self._waiting)


def written_bytes(processes: Sequence[psutil.Process]) -> dict[int, int]:
    """The bytes that each live process has written to files on a disk, through the page cache or directly."""
    written = {}
    for process in processes:
        with contextlib.suppress(psutil.Error):
            written[process.pid] = process.io_counters().write_bytes
    return written
