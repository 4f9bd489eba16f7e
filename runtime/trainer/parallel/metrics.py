"""The user's metrics: averaged over a step's microbatches like the loss, with the same result in every layout."""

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


def read_scalars(values: Any, read: Callable[[torch.Tensor], torch.Tensor] = torch.Tensor.cpu) -> Any:
    """Move the small tensors in nested dictionaries and tuples to the host as float64, with one call of `read`."""
    found: list[torch.Tensor] = []
    _on_device(values, found.append)
    if not found:
        return values
    joined = read(torch.cat([tensor.reshape(-1).double() for tensor in found]))
    parts = iter(joined.split([tensor.numel() for tensor in found]))
    return _on_device(values, lambda tensor: next(parts).view(tensor.shape))


def _on_device(values: Any, replace: Callable[[torch.Tensor], Any]) -> Any:
    if isinstance(values, dict):
        return {key: _on_device(value, replace) for key, value in values.items()}
    if isinstance(values, tuple):
        return tuple(_on_device(value, replace) for value in values)
    return replace(values) if isinstance(values, torch.Tensor) and values.device.type != "cpu" else values


def totals_of(metrics: Any, mean_count: float = 1.0) -> Totals:
    """Validate and convert the result of `Trainer(metrics=...)` for one microbatch. Raises ConfigError."""
    advice = "metrics must return a dictionary of name -> scalar or (sum, count)"
    if not isinstance(metrics, Mapping):
        raise ConfigError(f"{advice}, got a {type(metrics).__qualname__}")
    found: Totals = {}
    for name, value in metrics.items():
        try:
            total, count = value if isinstance(value, tuple) else (value, mean_count)
            found[str(name)] = scalar(total), scalar(count)
        except TypeError, ValueError, RuntimeError:
            raise ConfigError(f"{advice}, and {name!r} is neither") from None
    return found


class Sums:
    """One rank's running totals, which are exact, so that the result does not depend on the rank that added each."""

    def __init__(self) -> None:
        self._own: dict[str, list[tuple[float, ...]]] = {}

    def add(self, totals: Totals) -> None:
        """Add the values of one microbatch."""
        for name, pair in totals.items():
            sums = self._own.get(name, [(), ()])
            self._own[name] = [exact((*parts, float(value))) for parts, value in zip(sums, pair, strict=True)]

    def gather(self, group: Group) -> dict[str, float]:
        """Return each name's total sum divided by its total count. Collective. Raises Fenced or PeerLost."""
        rows = allgather_json(group, self._own).values()
        found = {}
        for name in sorted({name for row in rows for name in row}):
            total, count = (exact(value for row in rows if name in row for value in row[name][at])[0] for at in (0, 1))
            found[name] = total / count if count else math.nan
        return found


def gather_metrics(group: Group, microbatches: Mapping[int, Totals]) -> dict[str, float]:
    """Combine the metrics of a step's microbatches. See Sums.gather()."""
    sums = Sums()
    for totals in microbatches.values():
        sums.add(totals)
    return sums.gather(group)
