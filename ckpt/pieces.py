"""Pieces: flat ranges of logical tensors, the common description of all snapshotted state. No I/O.

    tensor "layers.3.attn.q.weight", state "exp_avg", 12 elements
    |0 1 2 3 4 5|6 7 8 9 10 11|      Piece(..., start=0, stop=6)   Piece(..., start=6, stop=12)

A piece is a range of elements of one state of one parameter, so moving state between layouts amounts to intersecting
ranges. A shard of tensor parallelism has a selection instead (selection.py), which the functions on ranges do not
accept. A piece holds no data and does not record where its data is stored. Invariants:

* 0 <= start <= stop <= number of elements of `shape`, and `dtype` can be snapshotted;
* two pieces of one (name, state) that differ in dtype or shape are an error and are never converted.
"""

import heapq
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from holdfast.proto.errors import ConfigError, SnapshotCorrupt, SnapshotIncomplete

from .dtypes import ITEM_BYTES as ALL_BYTES
from .selection import Selection, size_of

ITEM_BYTES: Final[Mapping[str, int]] = {k: n for k, n in ALL_BYTES.items() if k != "F8_E8M0"}
"""Bytes per element of the dtypes that can be snapshotted. The exponent-only F8_E8M0 is supported only in files."""


@dataclass(frozen=True, slots=True)
class Piece:
    """Elements [start, stop), in row-major order, of one state of one logical tensor."""

    name: str
    """Parameter path, such as "layers.3.attn.q.weight"."""
    state: str
    """The kind of state: "weight", "exp_avg", "exp_avg_sq", "buffer", "rng", ..."""
    dtype: str
    shape: tuple[int, ...]
    """Shape of the complete logical tensor, not of the piece."""
    start: int
    stop: int
    selection: Selection | None = field(default=None, kw_only=True)
    """The elements of a shard that is not a flat range. `start` is then 0, and `stop` is their number."""

    def __post_init__(self) -> None:
        if self.dtype not in ITEM_BYTES:
            raise ConfigError(
                "cannot snapshot a tensor of this dtype", name=self.name, state=self.state, dtype=self.dtype
            )
        if any(length < 0 for length in self.shape) or not 0 <= self.start <= self.stop <= self.elements:
            raise ConfigError(
                "the piece's range is outside its tensor",
                name=self.name,
                state=self.state,
                shape=list(self.shape),
                start=self.start,
                stop=self.stop,
            )
        if self.selection is not None and (self.start, self.stop) != (0, size_of(self.selection)):
            raise ConfigError("the piece's size differs from its selection's", name=self.name, state=self.state)

    @property
    def elements(self) -> int:
        """Number of elements in the complete logical tensor."""
        return math.prod(self.shape)

    @property
    def nbytes(self) -> int:
        return (self.stop - self.start) * ITEM_BYTES[self.dtype]

    def intersect(self, other: Piece) -> Piece | None:
        """Return the overlap of two pieces, or None. Raises SnapshotCorrupt if they differ in dtype or shape."""
        if (self.name, self.state) != (other.name, other.state):
            return None
        _agree(self, other)
        start, stop = max(self.start, other.start), min(self.stop, other.stop)
        if start >= stop:
            return None
        return Piece(self.name, self.state, self.dtype, self.shape, start, stop)


def _agree(one: Piece, other: Piece) -> None:
    if (one.dtype, one.shape) != (other.dtype, other.shape):
        raise SnapshotCorrupt(
            "two pieces of one tensor disagree on its dtype or shape",
            name=one.name,
            state=one.state,
            one=f"{one.dtype}{list(one.shape)}",
            other=f"{other.dtype}{list(other.shape)}",
        )


def gaps(pieces: Iterable[Piece], name: str, state: str) -> tuple[tuple[int, int], ...]:
    """Return the uncovered ranges of (name, state), ascending. Raises SnapshotIncomplete if it has no pieces."""
    held = sorted((p for p in pieces if (p.name, p.state) == (name, state)), key=lambda p: (p.start, p.stop))
    if not held:
        raise SnapshotIncomplete("no piece of this tensor was found", name=name, state=state)
    missing = []
    reached = 0
    for piece in held:
        _agree(held[0], piece)
        if piece.start > reached:
            missing.append((reached, piece.start))
        reached = max(reached, piece.stop)
    if reached < held[0].elements:
        missing.append((reached, held[0].elements))
    return tuple(missing)


def cover(pieces: Iterable[Piece], wished: Piece) -> None:
    """Raise SnapshotIncomplete with the missing ranges unless the pieces cover all of `wished`."""
    bounds = [(max(a, wished.start), min(b, wished.stop)) for a, b in gaps(pieces, wished.name, wished.state)]
    if missing := [(start, stop) for start, stop in bounds if start < stop]:
        raise SnapshotIncomplete("elements are missing", name=wished.name, state=wished.state, missing=missing)


def assign_owners(sizes: Mapping[str, int], holders: Sequence[int]) -> dict[str, int]:
    """Decide which of the replicas in `holders` snapshots each tensor in `sizes` (name -> bytes).

    Tensors are assigned largest first, each to the holder with the fewest bytes so far, with ties going to the lowest
    holder. No holder gets more than the mean plus the largest tensor. The result does not depend on the order of either
    argument, so every replica computes it without communication.
    """
    if not holders or len(set(holders)) != len(holders):
        raise ConfigError("holders must name one or more ranks, each once", holders=list(holders))
    loads = [(0, holder) for holder in sorted(holders)]
    owners: dict[str, int] = {}
    for name in sorted(sizes, key=lambda name: (-sizes[name], name)):
        load, holder = loads[0]
        owners[name] = holder
        heapq.heapreplace(loads, (load + sizes[name], holder))
    return owners
