"""Walks through a script's variables, and classifies what it finds.

The search starts at stack frames and modules, and follows attributes, small containers and closures. It is bounded and
runs no user code, so it can miss state. It reads no tensor's values; variables.py does that.
"""

from __future__ import annotations

import inspect
import io
import logging
import random
import sys
import types
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import torch
from torch.optim.lr_scheduler import LRScheduler

from holdfast.proto.trace import VariableKind

from ..compat.own_code import is_own
from ..state.inspection import all_items, attributes_of, is_of, locals_of, script_frames
from .coverage import Coverage
from .objects import has_method, is_metric, own_tensors, package_of, parts_of, submodules
from .values import container_items, plain_tensor

log = logging.getLogger(__name__)
DEPTH: Final = 4
VARIABLES_MAX: Final = 20_000
PER_ROOT_MAX: Final = 4000
ITEMS_MAX: Final = 2048
"""Values that contribute to the digest of one container."""
EXPANDED_MAX: Final = 16
"""A container up to this length is listed item by item, if it is a dictionary or holds objects."""
_SCALARS: Final = (types.NoneType, int, float, complex, str, bytes, np.generic)
_GENERATORS: Final = (torch.Generator, random.Random, np.random.RandomState, np.random.Generator)
_ARRAYS: Final = (torch.Tensor, np.ndarray)
Children = list[tuple[str, Any]]


@dataclass(slots=True)
class Found:
    """A variable, or something that it holds. Do not keep one while the script runs: it keeps the value alive."""

    name: str
    """ "scope:path"."""
    value: Any
    own: bool = True
    """False inside an object whose class is defined by an installed package."""
    holder: Any = None
    """The nearest object of which it is an attribute."""
    depth: int = DEPTH
    covered: bool = False
    kind: VariableKind = "value"
    tensors: tuple[Any, ...] = ()
    """The tensors and arrays that it consists of, without the protected weights and optimizer state."""


def script_roots(*, libraries: bool, modules: bool) -> Iterator[Found]:
    """The script's variables, outermost first, so that an object has the same name wherever in the loop this runs.

    Args:
        libraries: Include the frames of installed packages, because the training loop may be in one.
        modules: Include the globals of all of the program's modules, and not only of those on the stack.
    """
    frames = [frame for frame in script_frames() if libraries or is_own(frame.f_globals.get("__name__"))]
    scopes = [("", dict(vars(sys.modules["__main__"])))]
    for frame in reversed(frames):
        flags = frame.f_code.co_flags
        wraps_loop = flags & inspect.CO_GENERATOR  # such as a progress bar
        if flags & inspect.CO_OPTIMIZED and not wraps_loop:
            scopes.append((f"{frame.f_code.co_name}()", locals_of(frame)))
    spaces = {str(frame.f_globals.get("__name__")): frame.f_globals for frame in frames}
    if modules:
        spaces |= {
            name: vars(module) for name, module in sys.modules.copy().items() if type(module) is types.ModuleType
        }
    for name in sorted(filter(is_own, spaces.keys() - {"__main__", "__mp_main__"})):
        scopes.append((f"module {name}", dict(spaces[name])))
    for scope, names in scopes:
        yield from (Found(f"{scope}:{name}", value) for name, value in names.items() if not str(name).startswith("__"))


