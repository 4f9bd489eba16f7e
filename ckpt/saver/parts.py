"""Who writes which part of a checkpoint that several hosts write, and one checkpoint from their parts. Pure.

    what compose() found ─▶ assign(): host -> elements       disjoint, complete; what is replicated is written once
    hosts' parts ─────────▶ renamed(), merge(): files and tensors of one checkpoint
                            A.part/optim/step-00001-of-00001, B.part/.. ─▶ optim/step-0000{1,2}-of-00002

A host's part is a checkpoint of its own. A range of a tensor lies in it as a tensor of its own, and in the merged one
as a flat slab of the whole. Invariants:

* from the same descriptions every host computes the same division;
* every element of every tensor is assigned to exactly one host;
* merge() refuses a part that holds anything but what was assigned to its host.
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
"""Host -> the elements that it writes, and of which part."""
_PAYLOAD: Final = re.compile(r"(?P<family>.*?)(-\d{5}-of-\d{5})?\.safetensors\Z")


def assign(parts: Sequence[Part], hosts: Mapping[int, str]) -> Work:
    """Who writes what. `hosts`: who has copied each slot's share. IncompleteError for a gap."""
    work: Work = {}
    first = {(part.name, part.state): part for part in reversed(parts)}
    for plan, chosen in choose_parts(parts).items():
        for part, start, stop in chosen or [(first[plan.name, plan.state], 0, 0)]:  # a tensor without elements
            assert isinstance(part.data, RemoteBytes)
            work.setdefault(hosts[part.data.slot], []).append((part, start, stop))
    return work


def written_as(part: Part, start: int, stop: int) -> TensorState:
    """As what a host writes elements [start, stop) of the tensor that `part` is of."""
    if (start, stop) == (0, math.prod(part.shape)):
        return part.tensor
    return TensorState(f"{part.name}[{start}:{stop}]", part.state, part.dtype, (stop - start,), role=part.role)


def renamed(parts: Mapping[str, Checkpoint]) -> dict[tuple[str, str], str]:
    """(host, payload file of its part) -> name in the checkpoint: files of one family are numbered over all hosts."""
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
    """The checkpoint's tensors. `names`: renamed(parts)."""
    slabs: dict[TensorState, list[Slab]] = {}
    for host, chosen in sorted(work.items()):
        states = parts[host].states
        plans = [written_as(*one) for one in chosen]
        if sorted(plan.key for plan in plans) != sorted(states):
            raise IncompleteError("a host's part is not what it was to write", host=host)
        for (part, start, _), plan in zip(chosen, plans, strict=True):
            tensor = part.tensor
            for slab in states[plan.name, plan.state].slabs:
                placed = replace(slab, span=replace(slab.span, file=names[host, slab.span.file]))
                slabs.setdefault(tensor, []).append(placed if plan == tensor else _flat(placed, start))
    merged = {tensor.key: replace(tensor, slabs=tuple(found)) for tensor, found in slabs.items()}
    return FileLayout((), dict(sorted(merged.items())))


def _flat(slab: Slab, start: int) -> Slab:
    """A slab of a range that begins at element `start`, as one of the whole tensor."""
    assert slab.box is not None
    ((low, high),) = slab.box
    return replace(slab, box=None, flat=(start + low, start + high))
