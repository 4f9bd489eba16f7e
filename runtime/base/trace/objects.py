"""What an object holds, and whose it is. Nothing here runs the object's own code."""

from __future__ import annotations

import types
from collections.abc import Iterator
from typing import Any, Final

import torch

from ..compat.own_code import is_own
from ..state.inspection import all_items, attributes_of, is_of

ZERO_COUNTERS: Final = ("applied_pre_backward_ref_cnt", "ds_grads_remaining")
"""DeepSpeed's ZeRO-3 sets these on modules to decide when to fetch parameters. No result depends on them."""
_MODULE_INTERNALS: Final = frozenset((*vars(torch.nn.Module()), *ZERO_COUNTERS))
_OPTIMIZER_INTERNALS: Final = frozenset({"state", "param_groups", "defaults", "_opt_called"})


def package_of(value: Any) -> str:
    """The top-level package that defines the value's class."""
    return str(type(value).__module__).partition(".")[0]


def is_metric(value: Any) -> bool:
    """Whether this is a metric of torchmetrics, which only feeds logs."""
    return any(str(base.__module__).startswith("torchmetrics.") for base in type(value).__mro__)


def has_method(value: Any, name: str) -> bool:
    """Whether the value's class defines this name."""
    return any(name in vars(base) for base in type(value).__mro__)


def parts_of(value: Any) -> dict[str, Any]:
    """What an object, a class or a function holds, by name."""
    kind = type(value)
    if kind is types.FunctionType:
        held = {**_closure(value), **vars(value)} if is_own(value.__module__) else {}
    elif issubclass(kind, type):
        held = dict(vars(value)) if is_own(vars(value).get("__module__")) else {}
        held = {name: part for name, part in held.items() if not callable(part)}
    elif issubclass(kind, types.ModuleType) or package_of(value) in ("holdfast", "logging"):
        held = {}
    else:
        held = _state_attributes(value)
    return {name: part for name, part in held.items() if type(name) is str and not name.startswith("__")}


def _closure(function: types.FunctionType) -> dict[str, Any]:
    found = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            found[name] = cell.cell_contents
        except ValueError:
            continue  # not assigned yet
    return found


def _state_attributes(value: Any) -> dict[str, Any]:
    """An object's attributes, without torch's bookkeeping."""
    held = everything = attributes_of(value)
    if package_of(value) == "torch":
        held = {name: part for name, part in held.items() if not name.startswith("_")}
    if is_of(value, torch.nn.Module):
        held = {name: part for name, part in held.items() if name not in _MODULE_INTERNALS}
        transient = everything.get("_non_persistent_buffers_set", ())
        held |= {name: part for name, part in all_items(everything.get("_buffers")) if name in transient}
        held |= dict(all_items(everything.get("_modules")))
    elif is_of(value, torch.optim.Optimizer):
        held = {name: part for name, part in held.items() if name not in _OPTIMIZER_INTERNALS}
    return held


def submodules(module: Any, seen: set[int]) -> Iterator[Any]:
    """A module and those inside it, except the ones whose ids are in `seen`. Their ids are added to it."""
    if module is not None and id(module) not in seen:
        seen.add(id(module))
        yield module
        for _, child in all_items(attributes_of(module).get("_modules")):
            yield from submodules(child, seen)


def own_tensors(module: Any) -> list[Any]:
    """The parameters and persistent buffers of a module, without those of its submodules."""
    held = attributes_of(module)
    transient = held.get("_non_persistent_buffers_set", ())
    pairs = (*all_items(held.get("_parameters")), *all_items(held.get("_buffers")))
    return [tensor for name, tensor in pairs if name not in transient]
