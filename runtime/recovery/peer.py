"""The "peer" rung: a rank without state gets it from the memory of a live replica, over the new group.

    send_parcel(metadata, tensors) ══ header: names, shapes, metadata ══ one message per tensor ══▶ receive_parcel

Who sends to whom is in the Form, so both sides know. The sender's state is that of the resume step and does not change
meanwhile. Parcels are also what stages rebuilt from their neighbours are made of (rebuild.py).
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch

from holdfast.ckpt.memory import metadata as blob
from holdfast.proto.messages import Fetched, Form

from ..comm.group import Group, Work
from ..comm.tags import PARCELS
from ..state.owner import StateOwner


@dataclass(frozen=True, slots=True)
class Parcel:
    """What one rank sent to another."""

    metadata: Any
    tensors: dict[tuple[str, str], torch.Tensor]
    """By (name, state)."""
    nbytes: int


def transfer_state(owner: StateOwner, group: Group, formed: Form) -> list[Fetched]:
    """Send to and receive from whom the Form says. Raises Fenced or PeerLost."""
    source = formed.sources[group.rank]
    for rank, other in sorted(formed.sources.items()):
        if other.rung == "peer" and other.peer == group.rank:
            entries = [(entry.name, entry.state, entry.tensor) for entry in owner.entries()]
            send_parcel(group, rank, owner.metadata(), entries)
    if source.rung != "peer":
        return []
    parcel = receive_parcel(group, source.peer)
    owner.load(formed.resume_step, parcel.tensors, parcel.metadata)
    return [Fetched("peer", parcel.nbytes, len(parcel.tensors))]


def send_parcel(group: Group, dst: int, metadata: Any, tensors: Sequence[tuple[str, str, torch.Tensor]]) -> None:
    """Send them; returns when they are on their way. Raises Fenced or PeerLost."""
    meta, extra = blob.encode(metadata, is_tensor=lambda value: isinstance(value, torch.Tensor))
    listed = [*tensors, *((path, "extra", tensor) for path, tensor in extra)]
    kinds = [(name, state, str(t.dtype).removeprefix("torch."), list(t.shape)) for name, state, t in listed]
    for work in send_json(group, {"metadata": meta, "tensors": kinds}, dst, PARCELS[0]):
        group.wait(work)
    for index, (_, _, tensor) in enumerate(listed):
        if tensor.numel():
            group.wait(group.isend(tensor.contiguous(), dst, PARCELS[1 + index]))


def send_json(group: Group, value: Any, dst: int, tag: int) -> list[Work]:
    """Start sending plain values: their length, then their text."""
    text = torch.frombuffer(bytearray(json.dumps(value).encode()), dtype=torch.uint8)
    return [group.isend(torch.tensor([len(text)]), dst, tag), group.isend(text, dst, tag)]


def receive_json(group: Group, src: int, tag: int) -> Any:
    """What `src` sends so. Raises Fenced or PeerLost."""
    length = torch.zeros(1, dtype=torch.int64)
    group.wait(group.irecv(length, src, tag))
    text = torch.empty(int(length.item()), dtype=torch.uint8)
    group.wait(group.irecv(text, src, tag))
    return json.loads(text.numpy().tobytes())


def receive_parcel(group: Group, src: int) -> Parcel:
    """What `src` sends. Raises Fenced or PeerLost."""
    header = receive_json(group, src, PARCELS[0])
    received: dict[tuple[str, str], torch.Tensor] = {}
    extra: list[Any] = []
    size = 0
    for index, (name, state, dtype, shape) in enumerate(header["tensors"]):
        tensor = torch.empty(shape, dtype=getattr(torch, dtype))
        if tensor.numel():
            group.wait(group.irecv(tensor, src, PARCELS[1 + index]))
        size += tensor.numel() * tensor.element_size()
        if state == "extra":
            extra.append(tensor)
        else:
            received[(name, state)] = tensor
    return Parcel(blob.decode(header["metadata"], extra), received, size)
