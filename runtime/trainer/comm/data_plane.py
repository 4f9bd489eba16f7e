"""The interface over which ranks exchange tensors, and its implementation on Holdfast's sockets.

Control messages use the sockets (`Group.isend`). A step's activations, gradients and weights use `Group.tensors`,
which is either `SocketPlane` or the torch.distributed implementation in torch_dist.py. Transfers that have no place in
the ranks' common order, such as those of other threads, use a `SocketPlane`. A data plane only moves bytes, so the
results of training do not depend on it.
"""

from collections.abc import Collection, Sequence
from typing import Protocol

import torch

from ...base.device.backend import pinned_like
from .mailbox import Compound, Message, Work
from .shares import ByRank, ShareTransport, SocketShares, post
from .tags import SHARDS

Route = tuple[int, ...]
"""The ranks that take part in an operation, in ascending order."""


def route_of(*ranks: int) -> Route:
    """The route between these ranks."""
    return tuple(sorted({*ranks}))


class ControlSockets(Protocol):
    """The part of a Group that a data plane builds on."""

    rank: int

    def isend(self, tensor: torch.Tensor, dst: int, tag: int) -> Message:
        """Start sending a contiguous tensor in host memory over the sockets."""

    def irecv(self, tensor: torch.Tensor, src: int, tag: int) -> Message:
        """Start receiving into a contiguous tensor in host memory."""

    def wait(self, work: Work) -> None:
        """Wait for an operation. Raises Fenced or PeerLost."""


class DataPlane(Protocol):
    """Moves contiguous tensors between the ranks of one generation. `Group.wait` completes each operation.

    Collectives come from one thread at a time, in the same order on all of their ranks. Every method raises Fenced or
    PeerLost if the generation has ended.
    """

    device: torch.device
    """Where a tensor can be sent from and received without a copy."""
    ordered: bool
    """Whether only the training thread may call, in one order on all ranks, because each operation blocks the next.
    Otherwise messages are matched by their tag, and a send does not wait for its receive to be posted."""

    def connect(self, routes: Collection[Route]) -> None:
        """Prepare for a step on these routes, and free those of earlier plans. Collective."""

    def disconnect(self, peer: int) -> None:
        """Confirm a one-time transfer with `peer`, which does the same, and free its route."""

    def confirm(self, peers: Collection[int] = ()) -> None:
        """Wait until this rank's operations have completed without an abort, and `peers` report the same.

        Received data is valid once all ranks that it depends on have confirmed. A collective of the Group shows that.
        """

    def read(self, values: torch.Tensor) -> torch.Tensor:
        """Like confirm(), and return a device's float64 vector in host memory. Both take one wait for the device."""

    def isend(self, tensor: torch.Tensor, dst: int, tag: int) -> Work:
        """Start sending a tensor."""

    def irecv(self, tensor: torch.Tensor, src: int, tag: int) -> Work:
        """Start receiving into a tensor of exactly the sent size."""

    def all_gather(self, outgoing: Sequence[torch.Tensor], incoming: ByRank) -> Work:
        """Start sending `outgoing` to each rank in `incoming`, and receiving that rank's tensors."""

    def all_to_all(self, outgoing: ByRank, incoming: ByRank) -> Work:
        """Start sending each peer its own tensors. Both tables list the same peers, and tensors may be empty."""

    def shares(self) -> ShareTransport:
        """The transport for the gradient reductions of one step."""


class SocketPlane:
    """A DataPlane over the sockets. Device tensors are staged in page-locked host memory."""

    ordered = False

    def __init__(self, control: ControlSockets) -> None:
        self._control, self.device = control, torch.device("cpu")

    def connect(self, routes: Collection[Route]) -> None:
        """Nothing to do, because a socket connects at its first message."""

    def disconnect(self, peer: int) -> None:
        """Nothing to do, because an idle socket costs little."""

    def confirm(self, peers: Collection[int] = ()) -> None:
        """Nothing to do, because a message that has arrived is valid."""

    def read(self, values: torch.Tensor) -> torch.Tensor:
        """See DataPlane."""
        return values.cpu()

    def isend(self, tensor: torch.Tensor, dst: int, tag: int) -> Work:
        """See DataPlane."""
        return self._control.isend(_on_host(tensor), dst, tag)

    def irecv(self, tensor: torch.Tensor, src: int, tag: int) -> Work:
        """See DataPlane."""
        if tensor.is_cpu:
            return self._control.irecv(tensor, src, tag)
        staged = pinned_like(tensor)
        return Compound([self._control.irecv(staged, src, tag)], lambda: tensor.copy_(staged, non_blocking=True))

    def all_gather(self, outgoing: Sequence[torch.Tensor], incoming: ByRank) -> Work:
        """See DataPlane."""
        return self._swap(dict.fromkeys(incoming, tuple(map(_on_host, outgoing))), incoming, SHARDS[0])

    def all_to_all(self, outgoing: ByRank, incoming: ByRank) -> Work:
        """See DataPlane."""
        return self._swap(outgoing, incoming, SHARDS[1])

    def _swap(self, outgoing: ByRank, incoming: ByRank, tag: int) -> Work:
        return Compound([*post(self.irecv, incoming, tag), *post(self.isend, outgoing, tag)])

    def shares(self) -> ShareTransport:
        """See DataPlane."""
        return SocketShares(self)

    def wait(self, work: Work) -> None:
        """See ControlSockets."""
        self._control.wait(work)


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    """The tensor, or a copy in host memory, for which the caller waits until the device has computed it."""
    return tensor if tensor.is_cpu else pinned_like(tensor).copy_(tensor)
