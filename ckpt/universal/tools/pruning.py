"""Removes selected kinds of state from a checkpoint."""

from collections.abc import Collection
from dataclasses import replace
from typing import Any, Final

from ..accounting import damaged_files, tensors_in
from ..file_kinds import kinds_of
from ..inventory import without
from ..model import Checkpoint, TensorState
from ..view import is_optimizer

DROPS: Final = ("optimizer", "masters", "rng", "scheduler", "training")


def pruned(source: Checkpoint, drops: Collection[str]) -> Checkpoint:
    """Return `source` without the tensors, values and files of the kinds in `drops`, a subset of DROPS."""
    found = _without_damaged(without(source, drops), drops)
    if "optimizer" in drops:
        found = _without_optimizer_values(found)
        found = replace(found, groups=(), steps={}, completeness={**found.completeness, "optimizer": "absent"})
    states = {key: tensor for key, tensor in found.states.items() if not _dropped(tensor, drops, source)}
    names = {name for name, _ in states}
    return replace(found, states=states, aliases={a: owner for a, owner in found.aliases.items() if owner in names})


def holds(source: Checkpoint, kind: str) -> bool:
    """Whether dropping `kind` would remove anything."""
    before, after = (
        (one.states, one.opaque, one.skipped, one.groups, one.steps, *map(one.metadata.get, ("client", "scheduler")))
        for one in (source, pruned(source, [kind]))
    )
    return before != after


def _without_damaged(checkpoint: Checkpoint, drops: Collection[str]) -> Checkpoint:
    """Forget damaged files that the user asked to drop, so that they do not block the operation."""
    damaged = damaged_files(checkpoint)
    gone = {name for name, kind in kinds_of(damaged).items() if kind in drops}
    if not gone:
        return checkpoint
    source = {**checkpoint.metadata["source"], "damaged": {n: why for n, why in damaged.items() if n not in gone}}
    skipped = {name: why for name, why in checkpoint.skipped.items() if name not in gone}
    return replace(checkpoint, skipped=skipped, metadata={**checkpoint.metadata, "source": source})


def _dropped(tensor: TensorState, drops: Collection[str], checkpoint: Checkpoint) -> bool:
    if tensor.state == "rng":
        return "rng" in drops
    if tensor.state == "fp32":  # a master copy without a weight is the parameter's only value
        return "masters" in drops and (tensor.name, "weight") in checkpoint.states
    return is_optimizer(tensor) and "optimizer" in drops


def _without_optimizer_values(checkpoint: Checkpoint) -> Checkpoint:
    """Remove optimizer state dicts that a reader could not match to parameters and kept among the job's values."""
    client = checkpoint.metadata.get("client")
    if not isinstance(client, dict):
        return checkpoint
    rest = _stripped(client)
    orphans = {name for _, name in tensors_in(client)} - {name for _, name in tensors_in(rest)}
    states = {key: t for key, t in checkpoint.states.items() if not (t.role == "opaque" and t.name in orphans)}
    return replace(checkpoint, states=states, metadata={**checkpoint.metadata, "client": rest})


def _stripped(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _stripped(item) for key, item in value.items() if not _is_optimizer_dict(item)}
    return [_stripped(item) for item in value if not _is_optimizer_dict(item)] if isinstance(value, list) else value


def _is_optimizer_dict(value: Any) -> bool:
    return isinstance(value, dict) and {"state", "param_groups"} <= value.keys()
