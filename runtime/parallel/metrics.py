"""The user's metrics: averaged over a step's microbatches like the loss, with the same result in every layout."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import torch

from holdfast.proto.errors import ConfigError

from ..comm.group import Group, allgather_json
from .step_barrier import exact

Totals = dict[str, tuple[float, float]]
"""Name -> (sum, count)."""


def totals_of(metrics: Any) -> Totals:
    """Validate and convert the result of `Trainer(metrics=...)` for one microbatch. Raises ConfigError."""
    advice = "metrics must return a dictionary of name -> scalar or (sum, count)"
    if not isinstance(metrics, Mapping):
        raise ConfigError(f"{advice}, got a {type(metrics).__qualname__}")
    found: Totals = {}
    for name, value in metrics.items():
        try:
            total, count = value if isinstance(value, tuple) else (value, 1.0)
            found[str(name)] = float(total.detach() if isinstance(total, torch.Tensor) else total), float(count)
        except (TypeError, ValueError, RuntimeError):
            raise ConfigError(f"{advice}, and {name!r} is neither") from None
    return found


def gather_metrics(group: Group, microbatches: Mapping[int, Totals]) -> dict[str, float]:
    """Return each metric's total sum divided by its total count. Collective. Raises Fenced or PeerLost."""
    own = {
        name: [exact(totals[name][part] for totals in microbatches.values() if name in totals) for part in (0, 1)]
        for name in sorted({name for totals in microbatches.values() for name in totals})
    }
    rows = allgather_json(group, own).values()
    found = {}
    for name in sorted({name for row in rows for name in row}):
        total, count = (exact(value for row in rows if name in row for value in row[name][part])[0] for part in (0, 1))
        found[name] = total / count if count else math.nan
    return found
