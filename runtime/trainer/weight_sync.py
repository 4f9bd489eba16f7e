"""Synchronises layers that the script passed as modules across all processes, before and after training.

Each process may have initialised them with different random numbers (`torch.manual_seed(seed + rank)`, or no seed). As
with DDP, the job starts from the values of rank 0, so replicas and tied weights are equal and every layout starts from
the same values.

    rank 0  A✓ B✓ C  D       after the last step, the first replica of each layer sends its
    rank 1  A  B  C✓ D✓  ──▶ weights and buffers to the ranks that do not host it    ──▶  A✓ B✓ C✓ D✓  everywhere

The rest of the script can then behave as it would in a single process: save or evaluate the model, or train it again
with a different split or more layers. Layers passed as functions exist only on the ranks that host them. A process that
starts after the other ranks have exited reads the weights from the snapshots on its host.
"""

import logging
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
import xxhash
from torch import nn

from ..base.recovery.memory import Memory
from .comm.data_plane import SocketPlane
from .comm.group import Group, allgather_json
from .comm.peer import fan_out
from .engine import Engine
from .layers.state import kind_of
from .parameters.placeholders import is_absent
from .parameters.registered import tensors_of
from .pipeline.shadow_layers import Link, cross

log = logging.getLogger(__name__)


def elsewhere(engine: Engine) -> dict[int, nn.Module]:
    """Return the layers that exist in this process as the script's modules, but are trained on other ranks."""
    hosted = set(engine.plan.hosted(engine.rank))
    return {
        index: layer
        for index, layer in enumerate(engine.layers)
        if isinstance(layer, nn.Module) and index not in hosted
    }


def sync_initial_weights(engine: Engine, group: Group, *, fresh: bool) -> None:
    """Copy rank 0's weights and buffers to the ranks whose values differ. Collective. Raises Fenced or PeerLost.

    A rank that has already started is never treated as rank 0 here. If it was restored at step 0, its hosted layers
    have the job's initial values, but its other modules may not. In a `fresh` generation no rank counts as started.
    """
    modules = {**elsewhere(engine), **engine.state.modules}
    tied = {place for tie in engine.ties for place in tie.places[1:]}
    given = {
        index: {name: tensor for name, tensor in _synchronised(modules[index]).items() if (index, name) not in tied}
        for index, layer in enumerate(engine.layers)
        if isinstance(layer, nn.Module)
    }
    own = {
        str(index): (kind_of(modules[index]), digest_of_tensors(tensors.values())) for index, tensors in given.items()
    }
    rows = allgather_json(group, [engine.begun and not fresh, own])
    first = next((rank for rank, (begun, _) in rows.items() if not begun), None)
    if first is None:
        return
    for index in range(engine.plan.layers):
        found = {rank: row.get(str(index), ("", "")) for rank, (_, row) in rows.items()}
        worker = engine.plan.workers(index)[0]
        # A script may use placeholder modules for the layers of other ranks.
        source = first if found[first][0] == found[worker][0] else worker
        kind, digest = found[source]
        takers = [rank for rank, other in found.items() if other[0] == kind and other[1] != digest]
        local_tensors = given.get(index, {})
        _transfer(group, source, takers if kind else [], local_tensors)
    for tie in engine.ties:
        index, name = tie.places[0]
        for other, there in tie.places[1:] if index in given else ():
            if other in engine.state.modules:
                modules[other].get_parameter(there).detach().copy_(modules[index].get_parameter(name).detach())


def refresh_weights(engine: Engine, group: Group) -> None:
    """With ZeRO, complete the weights that are needed in full, if any rank has loaded its shards. Collective.

    ZeRO-3 needs them only at the start of a list of layers, for sync_initial_weights().
    """
    shards, zero = engine.state.shards, engine.config.zero
    if zero and (zero < 3 or (engine.model is None and not engine.step)):
        lacks = shards is not None and (
            shards.stale or shards.behind or any(is_absent(shards.weights[key]) for key in shards.gathered)
        )
        if any(allgather_json(group, lacks).values()) and shards is not None:
            shards.behind = engine.lossy.allowed  # an interruption must leave the weights of survivors usable
            shards.refresh(group)


def digest_of_tensors(tensors: Iterable[torch.Tensor]) -> str:
    """Return a checksum of the tensors' bytes."""
    digest: Any = xxhash.xxh3_128()
    for tensor in tensors:
        # After numpy() a storage cannot be resized, which observers of quantization do with their placeholders.
        values = tensor.detach().to("cpu", copy=tensor.numel() <= 1)
        digest.update(values.contiguous().reshape(-1).view(torch.uint8).numpy())
    return str(digest.hexdigest())


def _transfer(group: Group, source: int, takers: Sequence[int], tensors: Mapping[str, torch.Tensor]) -> None:
    """Copy one layer's tensors from `source` to the `takers`."""
    own = [tensor.detach() for tensor in tensors.values()]
    for sender, receiver in fan_out(source, takers):
        found = cross(group, [Link(0, sender, receiver)], {0: own}, SocketPlane(group))
        for tensor, value in zip(own, found.get(0, ()), strict=False):
            tensor.copy_(value)


def spread(engine: Engine, group: Group) -> None:
    """Copy each trained layer to the ranks that do not host it. Collective. Retry it after Fenced or PeerLost."""
    plan = engine.plan
    modules = {**elsewhere(engine), **engine.state.modules}
    mine = {
        str(index): kind_of(modules[index]) for index, layer in enumerate(engine.layers) if isinstance(layer, nn.Module)
    }
    kinds = allgather_json(group, mine)
    for index in range(plan.layers):
        source = plan.workers(index)[0]
        kind = kinds[source].get(str(index))
        takers = [to for to in group.ranks if to not in plan.holders(index) and kinds[to].get(str(index)) == kind]
        local_tensors = _synchronised(modules[index]) if index in modules else {}
        _transfer(group, source, takers if kind else [], local_tensors)


def _synchronised(module: nn.Module) -> dict[str, torch.Tensor]:
    """Return the weights and persistent buffers, and any other tensors in state_dict(), such as extra state."""
    found = tensors_of(module)
    known = set(map(id, found.values()))
    for key, value in module.state_dict(keep_vars=True).items():
        if isinstance(value, torch.Tensor) and id(value) not in known:
            found.setdefault(key, value)
    return found


def recall(engine: Engine, memory: Memory) -> None:
    """Like spread(), after the other ranks have exited: read this host's snapshots of the last step."""
    targets = {
        f"{layer}.{name}": tensor
        for layer, module in elsewhere(engine).items()
        for name, tensor in tensors_of(module).items()
    }
    if lost := sorted({int(name.partition(".")[0]) for name in memory.fill(engine.step, targets)}):
        log.warning(
            "layers %s were trained on other hosts: in this process they still have their initial weights", lost
        )
