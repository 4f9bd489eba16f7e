"""Describes one parameter's tensor-parallel split as boxes: sharded, replicated, fused, or by an affine map. No I/O.

        rank 0 | q0 k0 v0 |  ──▶  Split: the complete shape, and each rank's pieces. A piece pairs
        rank 1 | q1 k1 v1 |       a box of the rank's shard with a box of the complete tensor.

Invariants:

* a piece's two boxes have the same shape and are in bounds; pieces fill the shard, except for vocabulary padding;
* a block that several ranks hold is a piece of the first rank and a copy on the others.

tp_rules.py chooses the split, and Builder.checkpoint() validates that the pieces cover the complete tensor.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import Any, Final

from ...universal.errors import CorruptError, MappingError
from ...universal.geometry import full_box, intersect, row_major, volume
from ...universal.model import Box
from ..torch_files.read import is_counts

INFO: Final = "universal_checkpoint_info"

Shape = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class PlacedBox:
    """A box of a rank's shard, and the corresponding box of the complete tensor."""

    local: Box
    full: Box


@dataclass(frozen=True, slots=True)
class Split:
    """How one parameter is split over the tensor-parallel ranks."""

    shape: Shape
    """The shape of the complete tensor."""
    locals: tuple[Shape, ...]
    """The shape of each rank's shard."""
    pieces: tuple[tuple[PlacedBox, ...], ...]
    """The pieces of each rank."""
    copies: tuple[tuple[PlacedBox, ...], ...]
    """For each rank, the blocks that an earlier rank also has."""


def listed(value: object) -> Sequence[Any]:
    if value is not None and not isinstance(value, (list, tuple)):
        raise CorruptError("expected a list", key=INFO, found=type(value).__name__)
    return value or ()


def counts(value: object) -> list[int]:
    found = tuple(listed(value))
    if not is_counts(found):
        raise CorruptError("expected a list of counts", key=INFO, found=found)
    return list(found)


def mapping(value: object) -> Mapping[str, Any]:
    if value is not None and not isinstance(value, Mapping):
        raise CorruptError("expected a dictionary", key=INFO, found=type(value).__name__)
    return value or {}


def replicated(name: str, parts: Sequence[Shape]) -> Split:
    if len(set(parts)) != 1:
        raise CorruptError("the copies of a replicated parameter have different shapes", name=name, shapes=list(parts))
    all_of_it = PlacedBox(full_box(parts[0]), full_box(parts[0]))
    others = ((),) * (len(parts) - 1)
    return Split(parts[0], tuple(parts), ((all_of_it,), *others), ((), *(((all_of_it,),) * (len(parts) - 1))))


def joined(name: str, parts: Sequence[Shape], dim: int, widths: Sequence[Sequence[int]]) -> Split:
    """Build a split whose parts follow each other along `dim`, each divided over the ranks by widths[part][rank]."""
    others = {(*shape[:dim], *shape[dim + 1 :]) for shape in parts}
    fits = all(
        dim < len(shape) and sum(part[rank] for part in widths) == shape[dim] for rank, shape in enumerate(parts)
    )
    if len(others) != 1 or not fits:
        raise MappingError("the shards do not combine into one parameter", name=name, shapes=list(parts), dim=dim)
    starts = list(accumulate((sum(part) for part in widths), initial=0))
    shape = (*parts[0][:dim], starts[-1], *parts[0][dim + 1 :])
    pieces = []
    for rank, part_shape in enumerate(parts):
        edges = list(accumulate((part[rank] for part in widths), initial=0))
        found = []
        for (low, high), part, start in zip(pairwise(edges), widths, starts, strict=False):
            at = start + sum(part[:rank])
            local, full = list(full_box(part_shape)), list(full_box(shape))
            local[dim], full[dim] = (low, high), (at, at + high - low)
            if low < high:
                found.append(PlacedBox(tuple(local), tuple(full)))
        pieces.append(tuple(found))
    return Split(shape, tuple(parts), tuple(pieces), ((),) * len(parts))


