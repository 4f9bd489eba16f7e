"""Layers that a script gave as modules are in all its processes: alike before the first step, and after the last.

Each process made them with its own random numbers (`torch.manual_seed(seed + rank)`, or no seed at all). The job starts
from those of rank 0, as with DDP: so replicas and tied weights are equal, and any layout starts from the same values.

    rank 0  A✓ B✓ C  D       after the last step each layer's first worker gives its
    rank 1  A  B  C✓ D✓  ──▶ weights and buffers to the ranks that only have the module     ──▶  A✓ B✓ C✓ D✓  everywhere

So whatever a script does next is what it would be in one process: save the model, measure it, train again with another
split or with more layers. Layers given as functions exist where they are hosted, and nowhere else. A process that comes
when the others have left takes the weights from its host's snapshots, since nobody can give them.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
import xxhash
from torch import nn

from ..comm.group import Group
from ..layers.state import kind_of
from ..pipeline.shadow_layers import Link, cross
from ..recovery.memory import Memory
from .engine import Engine

log = logging.getLogger(__name__)


def elsewhere(engine: Engine) -> dict[int, nn.Module]:
    """Units that other ranks train, and this process has as the script's own modules."""
    hosted = set(engine.plan.hosted(engine.rank))
    return {
        unit: layer for unit, layer in enumerate(engine.layers) if isinstance(layer, nn.Module) and unit not in hosted
    }


def start_alike(engine: Engine, group: Group) -> None:
    """Take rank 0's weights and buffers where they are others. Collective. Raises Fenced or PeerLost.

    Once a job: who was restored at step 0 has what the job started from, but perhaps not in layers that others train.
    """
    modules = {**elsewhere(engine), **engine.state.modules}
    tied = {place for tie in engine.ties for place in tie.places[1:]}
    given = {
        unit: {name: tensor for name, tensor in tensors_of(modules[unit]).items() if (unit, name) not in tied}
        for unit, layer in enumerate(engine.layers)
        if isinstance(layer, nn.Module)
    }
    told = {str(unit): (kind_of(modules[unit]), digest_of_tensors(tensors.values())) for unit, tensors in given.items()}
    told_by = group.allgather_bytes(json.dumps([engine.begun, told]).encode())
    rows = {rank: json.loads(row) for rank, row in told_by.items()}
    first = next((rank for rank, (begun, _) in rows.items() if not begun), None)
    if first is None:
        return
    for unit in range(engine.plan.units):
        found = {rank: row.get(str(unit), ("", "")) for rank, (_, row) in rows.items()}
        worker = engine.plan.workers(unit)[0]
        source = first if found[first][0] == found[worker][0] else worker  # a script may have dummies for the others'
        kind, digest = found[source]
        takers = [rank for rank, other in found.items() if other[0] == kind and other[1] != digest]
        _hand(engine, group, [Link(unit, source, taker) for taker in takers if kind], given.get(unit, {}))
    for tie in engine.ties:
        unit, name = tie.places[0]
        for other, there in tie.places[1:] if unit in given else ():
            if other in engine.state.modules:
                modules[other].get_parameter(there).detach().copy_(modules[unit].get_parameter(name).detach())


def digest_of_tensors(tensors: Iterable[torch.Tensor]) -> str:
    """Of their bytes."""
    whole: Any = xxhash.xxh3_128()
    for tensor in tensors:
        whole.update(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy())
    return str(whole.hexdigest())


def _hand(engine: Engine, group: Group, links: Sequence[Link], tensors: Mapping[str, torch.Tensor]) -> None:
    """One layer's tensors over its links."""
    if engine.rank in {end for link in links for end in (link.source, link.target)}:
        found = cross(group, links, {links[0].unit: [tensor.detach() for tensor in tensors.values()]})
        for tensor, value in zip(tensors.values(), found.get(links[0].unit, ()), strict=False):
            tensor.detach().copy_(value)


def spread(engine: Engine, group: Group) -> None:
    """Give and take, layer by layer. Collective. Raises Fenced or PeerLost; then it is done again."""
    plan = engine.plan
    modules = {**elsewhere(engine), **engine.state.modules}
    mine = {
        str(unit): kind_of(modules[unit]) for unit, layer in enumerate(engine.layers) if isinstance(layer, nn.Module)
    }
    kinds = {rank: json.loads(row) for rank, row in group.allgather_bytes(json.dumps(mine).encode()).items()}
    for unit in range(plan.units):
        source = plan.workers(unit)[0]
        kind = kinds[source].get(str(unit))
        takers = [to for to in group.ranks if to not in plan.holders(unit) and kinds[to].get(str(unit)) == kind]
        links = [Link(unit, source, taker) for taker in takers if kind]
        _hand(engine, group, links, tensors_of(modules[unit]) if unit in modules else {})


def tensors_of(module: nn.Module) -> dict[str, torch.Tensor]:
    """Weights, and buffers that belong to the state, by name."""
    return {name: value for name, value in module.state_dict(keep_vars=True).items() if isinstance(value, torch.Tensor)}


def recall(engine: Engine, memory: Memory) -> None:
    """The same when the others have left: from what this host's ranks kept of the last step."""
    wished = {
        f"{unit}.{name}": tensor
        for unit, module in elsewhere(engine).items()
        for name, tensor in tensors_of(module).items()
    }
    if lost := sorted({int(name.partition(".")[0]) for name in memory.fill(engine.step, wished)}):
        log.warning("layers %s were trained on other hosts: this process has them as the script made them", lost)
