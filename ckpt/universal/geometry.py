"""Boxes and flat ranges of a tensor: intersections, coverage and copy plans. No I/O; all units are elements.

    stored slab      ──▶ tiles ──┐
                                 ├── intersect ──▶ StridedCopy(source, target, dims)    dims: (count, step, step)
    requested region ──▶ tiles ──┘            └── a single run, if both are contiguous in the tensor

A flat range of an n-D tensor consists of at most 2n - 1 boxes, so every region reduces to boxes with strides. No
function iterates over elements or deals with bytes or files. Invariants:

* for slabs that cover a region, copies() writes each requested element exactly once;
* check_cover() accepts a set of slabs if and only if it contains each element of the tensor exactly once.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import TypeIs

from .errors import CorruptError, IncompleteError, UsageError
from .model import Box, Checkpoint, Flat, Region, Slab, TensorState


def row_major(shape: Sequence[int]) -> tuple[int, ...]:
    """Strides in elements of a dense row-major tensor."""
    return tuple(accumulate(reversed(shape[1:]), lambda a, b: a * b, initial=1))[::-1] if shape else ()


def volume(box: Box) -> int:
    return math.prod(stop - start for start, stop in box)


def full_box(shape: Sequence[int]) -> Box:
    return tuple((0, length) for length in shape)


def box_of(offsets: tuple[int, ...], sizes: tuple[int, ...]) -> Box:
    """The box that begins at `offsets`."""
    return tuple((start, start + length) for start, length in zip(offsets, sizes, strict=True))


def lengths_of(box: Box) -> tuple[int, ...]:
    return tuple(stop - start for start, stop in box)


def share(shape: Sequence[int], dim: int, rank: int, world: int) -> Box:
    """Return a rank's shard of a tensor that is split along `dim` into parts of ceil(n / world), like DTensor's Shard.

    If the tensor has no such dim, return the entire tensor.
    """
    box = list(full_box(shape))
    if dim < len(box):
        each = -(-shape[dim] // world)
        box[dim] = (min(rank * each, shape[dim]), min((rank + 1) * each, shape[dim]))
    return tuple(box)


def intersect(one: Box, other: Box) -> Box | None:
    """Return the intersection of two boxes, or None if it is empty."""
    shared = tuple((max(a, c), min(b, d)) for (a, b), (c, d) in zip(one, other, strict=True))
    return shared if all(start < stop for start, stop in shared) else None


def boxes_of_flat(flat: Flat, shape: Sequence[int]) -> list[Box]:
    """Split a flat range into disjoint boxes in row-major order: a partial row, complete rows, and a partial row."""
    start, stop = flat
    if start >= stop:
        return []
    if not shape:
        return [()]
    if len(shape) == 1:
        return [((start, stop),)]
    rest = tuple(shape[1:])
    row = math.prod(rest)
    first, skipped = divmod(start, row)
    last, taken = divmod(stop, row)

    def in_row(index: int, low: int, high: int) -> list[Box]:
        return [((index, index + 1), *box) for box in boxes_of_flat((low, high), rest)]

    if first == last:
        return in_row(first, skipped, taken)
    found = in_row(first, skipped, row) if skipped else []
    first += bool(skipped)
    if first < last:
        found.append(((first, last), *full_box(rest)))
    return found + (in_row(last, 0, taken) if taken else [])


def pieces_of(box: Box, elements_max: int) -> Iterator[Box]:
    """Split a box, in row-major order, into boxes of at most `elements_max` where its last dimension allows it."""
    if any(start >= stop for start, stop in box):
        return
    if not box or volume(box) <= elements_max:
        yield box
        return
    (first, last), rest = box[0], box[1:]
    row = volume(rest)
    if row > elements_max:
        for index in range(first, last):
            for part in pieces_of(rest, elements_max):
                yield ((index, index + 1), *part)
        return
    rows = elements_max // row
    for low in range(first, last, rows):
        yield ((low, min(low + rows, last)), *rest)


def united(ranges: Iterable[Flat], gap: int = 0) -> list[Flat]:
    """Sort ranges and merge those that overlap or are at most `gap` apart."""
    found: list[Flat] = []
    for low, high in sorted(ranges):
        if found and low <= found[-1][1] + gap:
            found[-1] = (found[-1][0], max(found[-1][1], high))
        else:
            found.append((low, high))
    return found


def is_flat(region: Region) -> TypeIs[Flat]:
    """Whether a region is a flat range and not a box."""
    return len(region) == 2 and isinstance(region[0], int)


@dataclass(frozen=True, slots=True)
class Tile:
    """A box of the tensor in a buffer: its first element is at `offset`, and `strides` are in elements."""

    box: Box
    offset: int
    strides: tuple[int, ...]

    def at(self, box: Box) -> int:
        """Return the offset of the first element of `box`, which must be inside this tile."""
        lows = zip(box, self.box, self.strides, strict=True)
        return self.offset + sum((low - first) * step for (low, _), (first, _), step in lows)


def flat_tiles(flat: Flat, shape: Sequence[int]) -> list[Tile]:
    """Return the tiles of a dense buffer that holds the flat range."""
    strides = row_major(shape)
    return [
        Tile(box, sum(low * step for (low, _), step in zip(box, strides, strict=True)) - flat[0], strides)
        for box in boxes_of_flat(flat, shape)
    ]


def slab_tiles(slab: Slab, shape: Sequence[int]) -> list[Tile]:
    """Return the tiles that locate a slab's elements in its span."""
    if slab.flat is not None:
        return flat_tiles(slab.flat, shape)
    assert slab.box is not None
    return [Tile(slab.box, 0, slab.strides or row_major(slab.shape))] if volume(slab.box) else []


