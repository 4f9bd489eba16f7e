"""The interface over which ranks exchange tensors, and its implementation on Holdfast's sockets.

ControlSockets messages always use the sockets (`Group.isend`). Activations, gradients and weights use
`Group.tensors`, which
is either `SocketPlane` or the torch.distributed implementation in torch_dist.py. A data plane only moves bytes, so the
results of training do not depend on it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

import torch

from ..device.backend import pinned_like
from .mailbox import Compound, Message, Work
from .shares import ShareTransport, SocketShares
from .tags import ALL_GATHER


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

    Messages between two ranks are matched by their tag, in order, and a send does not wait for its receive to be
    posted. Collectives come from one thread at a time, in the same order on all of their ranks. Starting an operation
    raises Fenced or PeerLost if the generation has ended.
    """

    device: torch.device
    """Where a tensor can be sent from and received without a copy."""

    def isend(self, tensor: torch.Tensor, dst: int, tag: int) -> Work:
        """Start sending a tensor."""

    def irecv(self, tensor: torch.Tensor, src: int, tag: int) -> Work:
        """Start receiving into a tensor of exactly the sent size."""

    def all_gather(self, outgoing: torch.Tensor, incoming: Mapping[int, torch.Tensor]) -> Work:
        """Start sending `outgoing` to each rank in `incoming`, and receiving that rank's tensor, which may be empty."""

    def shares(self) -> ShareTransport:
        """The transport for the gradient reductions of one step."""


class SocketPlane:
    """A DataPlane over the sockets. Device tensors are staged in page-locked host memory."""

    def __init__(self, control: ControlSockets) -> None:
        self._control, self.device = control, torch.device("cpu")

    def isend(self, tensor: torch.Tensor, dst: int, tag: int) -> Work:
        """See DataPlane."""
        return self._control.isend(_on_host(tensor), dst, tag)

    def irecv(self, tensor: torch.Tensor, src: int, tag: int) -> Work:
        """See DataPlane."""
        if tensor.is_cpu:
            return self._control.irecv(tensor, src, tag)
        staged = pinned_like(tensor)
        return Compound([self._control.irecv(staged, src, tag)], lambda: tensor.copy_(staged, non_blocking=True))

    def all_gather(self, outgoing: torch.Tensor, incoming: Mapping[int, torch.Tensor]) -> Work:
        """See DataPlane."""
        works = [self.irecv(tensor, peer, ALL_GATHER[0]) for peer, tensor in incoming.items() if tensor.numel()]
        if outgoing.numel():
            staged = _on_host(outgoing)
            works += [self._control.isend(staged, peer, ALL_GATHER[0]) for peer in incoming]
        return Compound(works)

    def shares(self) -> ShareTransport:
        """See DataPlane."""
        return SocketShares(self)

    def wait(self, work: Work) -> None:
        """See ControlSockets."""
        self._control.wait(work)


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    """The tensor, or a copy in host memory, for which the caller waits until the device has computed it."""
    return tensor if tensor.is_cpu else pinned_like(tensor).copy_(tensor)
