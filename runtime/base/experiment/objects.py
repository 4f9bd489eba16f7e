"""Describes a training's optimizers, schedulers and data for its fingerprint.

Invariants: no code of a dataset runs, and only a few elements of it are read. A setting is left out if the script's own
checkpoint may have changed it.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import numpy as np
import torch
from torch.utils.data import DataLoader, Subset, TensorDataset

from ..device.backend import host_memory
from ..inventory.parts import container_items, has_method, package_of
from ..state.inspection import WIDE, attributes_of, is_of
from ..state.script import InitialSettings, plain
from .options import Value, digest

_OF_OPTIMIZER: Final = ("lr", "weight_decay", "momentum", "betas", "eps", "nesterov", "amsgrad")
_OF_SCHEDULER: Final = ("gamma", "eta_min", "factor", "start_factor", "end_factor", "power")
"""Counts of steps are missing, because they may follow from the size of a random split."""
_OBJECTS_MAX: Final = 128
_ELEMENTS: Final = 16


def optimizer_settings(groups: Iterable[Mapping[str, Any]]) -> dict[str, list[float]]:
    """The values that each common setting has in these parameter groups, before any schedule."""
    found = defaultdict[str, set[float]](set)
    for group in groups:
        for name in _OF_OPTIMIZER:
            value = plain(group.get(f"initial_{name}", group.get(name)))
            for number in value if isinstance(value, list) else [value]:
                if isinstance(number, (int, float)):
                    found[name].add(float(f"{number:.6g}"))
    return {name: sorted(values)[-_ELEMENTS:] for name, values in found.items()}


def of_own_loop(optimizers: Sequence[Any], modules: Iterable[torch.nn.Module]) -> dict[str, Any]:
    """The `optimizer`, `seed` and some `settings` of a protected script, before anything is restored."""
    defaults = optimizer_settings(getattr(optimizer, "defaults", {}) for optimizer in optimizers)
    settings: dict[str, Value] = {}
    if any(optimizer.state for optimizer in optimizers):
        return {"optimizer": defaults, "settings": settings}
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    # SGD without momentum has no state that would show a loaded checkpoint.
    in_groups = optimizer_settings(group for group in groups if group.get("momentum") != 0 or "initial_lr" in group)
    if rates := [part.p for module in modules for part in module.modules() if isinstance(part, torch.nn.Dropout)]:
        settings["the dropout"] = float(max(rates))
    own = {f"{name} by group": values for name, values in in_groups.items() if values != defaults.get(name)}
    return {"optimizer": defaults | own, "settings": settings, "seed": torch.initial_seed()}


def scheduler_settings(initial: InitialSettings) -> dict[str, Value]:
    """The settings that torch's schedulers never change."""
    return {
        f"{key} of {name}": float(value)
        for name, scheduler in initial.schedulers.items()
        for key, value in initial.values[name].items()
        if key in _OF_SCHEDULER and isinstance(value, (int, float)) and package_of(scheduler) == "torch"
    }


def dataset_of(loader: Any) -> Any:
    """What a loader reads from, or else the loader itself."""
    loader = attributes_of(loader).get("base_dataloader", loader)  # Accelerate's wrapper
    return attributes_of(loader).get("dataset") if is_of(loader, DataLoader) else loader


def batch_settings(loader: Any) -> dict[str, Value]:
    """The batch size of a DataLoader."""
    size = attributes_of(loader).get("batch_size") if is_of(loader, DataLoader) else None
    return {"the batch size": size} if type(size) is int else {}


def sample_count(dataset: Any) -> int:
    """The length of a dataset of a well-known class, or 0."""
    if type(dataset) is Subset:
        return sample_count(dataset.indices)
    is_known = type(dataset) in (TensorDataset, list, tuple, range, torch.Tensor, np.ndarray)
    return len(dataset) if is_known or _is_arrow_dataset(dataset) else 0


def _is_arrow_dataset(value: object) -> bool:
    return (package_of(value), type(value).__name__) == ("datasets", "Dataset")


def data_digest(dataset: Any) -> str:
    """A digest of a few elements of the arrays and long lists in a dataset. Empty if it has none."""
    found: list[object] = []
    waiting = deque([(dataset, type(dataset) in (list, tuple))])
    for _ in range(_OBJECTS_MAX):
        if not waiting:
            break
        value, is_sample = waiting.popleft()
        if type(value) in (int, float, str):
            found += [str(value)[-_ELEMENTS:]] if is_sample else []
        elif type(value) in (torch.Tensor, np.ndarray, np.memmap):
            found.append((tuple(value.shape), _elements(value)))
        elif _is_arrow_dataset(value):
            found.append((len(value), value.data.slice(0, _ELEMENTS).nbytes))
        elif is_of(value, (dict, list, tuple)) and (listed := container_items(value, _ELEMENTS)):
            waiting += [(item, is_sample or listed[0] > WIDE) for _, item in listed[1]]
        elif _is_stateless_dataset(value):
            waiting += [(part, False) for part in attributes_of(value).values()]
    return digest(repr(found).encode()) if found else ""


def _is_stateless_dataset(value: object) -> bool:
    """One with state may have been restored already."""
    return (has_method(value, "__getitem__") or has_method(value, "__iter__")) and not has_method(value, "state_dict")


def _elements(array: Any) -> list[Any]:
    """Some from each end, which touches few pages of a mapped file."""
    if isinstance(array, np.ndarray):
        size = 0 if array.dtype.hasobject else array.size
    else:
        size = array.numel() if array.layout == torch.strided and host_memory(array) else 0
    places = [*range(size)[: _ELEMENTS // 2], *range(size)[-_ELEMENTS // 2 :]]
    return [array[np.unravel_index(place, array.shape)].item() for place in places]