def region_size(region: Region | None, shape: Sequence[int], label: str = "") -> int:
    """Count the elements of a region (None: the entire tensor). Raises UsageError if it is out of bounds."""
    if region is None:
        return math.prod(shape)
    if is_flat(region):
        start, stop = region
        if not 0 <= start <= stop <= math.prod(shape):
            raise UsageError("the flat range is outside the tensor", tensor=label, range=region, shape=tuple(shape))
        return stop - start
    if len(region) != len(shape) or any(not 0 <= a <= b <= n for (a, b), n in zip(region, shape, strict=True)):
        raise UsageError("the box is outside the tensor", tensor=label, box=region, shape=tuple(shape))
    return volume(region)


def region_tiles(region: Region | None, shape: Sequence[int]) -> tuple[list[Tile], int]:
    """Return the tiles of a dense buffer that holds a region (None: the entire tensor), and its element count."""
    size = region_size(region, shape)
    if region is not None and is_flat(region):
        return flat_tiles(region, shape), size
    box = full_box(shape) if region is None else region
    return ([Tile(box, 0, row_major(lengths_of(box)))] if size else []), size


def flat_of(region: Region | None, shape: Sequence[int]) -> Flat | None:
    """Return the region as a flat range, or None if it is not contiguous in the tensor."""
    if region is None:
        return 0, math.prod(shape)
    if is_flat(region):
        return region
    start, size, whole = 0, 1, True
    for (low, high), length, step in reversed(list(zip(region, shape, row_major(shape), strict=True))):
        if not whole and high - low != 1:
            return None
        start, size, whole = start + low * step, size * (high - low), whole and high - low == length
    return start, start + size


@dataclass(frozen=True, slots=True)
class StridedCopy:
    """A copy from offset `source` to offset `target` over `dims`, which are ordered by decreasing source step."""

    source: int
    target: int
    dims: tuple[tuple[int, int, int], ...]
    """(count, source step, target step) for each dim. Dims that can be traversed as one are merged."""

    @property
    def extent(self) -> int:
        """The number of source elements from the first to the last one copied, inclusive."""
        return sum((count - 1) * step for count, step, _ in self.dims) + 1

    @property
    def run(self) -> int:
        """The length of the runs that are contiguous in both source and target, or 1 if there are none."""
        return self.dims[-1][0] if self.dims and self.dims[-1][1:] == (1, 1) else 1

    @property
    def elements(self) -> int:
        return math.prod(count for count, _, _ in self.dims)


