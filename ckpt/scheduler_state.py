"""Combines the states of the ranks' learning rate schedulers, each of which knows only its own parameter groups."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

OF_GROUPS: Final = "of_groups"
"""With several optimizers in a Trainer: for each group, the class of its "optimizer" and its scheduler's "state"."""
PER_GROUP: Final = frozenset(
    {OF_GROUPS, "base_lrs", "_last_lr", "lr_lambdas", "max_lrs", "base_momentums", "max_momentums"}
)
"""Lists in the state of torch's schedulers that have one item for each parameter group."""


def position_of(state: Any) -> int | None:
    """Return how often a scheduler of torch or DeepSpeed has stepped, or None if `state` is not of a scheduler."""
    if not isinstance(state, dict):
        return None
    if type(state.get("last_epoch")) is int:
        return int(state["last_epoch"])
    if type(state.get("last_batch_iteration")) is int:
        return int(state["last_batch_iteration"]) + 1
    inner = state.get("_schedulers")
    return position_of(inner[0]) if isinstance(inner, list) and inner else None


def merge_scheduler(states: Mapping[int, Any], pairs: Sequence[tuple[int, int]]) -> Any:
    """Return a scheduler state whose per-group lists are rebuilt from the (slot, index) groups in `pairs`."""
    return _merged(states[pairs[0][0]], states, pairs)


def _merged(base: Any, states: Mapping[int, Any], pairs: Sequence[tuple[int, int]]) -> Any:
    if isinstance(base, dict):
        merged = type(base)()
        for key, value in base.items():
            inner = {slot: state.get(key, value) for slot, state in states.items()}
            each = key in PER_GROUP and isinstance(value, list)
            merged[key] = [inner[slot][index] for slot, index in pairs] if each else _merged(value, inner, pairs)
        return merged
    if isinstance(base, list):
        return [_merged(v, {slot: state[i] for slot, state in states.items()}, pairs) for i, v in enumerate(base)]
    return base


def scheduler_for(groups: Sequence[Sequence[str]], ranks: Sequence[Mapping[str, Any]]) -> Any:
    """Return the state of one scheduler for the whole model, or None if the job has no scheduler.

    Args:
        groups: The parameter names of each group of the combined optimizer.
        ranks: The snapshot metadata of each rank.
    """
    states = {rank: meta["scheduler"] for rank, meta in enumerate(ranks) if meta.get("scheduler") is not None}
    if not states:
        return None
    places = {
        name: (rank, index)
        for rank in reversed(states)
        for index, group in enumerate(ranks[rank].get("groups", ()))
        for name in group["names"]
    }
    first = min(states)
    last_group = len(ranks[first].get("groups", ())) - 1
    try:
        pairs = [places[names[0]] if names else (first, min(index, last_group)) for index, names in enumerate(groups)]
        return merge_scheduler(states, pairs)
    except LookupError, TypeError:  # The ranks' states differ in structure, which must not prevent a checkpoint.
        return states[first]
