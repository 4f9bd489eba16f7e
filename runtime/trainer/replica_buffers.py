"""Compares the persistent buffers of a layer between its replicas, each of which has seen only its own microbatches.

The comparison rides on the step's barrier, so it needs messages of its own only to name a buffer that differs.
"""

from typing import Final

from holdfast.proto.planning.plan import Plan

from ..base.state.digest import digest
from .comm.group import Group, allgather_json
from .layers.state import ModelState
from .parallel.step_barrier import HASHED
from .parameters.registered import buffer_places

_COMPARE_EVERY: Final = 64


def is_due(step: int) -> bool:
    """Reading a buffer waits for the device, so only some steps compare them."""
    return step.bit_count() == 1 or not step % _COMPARE_EVERY


def _digests(state: ModelState, layer: int) -> dict[str, int]:
    """A batch norm keeps the statistics of its own replica, as under DDP."""
    places = buffer_places(state.modules[layer]).items()
    own = {name: getattr(module, key) for name, (module, key) in places if "track_running_stats" not in vars(module)}
    return {name: digest(buffer.detach().cpu()) for name, buffer in own.items()}


def balance(state: ModelState, plan: Plan, rank: int) -> int:
    """This rank's term of a sum that is 0 if each layer's first replica has the buffers of the others."""
    total = 0
    for layer in plan.worked(rank):
        first, *others = plan.workers(layer)
        if others:
            total += sum(_digests(state, layer).values()) * (len(others) if rank == first else -1)
    return total & HASHED


def differing(state: ModelState, plan: Plan, group: Group) -> list[str]:
    """Name the buffers that differ. Collective. Raises Fenced or PeerLost."""
    own = [[layer, *item] for layer in plan.worked(group.rank) for item in _digests(state, layer).items()]
    values: dict[tuple[int, str], set[int]] = {}
    for rows in allgather_json(group, own).values():
        for layer, name, value in rows:
            values.setdefault((layer, name), set()).add(value)
    return [f"{name} of layer {layer}" for (layer, name), found in sorted(values.items()) if len(found) > 1]
