"""What an object, a class, a function or a container holds."""

import contextlib
import functools
import itertools
import types
from collections import deque
from collections.abc import Iterator
from typing import Any, Final

import torch

from ..state.inspection import all_items, attributes_of, is_of
from ..state.plain_data import CONTAINERS, SCALARS

ITEMS_MAX: Final = 2048
"""So many values of one container are read, including those of the containers in it."""
NESTING_MAX: Final = 4
ZERO_COUNTERS: Final = ("applied_pre_backward_ref_cnt", "ds_grads_remaining")
"""DeepSpeed's ZeRO-3 sets these on modules to decide when to fetch parameters. No result depends on them."""
MODULE_INTERNALS: Final = frozenset((*vars(torch.nn.Module()), *ZERO_COUNTERS))
_OPTIMIZER_INTERNALS: Final = frozenset({"state", "param_groups", "defaults", "_opt_called"})


def package_of(value: object) -> str:
    """The top-level package that defines the value's class."""
    return str(type(value).__module__).partition(".")[0]


def is_metric(value: object) -> bool:
    """Whether this is a metric of torchmetrics, which only feeds logs."""
    return any(str(base.__module__).startswith("torchmetrics.") for base in type(value).__mro__)


def has_method(value: object, name: str) -> bool:
    """Whether the value's class defines this name."""
    return any(name in vars(base) for base in type(value).__mro__)


def declares_state(value: object) -> bool:
    """Whether it is a module that saves its own attributes, with get_extra_state()."""
    kind = type(value)
    return issubclass(kind, torch.nn.Module) and kind.get_extra_state is not torch.nn.Module.get_extra_state


def parts_of(value: Any) -> dict[str, Any]:
    """What an object, a class or a callable holds, by name. The bookkeeping of Python and torch is left out."""
    kind = type(value)
    if kind is types.FunctionType:
        held = {**_defaults(value), **_closure(value), **vars(value)}
    elif kind is types.MethodType:
        held = {"self": value.__self__, "function": value.__func__}
    elif kind is functools.partial:
        held = {"func": value.func, "args": value.args, "keywords": value.keywords}
    elif issubclass(kind, type):
        held = {name: part for name, part in vars(value).items() if _is_class_state(part)}
    elif issubclass(kind, types.ModuleType) or package_of(value) in ("holdfast", "logging"):
        held = {}
    else:
        held = _state_attributes(value)
    return {name: part for name, part in held.items() if type(name) is str and not name.startswith("__")}


def _defaults(function: types.FunctionType) -> dict[str, Any]:
    """The default arguments that can change."""
    code = function.__code__
    names = reversed(code.co_varnames[: code.co_argcount])
    defaults = dict(zip(names, reversed(function.__defaults__ or ()), strict=False))
    defaults |= function.__kwdefaults__ or {}
    return {name: value for name, value in defaults.items() if not is_plain(value)}


def _closure(function: types.FunctionType) -> dict[str, Any]:
    found = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # It is not assigned yet.
            found[name] = cell.cell_contents
    return found


def _is_class_state(member: Any) -> bool:
    if type(member) is types.FunctionType:
        return bool(parts_of(member))
    is_bound = type(member) in (functools.partial, types.MethodType)
    return is_bound or not (has_method(member, "__get__") or is_of(member, type))


def _state_attributes(value: object) -> dict[str, Any]:
    everything = attributes_of(value)
    held = everything
    if package_of(value) == "torch":
        held = {name: part for name, part in held.items() if not name.startswith("_")}
    if is_of(value, torch.nn.Module):
        held = {name: part for name, part in held.items() if name not in MODULE_INTERNALS}
        held |= transient_buffers(everything)
        held |= dict(all_items(everything.get("_modules")))
    elif is_of(value, torch.optim.Optimizer):
        held = {name: part for name, part in held.items() if name not in _OPTIMIZER_INTERNALS}
    return held


def transient_buffers(attributes: dict[str, Any]) -> dict[str, Any]:
    """The buffers that the state_dict() of a module with these attributes lacks."""
    names = attributes.get("_non_persistent_buffers_set")
    if not names:
        return {}
    return {name: buffer for name, buffer in all_items(attributes.get("_buffers")) if name in names}


def submodules(module: object, seen: set[int]) -> Iterator[Any]:
    """A module and those inside it, except the ones whose ids are in `seen`. Their ids are added to it."""
    if module is not None and id(module) not in seen:
        seen.add(id(module))
        yield module
        for _, child in all_items(attributes_of(module).get("_modules")):
            yield from submodules(child, seen)


def own_tensors(module: object) -> list[Any]:
    """The parameters and persistent buffers of a module, without those of its submodules."""
    held = attributes_of(module)
    transient = held.get("_non_persistent_buffers_set", ())
    pairs = (*all_items(held.get("_parameters")), *all_items(held.get("_buffers")))
    return [tensor for name, tensor in pairs if name not in transient]


def optimized_by(optimizer: object) -> list[Any]:
    """The parameters of an optimizer."""
    groups = [dict(all_items(group)) for _, group in all_items(attributes_of(optimizer).get("param_groups"))]
    return [parameter for group in groups for _, parameter in all_items(group.get("params"))]


def is_plain(value: object) -> bool:
    """Whether it is None, a number, a string or bytes."""
    return type(type(value)) is type and type(value) in SCALARS  # A metaclass may make a class unhashable.


def container_items(value: Any, limit: int) -> tuple[int, list[tuple[Any, Any]]] | None:
    """The length of a built-in container and its (key, item) pairs: the first and last ones if there are over `limit`.

    A longer set has no pairs, because it has no ends. Returns None for any other value.
    """
    if not is_of(value, CONTAINERS):
        return None
    base: Any = next(kind for kind in CONTAINERS if is_of(value, kind))
    length = base.__len__(value)
    if length <= limit:
        return length, list(all_items(value, kinds=(base,)))
    if base in (set, frozenset):
        return length, []
    half = limit // 2
    if base is dict:
        pairs = dict.items(value)
        return length, [*itertools.islice(pairs, half), *itertools.islice(reversed(pairs), half)]
    if base is deque:
        last = list(itertools.islice(deque.__reversed__(value), half))[::-1]
    else:
        last = base.__getitem__(value, slice(length - half, None))
    first = itertools.islice(base.__iter__(value), half)
    return length, [*enumerate(first), *enumerate(last, length - half)]


def contents(container: object) -> Iterator[tuple[str, Any]]:
    """The values in a container and in the containers inside it, other than plain ones, each with its subscripts."""
    waiting = deque([("", container, NESTING_MAX)])
    room = ITEMS_MAX
    while waiting and room > 1:
        path, value, nesting = waiting.popleft()
        _, items = container_items(value, room // 2 + 1) or (0, [])
        room -= len(items)
        for index, (key, item) in enumerate(items):
            if is_plain(item):
                continue
            name = path + _subscript(key, index)
            yield name, item
            if nesting > 1 and is_of(item, (dict, list, tuple, deque)):
                waiting.append((name, item, nesting - 1))


def _subscript(key: object, index: int) -> str:
    """Other keys may be training data, which must not reach a message."""
    if type(key) is int or (type(key) is str and key.isidentifier()):
        return f"[{key!r}]"
    return f"[#{index}]"
