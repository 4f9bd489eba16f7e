"""Chunk sizes, digests and compression. A chunk is the unit that is digested, compressed and journaled.

    slab's bytes  |  chunk 0  |  chunk 1  | .. |        each has the xxh3-128 of its stored bytes
                       └─ zstd-planes: [b0 b1 b2 b3][b0 b1 ...] ▶ b0 b0 .. b1 b1 .. ▶ zstd, one frame

A verified read must read complete chunks. Small tensors therefore have small chunks (1/128 of the tensor, so that
reading a quarter of it costs a few percent extra), and no chunk exceeds 4 MiB. The compressor and numpy are imported on
first use, so that commands that need neither start quickly. Invariants:

* a chunk contains an integral number of elements of any dtype;
* decompress() returns exactly the requested number of bytes or raises, and never allocates more than that.
"""

from itertools import accumulate
from typing import Any, Final

import xxhash

from ..dtypes import ITEM_BYTES
from .errors import CorruptError
from .model import Slab

Buffer = bytes | bytearray | memoryview

CHUNK_BYTES_MIN: Final = 16 << 10
CHUNK_BYTES_MAX: Final = 4 << 20
ARCHIVE_CHUNK_BYTES_MIN: Final = 256 << 10
"""Smaller chunks compress noticeably worse."""
CHUNKS_PER_SLAB: Final = 128
GAIN_MIN: Final = 0.05
"""A chunk that shrinks by less than this fraction is stored raw, because every later read pays for decompression."""
LEVEL: Final = 1
"""Higher levels look for repetitions, which floats rarely have: level 3 takes twice as long for about the same size."""


def digest(data: Buffer) -> str:
    """Return the xxh3-128 of `data` in hexadecimal, as the format stores it."""
    return xxhash.xxh3_128_hexdigest(data)


def chunk_bytes_for(nbytes: int, *, archive: bool = False) -> int:
    """Return a slab's chunk size: the largest power of two not above 1/128 of the slab, clamped to the limits."""
    least = ARCHIVE_CHUNK_BYTES_MIN if archive else CHUNK_BYTES_MIN
    share = nbytes // CHUNKS_PER_SLAB
    return min(max(1 << max(share.bit_length() - 1, 0), least), CHUNK_BYTES_MAX)


def stored_offsets(slab: Slab) -> list[int]:
    """Return the offset of each stored chunk within the span, followed by the end offset."""
    if slab.codec == "zstd-planes":
        return [0, *accumulate(slab.stored)]
    return [*range(0, slab.span.nbytes, slab.chunk_bytes), slab.span.nbytes] if slab.chunks else [0]


class Codec:
    """Compresses byte planes with zstd. Use one instance per thread: the library's objects cannot be shared."""

    def __init__(self) -> None:
        import numpy
        import zstandard

        self._zstd: Any = zstandard
        self._np: Any = numpy
        self._compressor: Any = zstandard.ZstdCompressor(level=LEVEL, write_content_size=True)
        self._decompressor: Any = zstandard.ZstdDecompressor()

    def compress(self, data: Buffer, dtype: str) -> bytes | None:
        """Return the compressed chunk, or None if compression saves too little."""
        raw = self._np.frombuffer(data, self._np.uint8)
        planes = self._np.ascontiguousarray(raw.reshape(-1, ITEM_BYTES[dtype]).T)
        packed: bytes = self._compressor.compress(planes)
        return packed if len(packed) <= raw.nbytes * (1 - GAIN_MIN) else None

    def decompress(self, stored: Buffer, nbytes: int, dtype: str, file: str) -> Buffer:
        """Return the original bytes of a stored chunk."""
        if len(stored) == nbytes:
            return stored
        try:
            # Check the size first, because the frame header determines how much is allocated.
            size = self._zstd.frame_content_size(stored)
            planes = self._decompressor.decompress(stored) if size == nbytes else b""
        except self._zstd.ZstdError as error:
            raise CorruptError("cannot decompress a chunk", file=file, reason=str(error)) from error
        if len(planes) != nbytes:
            raise CorruptError(
                "a decompressed chunk does not have the size in the manifest", file=file, bytes=size, expected=nbytes
            )
        item = ITEM_BYTES[dtype]
        elements = self._np.empty((nbytes // item, item), self._np.uint8)
        # One copy per plane is several times faster than numpy's transposition, whose inner loop would be one element.
        for index, plane in enumerate(self._np.frombuffer(planes, self._np.uint8).reshape(item, -1)):
            elements[:, index] = plane
        return memoryview(elements).cast("B")
