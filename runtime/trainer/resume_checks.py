"""Consistency checks that the engine runs on values from all ranks before a generation starts training.

    step, loss scale, scheduler position    must be equal on every rank that has them
    settings of a parameter's group         must be equal for all copies of it: replicas, shadows and tied weights

Stages may otherwise have different groups and learning rates (layer-wise rates, or Muon alongside AdamW). Settings
other than numbers and strings are not compared, because a function has a different address in every process.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch

from holdfast.proto.errors import ConfigError

from ..layers.tied_weights import Tie

Group = tuple[Mapping[str, Any], Sequence[str]]
"""The settings of an optimizer's parameter group, and the names of its parameters."""


def settings(groups: Iterable[Mapping[str, Any]]) -> list[Group]:
    """Extract the comparable settings from the groups in ModelState.metadata()."""
    return [
        ({key: plain for key, value in group.items() if key != "names" and (plain := _plain(value))}, group["names"])
        for group in groups
    ]


def _plain(value: Any) -> str:
    """Format numbers and strings without loss. Returns an empty string for any other value."""
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        value = value.item()
    if isinstance(value, (list, tuple)):
        parts = [_plain(item) for item in value]
        return f"({', '.join(parts)})" if "" not in parts and parts else ""
    return repr(value) if isinstance(value, (int, float, str)) else ""


def check_position(reports: Mapping[int, Mapping[str, Any]]) -> None:
    """Raise ConfigError if the ranks report different values for a key. None means that a rank has no value."""
    for key in next(iter(reports.values())):
        known = {rank: row[key] for rank, row in reports.items() if row[key] is not None}
        if len(set(map(str, known.values()))) > 1:
            raise ConfigError(f"the ranks disagree on the {key} that they resume with: {known}")


def check_settings(reports: Mapping[int, Sequence[Group]], ties: Iterable[Tie]) -> None:
    """Raise ConfigError if two copies of a parameter have different optimizer settings. `reports` is keyed by rank."""
    first = {name: tie.names[0] for tie in ties for name in tie.names}
    seen: dict[str, tuple[int, str, Mapping[str, Any]]] = {}
    for rank, groups in reports.items():
        for ours, names in groups:
            for name in names:
                other, its, theirs = seen.setdefault(first.get(name, name), (rank, name, ours))
                if ours != theirs:
                    key = min(key for key in {*ours, *theirs} if ours.get(key) != theirs.get(key))
                    one, two = (f"{where.get(key, 'none')}" for where in (theirs, ours))
                    raise ConfigError(
                        f"one parameter would be updated in two ways: the optimizer's {key} is {one} for {its} on rank "
                        f"{other}, and {two} for {name} on rank {rank}"
                    )
