"""Divide a multi-host checkpoint among the hosts, and merge the parts that they write. No I/O.

    compose() ─────▶ assign(): host -> elements          disjoint and complete; replicated data is written once
    hosts' parts ──▶ renamed(), merge(): the files and tensors of one checkpoint
                     A.part/optim/step-00001-of-00001, B.part/.. ─▶ optim/step-0000{1,2}-of-00002

Each host's part is itself a checkpoint. A range of a tensor is a separate tensor in the part, and becomes a flat slab
of the full tensor in the merged checkpoint. Invariants:

* Every host computes the same assignment from the same descriptions.
* Every element of every tensor is assigned to exactly one host.
* merge() rejects a part that differs from what was assigned to its host.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from ..universal.errors import IncompleteError
from ..universal.layout import FileLayout
from ..universal.model import Checkpoint, Slab, TensorState
from ..universal.write.save import Chosen, Part, choose_parts
from .share_description import RemoteBytes

Work = dict[str, Chosen]
"""Maps a host to the element ranges that it writes, each with its source part."""
_PAYLOAD: Final = re.compile(r"(?P<family>.*?)(-\d{5}-of-\d{5})?\.safetensors\Z")


def assign(parts: Sequence[Part], hosts: Mapping[int, str]) -> Work:
    """Assign elements to hosts. `hosts` maps each slot to the host that copied it. Raises IncompleteError for a gap."""
    work: Work = {}
    first = {(part.name, part.state): part for part in reversed(parts)}
    for plan, chosen in choose_parts(parts).items():
        for part, start, stop in chosen or [(first[plan.name, plan.state], 0, 0)]:  # an empty tensor
            assert isinstance(part.data, RemoteBytes)
            work.setdefault(hosts[part.data.slot], []).append((part, start, stop))
    return work


def written_as(part: Part, start: int, stop: int) -> TensorState:
    """Return the tensor under which a host's part stores elements [start, stop) of the tensor of `part`."""
    if (start, stop) == (0, math.prod(part.shape)):
        return part.tensor
    return TensorState(f"{part.name}[{start}:{stop}]", part.state, part.dtype, (stop - start,), role=part.role)


def renamed(parts: Mapping[str, Checkpoint]) -> dict[tuple[str, str], str]:
    """Map (host, payload file) to its name in the checkpoint. Each family of files is numbered across hosts."""
    families: dict[str, list[tuple[str, str]]] = {}
    for host, part in sorted(parts.items()):
        for path in sorted(part.files):
            if match := _PAYLOAD.match(path):
                families.setdefault(match["family"], []).append((host, path))
    return {
        member: f"{family}-{number:05}-of-{len(members):05}.safetensors"
        for family, members in families.items()
        for number, member in enumerate(members, 1)
    }


def merge(work: Work, parts: Mapping[str, Checkpoint], names: Mapping[tuple[str, str], str]) -> FileLayout:
    """Return the tensor layout of the merged checkpoint. `names` is the result of renamed(parts)."""
    slabs: dict[TensorState, list[Slab]] = {}
    for host, chosen in sorted(work.items()):
        states = parts[host].states
        plans = [written_as(*one) for one in chosen]
        if sorted(plan.key for plan in plans) != sorted(states):
            raise IncompleteError("a host's part does not match its assignment", host=host)
        for (part, start, _), plan in zip(chosen, plans, strict=True):
            tensor = part.tensor
            for slab in states[plan.name, plan.state].slabs:
                placed = replace(slab, span=replace(slab.span, file=names[host, slab.span.file]))
                slabs.setdefault(tensor, []).append(placed if plan == tensor else _flat(placed, start))
    merged = {tensor.key: replace(tensor, slabs=tuple(found)) for tensor, found in slabs.items()}
    return FileLayout((), dict(sorted(merged.items())))


def _flat(slab: Slab, start: int) -> Slab:
    """Convert a slab of the range that begins at element `start` into a slab of the full tensor."""
    assert slab.box is not None
    ((low, high),) = slab.box
    return replace(slab, box=None, flat=(start + low, start + high))
