"""Read access to a checkpoint's files with a bounded number of open descriptors.

A descriptor stays open for the next lease. The least recently used one is closed when the limit is reached, and all are
closed when the `Files` object is garbage collected. None stays open once the process uses half of its own limit, so any
number of checkpoints can be open. A read returns the complete range or raises.

In Holdfast's own format, a symbolic link that leads out of the folder is rejected. In other formats links are followed,
because Hugging Face's cache consists of them.
"""

import contextlib
import mmap
import os
import resource
import threading
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from ..remote.location import Location, Place
from .chunks import digest
from .disk import explained
from .errors import CorruptError, IncompleteError
from .objects import Objects

BLOCK_BYTES: Final = 4 << 20
"""The unit of reading, digesting and writing: large enough for the disk, small enough to stay in the CPU cache."""
OPEN_MAX: Final = 128
PROBE_BYTES: Final = 4096


def scratch(local: threading.local, nbytes: int, use: str = "memory") -> memoryview:
    """Return a per-thread buffer cached in `local`, because faulting in new pages costs more than filling them.

    The buffer is private and page-aligned, and its pages are allocated only when they are used.
    """
    held: memoryview | None = getattr(local, use, None)
    if held is None or held.nbytes < nbytes:
        held = memoryview(mmap.mmap(-1, max(nbytes, BLOCK_BYTES), flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS))
        setattr(local, use, held)
    return held[:nbytes]


class _Open:
    def __init__(self, fd: int) -> None:
        self.fd = fd
        self.leases = 0


class Files:
    """The files below a root folder. Thread-safe."""

    def __init__(self, root: Path, *, links: bool) -> None:
        self.root: Final = root
        self.bytes_read = 0
        self._links = links
        self._lock = threading.Lock()
        self._open: OrderedDict[str, _Open] = OrderedDict()
        self._scarce = resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 2
        """A new descriptor gets the lowest free number, so from this number on, half of the process's are in use."""

    @contextlib.contextmanager
    def lease(self, path: str) -> Iterator[int]:
        """Yield a descriptor of root/path that is valid inside the block."""
        with self._lock:
            found = self._open.get(path)
            if found is None:
                found = self._open[path] = _Open(self._fd(path))
            self._open.move_to_end(path)
            found.leases += 1
            idle = [name for name, file in self._open.items() if not file.leases]
            for name in idle[: max(0, len(self._open) - OPEN_MAX)]:
                os.close(self._open.pop(name).fd)
        try:
            yield found.fd
        finally:
            with self._lock:
                found.leases -= 1
                if not found.leases and found.fd >= self._scarce and self._open.get(path) is found:
                    os.close(self._open.pop(path).fd)

    def _fd(self, path: str) -> int:
        full = self.root / path
        if not self._links and not full.resolve().is_relative_to(self.root.resolve()):
            raise CorruptError("a symbolic link points outside the checkpoint", file=path)
        with explained(full, "reading a checkpoint", part=path):
            # O_NONBLOCK prevents a hang if the path is a named pipe.
            return os.open(full, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)

    def size(self, path: str) -> int:
        with self.lease(path) as fd:
            return os.fstat(fd).st_size

    def read_into(self, path: str, offset: int, out: Any) -> None:
        """Fill `out`, a writable byte buffer, from byte `offset` of the file."""
        view = memoryview(out)
        done = 0
        # Use a string, because building a Path takes as long as reading 100 KiB.
        with self.lease(path) as fd, explained(f"{self.root}/{path}", "reading a checkpoint"):
            while done < view.nbytes:
                got = os.preadv(fd, [view[done:]], offset + done)
                if not got:
                    raise IncompleteError(
                        "the file is truncated", file=path, bytes=offset + done, wanted=offset + view.nbytes
                    )
                done += got
        with self._lock:
            self.bytes_read += done

    def close(self) -> None:
        with self._lock:
            while self._open:
                os.close(self._open.popitem()[1].fd)

    def __del__(self) -> None:
        self.close()


AnyFiles = Files | Objects


def open_files(root: Place, *, links: bool, downloaded: Mapping[Location, Path] | None = None) -> AnyFiles:
    """Return the files below a folder or a URL. With `links`, symbolic links may lead out of the folder."""
    return Objects(root, downloaded) if isinstance(root, Location) else Files(root, links=links)


def probe(files: AnyFiles, path: str, size: int) -> str:
    """Return the xxh3-128 of the first and last 4 KiB, which distinguishes files without reading them in full."""
    head = bytearray(min(PROBE_BYTES, size))
    tail = bytearray(min(PROBE_BYTES, size))
    files.read_into(path, 0, head)
    files.read_into(path, size - len(tail), tail)
    return digest(bytes(head) + bytes(tail))
