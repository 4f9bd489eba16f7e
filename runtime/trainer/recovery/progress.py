"""Merges the job's current progress into the metadata of a rank that is recovered inexactly.

    from live ranks         step report, loss scaler, data position, and what has changed in groups and the scheduler
    from the rank itself    user objects, RNG state, and the settings that training has not changed

Stages may have different parameter groups. Each group follows a live one with the same parameters, or else the one
that the script created most alike. Invariant: everything that agreement.py compares across ranks comes from live ranks.
"""

import copy
from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch

from holdfast.ckpt.scheduler_state import merge_scheduler

Settings = Mapping[str, Any]
_COMMON: Final = ("report", "scaler", "data", "nonfinite", "counters")
_PROPORTIONAL: Final = {"lr": "initial_lr", "weight_decay": "weight_decay"}
"""A setting that a schedule multiplies -> the key of its base value."""


def initial_settings(groups: Sequence[Settings], scheduler: Any) -> dict[str, Any]:
    """Copy the groups and the scheduler's state as the script has created them."""
    settings = [{key: value for key, value in group.items() if not _is_state(value)} for group in groups]
    return copy.deepcopy({"groups": settings, "scheduler": scheduler.state_dict() if scheduler is not None else None})


def progress_of(metadata: Settings, initial: Settings) -> dict[str, Any]:
    """Return the part of a live rank's metadata that a recovering rank uses."""
    taken = {key: metadata[key] for key in (*_COMMON, "scheduler", "groups", "lossy") if key in metadata}
    return taken | {"born": metadata["origin"]["generation"], "initial": initial}


def merge_progress(
    own: Settings, initial: Settings, live: Sequence[Settings], ties: Sequence[Sequence[str]] = ()
) -> dict[str, Any]:
    """Return the metadata that brings a rank to the job's current step.

    Args:
        own: The rank's own metadata, either initial or from an older step.
        initial: Its initial_settings().
        live: The results of progress_of() on live ranks, beginning with the nearest.
        ties: The names of each tied weight.
    """
    meta = {**own, **{key: live[0][key] for key in _COMMON if key in live[0]}}
    meta["origin"] = {**own["origin"], "generation": live[0]["born"]}
    if not initial["groups"] or not live[0].get("groups"):
        return meta
    created = [other["initial"]["groups"] for other in live]
    pairs = [match_group(group, index, created, ties) for index, group in enumerate(initial["groups"])]
    meta["groups"] = [
        {**older, **_advanced_group(group, created[source][index], live[source]["groups"][index])}
        for older, group, (source, index) in zip(own["groups"], initial["groups"], pairs, strict=True)
    ]
    if "scheduler" in live[0]:
        before = merge_scheduler({source: live[source]["initial"]["scheduler"] for source, _ in pairs}, pairs)
        now = merge_scheduler({source: live[source]["scheduler"] for source, _ in pairs}, pairs)
        meta["scheduler"] = _advanced(initial["scheduler"], before, now)
    return meta


def match_group(
    group: Settings, index: int, others: Sequence[Sequence[Settings]], ties: Sequence[Sequence[str]] = ()
) -> tuple[int, int]:
    """Return the position in `others` of the group that a rank's group number `index` follows."""
    places = [(source, number) for source, groups in enumerate(others) for number in range(len(groups))]
    place_of = {name: place for place in reversed(places) for name in others[place[0]][place[1]]["names"]}
    tied = [name for names in ties if not {*names}.isdisjoint(group["names"]) for name in names]
    for name in (*tied, *group["names"]):
        if name in place_of:
            return place_of[name]

    def distance(place: tuple[int, int]) -> tuple[int, int, int, int]:
        other = others[place[0]][place[1]]
        different = sum(not _equal(group[key], other[key]) for key in group.keys() & other.keys() - {"names"})
        return len(group.keys() ^ other.keys()), different, place[0], abs(place[1] - index)

    return min(places, key=distance)


def _advanced_group(own: Settings, before: Settings, now: Settings) -> dict[str, Any]:
    if own["names"] == now["names"]:
        return copy.deepcopy(dict(now))
    group: dict[str, Any] = _advanced(own, before, {key: value for key, value in now.items() if not _is_state(value)})
    for key, base in _PROPORTIONAL.items():
        ours, theirs = (settings.get(base, settings.get(key)) for settings in (own, before))
        if ours is not None and theirs and not _equal(ours, theirs) and not _equal(before[key], now[key]):
            group[key] = now[key] * ours / theirs
    return group


def _advanced(own: Any, before: Any, now: Any) -> Any:
    """Return a copy of `own` with the changes that have turned `before` into `now`."""
    if _equal(before, now):
        return copy.deepcopy(own)
    if all(isinstance(value, dict) for value in (own, before, now)):
        merged = copy.deepcopy(own)
        for key, value in now.items():
            if key not in before:
                merged[key] = copy.deepcopy(value)
            elif key in own:
                merged[key] = _advanced(own[key], before[key], value)
        return merged
    if all(isinstance(value, list) for value in (own, before, now)) and len(own) == len(before) == len(now):
        return list(map(_advanced, own, before, now))
    return copy.deepcopy(now)


def _is_state(value: Any) -> bool:
    """Whether a value in a group belongs to the group's own parameters, like a flat buffer of their momentum."""
    if isinstance(value, (list, tuple)):
        return any(map(_is_state, value))
    return isinstance(value, torch.Tensor) and value.numel() > 1


def _equal(first: Any, second: Any) -> bool:
    if isinstance(first, dict) and isinstance(second, dict):
        return first.keys() == second.keys() and all(_equal(first[key], second[key]) for key in first)
    if isinstance(first, (list, tuple)) and isinstance(second, (list, tuple)):
        return len(first) == len(second) and all(map(_equal, first, second))
    first, second = (value.tolist() if hasattr(value, "tolist") else value for value in (first, second))
    return bool(first == second)
