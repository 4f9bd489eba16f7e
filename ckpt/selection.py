"""Shards that are not one flat range of their tensor, such as the column blocks of tensor parallelism. No I/O.

    weight [4, 6], rows 2..3 and columns 0..1 and 4..5      (((2, 4),), ((0, 2), (4, 6)))      stored as [2, 4]

A selection lists ranges of indices for each dim. The shard has every combination of them, densely, in row-major order.
"""

from __future__ import annotations

import math
from itertools import accumulate, product
from typing import Any

from .universal.geometry import Tile, row_major

Selection = tuple[tuple[tuple[int, int], ...], ...]
"""For each dim, ascending and non-empty ranges [start, stop)."""


def shape_of(selection: Selection) -> tuple[int, ...]:
    """Return the shape of the shard."""
    return tuple(sum(stop - start for start, stop in ranges) for ranges in selection)


def size_of(selection: Selection) -> int:
    """Return the number of elements in the shard."""
    return math.prod(shape_of(selection))


def tiles_of(selection: Selection) -> list[Tile]:
    """Return the boxes of the tensor that the shard consists of, each with its position in the shard."""
    strides = row_major(shape_of(selection))
    placed = [
        zip(ranges, accumulate([(stop - start) * stride for start, stop in ranges], initial=0), strict=False)
        for ranges, stride in zip(selection, strides, strict=True)
    ]
    return [Tile(tuple(one for one, _ in dims), sum(at for _, at in dims), strides) for dims in product(*placed)]


def to_json(selection: Selection | None) -> list[Any]:
    """Return the items to append to a piece's row in a table: none for a flat piece."""
    return [] if selection is None else [selection]


def from_json(items: list[Any]) -> Selection | None:
    """Parse the result of to_json()."""
    return tuple(tuple((start, stop) for start, stop in ranges) for ranges in items[0]) if items else None
