"""A temporary local copy of objects, for the readers of other frameworks' formats, which need real files.

Every listed object gets a sparse file of its size, and only the requested parts are downloaded into it. The copy is
removed when `complete`, which the checkpoint holds, is garbage collected, or at exit. Invariant: tensor data is served
only from files that were downloaded completely.
"""

import os
import shutil
import tempfile
import weakref
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from ..remote.location import Location
from .disk import Unsynced, explained, free_bytes
from .errors import StorageError
from .objects import REQUEST_BYTES_MAX, REQUESTS_IN_FLIGHT, Objects
from .safetensors_header import HEADER_BYTES_MAX

_COPYING: Final = "making a temporary copy"
_HEAD_BYTES: Final = 1024
"""Enough to recognize what a file is if it is not what its name says."""


def _remove(folder: Path, owner: int) -> None:
    if os.getpid() == owner:  # a forked child must not remove its parent's copy
        shutil.rmtree(folder, ignore_errors=True)


class _Downloaded(dict[Location, Path]):
    """Unlike a plain dict, this can have a finalizer."""


class LocalCopy:
    """Objects below `url`, as files below `folder`. `sizes` lists them by relative path."""

    def __init__(self, url: Location, sizes: Mapping[str, int]) -> None:
        self.url: Final = url
        self.sizes: Final = sizes
        self.complete: Final = _Downloaded()
        self._objects = Objects(url)
        with explained(tempfile.gettempdir(), _COPYING):
            self.folder: Final = Path(tempfile.mkdtemp(prefix="holdfast-copy-"))
            self.remove: Final = weakref.finalize(self.complete, _remove, self.folder, os.getpid())
            for name, nbytes in sizes.items():
                (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
                with (self.folder / name).open("wb") as file:
                    file.truncate(nbytes)

    def download(self, names: Iterable[str]) -> None:
        """Download complete objects. Raises StorageError beforehand if they do not fit."""
        sizes = {name: self.sizes[name] for name in names if self.url / name not in self.complete}
        needed, free = sum(sizes.values()), free_bytes(self.folder)
        if needed > free:
            message = "no space for the temporary copy that this format needs"
            raise StorageError(message, free=free, needed=needed, next="set TMPDIR to a larger folder")
        ranges = [
            (name, start, min(start + REQUEST_BYTES_MAX, nbytes))
            for name, nbytes in sizes.items()
            for start in range(0, nbytes, REQUEST_BYTES_MAX)
        ]
        with ThreadPoolExecutor(REQUESTS_IN_FLIGHT, "checkpoint-download") as pool:
            list(pool.map(lambda span: self._copy(*span), ranges))
        self.complete.update({self.url / name: self.folder / name for name in sizes})

    def download_headers(self, names: Iterable[str]) -> None:
        """Download the headers of safetensors files."""

        def header(name: str) -> None:
            head = self._copy(name, 0, min(_HEAD_BYTES, self.sizes[name]))
            stop = 8 + int.from_bytes(head[:8], "little")
            if len(head) < stop <= min(self.sizes[name], 8 + HEADER_BYTES_MAX):
                self._copy(name, len(head), stop)

        with ThreadPoolExecutor(REQUESTS_IN_FLIGHT, "checkpoint-download") as pool:
            list(pool.map(header, names))

    def _copy(self, name: str, start: int, stop: int) -> bytes:
        data, disk = self._objects.fetch(name, start, stop), Unsynced()
        with explained(self.folder / name, _COPYING), disk.writing(self.folder / name) as fd:
            disk.pwrite(fd, memoryview(data), start)
        return data[:_HEAD_BYTES]