def _copy(source: Tile, target: Tile, box: Box) -> StridedCopy:

    dims = zip(lengths_of(box), source.strides, target.strides, strict=True)
    walked = sorted((dim for dim in dims if dim[0] > 1), key=lambda dim: -dim[1])
    merged: list[tuple[int, int, int]] = []
    for count, source_step, target_step in walked:
        if merged and merged[-1][1:] == (count * source_step, count * target_step):
            count *= merged.pop()[0]
        merged.append((count, source_step, target_step))
    return StridedCopy(source.at(box), target.at(box), tuple(merged))


def copies(sources: Sequence[Tile], targets: Sequence[Tile]) -> Iterator[StridedCopy]:
    """Yield the copies that fill `targets` with the elements that they share with `sources`."""
    for source in sources:
        for target in targets:
            box = intersect(source.box, target.box)
            if box is not None:
                yield _copy(source, target, box)


def taken(slab: Slab, region: Region | None, shape: Sequence[int]) -> list[StridedCopy]:
    """Return the copies from a slab into a dense buffer of the region."""
    slab_range, region_range = _slab_flat(slab, shape), flat_of(region, shape)
    if slab_range is not None and region_range is not None:
        return _run(slab_range, region_range)
    return list(copies(slab_tiles(slab, shape), region_tiles(region, shape)[0]))


def given(region: Region | None, slab: Slab, shape: Sequence[int]) -> list[StridedCopy]:
    """Return the copies from a dense buffer of the region into a slab."""
    region_range, slab_range = flat_of(region, shape), _slab_flat(slab, shape)
    if slab_range is not None and region_range is not None:
        return _run(region_range, slab_range)
    return list(copies(region_tiles(region, shape)[0], slab_tiles(slab, shape)))


def _slab_flat(slab: Slab, shape: Sequence[int]) -> Flat | None:
    if slab.flat is not None:
        return slab.flat
    return flat_of(slab.box, shape) if slab.strides is None else None


def _run(source: Flat, target: Flat) -> list[StridedCopy]:
    """Return the overlap of two flat ranges as a single copy. As boxes it would need up to 2n - 1 copies."""
    low, high = max(source[0], target[0]), min(source[1], target[1])
    if low >= high:
        return []
    dims = ((high - low, 1, 1),) if high - low > 1 else ()
    return [StridedCopy(low - source[0], low - target[0], dims)]


def check_cover(tensor: TensorState) -> None:
    """Check that the slabs hold each element once. Raises IncompleteError for a gap and CorruptError otherwise."""
    where = {"name": tensor.name, "state": tensor.state}
    boxes: list[tuple[Box, Slab]] = []
    flats: list[tuple[Flat, Slab]] = []
    for slab in tensor.slabs:
        outside = slab.box is not None and (
            len(slab.box) != len(tensor.shape)
            or any(stop > length for (_, stop), length in zip(slab.box, tensor.shape, strict=True))
        )
        if outside or (slab.flat is not None and slab.flat[1] > tensor.elements):
            raise CorruptError(
                "a slab is outside its tensor", **where, file=slab.span.file, range=slab.box or slab.flat
            )
        if slab.dtype != tensor.dtype:
            raise CorruptError(
                "a slab's dtype differs from its tensor's", **where, file=slab.span.file, dtype=slab.dtype
            )
        if slab.flat is not None and slab.elements:
            flats.append((slab.flat, slab))
        elif slab.box is not None and slab.elements:
            boxes.append((slab.box, slab))
    if boxes and flats:
        boxes += [(box, slab) for flat, slab in flats for box in boxes_of_flat(flat, tensor.shape)]
    held = sum(slab.elements for slab in tensor.slabs)
    if boxes:
        _check_disjoint_boxes(boxes, where)
        if held != tensor.elements:
            missing = _uncovered(full_box(tensor.shape), [box for box, _ in boxes])
            raise IncompleteError("elements are missing", **where, missing=missing or tensor.elements - held)
    else:
        _check_flats(sorted(flats, key=lambda pair: pair[0]), tensor.elements, where)


