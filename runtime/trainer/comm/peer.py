"""The "peer" recovery source: a rank without state receives it from a live replica over the new group.

    send_parcel(metadata, tensors) ══ header: names, shapes, metadata ══ one message per tensor ══▶ receive_parcel

The Form names every sender and receiver, so both sides know their role. The sender's state is that of the resume step
and does not change during the transfer. Parcels are also used to rebuild a stage from its neighbours
(trainer/recovery/rebuild.py).
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.memory.table import dumps
from holdfast.proto.messages.rank import Fetched, Form

from ...base.state.owner import StateOwner
from .data_plane import SocketPlane
from .group import Group
from .mailbox import Work
from .tags import PARCELS


@dataclass(frozen=True, slots=True)
class Parcel:
    """The metadata and tensors that one rank sent to another."""

    metadata: Any
    tensors: dict[tuple[str, str], torch.Tensor]
    """Keyed by (name, state)."""
    nbytes: int


def transfer_state(owner: StateOwner, group: Group, formed: Form) -> list[Fetched]:
    """Send and receive state as the Form specifies. Raises Fenced or PeerLost."""
    source = formed.sources[group.rank]
    for rank, other in sorted(formed.sources.items()):
        if other.kind == "peer" and other.peer == group.rank:
            entries = [(entry.name, entry.state, entry.tensor) for entry in owner.entries()]
            send_parcel(group, rank, owner.metadata(), entries, direct=True)
    if source.kind != "peer":
        return []
    parcel = receive_parcel(group, source.peer, direct=True)
    owner.load(formed.resume_step, parcel.tensors, parcel.metadata)
    return [Fetched("peer", parcel.nbytes, len(parcel.tensors))]


def fan_out(source: int, takers: Sequence[int]) -> list[tuple[int, int]]:
    """(sender, receiver) pairs that pass a value on, in order. The ranks that have it double in each round."""
    ranks = [source, *takers]
    return [(ranks[index - (1 << index.bit_length() - 1)], ranks[index]) for index in range(1, len(ranks))]


def send_parcel(
    group: Group, dst: int, metadata: Any, tensors: Sequence[tuple[str, str, torch.Tensor]], *, direct: bool = False
) -> None:
    """Send metadata and tensors to `dst`, and return once they are in transit. Raises Fenced or PeerLost.

    A parcel uses the sockets. A `direct` one uses the job's data plane, over a route that is freed afterwards.
    """
    plane = group.tensors if direct else SocketPlane(group)
    meta, extra = blob.encode(metadata, is_tensor=lambda value: isinstance(value, torch.Tensor))
    listed = [*tensors, *((path, "extra", tensor) for path, tensor in extra)]
    kinds = [
        (name, state, str(t.dtype).removeprefix("torch."), list(t.shape), t.device == plane.device)
        for name, state, t in listed
    ]
    for work in send_json(group, {"metadata": meta, "tensors": kinds}, dst, PARCELS[0]):
        group.wait(work)
    for index, (_, _, tensor) in enumerate(listed):
        if tensor.numel():
            group.wait(plane.isend(tensor.contiguous(), dst, PARCELS[1 + index]))
    plane.disconnect(dst)


def send_json(group: Group, value: Any, dst: int, tag: int) -> list[Work]:
    """Start sending a JSON value: first its length, then its text."""
    text = torch.frombuffer(bytearray(dumps(value)), dtype=torch.uint8)
    return [group.isend(torch.tensor([len(text)]), dst, tag), group.isend(text, dst, tag)]


def receive_json(group: Group, src: int, tag: int) -> Any:
    """Receive a value sent with send_json(). Raises Fenced or PeerLost."""
    length = torch.zeros(1, dtype=torch.int64)
    group.wait(group.irecv(length, src, tag))
    text = torch.empty(int(length.item()), dtype=torch.uint8)
    group.wait(group.irecv(text, src, tag))
    return json.loads(text.numpy().tobytes())


def receive_parcel(group: Group, src: int, *, direct: bool = False) -> Parcel:
    """Receive a parcel sent with send_parcel(). Raises Fenced or PeerLost.

    Tensors arrive in host memory, unless a `direct` parcel takes them from one device to another.
    """
    plane = group.tensors if direct else SocketPlane(group)
    header = receive_json(group, src, PARCELS[0])
    received: dict[tuple[str, str], torch.Tensor] = {}
    extra: list[Any] = []
    size = 0
    for index, (name, state, dtype, shape, on_device) in enumerate(header["tensors"]):
        tensor = torch.empty(shape, dtype=getattr(torch, dtype), device=plane.device if on_device else "cpu")
        if tensor.numel():
            group.wait(plane.irecv(tensor, src, PARCELS[1 + index]))
        size += tensor.numel() * tensor.element_size()
        if state == "extra":
            extra.append(tensor)
        else:
            received[(name, state)] = tensor
    plane.disconnect(src)
    return Parcel(blob.decode(header["metadata"], extra, expand=False), received, size)