class Search:
    """One pass over the variables. Each object is found once, under its first name."""

    def __init__(self, coverage: Coverage) -> None:
        self._coverage = coverage
        self._depths: dict[int, tuple[int, Any]] = {}  # holds the object, so that its id is not reused

    def walk(self, roots: Iterable[Found], per_root: int = PER_ROOT_MAX) -> Iterator[Found]:
        """Yield the roots and, breadth first, what they hold."""
        count = 0
        for root in roots:
            for found in self._walk_root(root, per_root) if count < VARIABLES_MAX else ():
                count += 1
                yield found

    def _walk_root(self, root: Found, limit: int) -> Iterator[Found]:
        waiting = deque([root])
        for _ in range(limit):
            if not waiting:
                break
            found = waiting.popleft()
            if is_of(found.value, _SCALARS):
                yield found
                continue
            if self._depths.get(id(found.value), (-1,))[0] >= found.depth:
                continue
            try:
                children = self._classify(found)
            except Exception as error:  # The object can be of any class, and must not crash the script.
                log.debug("cannot inspect %s: %r", found.name, error)
                continue
            if found.kind not in ("value", "tensor"):
                self._depths[id(found.value)] = found.depth, found.value
            if found.kind != "object" or children:
                yield found
            waiting.extend(_below(found, children))

    def _classify(self, found: Found) -> Children:
        """Fill in the kind, the tensors and the coverage, and return the parts with the suffixes of their names."""
        value = found.value
        children: Children = []
        if is_of(value, _ARRAYS):
            found.tensors = self._arrays([value])
            found.kind = "tensor" if any(map(_may_be_state, found.tensors)) else "value"
        elif is_of(value, _GENERATORS):
            found.kind = "generator"
        elif (listed := container_items(value, ITEMS_MAX)) is not None:
            children = self._classify_container(found, *listed)
        elif is_metric(value) or package_of(value) == "holdfast":
            found.kind = "object"
        else:
            children = [(f".{name}", part) for name, part in parts_of(value).items()]
            found.kind = self._kind_of_object(found, children)
        coverage = self._coverage
        found.covered |= coverage.has(value) or (bool(found.tensors) and all(map(coverage.has, found.tensors)))
        return [] if found.kind == "scheduler" else children

    def _kind_of_object(self, found: Found, children: Children) -> VariableKind:
        value = found.value
        if is_of(value, torch.nn.Module):
            registered = all_items(attributes_of(found.holder).get("_modules"))
            if id(value) not in self._coverage.modules and not any(part is value for _, part in registered):
                parts = [part for part in submodules(value, set()) if id(part) not in self._coverage.modules]
                found.tensors = self._arrays(tensor for part in parts for tensor in own_tensors(part))
            return "weights" if found.tensors else "object"
        if is_of(value, torch.optim.Optimizer):
            states = all_items(attributes_of(value).get("state"))
            found.tensors = self._arrays(part for _, state in states for _, part in all_items(state))
            return "optimizer" if found.tensors else "object"
        if is_of(value, LRScheduler):
            return "scheduler"
        if is_of(value, (type, types.FunctionType)):
            return "code" if children else "object"
        if has_method(value, "__next__") and not is_of(value, io.IOBase):
            return "iterator"
        return "stateful" if has_method(value, "state_dict") else "object"

    def _classify_container(self, found: Found, length: int, items: list[tuple[Any, Any]]) -> Children:
        tensors = self._arrays(item for _, item in items)
        weights = self._coverage.weight_shapes
        if weights.total() > 1 and weights <= Counter(_shape(tensor) for tensor in tensors):
            found.kind = "weights"  # a copy of them, such as an average
            found.tensors = tensors
            return []
        named = is_of(found.value, dict) and all(type(key) is str and key.isidentifier() for key, _ in items)
        holds_objects = any(_is_object(item) for _, item in items[:1]) and is_of(found.value, (list, tuple))
        if 0 < length <= EXPANDED_MAX and (named or holds_objects):
            found.kind = "container"
            return [(f"[{key!r}]", item) for key, item in items]
        if len(tensors) == len(items) and any(map(_may_be_state, tensors)):
            found.kind = "tensor"
            found.tensors = tensors
        return []

    def _arrays(self, values: Iterable[Any]) -> tuple[Any, ...]:
        return tuple(
            value
            for value in values
            if type(value) is np.ndarray or (plain_tensor(value) is not None and not self._coverage.is_entry(value))
        )


def _below(parent: Found, children: Children) -> Iterator[Found]:
    is_module = is_of(parent.value, torch.nn.Module)
    own = parent.own
    holder = parent.holder
    if parent.kind != "container":
        # Attributes of a library's object are the library's, but an object of the user's may be nested in one.
        is_namespace = package_of(parent.value) in ("types", "argparse")
        own = is_own(type(parent.value).__module__) or parent.kind == "code" or (own and is_namespace)
        holder = parent.value
    for suffix, part in children if parent.depth else ():
        depth = parent.depth - (0 if is_module and is_of(part, torch.nn.Module) else 1)
        yield Found(parent.name + suffix, part, own, holder, depth, covered=parent.covered and not is_module)


def _is_object(value: Any) -> bool:
    if is_of(value, (*_SCALARS, *_ARRAYS)):
        return False
    return is_of(value, _GENERATORS) or any(has_method(value, name) for name in ("__next__", "__dict__", "__slots__"))


def _shape(array: Any) -> tuple[int, ...]:
    local = plain_tensor(array)
    return tuple(array.shape if local is None else local.shape)


def _may_be_state(array: Any) -> bool:
    """Scalars and integers are taken for statistics or data, and a result of the forward pass for an activation."""
    if type(array) is np.ndarray:
        return bool(array.dtype.kind == "f" and array.size > 1)
    return bool(array.is_floating_point() and array.numel() > 1 and array.grad_fn is None)
