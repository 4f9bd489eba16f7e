"""Shards that are not one flat range of their tensor, such as the column blocks of tensor parallelism. No I/O.

    weight [4, 6], rows 2..3 and columns 0..1 and 4..5      (((2, 4),), ((0, 2), (4, 6)))      stored as [2, 4]

A selection lists ranges of indices for each dim. The shard has every combination of them, densely, in row-major order.
An optimizer may divide such a shard further, into flat ranges. Each of them is a window.
"""

import math
from itertools import accumulate, product
from typing import Any, NamedTuple

from .universal.geometry import Tile, flat_tiles, row_major

Dims = tuple[tuple[tuple[int, int], ...], ...]
"""For each dim, ascending and non-empty ranges [start, stop)."""


class Window(NamedTuple):
    """Elements [start, stop) of the shard that `ranges` select. It is flat, and not empty."""

    ranges: Dims
    start: int
    stop: int


Selection = Dims | Window


def shape_of(selection: Selection) -> tuple[int, ...]:
    """Return the shape of the shard."""
    if isinstance(selection, Window):
        return (selection.stop - selection.start,)
    return tuple(sum(stop - start for start, stop in ranges) for ranges in selection)


def size_of(selection: Selection) -> int:
    """Return the number of elements in the shard."""
    return math.prod(shape_of(selection))


def tiles_of(selection: Selection) -> list[Tile]:
    """Return the boxes of the tensor that the shard consists of, each with its position in the shard."""
    if isinstance(selection, Window):
        return _tiles_of_window(selection)
    strides = row_major(shape_of(selection))
    placed = [
        zip(ranges, accumulate([(stop - start) * stride for start, stop in ranges], initial=0), strict=False)
        for ranges, stride in zip(selection, strides, strict=True)
    ]
    return [Tile(tuple(one for one, _ in dims), sum(at for _, at in dims), strides) for dims in product(*placed)]


def _tiles_of_window(window: Window) -> list[Tile]:
    found = []
    for local in flat_tiles((window.start, window.stop), shape_of(window.ranges)):
        ranges = tuple(_narrowed(ranges, *span) for ranges, span in zip(window.ranges, local.box, strict=True))
        # A box of a flat range is dense, so the strides of its inner dims are those of the shard.
        found += [Tile(tile.box, local.offset + tile.offset, tile.strides) for tile in tiles_of(ranges)]
    return found


def _narrowed(ranges: tuple[tuple[int, int], ...], first: int, last: int) -> tuple[tuple[int, int], ...]:
    """Return the indices at positions [first, last) among those in `ranges`."""
    found = []
    position = 0
    for start, stop in ranges:
        low = start + max(first - position, 0)
        high = min(stop, start + last - position)
        if low < high:
            found.append((low, high))
        position += stop - start
    return tuple(found)


def to_json(selection: Selection | None) -> list[Any]:
    """Return the items to append to a piece's row in a table: none for a flat piece."""
    return [] if selection is None else [selection]


def from_json(items: list[Any]) -> Selection | None:
    """Parse the result of to_json()."""
    if not items:
        return None
    if isinstance(items[0][-1], int):
        ranges, start, stop = items[0]
        return Window(_parsed(ranges), start, stop)
    return _parsed(items[0])


def _parsed(dims: list[Any]) -> Dims:
    return tuple(tuple((start, stop) for start, stop in ranges) for ranges in dims)
