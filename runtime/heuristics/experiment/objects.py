"""Describes a training's optimizers, schedulers and loader for its fingerprint.

Invariant: a setting is left out if the script's own checkpoint may have changed it.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePath
from typing import Any, Final

import numpy as np
from torch.utils.data import DataLoader

from ...base.objects.parts import is_plain, package_of
from ...base.state.inspection import all_items, attributes_of, is_of
from ...base.state.script import InitialSettings, plain
from .fingerprint import Value, digest

_OF_OPTIMIZER: Final = ("lr", "weight_decay", "momentum", "betas", "eps", "nesterov", "amsgrad")
_OF_SCHEDULER: Final = ("gamma", "eta_min", "factor", "start_factor", "end_factor", "power")
"""Counts of steps are missing, because they may follow from the size of a random split."""
_VALUES_MAX: Final = 16
_SETTINGS_MAX: Final = 128
_CLOCK_DIGITS: Final = 8
"""An entry with so many may be a date or an ID that each process adds to its configuration."""


def recorded(values: Mapping[str, Any]) -> dict[str, Value]:
    """The finite numbers among these values, and a digest of each string."""
    found: dict[str, Value] = {}
    for name, value in list(values.items())[:_SETTINGS_MAX]:
        if is_of(value, str):
            found[name] = digest(str.encode(value, errors="replace"))
        elif type(value) in (int, bool) or (type(value) is float and math.isfinite(value)):
            found[name] = value
    return found


def of_loops(variables: Mapping[str, Any]) -> dict[str, Value]:
    """Like recorded(), but a path, a number of numpy and the entries of a configuration also identify a round."""
    values = {}
    for name, value in variables.items():
        values[name] = value
        if is_of(value, PurePath):
            values[name] = value.name
        elif is_of(value, np.number):
            values[name] = value.item()
        for key, item in all_items(value, _VALUES_MAX):
            if type(key) in (int, str) and is_plain(item) and sum(map(str.isdigit, str(item))) < _CLOCK_DIGITS:
                values[f"{name}[{key!r}]"] = item
    return recorded(values)


def optimizer_settings(groups: Iterable[Mapping[str, Any]]) -> dict[str, list[float]]:
    """The values that each common setting has in these parameter groups, before any schedule."""
    found = defaultdict[str, set[float]](set)
    for group in groups:
        for name in _OF_OPTIMIZER:
            value = plain(group.get(f"initial_{name}", group.get(name)))
            for number in value if isinstance(value, list) else [value]:
                if isinstance(number, (int, float)):
                    found[name].add(float(f"{number:.6g}"))
    return {name: sorted(values)[-_VALUES_MAX:] for name, values in found.items()}


def of_own_loop(optimizers: Sequence[Any]) -> dict[str, Any]:
    """The `optimizer` of a protected script, before anything is restored."""
    defaults = optimizer_settings(getattr(optimizer, "defaults", {}) for optimizer in optimizers)
    if any(optimizer.state for optimizer in optimizers):
        return {"optimizer": defaults}
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    # SGD without momentum has no state that would show a loaded checkpoint.
    in_groups = optimizer_settings(group for group in groups if group.get("momentum") != 0 or "initial_lr" in group)
    own = {f"{name} by group": values for name, values in in_groups.items() if values != defaults.get(name)}
    return {"optimizer": defaults | own}


def scheduler_settings(initial: InitialSettings) -> dict[str, Value]:
    """The settings that torch's schedulers never change."""
    return {
        f"{key} of {name}": float(value)
        for name, scheduler in initial.schedulers.items()
        for key, value in initial.values[name].items()
        if key in _OF_SCHEDULER and isinstance(value, (int, float)) and package_of(scheduler) == "torch"
    }


def batch_settings(loader: Any) -> dict[str, Value]:
    """The batch size of a DataLoader."""
    size = attributes_of(loader).get("batch_size") if is_of(loader, DataLoader) else None
    return {"the batch size": size} if type(size) is int else {}
