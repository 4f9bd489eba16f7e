"""Keeps shadow layers in sync. A shadow is a copy of a layer that computes nothing but applies the same updates.

A rank that computes the layer (a worker) sends its weights to the shadow once at the start. In every step it sends the
buffers and the final gradients, after all reductions and tied-weight sums.

The i-th shadow of a layer is served by its i-th worker, so each replica serves its own shadows. Each tensor is a
separate message instead of a slice of a flat vector, because an update must not depend on a gradient's memory
alignment. All transfers are posted before any is awaited. Invariant: afterwards, both ranks have identical bits.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch

from holdfast.proto.planning.plan import Plan

from ..comm.data_plane import DataPlane, SocketPlane
from ..comm.group import Group
from ..comm.mailbox import Work
from ..comm.tags import SHADOWS
from ..layers.state import ModelState

_TENSORS_MAX = 1 << 14

Gradients = dict[tuple[int, str], torch.Tensor | None]


@dataclass(frozen=True, slots=True)
class Link:
    """A transfer of `layer` from the rank that computes it (`source`) to a rank with a copy (`target`)."""

    layer: int
    source: int
    target: int


def plan_links(plan: Plan) -> tuple[Link, ...]:
    """Pair each shadow with its source, in the same order on all ranks."""
    served: dict[int, int] = {}
    links = []
    for shadow in sorted(plan.shadows):
        workers, turn = plan.workers(shadow.layer), served.get(shadow.layer, 0)
        served[shadow.layer] = turn + 1
        links.append(Link(shadow.layer, workers[turn % len(workers)], shadow.rank))
    return tuple(links)


class Shadows:
    """One rank's transfers to the shadows of its layers, and from the sources of its own shadows."""

    def __init__(self, plan: Plan, rank: int, state: ModelState) -> None:
        self._links = plan_links(plan)
        self._state = state
        self.layers = {link.layer for link in self._links if rank in (link.source, link.target)}
        """The layers that this rank sends or receives."""

    def start(self, group: Group) -> None:
        """Synchronise weights and buffers before the first step: the script's modules may differ between processes."""
        kept = {layer: list(self._state.modules[layer].parameters()) for layer in self.layers}
        tensors = {layer: [*kept[layer], *self._state.buffers(layer)] for layer in self.layers}
        self._hand_tensors(group, SocketPlane(group), tensors)  # nothing would undo an aborted transfer

    def hand_on(self, group: Group, gradients: Gradients) -> None:
        """Transfer the final gradients and the current buffers. Received gradients are stored in `gradients`.

        A missing gradient is sent as zeros with a flag, so that message sizes are known in advance. Raises Fenced or
        PeerLost.
        """
        if not self.layers:
            return
        crossing: dict[int, list[torch.Tensor]] = {}
        keys = {layer: [key for key in gradients if key[0] == layer] for layer in self.layers}
        for layer in self.layers:
            given = [
                (parameter, gradients[key]) for key in keys[layer] for parameter in [self._state.gradient_like[key]]
            ]
            if given:
                there = torch.tensor([g is not None for _, g in given], dtype=torch.uint8)
                values = [torch.zeros_like(parameter) if g is None else g for parameter, g in given]
                crossing[layer] = [there, *values]
        for layer, (there, *values) in cross(group, self._links, crossing).items():
            flagged = zip(keys[layer], values, there.tolist(), strict=True)
            gradients.update({key: value if flag else None for key, value, flag in flagged})
        self._hand_tensors(group, group.tensors, {layer: self._state.buffers(layer) for layer in self.layers})

    def _hand_tensors(self, group: Group, plane: DataPlane, tensors: Mapping[int, Sequence[torch.Tensor]]) -> None:
        with torch.no_grad():
            for layer, values in cross(group, self._links, tensors, plane).items():
                for tensor, value in zip(tensors[layer], values, strict=True):
                    tensor.copy_(value)


def cross(
    group: Group, links: Sequence[Link], tensors: Mapping[int, Sequence[torch.Tensor]], plane: DataPlane | None = None
) -> dict[int, list[torch.Tensor]]:
    """Send this rank's side of each link, and return the received tensors by layer.

    Tensors are received into new memory, because a late message of a failed generation may still be written to it.
    """
    plane = plane or group.tensors
    works: list[Work] = []
    held: list[torch.Tensor] = []
    received: dict[int, list[torch.Tensor]] = {}
    for index, link in enumerate(links):
        at, own = index * _TENSORS_MAX, tensors.get(link.layer, ())
        assert len(own) < _TENSORS_MAX, f"layer {link.layer} has {len(own)} tensors"
        if group.rank == link.source:
            sent = [tensor.detach().contiguous() for tensor in own]
            works += [
                plane.isend(tensor, link.target, SHADOWS[at + i]) for i, tensor in enumerate(sent) if tensor.numel()
            ]
            held += sent
        elif group.rank == link.target and own:
            fresh = [torch.empty_like(tensor, memory_format=torch.contiguous_format) for tensor in own]
            works += [
                plane.irecv(tensor, link.source, SHADOWS[at + i]) for i, tensor in enumerate(fresh) if tensor.numel()
            ]
            received[link.layer] = fresh
    for work in works:
        group.wait(work)
    return received
