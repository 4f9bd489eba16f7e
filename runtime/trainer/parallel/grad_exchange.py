"""All-reduces one bucket in place over the replicas that hold it (its `holders`), in the order of tree_sum.py.

    holder 0   a a a a      reduce-scatter: each holder receives its share from all
    holder 1   b b b b  ──▶ others, and sums it in tree order:                     a+b a+b . .    . . a+b a+b
                        ──▶ all-gather of the finished shares:                     a+b a+b a+b a+b

As in a ring all-reduce, a rank sends less than twice the size of its gradients for any number of replicas, but in only
two hops. A holder whose microbatches do not form one complete tree node sends each of its nodes. A small bucket is sent
in full to all holders, in one hop. Nothing is added in rank order, so the result depends neither on the number of
replicas nor on their microbatches. With ZeRO-1, a rank needs only its own shard of a large parameter, which therefore
skips the second hop. If a host can sum a node alone, it does so first, and sends only that node (host_sums.py).
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch

from ..comm.shares import Shares, ShareTransport
from .grad_buckets import Bucket, Buffer
from .host_sums import HostSum
from .tree_sum import Node, leaves_of, node_total, tree_total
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
    sums: tuple[HostSum, ...] = ()

    def within(self, index: int, node: Node) -> list[Node]:
        """The nodes of holder number `index` that are part of `node`."""
        return [own for own in self.nodes[index] if leaves_of(own).start in leaves_of(node)]

    def sent(self, index: int, owner: int) -> list[Node]:
        """The nodes of which holder number `index` sends rank `owner` its share."""
        rank = self.ranks[index]
        sums = [found for found in self.sums if rank in found.ranks and owner in found.relays]
        summed = {node for found in sums for node in self.within(index, found.node)}
        relayed = [found.node for found in sums if found.relays[owner] == rank]
        return [*(node for node in self.nodes[index] if node not in summed), *relayed]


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

        if bucket.offsets[-1] * bucket.parameters[0].element_size() * (count - 1) <= ONE_HOP_BYTES:
            self._holders = holders = replace(holders, sums=())
        self._index = {holder: index for index, holder in enumerate(holders.ranks)}
        peers = [holder for holder in holders.ranks if holder != rank]
        self._sent = {peer: holders.sent(self._me, peer) for peer in peers}
        self._received = {peer: holders.sent(self._index[peer], rank) for peer in peers}
        self._local = [
            (found, {holder: holders.within(self._index[holder], found.node) for holder in found.ranks})
            for found in holders.sums
            if rank in found.ranks
        ]
        """The sums of this host that this rank contributes to, with the nodes of each contributor."""
        self._direct_elements = self._elements(self._me) * sum(map(len, self._received.values()))
        self.scratch_elements = self._direct_elements
        """Real numbers that the other holders send here before the all-gather."""
        for found, nodes in self._local:
            relayed = sum(self._elements(self._index[owner]) for owner, relay in found.relays.items() if relay == rank)
            self.scratch_elements += relayed * sum(len(nodes[holder]) for holder in nodes if holder != rank)

    def _elements(self, holder: int) -> int:
        return sum(segment.shares[holder][1] - segment.shares[holder][0] for segment in self._segments)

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
        theirs = [node for received in self._received.values() for node in received]
        rooms = iter(scratch[: self._direct_elements].split([len(part) for _ in theirs for part in mine]))
        parts = {node: [next(rooms) for _ in mine] for node in theirs}
        parts |= {node: mine if buffer is total else self._cut(buffer.flat, me) for node, buffer in own.items()}
        sums = self._sum_within_host(transport, own, scratch[self._direct_elements :]) if holders.sums else {}

        def share(node: Node, peer: int) -> list[torch.Tensor]:
            return self._cut(own[node].flat, peers[peer]) if node in own else sums[peer, node]

        shares = Shares(
            flags=torch.tensor(total.present, dtype=torch.uint8),
            on_flags=lambda row: total.include([bool(flag) for flag in row.tolist()]),
            scatter_out={peer: [p for node in sent for p in share(node, peer)] for peer, sent in self._sent.items()},
            scatter_in={peer: [p for node in self._received[peer] for p in parts[node]] for peer in peers},
            gather_out=self._cut(total.flat, me, gathered_only=True),
            gather_in={rank: self._cut(total.flat, index, gathered_only=True) for rank, index in peers.items()},
        )
        transport.reduce(shares, lambda: tree_total(parts, holders.leaves, partial(_add_into, target=mine)))
        return total

    def _sum_within_host(
        self, transport: ShareTransport, own: Mapping[Node, Buffer], scratch: torch.Tensor
    ) -> dict[tuple[int, Node], list[torch.Tensor]]:
        """Exchange the shares of other hosts with their relays. Returns this rank's sums by owner and node."""
        rank = self._holders.ranks[self._me]
        outgoing: dict[int, list[torch.Tensor]] = {peer: [] for peer in self._sent}
        incoming: dict[int, list[torch.Tensor]] = {peer: [] for peer in self._sent}
        sums = {}
        additions = []
        for found, nodes in self._local:
            for owner, relay in found.relays.items():
                parts = {node: self._cut(own[node].flat, self._index[owner]) for node in nodes[rank]}
                if relay != rank:
                    outgoing[relay] += [part for listed in parts.values() for part in listed]
                    continue
                shared = [*parts.values()]
                sizes = [len(part) for part in shared[0]]
                for holder, node in ((other, its) for other in nodes if other != rank for its in nodes[other]):
                    *parts[node], scratch = scratch.split([*sizes, len(scratch) - sum(sizes)])
                    incoming[holder] += parts[node]
                    sums[owner, found.node] = parts[node]
                add = partial(_add_into, target=sums[owner, found.node], unchanged=shared)
                additions.append(partial(node_total, parts, found.node, add))
        shares = Shares(torch.zeros(1, dtype=torch.uint8), lambda row: None, outgoing, incoming, (), {})
        transport.reduce(shares, lambda: [addition() for addition in additions])
        return sums

    def _cut(self, flat: torch.Tensor, holder: int, *, gathered_only: bool = False) -> list[torch.Tensor]:
        return [flat[slice(*one.shares[holder])] for one in self._segments if one.gathered or not gathered_only]


def _add_into(
    left: list[torch.Tensor], right: list[torch.Tensor], target: list[torch.Tensor], unchanged: Sequence[object] = ()
) -> list[torch.Tensor]:
    """Add in place, into `target` if it is one of the operands. Floating-point addition is exactly commutative."""
    swaps = right is target or any(left is operand for operand in unchanged)
    into, other = (right, left) if swaps else (left, right)
    torch._foreach_add_(into, other)
    return into
