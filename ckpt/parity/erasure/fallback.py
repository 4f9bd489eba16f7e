"""The engine interface, and a portable but slow implementation in numpy.

    targets[r] = sum over c of matrix[r, c] * sources[c]        byte by byte, in GF(2^8)

Coefficient 1 is a plain XOR, so a code with one parity shard runs at memory speed even here. Any other coefficient
costs one table lookup per byte. The engine works in blocks that stay in the cache while the columns are summed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

import numpy as np
from numpy.typing import NDArray

from .field import multiples

Bytes = NDArray[np.uint8]
"""One shard: a contiguous vector."""

_BLOCK_BYTES: Final = 128 << 10
"""A compromise: XOR is faster with longer blocks, and lookups, whose indices widen to 8 bytes, with shorter ones."""


class ErasureEngine(Protocol):
    """Multiplies a matrix by a vector of shards.

    The codec guarantees that there are `cols` sources and `rows` targets of equal length, that both counts are at least
    1, and that no target overlaps another shard. An engine must write every byte of every target, and must be
    thread-safe.
    """

    @property
    def name(self) -> str: ...

    def apply(
        self, matrix: bytes, rows: int, cols: int, sources: Sequence[Bytes], targets: Sequence[Bytes]
    ) -> None: ...


class NumpyEngine:
    """The engine that needs no native erasure coding library."""

    name: Final = "numpy"

    def apply(self, matrix: bytes, rows: int, cols: int, sources: Sequence[Bytes], targets: Sequence[Bytes]) -> None:
        tables = {factor: np.frombuffer(multiples(factor), np.uint8) for factor in {*matrix} - {0, 1}}
        product = np.empty(min(_BLOCK_BYTES, targets[0].nbytes), np.uint8)
        for start in range(0, targets[0].nbytes, _BLOCK_BYTES):
            block = slice(start, start + _BLOCK_BYTES)
            for row in range(rows):
                total = targets[row][block]
                total[:] = 0
                for factor, source in zip(matrix[row * cols : (row + 1) * cols], sources, strict=True):
                    if factor == 1:
                        np.bitwise_xor(total, source[block], out=total)
                    elif factor:
                        # A byte index never needs clipping, but mode "clip" avoids the buffering of mode "raise".
                        scaled = np.take(tables[factor], source[block], out=product[: total.nbytes], mode="clip")
                        np.bitwise_xor(total, scaled, out=total)