def clipped(name: str, split: Split, rows: object) -> Split:
    """Remove the rows that only pad the vocabulary."""
    if type(rows) is not int or not split.shape or not rows > 0:
        raise CorruptError("the vocabulary size is missing or invalid", name=name, size=rows)
    shape = (min(rows, split.shape[0]), *split.shape[1:])
    limit = full_box(shape)

    def cut(pieces: tuple[PlacedBox, ...]) -> tuple[PlacedBox, ...]:
        return tuple(within(piece, limit, piece.full) for piece in pieces if intersect(piece.full, limit))

    return Split(shape, split.locals, tuple(map(cut, split.pieces)), tuple(map(cut, split.copies)))


def within(piece: PlacedBox, box: Box, side: Box) -> PlacedBox:
    """Return the part of a piece for which `side`, one of its two boxes, is within `box`."""
    shared = intersect(side, box)
    assert shared is not None
    moved = [(low - start, high - start) for (low, high), (start, _) in zip(shared, side, strict=True)]

    def part(of: Box) -> Box:
        return tuple((start + low, start + high) for (start, _), (low, high) in zip(of, moved, strict=True))

    return PlacedBox(part(piece.local), part(piece.full))


def affine(name: str, parts: Sequence[Shape] | None, value: object) -> Split:
    """Build a split from an affine map, which gives each piece as two views. `parts` are the shard shapes, if known."""
    entry = mapping(value)
    shape = tuple(listed(entry.get("logical_shape")))
    ranks = {str(rank): mapping(given) for rank, given in mapping(entry.get("ranks")).items()}
    count = len(ranks) if parts is None else len(parts)
    if not is_counts(shape) or ranks.keys() != {str(rank) for rank in range(count)} or not ranks:
        raise CorruptError("the affine map does not match the ranks", name=name, shape=shape, ranks=sorted(ranks)[:8])
    locals_: list[Shape] = []
    pieces: list[tuple[PlacedBox, ...]] = []
    copies: list[tuple[PlacedBox, ...]] = []
    for rank in range(count):
        given = ranks[str(rank)]
        local = tuple(listed(given.get("shard_shape")))
        if not is_counts(local) or (parts is not None and local != parts[rank]):
            raise MappingError("a shard's shape differs from its affine map", name=name, rank=rank, shape=local)
        own: dict[bool, list[PlacedBox]] = {True: [], False: []}
        for piece in listed(given.get("pieces")):
            found = mapping(piece)
            if found.get("scale", 1.0) != 1.0:
                raise MappingError("cannot move the optimizer state of a scaled piece", name=name, rank=rank)
            holders = listed(found.get("locations")) or [rank]
            if not is_counts(tuple(holders)):
                raise CorruptError("a piece lists invalid ranks", name=name, ranks=holders)
            local_box = boxed_view(name, found.get("shape"), found.get("dest"), local)
            whole_box = boxed_view(name, found.get("shape"), found.get("source"), shape)
            own[min(holders) == rank].append(PlacedBox(local_box, whole_box))
        if sum(volume(piece.local) for found in own.values() for piece in found) != math.prod(local):
            raise CorruptError("the pieces do not fill the rank's shard", name=name, rank=rank)
        locals_.append(local)
        pieces.append(tuple(own[True]))
        copies.append(tuple(own[False]))
    return Split(shape, tuple(locals_), tuple(pieces), tuple(copies))


def boxed_view(name: str, lengths: object, view: object, shape: Shape) -> Box:
    """Convert a view [offset, [strides]] with the given lengths into a box of a dense tensor."""
    sizes, pair = tuple(listed(lengths)), listed(view)
    offset, steps = (pair[0], tuple(listed(pair[1]))) if len(pair) == 2 else (-1, ())
    strides = row_major(shape)
    if is_counts(sizes) and is_counts((offset,)) and len(sizes) == len(shape) == len(steps):
        starts = []
        for step, length in zip(strides, shape, strict=True):
            start, offset = divmod(offset, step) if length and step else (0, offset)
            starts.append(start)
        box = tuple((start, start + size) for start, size in zip(starts, sizes, strict=True))
        walks = all(size < 2 or step == own for size, step, own in zip(sizes, steps, strides, strict=True))
        if walks and not offset and all(stop <= n for (_, stop), n in zip(box, shape, strict=True)):
            return box
    raise MappingError("pieces that are not boxes of their tensor are not supported", name=name, piece=[lengths, view])
