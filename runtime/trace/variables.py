"""Digests of the script's own variables, by which `holdfast check` names the state that a restart loses.

The search starts at the stack frames and modules that are not installed packages, and follows attributes, small
containers, closures and suspended generators. It is bounded and runs no user code, so it can miss state. It only
explains a difference: whether training was reproduced is decided by the protected state.
"""

from __future__ import annotations

import functools
import inspect
import itertools
import logging
import sys
import sysconfig
import types
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from typing import Any, Final

import torch
from torch.optim.lr_scheduler import LRScheduler

from holdfast.proto.trace import Variable, VariableKind

from ..state.inspection import is_of, locals_of, script_frames
from ..state.owner import Entry
from .values import combined, container_items, generator_digest, plain_tensor, simple_digest

log = logging.getLogger(__name__)
DEPTH: Final = 4
VARIABLES_MAX: Final = 20_000
PER_ROOT_MAX: Final = 4000
ITEMS_MAX: Final = 2048
"""Values that contribute to the digest of one container."""
EXPANDED_MAX: Final = 16
"""A container up to this length is listed item by item, if it is a dictionary or holds objects."""
_MODULE_INTERNALS: Final = frozenset(vars(torch.nn.Module()))
_OPTIMIZER_INTERNALS: Final = frozenset({"state", "param_groups", "defaults", "_opt_called"})
_DESCRIPTORS: Final = (types.GetSetDescriptorType, types.MemberDescriptorType)
Children = Iterator[tuple[str, Any]]


def script_variables(entries: Sequence[Entry]) -> dict[str, Variable]:
    """The variables of the calling script, keyed by "scope:path". `entries` are the protected tensors."""
    search = _Search(entries)
    for scope, names in _scopes():
        for name, value in names.items():
            if not name.startswith("__") and len(search.found) < VARIABLES_MAX:
                search.add_root(f"{scope}:{name}", value)
    return search.found


def _scopes() -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the scopes outermost first, so that an object gets the same name wherever in the loop the search runs."""
    yield "", dict(vars(sys.modules["__main__"]))
    for frame in reversed(list(script_frames())):
        if frame.f_code.co_flags & inspect.CO_OPTIMIZED and _is_own(frame.f_globals.get("__name__")):
            yield f"{frame.f_code.co_name}()", locals_of(frame)
    for name, module in sorted(sys.modules.copy().items()):
        if type(module) is types.ModuleType and name not in ("__main__", "__mp_main__") and _is_own(name):
            yield f"module {name}", dict(vars(module))


def _is_own(name: object) -> bool:
    """Whether a module is part of the user's program, and not of Python, Holdfast or an installed package."""
    return type(name) is str and _is_own_module(name)


@functools.cache
def _is_own_module(name: str) -> bool:
    package = name.partition(".")[0]
    if package in ("__main__", (vars(sys.modules["__main__"]).get("__package__") or "").partition(".")[0]):
        return package != "holdfast"
    module = sys.modules.get(name)
    path = vars(module).get("__file__") if type(module) is types.ModuleType else None
    installed = not isinstance(path, str) or "-packages" in path or path.startswith(sysconfig.get_path("stdlib"))
    return package != "holdfast" and not installed


def _attributes(value: Any) -> dict[str, Any]:
    """The instance's dictionary and slots, read through the interpreter's own descriptors."""
    found: dict[str, Any] = {}
    for name, descriptor in _descriptors(value):
        try:
            held = descriptor.__get__(value)
        except AttributeError:
            continue  # an empty slot
        found.update(dict.copy(held) if name == "__dict__" else {name: held})
    return found


def _descriptors(value: Any) -> list[tuple[str, Any]]:
    kind: Any = type(value)
    return _descriptors_of_class(kind)


@functools.cache
def _descriptors_of_class(kind: Any) -> list[tuple[str, Any]]:
    return [
        (name, descriptor)
        for base in kind.__mro__
        for name, descriptor in vars(base).items()
        if type(descriptor) in _DESCRIPTORS
        and (name == "__dict__" or ("__slots__" in vars(base) and not name.startswith("__")))
    ]


def _children(value: Any) -> Children:
    """What an object holds, with the suffix that names each part."""
    kind = type(value)
    if kind is types.GeneratorType:
        frame = value.gi_frame
        held = locals_of(frame) if frame is not None and _is_own(frame.f_globals.get("__name__")) else {}
    elif kind is types.FunctionType:
        held = {**_closure(value), **vars(value)} if _is_own(value.__module__) else {}
    elif issubclass(kind, type):
        held = dict(vars(value)) if _is_own(vars(value).get("__module__")) else {}
        held = {name: part for name, part in held.items() if not callable(part)}
    elif issubclass(kind, types.ModuleType) or str(kind.__module__).partition(".")[0] in ("holdfast", "logging"):
        held = {}
    else:
        held = _state_attributes(value)
    return ((f".{name}", part) for name, part in held.items() if type(name) is str and not name.startswith("__"))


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
    held = everything = _attributes(value)
    if str(type(value).__module__).startswith("torch."):
        held = {name: part for name, part in held.items() if not name.startswith("_") or name == "_num_yielded"}
    if is_of(value, torch.nn.Module):
        held = {name: part for name, part in held.items() if name not in _MODULE_INTERNALS}
        transient = everything.get("_non_persistent_buffers_set", ())
        held |= {name: part for name, part in _pairs(everything.get("_buffers")) if name in transient}
        held |= dict(_pairs(everything.get("_modules")))
    elif is_of(value, torch.optim.Optimizer):
        held = {name: part for name, part in held.items() if name not in _OPTIMIZER_INTERNALS}
    return held


