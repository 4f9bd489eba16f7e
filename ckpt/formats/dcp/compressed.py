"""Opens the items of a DCP checkpoint that was saved with torch's ZStandard extension.

Each item is one zstd stream that contains a torch.save archive. The archive's directory is at its end, so opening an
item decompresses all of it, into a sparse file in memory. Of a tensor, only the first and last bytes are retained: they
hold everything except the elements.

While the checkpoint is being built, an item counts as a file of its own, under a label. `located()` then replaces the
labels by the locations of the streams.
"""

import contextlib
import os
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from holdfast.proto.linux import memory_file

from ...universal.errors import UsageError
from ...universal.model import Checkpoint, Slab, Span
from ...universal.zstd_stream import STEP_BYTES, StreamCursor
from ..pickles.unpickle import BYTES_MAX

EDGE_BYTES: Final = 64 << 10
"""How much of each end of a tensor's archive is retained. Its headers and directory take less than 2 KiB."""


def label_of(place: Span) -> str:
    """Return the file name that represents the decompressed contents of an item."""
    return f"{place.file}@{place.offset}"


@contextlib.contextmanager
def decompressed(fd: int, place: Span, *, edges_only: bool) -> Iterator[int]:
    """Yield a descriptor of the item's archive. With `edges_only`, the middle of the archive reads as zeros."""
    starts = range(place.offset, place.stop, STEP_BYTES)
    cursor = StreamCursor(place, (os.pread(fd, min(STEP_BYTES, place.stop - start), start) for start in starts))
    block, tail = memoryview(bytearray(EDGE_BYTES)), deque[tuple[bytes, int]](maxlen=2)
    archive = memory_file("dcp-item")
    try:
        while count := cursor.read_some(block):
            start = cursor.position - count
            if edges_only and start >= EDGE_BYTES:
                tail.append((bytes(block[:count]), start))
            elif cursor.position <= BYTES_MAX:
                os.pwrite(archive, block[:count], start)
            else:
                raise UsageError("a compressed value that is not a tensor exceeds 1 GiB", file=label_of(place))
        for data, start in tail:
            os.pwrite(archive, data, start)
        yield archive
    finally:
        os.close(archive)


def located(checkpoint: Checkpoint, compressed: Iterable[Span]) -> Checkpoint:
    """Return the checkpoint with each slab of a labelled item pointing into that item's stream."""
    places = {label_of(place): place for place in compressed}

    def moved(slab: Slab) -> Slab:
        place = places.get(slab.span.file)
        return slab if place is None else replace(slab, span=place, codec="zstd-stream", skip=slab.span.offset)

    states = {key: replace(one, slabs=tuple(map(moved, one.slabs))) for key, one in checkpoint.states.items()}
    copies = {key: tuple(map(moved, slabs)) for key, slabs in checkpoint.copies.items()}
    return replace(checkpoint, states=states, copies=copies)
