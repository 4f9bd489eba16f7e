"""Moves the shares of a gradient bucket between the replicas that sum it. The transport adds nothing itself.

    all-to-all   each replica sends every other one that replica's share of each of its partial sums
    add          the caller sums its own share, in an order that only it decides
    all-gather   each replica sends its finished share to all others

Calls come from one thread, in the same order on every rank. torch_dist.py implements `ShareTransport` with collectives.
The bits are the same over any transport.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import torch

from .endpoint import INLINE_BYTES
from .mailbox import Work
from .tags import EXCHANGE

ByRank = Mapping[int, Sequence[torch.Tensor]]


@dataclass(frozen=True, slots=True)
class Shares:
    """The memory of one reduction, by peer. All tensors are contiguous, and both ends list them in the same order."""

    flags: torch.Tensor
    """Bytes in host memory that each replica sends to all others."""
    on_flags: Callable[[torch.Tensor], None]
    """Gets the flags of each peer, at the latest in wait()."""
    scatter_out: ByRank
    scatter_in: ByRank
    gather_out: Sequence[torch.Tensor]
    gather_in: ByRank
    """May be the memory of `scatter_out`: a finished share arrives only after its parts were sent."""


class ShareTransport(Protocol):
    """The transport for gradient reductions. Use it from one thread at a time."""

    ordered: bool
    """See DataPlane. If it is set, reduce() only queues its work."""

    def reduce(self, shares: Shares, add: Callable[[], object]) -> None:
        """Do the all-to-all, call `add`, and start the all-gather. Raises Fenced or PeerLost."""

    def wait(self) -> None:
        """Wait for every all-gather that was started. Raises Fenced or PeerLost."""


class _Messages(Protocol):
    def isend(self, tensor: torch.Tensor, dst: int, tag: int) -> Work: ...
    def irecv(self, tensor: torch.Tensor, src: int, tag: int) -> Work: ...
    def wait(self, work: Work) -> None: ...


class SocketShares:
    """A ShareTransport over the sockets of one generation."""

    ordered = False

    def __init__(self, group: _Messages, *, eager_bytes: int = INLINE_BYTES) -> None:
        """Up to `eager_bytes` are sent without waiting until the peer has posted its receive."""
        self._group, self._eager_bytes = group, eager_bytes
        self._gathering: list[Work] = []

    def reduce(self, shares: Shares, add: Callable[[], object]) -> None:
        """Do the all-to-all, call `add`, and start the all-gather."""
        group, peers = self._group, list(shares.scatter_in)
        works = post(group.irecv, shares.scatter_in, EXCHANGE[0])
        self._gathering += post(group.irecv, shares.gather_in, EXCHANGE[1])
        flags = {peer: torch.empty_like(shares.flags) for peer in peers}
        ready = {peer: group.irecv(flags[peer], peer, EXCHANGE[2]) for peer in peers}
        works += [group.isend(shares.flags, peer, EXCHANGE[2]) for peer in peers]
        for peer in peers:
            # Flags also mean that the peer's receives are posted. Data that arrived earlier would be buffered in new
            # memory and copied once more.
            if sum(tensor.nbytes for tensor in shares.scatter_out[peer]) > self._eager_bytes:
                group.wait(ready.pop(peer))
            works += post(group.isend, {peer: shares.scatter_out[peer]}, EXCHANGE[0])
        for work in (*ready.values(), *works):
            group.wait(work)
        for row in flags.values():
            shares.on_flags(row)
        add()
        self._gathering += post(group.isend, dict.fromkeys(peers, shares.gather_out), EXCHANGE[1])

    def wait(self) -> None:
        """Wait for every all-gather that was started."""
        works, self._gathering = self._gathering, []
        for work in works:
            self._group.wait(work)


def post(start: Callable[[torch.Tensor, int, int], Work], tensors: ByRank, tag: int) -> list[Work]:
    """Start to send or receive each tensor that has elements."""
    return [start(tensor, peer, tag) for peer, listed in tensors.items() for tensor in listed if tensor.numel()]