def _module_tensors(module: Any, seen: set[int]) -> Iterator[Any]:
    seen.add(id(module))
    held = _attributes(module)
    transient = held.get("_non_persistent_buffers_set", ())
    for group in ("_parameters", "_buffers"):
        yield from (part for name, part in _pairs(held.get(group)) if name not in transient)
    for _, child in _pairs(held.get("_modules")):
        if child is not None and id(child) not in seen:
            yield from _module_tensors(child, seen)


def _pairs(container: Any) -> list[tuple[Any, Any]]:
    listed = container_items(container, ITEMS_MAX)
    return listed[1] if listed is not None else []


def _flattened(value: Any, depth: int = DEPTH) -> Iterator[str]:
    """Digests of everything inside a value, in order."""
    if (digest := simple_digest(value, sampled=True) or generator_digest(value)) is not None:
        yield digest
    elif depth and (listed := container_items(value, ITEMS_MAX // 8)) is not None:
        yield str(listed[0])
        for key, item in listed[1]:
            yield simple_digest(key) or ""
            yield from _flattened(item, depth - 1)
    elif depth and _is_own(type(value).__module__):
        for _, part in _children(value):
            yield from _flattened(part, depth - 1)


class _Search:
    """One pass over the variables."""

    def __init__(self, entries: Sequence[Entry]) -> None:
        self.found: dict[str, Variable] = {}
        self._protected = {entry.tensor.untyped_storage().data_ptr() for entry in entries}
        trained = [entry for entry in entries if entry.state == "weight" and not entry.frozen]
        self._weight_shapes = Counter(tuple(entry.tensor.shape) for entry in trained)
        self._depths: dict[int, tuple[int, Any]] = {}  # holds the object, so that its id is not reused

    def add_root(self, name: str, value: Any) -> None:
        """Add a variable and, breadth first, what it holds."""
        waiting = deque([(name, value, DEPTH, True, False)])
        for _ in range(PER_ROOT_MAX):
            if not waiting:
                break
            name, value, depth, own, in_module = waiting.popleft()
            is_module = is_of(value, torch.nn.Module)
            try:
                kind, digest, children = self._describe(value, submodule=in_module and is_module)
            except Exception as error:  # The object can be of any class, and must not crash the script.
                log.debug("cannot inspect %s: %r", name, error)
                continue
            if kind != "value":
                if self._depths.get(id(value), (-1,))[0] >= depth:
                    continue
                self._depths[id(value)] = depth, value
            if kind != "object" or children:
                self.found[name] = Variable(digest, kind, own)
            # Attributes of a library's object are the library's, but an object of the user's may be nested in one.
            own = own if kind == "container" else _is_own(type(value).__module__) or kind == "code"
            for suffix, part in children if depth else ():
                cost = 0 if is_module and is_of(part, torch.nn.Module) else 1
                waiting.append((name + suffix, part, depth - cost, own, is_module))

    def _describe(self, value: Any, *, submodule: bool) -> tuple[VariableKind, str, list[tuple[str, Any]]]:
        if (digest := simple_digest(value, sampled=True)) is not None:
            return "value", digest, []
        if (digest := generator_digest(value)) is not None:
            return "generator", digest, []
        if type(value) is itertools.count:
            return "value", combined([repr(value)]), []
        if (listed := container_items(value, ITEMS_MAX)) is not None:
            return self._describe_container(value, *listed)
        children = list(_children(value))
        if is_of(value, torch.nn.Module) and not submodule:
            tensors = self._unprotected(_module_tensors(value, set()))
            trainable = any(is_of(tensor, torch.nn.Parameter) for tensor in tensors)
            return "weights" if trainable else "object", combined(map(_digest, tensors)), children
        if is_of(value, torch.optim.Optimizer):
            states = (part for _, state in _pairs(_attributes(value).get("state")) for _, part in _pairs(state))
            tensors = self._unprotected(states)
            return "optimizer" if tensors else "object", combined(map(_digest, tensors)), children
        if is_of(value, LRScheduler):
            return "scheduler", combined(_flattened([part for _, part in children if not callable(part)], 2)), []
        is_code = is_of(value, (type, types.FunctionType, types.GeneratorType))
        return "code" if is_code and children else "object", combined(()), children

    def _describe_container(
        self, value: Any, length: int, items: list[tuple[Any, Any]]
    ) -> tuple[VariableKind, str, list[tuple[str, Any]]]:
        tensors = self._unprotected(item for _, item in items)
        shapes = Counter(tuple(tensor.shape) for tensor in map(plain_tensor, tensors) if tensor is not None)
        if self._weight_shapes.total() > 1 and self._weight_shapes <= shapes:
            return "weights", combined(map(_digest, tensors)), []  # a copy of the weights, such as an average
        named = is_of(value, dict) and all(type(key) is str and key.isidentifier() for key, _ in items)
        holds_objects = any(_descriptors(item) and not is_of(item, torch.Tensor) for _, item in items[:1])
        if 0 < length <= EXPANDED_MAX and (named or (holds_objects and is_of(value, (list, tuple)))):
            return "container", combined([str(length)]), [(f"[{key!r}]", item) for key, item in items]
        return "value", combined(itertools.islice(_flattened(value), ITEMS_MAX)), []

    def _unprotected(self, values: Iterator[Any]) -> list[Any]:
        return [
            value
            for value in values
            if (tensor := plain_tensor(value)) is not None
            and tensor.untyped_storage().data_ptr() not in self._protected
        ]


def _digest(tensor: Any) -> str:
    return simple_digest(tensor, sampled=True) or ""
