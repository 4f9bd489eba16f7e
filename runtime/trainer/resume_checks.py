"""What all ranks must agree on before a generation trains: where the job is, and how shared parameters are updated.

    step, loss scale, position of the schedule      the same on every rank that knows it
    settings of a parameter's group                 the same wherever that parameter is: in replicas, shadows, ties

Nothing else: stages may have other rates (layer-wise rates, Muon beside AdamW) and other groups. Values only; who tells
them and when is in engine.py. Settings that are neither numbers nor text are not compared: a function has another
address in every process.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch

from holdfast.proto.errors import ConfigError

from ..layers.tied_weights import Tie

Group = tuple[Mapping[str, Any], Sequence[str]]
"""Settings of a group of the optimizer, and the names of its parameters."""


def settings(groups: Iterable[Mapping[str, Any]]) -> list[Group]:
    """Of the optimizer's groups as captured (ModelState.metadata), what can be compared."""
    return [
        ({key: plain for key, value in group.items() if key != "names" and (plain := _plain(value))}, group["names"])
        for group in groups
    ]


def _plain(value: Any) -> str:
    """Numbers and text, exactly; empty for everything else."""
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        value = value.item()
    if isinstance(value, (list, tuple)):
        parts = [_plain(item) for item in value]
        return f"({', '.join(parts)})" if "" not in parts and parts else ""
    return repr(value) if isinstance(value, (int, float, str)) else ""


def check_position(told: Mapping[int, Mapping[str, Any]]) -> None:
    """`told`: by rank, one value for each thing that must be the same; None if it does not know. Raises ConfigError."""
    for key in next(iter(told.values())):
        known = {rank: row[key] for rank, row in told.items() if row[key] is not None}
        if len(set(map(str, known.values()))) > 1:
            raise ConfigError(f"the ranks disagree on the {key} that they resume with: {known}")


def check_settings(told: Mapping[int, Sequence[Group]], ties: Iterable[Tie]) -> None:
    """`told`: by rank. Raises ConfigError if a parameter is not updated alike wherever it is."""
    first = {name: tie.names[0] for tie in ties for name in tie.names}
    seen: dict[str, tuple[int, str, Mapping[str, Any]]] = {}
    for rank, groups in told.items():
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
