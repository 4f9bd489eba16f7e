"""A shared memory page from which ranks read the step that this host has protected, without a call.

    memfd, one page:   | sequence | placement + 1 | step + 1 | progress | obstacle |   8-byte words, one writer

The page is a sequence lock. The writer makes the sequence odd, stores the placement and the step, and makes it even. A
reader retries until it sees the same even sequence before and after reading.

The page covers only this host: a step is safe once the *minimum* over all hosts has reached it. Invariants: a reader
always gets a pair that was stored together, and a new page reads as (-1, -1).
"""

import contextlib
import mmap
import os
from typing import Final

from holdfast.proto.closing import Closing
from holdfast.proto.errors import SnapshotCorrupt, SnapshotError
from holdfast.proto.linux import memory_file, seal_size

NO_DUTY: Final = (1 << 62) - 1
"""The step of a host that holds no parity. It exceeds every real step, so a minimum over hosts ignores it."""
PAGE_BYTES: Final = 4096
_TRIES: Final = 1 << 16
_PROGRESS: Final = 3
_OBSTACLE: Final = slice(64, 512)


class ProtectedPage(Closing):
    """A reader of the page. Takes ownership of `fd`, even if the constructor fails."""

    def __init__(self, fd: int) -> None:
        try:
            if os.fstat(fd).st_size < PAGE_BYTES:
                raise SnapshotCorrupt("not a page of the parity service", nbytes=os.fstat(fd).st_size)
            self._map = mmap.mmap(fd, PAGE_BYTES, access=mmap.ACCESS_READ)
        finally:
            os.close(fd)
        self._words = memoryview(self._map).cast("Q")

    def read(self) -> tuple[int, int]:
        """Return (placement, newest protected step). The step is -1 if none is yet, or NO_DUTY without parity here."""
        for _ in range(_TRIES):
            before = self._words[0]
            placement, step = self._words[1], self._words[2]
            if not before & 1 and self._words[0] == before:
                return placement - 1, step - 1
        # The writer died in the middle of an update, so report that nothing is known.
        return -1, -1

    def progress(self) -> int:
        """Return the number of parity blocks that this host has stored, not counting repeated attempts."""
        return self._words[_PROGRESS]

    def obstacle(self) -> str:
        """Return what keeps this host from storing parity, or "". It is only for messages, and has no lock."""
        return self._map[_OBSTACLE].partition(b"\0")[0].decode(errors="replace")

    def close(self) -> None:
        """Unmap the page."""
        self._words.release()
        self._map.close()


class ProtectedPageWriter:
    """The writer of the page, owned by the parity service. Not thread-safe."""

    def __init__(self) -> None:
        self._fd = memory_file("holdfast-page", PAGE_BYTES)
        seal_size(self._fd)
        self._map = mmap.mmap(self._fd, PAGE_BYTES)
        self._words = memoryview(self._map).cast("Q")

    def store(self, placement: int, step: int) -> None:
        """Publish (placement, step) to readers."""
        if placement < -1 or step < -1:
            raise SnapshotError("cannot publish a negative step or placement", placement=placement, step=step)
        self._words[0] += 1
        self._words[1], self._words[2] = placement + 1, step + 1
        self._words[0] += 1

    def load(self) -> tuple[int, int]:
        return self._words[1] - 1, self._words[2] - 1

    def advance(self) -> None:
        """Count a stored block, which shows readers that parity is making progress."""
        self._words[_PROGRESS] += 1

    def set_obstacle(self, text: str) -> None:
        """Publish what keeps this host from storing parity."""
        size = _OBSTACLE.stop - _OBSTACLE.start
        self._map[_OBSTACLE] = text.encode(errors="replace")[:size].ljust(size, b"\0")

    def descriptor(self) -> int:
        """Return a new read-only descriptor, which the caller owns."""
        return os.open(f"/proc/self/fd/{self._fd}", os.O_RDONLY | os.O_CLOEXEC)

    def close(self) -> None:
        """Release the page. Readers' mappings stay valid."""
        self._words.release()
        with contextlib.suppress(BufferError):
            self._map.close()
        os.close(self._fd)
