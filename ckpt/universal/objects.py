"""Reads byte ranges of a checkpoint in object storage with few, large and concurrent requests.

    ranges of many tensors ─▶ requests_for() ─▶ one GET for each group of neighbours, REQUESTS_IN_FLIGHT at a time

Nothing is read ahead, so a rank requests only its own ranges and the small gaps between them.
"""

import os
import threading
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from ..remote.location import Location, Place
from .disk import explained
from .errors import IncompleteError

REQUEST_BYTES_MAX: Final = 8 << 20
REQUESTS_IN_FLIGHT: Final = 16
"""One connection carries 50 to 100 MB/s, after a latency of tens of milliseconds."""
JOIN_GAP_BYTES: Final = 16 << 10
"""Ranges that are at most this far apart share a request."""
STRIDE_GAP_BYTES: Final = 1 << 20
"""The gaps between the rows of one region are read through up to this size, which costs less than a request a row."""


@dataclass(frozen=True, slots=True)
class RangeRead:
    """A function that reads bytes [start, stop) of a file and nothing else."""

    file: str
    start: int
    stop: int
    run: Callable[[], None]

    def __call__(self) -> None:
        self.run()


@dataclass(slots=True)
class Request:
    """Bytes [start, stop) of a file, and the reads that they serve."""

    file: str
    start: int
    stop: int
    reads: list[RangeRead]


def requests_for(reads: Iterable[RangeRead]) -> list[Request]:
    """Group neighbouring reads into requests of at most REQUEST_BYTES_MAX. A single read is never split."""
    found: list[Request] = []
    for read in sorted(reads, key=lambda read: (read.file, read.start)):
        last = found[-1] if found and found[-1].file == read.file else None
        if last and read.start - last.stop <= JOIN_GAP_BYTES and read.stop - last.start <= REQUEST_BYTES_MAX:
            last.stop = max(last.stop, read.stop)
            last.reads.append(read)
        else:
            found.append(Request(read.file, read.start, read.stop, [read]))
    return found


def read_range(file: Place, start: int, stop: int) -> bytes:
    """Return those of a file's bytes [start, stop) that exist. Raises OSError."""
    if isinstance(file, Location):
        return file.read_range(start, stop)
    with file.open("rb") as stream:
        stream.seek(start)
        return stream.read(max(0, min(stop, os.fstat(stream.fileno()).st_size) - start))  # read() allocates first


class Objects:
    """The objects below a prefix, with the interface of `Files`. Thread-safe.

    `downloaded` maps objects to complete local copies, which are read instead.
    """

    def __init__(self, root: Location, downloaded: Mapping[Location, Path] | None = None) -> None:
        self._downloaded = downloaded or {}
        self.root: Final = root
        self.bytes_read = 0
        self._lock = threading.Lock()
        self._local = threading.local()

    def size(self, path: str) -> int:
        with explained(self.root / path, "reading a checkpoint", part=path):
            return (self.root / path).size()

    def serve(self, request: Request) -> None:
        """Fetch a request's bytes, and run its reads on them."""
        self._local.held = request.start, memoryview(self.fetch(request.file, request.start, request.stop))
        try:
            for read in request.reads:
                read()
        finally:
            del self._local.held

    def read_into(self, path: str, offset: int, out: Any) -> None:
        """Fill `out`, a writable byte buffer, from byte `offset` of the object."""
        view = memoryview(out)
        start, data = getattr(self._local, "held", None) or (offset, self.fetch(path, offset, offset + view.nbytes))
        view[:] = data[offset - start : offset - start + view.nbytes]

    def fetch(self, path: str, start: int, stop: int) -> bytes:
        """Return bytes [start, stop) of an object, with at most one request."""
        source = self._downloaded.get(self.root / path, self.root / path)
        with explained(source, "reading a checkpoint", part=path):
            data = read_range(source, start, stop)
            if len(data) > stop - start:
                raise OSError("the server ignored the requested byte range")
        if len(data) < stop - start:
            raise IncompleteError("the file is truncated", file=path, bytes=start + len(data), wanted=stop)
        with self._lock:
            self.bytes_read += len(data)
        return data

    def close(self) -> None:
        """Do nothing: the connections belong to the process's client."""
