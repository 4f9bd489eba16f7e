"""Turns parts that hold boxes of a tensor into its row-major bytes. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ..chunks import Buffer
from ..geometry import Tile, copies, volume
from ..strided import copy

Source = tuple[Sequence[Tile], Callable[[], Buffer]]
"""The tiles of a dense buffer, and a function that returns the buffer."""


def gathered(sources: Sequence[Source], targets: Sequence[Tile], item: int) -> memoryview:
    """Return a dense buffer with the tiles `targets`, filled from `sources`. `item` is the size of an element."""
    made = memoryview(bytearray(item * sum(volume(tile.box) for tile in targets)))
    for tiles, data in sources:
        for one in copies(tiles, targets):
            copy(data(), one.source, made, one.target, one.dims, item)
    return made
