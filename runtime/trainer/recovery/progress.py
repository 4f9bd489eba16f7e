"""Merges the job's current progress into the metadata of a rank that is recovered inexactly.

    from a live rank (`present`)    step report, loss scaler, data position, scheduler, parameter group settings
    from the rank itself (`own`)    user objects, RNG state, base learning rates: initial, or from an older snapshot

Parameter groups are matched by their settings, because two ranks may have different groups (for example, with and
without weight decay). Invariant: everything that agreement.py compares across ranks comes from the live rank.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from holdfast.ckpt.scheduler_state import merge_scheduler

SCHEDULED: Final = frozenset({"lr", "momentum", "betas"})
"""Settings that a scheduler modifies. Two groups match if they differ only in these."""
OWN: Final = frozenset({"names", "weight_decay", "eps"})
"""Settings that belong to a group's parameters, and are never taken from the live rank."""


def progress_of(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Return the part of a live rank's metadata that a recovering rank uses."""
    taken = ("report", "scaler", "data", "scheduler", "groups", "lossy", "nonfinite")
    return {key: metadata[key] for key in taken if key in metadata} | {"born": metadata["origin"]["generation"]}


def merge_progress(
    own: Mapping[str, Any], groups: Sequence[Mapping[str, Any]], present: Mapping[str, Any]
) -> dict[str, Any]:
    """Return the metadata that brings a rank to the job's current step.

    Args:
        own: The rank's own metadata, either initial or from an older step.
        groups: Its parameter groups as the script created them, with parameter names.
        present: The result of progress_of() on a live rank.
    """
    meta = {**own, **{key: present[key] for key in ("report", "scaler", "data", "nonfinite") if key in present}}
    meta["origin"] = {**own["origin"], "generation": present["born"]}
    theirs = present.get("groups", [])
    if groups and theirs:
        chosen = match_groups(groups, theirs)
        meta["groups"] = [
            {**theirs[index], **{key: group[key] for key in group if key in OWN}}
            for group, index in zip(groups, chosen, strict=True)
        ]
        if "scheduler" in present:
            meta["scheduler"] = merge_scheduler({0: present["scheduler"]}, [(0, index) for index in chosen])
        _keep_rates(meta, own, groups)
    return meta


def _keep_rates(meta: dict[str, Any], own: Mapping[str, Any], groups: Sequence[Mapping[str, Any]]) -> None:
    """Preserve this rank's layer-specific learning rates, scaled to the job's current position in the schedule."""
    if "scheduler" not in meta:
        for group, mine in zip(meta["groups"], groups, strict=True):
            group.update({"lr": mine["lr"]} if "lr" in mine else {})
        return
    ours, theirs = (state.get("scheduler", {}).get("base_lrs", ()) for state in (own, meta))
    if len(ours) != len(theirs):
        return
    for index, (mine, other) in enumerate(zip(ours, theirs, strict=True)):
        if mine != other and other:
            group, made = meta["groups"][index], groups[index]
            group.update({key: made[key] for key in ("initial_lr", "max_lr", "min_lr") if key in made})
            group["lr"] = group["lr"] * mine / other
    meta["scheduler"]["base_lrs"] = list(ours)


def match_groups(mine: Sequence[Mapping[str, Any]], theirs: Sequence[Mapping[str, Any]]) -> list[int]:
    """For each group in `mine`, return the index in `theirs` with equal settings, or else the same position."""
    return [_match(group, index, theirs) for index, group in enumerate(mine)]


def _match(group: Mapping[str, Any], index: int, theirs: Sequence[Mapping[str, Any]]) -> int:
    alike = [i for i, other in enumerate(theirs) if _settings(other) == _settings(group)]
    if index in alike:
        return index
    return alike[0] if alike else min(index, len(theirs) - 1)


def _settings(group: Mapping[str, Any]) -> str:
    kept = {key: value for key, value in group.items() if key != "names" and key not in SCHEDULED}
    return repr(sorted(kept.items()))
