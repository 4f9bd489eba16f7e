"""The user's metrics: averaged over a step's microbatches like the loss, with the same result in every layout."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

import torch

from holdfast.proto.errors import ConfigError

from ..comm.group import Group, allgather_json
from .step_barrier import exact

Scalar = float | torch.Tensor
"""A number, which may still be on an accelerator."""
Totals = dict[str, tuple[Scalar, Scalar]]
"""Name -> (sum, count)."""


def scalar(value: Any) -> Scalar:
    """Convert a number or a tensor of one element, without waiting for an accelerator."""
    if not isinstance(value, torch.Tensor):
        return float(value)
    own = value.detach()
    return float(own) if own.device.type == "cpu" else own.reshape(()).to(torch.float64, copy=True)


def read_scalars(values: Any) -> Any:
    """Move the tensors of one element in nested dictionaries and tuples to the host, in one copy."""
    found: list[torch.Tensor] = []
    _on_device(values, found.append)
    if not found:
        return values
    read = iter(torch.stack([tensor.reshape(()).double() for tensor in found]).cpu())
    return _on_device(values, lambda tensor: next(read))


def _on_device(values: Any, replace: Callable[[torch.Tensor], Any]) -> Any:
    if isinstance(values, dict):
        return {key: _on_device(value, replace) for key, value in values.items()}
    if isinstance(values, tuple):
        return tuple(_on_device(value, replace) for value in values)
    return replace(values) if isinstance(values, torch.Tensor) and values.device.type != "cpu" else values


def totals_of(metrics: Any) -> Totals:
    """Validate and convert the result of `Trainer(metrics=...)` for one microbatch. Raises ConfigError."""
    advice = "metrics must return a dictionary of name -> scalar or (sum, count)"
    if not isinstance(metrics, Mapping):
        raise ConfigError(f"{advice}, got a {type(metrics).__qualname__}")
    found: Totals = {}
    for name, value in metrics.items():
        try:
            total, count = value if isinstance(value, tuple) else (value, 1.0)
            found[str(name)] = scalar(total), scalar(count)
        except (TypeError, ValueError, RuntimeError):
            raise ConfigError(f"{advice}, and {name!r} is neither") from None
    return found


def gather_metrics(group: Group, microbatches: Mapping[int, Totals]) -> dict[str, float]:
    """Return each metric's total sum divided by its total count. Collective. Raises Fenced or PeerLost."""
    own = {
        name: [exact(float(one[name][part]) for one in microbatches.values() if name in one) for part in (0, 1)]
        for name in sorted({name for totals in microbatches.values() for name in totals})
    }
    rows = allgather_json(group, own).values()
    found = {}
    for name in sorted({name for row in rows for name in row}):
        total, count = (exact(value for row in rows if name in row for value in row[name][part])[0] for part in (0, 1))
        found[name] = total / count if count else math.nan
    return found
