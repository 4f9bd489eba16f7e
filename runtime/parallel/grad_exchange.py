"""All-reduces one bucket in place over the replicas that hold it (its `holders`), in the order of tree_sum.py.

    holder 0   a a a a      reduce-scatter: each holder receives its share from all
    holder 1   b b b b  ──▶ others, and sums it in tree order:                     a+b a+b . .    . . a+b a+b
                        ──▶ all-gather of the finished shares:                     a+b a+b a+b a+b

As in a ring all-reduce, a rank sends less than twice the size of its gradients for any number of replicas, but in only
two hops. A holder whose microbatches do not form one complete tree node sends each of its nodes. A small bucket is sent
in full to all holders, in one hop. Nothing is added in rank order, so the result depends neither on the number of
replicas nor on their microbatches. With ZeRO-1, a rank needs only its own shard of a large parameter, which therefore
skips the second hop.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import torch

from ..comm.shares import Shares, ShareTransport
from .grad_buckets import Bucket, Buffer
from .tree_sum import Node, tree_total
from .zero1_ranges import GRAIN, Range

ONE_HOP_BYTES = 1 << 18
"""If a rank would send at most this many bytes, every holder sums the entire bucket: a second hop would cost more."""


@dataclass(frozen=True, slots=True)
class Holders:
    """The ranks that compute gradients of a bucket."""

    ranks: tuple[int, ...]
    nodes: tuple[tuple[Node, ...], ...]
    """For each rank, the tree nodes that it has after its last backward pass."""
    leaves: int


@dataclass(frozen=True, slots=True)
class _Segment:
    """A part of a bucket's flat buffer."""

    shares: tuple[Range, ...]
    """The range that each holder sums."""
    gathered: bool


class Exchange:
    """One rank's part in the reduction of one bucket."""

    def __init__(self, bucket: Bucket, holders: Holders, rank: int, apart: Sequence[Sequence[Range]] = ()) -> None:
        """`apart` lists, for each of the bucket's last parameters, the ZeRO-1 shard that each holder needs."""
        self._holders = holders
        self._me, count = holders.ranks.index(rank), len(holders.ranks)
        first_apart = len(bucket.parameters) - len(apart)
        size = bucket.offsets[first_apart] * bucket.width
        if bucket.offsets[first_apart] * bucket.parameters[0].element_size() * (count - 1) <= ONE_HOP_BYTES:
            self._segments = [_Segment(((0, size),) * count, gathered=False)]
        else:
            each = -(-size // (count * GRAIN)) * GRAIN
            shares = tuple((min(size, index * each), min(size, (index + 1) * each)) for index in range(count))
            self._segments = [_Segment(shares, gathered=True)]
        for offset, ranges in zip(bucket.offsets[first_apart:], apart, strict=False):
            shares = tuple(((offset + start) * bucket.width, (offset + stop) * bucket.width) for start, stop in ranges)
            self._segments.append(_Segment(shares, gathered=False))

    @property
    def scratch_elements(self) -> int:
        """Real numbers that the other holders send here in the first hop."""
        own = sum(segment.shares[self._me][1] - segment.shares[self._me][0] for segment in self._segments)
        return own * sum(len(nodes) for index, nodes in enumerate(self._holders.nodes) if index != self._me)

    def start(self, transport: ShareTransport, nodes: Mapping[Node, Buffer], scratch: torch.Tensor) -> Buffer:
        """Reduce this rank's `nodes`. The result is complete after `transport.wait()`; the next may reuse `scratch`.

        Raises:
            Fenced, PeerLost: The generation has ended.
        """
        holders, me = self._holders, self._me
        own = {node: nodes[node] for node in holders.nodes[me]}
        total, *others = own.values()
        for other in others:
            total.include(other.present)
        peers = {rank: index for index, rank in enumerate(holders.ranks) if index != me}
        mine = self._cut(total.flat, me)
        theirs = [node for index in peers.values() for node in holders.nodes[index]]
        rooms = iter(scratch[: self.scratch_elements].split([len(part) for _ in theirs for part in mine]))
        parts = {node: [next(rooms) for _ in mine] for node in theirs}
        parts |= {node: mine if buffer is total else self._cut(buffer.flat, me) for node, buffer in own.items()}
        shares = Shares(
            flags=torch.tensor(total.present, dtype=torch.uint8),
            on_flags=lambda row: total.include([bool(flag) for flag in row.tolist()]),
            scatter_out={r: [p for one in own.values() for p in self._cut(one.flat, i)] for r, i in peers.items()},
            scatter_in={r: [p for node in holders.nodes[i] for p in parts[node]] for r, i in peers.items()},
            gather_out=self._cut(total.flat, me, gathered_only=True),
            gather_in={rank: self._cut(total.flat, index, gathered_only=True) for rank, index in peers.items()},
        )
        transport.reduce(shares, lambda: tree_total(parts, holders.leaves, partial(_add_into, target=mine)))
        return total

    def _cut(self, flat: torch.Tensor, holder: int, *, gathered_only: bool = False) -> list[torch.Tensor]:
        return [flat[slice(*one.shares[holder])] for one in self._segments if one.gathered or not gathered_only]


def _add_into(left: list[torch.Tensor], right: list[torch.Tensor], target: list[torch.Tensor]) -> list[torch.Tensor]:
    """Add in place, into `target` if it is one of the operands. Floating-point addition is exactly commutative."""
    into, other = (right, left) if right is target else (left, right)
    torch._foreach_add_(into, other)
    return into