def _check_flats(flats: list[tuple[Flat, Slab]], elements: int, where: dict[str, str]) -> None:
    for (one, _), (other, slab) in pairwise(flats):
        if other[0] < one[1]:
            raise CorruptError("two slabs hold the same elements", **where, file=slab.span.file, range=other)
    edges = [0, *(edge for flat, _ in flats for edge in flat), elements]
    missing = [(a, b) for a, b in zip(edges[::2], edges[1::2], strict=True) if a < b]
    if missing:
        raise IncompleteError("elements are missing", **where, missing=missing[:4])


def _check_disjoint_boxes(boxes: list[tuple[Box, Slab]], where: dict[str, str]) -> None:
    """Sweep along the dim with the most distinct ranges, and compare only boxes that overlap in that dim."""
    dims = range(len(boxes[0][0]))
    axis = max(dims, key=lambda dim: len({box[dim] for box, _ in boxes}), default=None)
    if axis is None:  # scalars: each box holds the one element
        if len(boxes) > 1:
            raise CorruptError("two slabs hold the same elements", **where, file=boxes[1][1].span.file)
        return
    active: list[Box] = []
    for box, slab in sorted(boxes, key=lambda pair: pair[0][axis]):
        active = [other for other in active if other[axis][1] > box[axis][0]]
        if any(intersect(box, other) for other in active):
            raise CorruptError("two slabs hold the same elements", **where, file=slab.span.file, range=box)
        active.append(box)


_NAMED_MAX = 64
"""The most boxes that are subtracted to locate a gap. Each one may split a remainder into 2n parts."""


def _uncovered(whole: Box, boxes: list[Box]) -> list[Box]:
    """Return up to four uncovered boxes, or [] if there are too many boxes to find them cheaply."""
    if len(boxes) > _NAMED_MAX:
        return []
    left = [whole]
    for box in boxes:
        left = [part for piece in left for part in _minus(piece, box)]
    return left[:4]


def _minus(box: Box, hole: Box) -> list[Box]:
    shared = intersect(box, hole)
    if shared is None:
        return [box]
    parts: list[Box] = []
    inner = list(box)
    for dim, ((start, stop), (low, high)) in enumerate(zip(box, shared, strict=True)):
        if start < low:
            parts.append((*inner[:dim], (start, low), *inner[dim + 1 :]))
        if high < stop:
            parts.append((*inner[:dim], (high, stop), *inner[dim + 1 :]))
        inner[dim] = (low, high)
    return parts


def validate(checkpoint: Checkpoint) -> None:
    """Raise unless every tensor is covered exactly once and every alias and group refers to an existing parameter.

    The check uses the volume and disjointness of the slabs, so its cost depends on the number of slabs, not of
    elements.
    """
    for tensor in checkpoint.states.values():
        check_cover(tensor)
    names = {name for name, _ in checkpoint.states}
    for alias, owner in checkpoint.aliases.items():
        if owner not in names:
            raise IncompleteError("the owner of a tied parameter is missing", name=alias, owner=owner)
        if alias in names:
            raise CorruptError("a tied parameter has states of its own", name=alias, owner=owner)
    grouped: set[str] = set()
    for group in checkpoint.groups:
        for name in group.params:
            if name in grouped:
                raise CorruptError("a parameter is in two groups", name=name, group=group.index)
            grouped.add(name)
            if name not in names and name not in checkpoint.aliases:
                raise IncompleteError("a group names a missing parameter", name=name, group=group.index)
