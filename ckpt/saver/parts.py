"""Divide a multi-host checkpoint among the hosts, and merge the parts that they write. No I/O.

    compose() ─────▶ assign(): host -> elements          disjoint and complete; replicated data is written once
    hosts' parts ──▶ renamed(), merge(): the files and tensors of one checkpoint
                     A.part/optim/step-00001-of-00001, B.part/.. ─▶ optim/step-0000{1,2}-of-00002

Each host's part is itself a checkpoint. A range of a tensor is a separate tensor in the part, and becomes a flat slab
of the full tensor in the merged checkpoint. So is each box of a shard with a selection, which becomes a box slab.
Invariants:

* Every host computes the same assignment from the same descriptions.
* Every element of every tensor is assigned to exactly one host.
* merge() rejects a part that differs from what was assigned to its host.
"""

import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from ..selection import size_of, tiles_of
from ..universal.errors import IncompleteError
from ..universal.geometry import lengths_of
from ..universal.layout import FileLayout
from ..universal.model import Box, Checkpoint, Slab, TensorState
from ..universal.write.save import Chosen, Part, by_tensor, choose_parts, distinct_shards
from .share_description import RemoteBytes

Work = dict[str, Chosen]
"""Maps a host to the element ranges that it writes, each with its source part."""
_PAYLOAD: Final = re.compile(r"(?P<family>.*?)(-\d{5}-of-\d{5})?\.safetensors\Z")


def assign(parts: Sequence[Part], hosts: Mapping[int, str]) -> Work:
    """Assign elements to hosts. `hosts` maps each slot to the host that copied it. Raises IncompleteError for a gap."""
    work: Work = {}
    for plan, members in by_tensor(parts).items():
        chosen = choose_parts(members)[plan] if members[0].selection is None else _boxes(plan, members)
        for part, start, stop in chosen or [(replace(members[0], selection=None), 0, 0)]:  # an empty tensor
            assert isinstance(part.data, RemoteBytes)
            work.setdefault(hosts[part.data.slot], []).append((part, start, stop))
    return work


def _boxes(plan: TensorState, parts: Sequence[Part]) -> Chosen:
    """Return one part for each box of the shards. Its data is still that of the entire shard."""
    found: Chosen = []
    for part in distinct_shards(plan, parts):
        for tile in tiles_of(part.selection or ()):
            box = tuple((one,) for one in tile.box)
            found.append((replace(part, selection=box, stop=size_of(box)), 0, size_of(box)))
    return found


def _box_of(part: Part) -> Box:
    return tiles_of(part.selection)[0].box if part.selection else ()


def written_as(part: Part, start: int, stop: int) -> TensorState:
    """Return the tensor under which a host's part stores elements [start, stop) of the tensor of `part`."""
    if box := _box_of(part):
        name = f"{part.name}[{','.join(f'{low}:{high}' for low, high in box)}]"
        return TensorState(name, part.state, part.dtype, lengths_of(box), role=part.role)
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
                slabs.setdefault(tensor, []).append(placed if plan == tensor else _in_tensor(placed, part, start))
    merged = {tensor.key: replace(tensor, slabs=tuple(found)) for tensor, found in slabs.items()}
    return FileLayout((), dict(sorted(merged.items())))


def _in_tensor(slab: Slab, part: Part, start: int) -> Slab:
    """Convert a slab of the part's box, or of its range that begins at `start`, into a slab of the full tensor."""
    assert slab.box is not None
    if box := _box_of(part):
        moved = ((first + low, first + high) for (first, _), (low, high) in zip(box, slab.box, strict=True))
        return replace(slab, box=tuple(moved))
    ((low, high),) = slab.box
    return replace(slab, box=None, flat=(start + low, start + high))
