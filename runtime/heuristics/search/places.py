"""Lists the script's variables and what they hold, and classifies each.

The search starts at stack frames and modules, and follows attributes, containers, closures and classes. It is bounded,
so it can miss state. A place's name is "scope:expression". Only digest() reads the values of tensors.
"""

import inspect
import io
import itertools
import logging
import math
import sys
import types
import weakref
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from enum import Enum
from typing import Any, Final

import numpy as np
import torch
from torch.optim.lr_scheduler import LRScheduler

from holdfast.proto.trace import UNREAD, VariableKind

from ...base.compat.own_code import is_own, module_variables
from ...base.objects.contained import Contained
from ...base.objects.ownership import NAMESPACES, names_of_class, names_of_framework, packages_of
from ...base.objects.parts import (
    ITEMS_MAX,
    container_items,
    contents,
    declares_state,
    has_method,
    is_metric,
    own_tensors,
    package_of,
    parts_of,
    submodules,
)
from ...base.objects.protection import Protection
from ...base.objects.walk import SCALARS, Place, Walk, reachable
from ...base.state.inspection import all_items, attributes_of, is_of, script_frames
from ...base.state.plain_data import ARRAYS, CONTAINERS, GENERATORS
from .budget import ITEM_BYTES, Budget, ValueReader
from .coverage import Coverage
from .digests import BUFFERS, combined, plain_digests, plain_tensor, simple_digest
from .iterators import position_of
from .mapped import MappedFiles

log = logging.getLogger(__name__)
DEPTH: Final = 8
"""An attribute of one of the program's objects counts as one level, and that of a library's object as two."""
PLACES_MAX: Final = 20_000
"""The most values that a search lists. PER_ROOT_MAX is the share of one variable."""
PER_ROOT_MAX: Final = 4000
EXPANDED_MAX: Final = 16
"""A container up to this length is listed item by item, if it is a dictionary or holds objects."""
OBJECTS_MAX: Final = 256
"""Of any other container, only so many objects are listed."""
_CODE: Final = (type, types.FunctionType)
_BINDINGS: Final = ("method", "partial")


def root(name: str, value: object) -> Place:
    """A place from which a search starts."""
    return Place(name, value, DEPTH, key=name.partition(":")[2])


class Inventory:
    """One search. It is valid only while the script does not run."""

    def __init__(self, protection: Protection, modules: Mapping[str, torch.nn.Module] | None = None) -> None:
        """`modules` are protected, and are searched first, under these names."""
        self.protection = protection
        self._modules = modules or {}
        self.coverage = Coverage(replace(protection, objects=[*self._modules.values(), *protection.objects]))
        self._program = protection.program
        inventory = weakref.proxy(self)  # A cycle would keep the script's values alive until a collection.
        self._walk = Walk(lambda place: inventory._below(place))
        self._classes: set[int] = set()
        self._listing = Budget()
        self._reading_data = Budget()
        self._reading_state = Budget()
        self._files = MappedFiles()
        self._read: dict[Place, tuple[str, ValueReader]] = {}

    def places(self, first: Iterable[str] = ()) -> list[Place]:
        """Search everything. An object is named after the first root that leads to it, and those in `first` lead."""
        modules = [root(f"{label}:", module) for label, module in self._modules.items()]
        leading = set(first)
        others = sorted(self.roots(), key=lambda place: place.name not in leading)
        places = [*self.below(modules, PLACES_MAX), *self.below(others)]
        restored: set[Place] = set()
        for place in places if self.protection.scopes else ():
            if self._comes_with_variables(place, restored):
                restored.add(place)
                place.covered = True
        return [place for place in places if place.same_as is None or place.same_as.name != place.name]

    def _comes_with_variables(self, place: Place, restored: Collection[Place]) -> bool:
        """Whether it is restored with the script's variables. The position of an iterator is not."""
        protection = self.protection
        if place.kind == "iterator" and not protection.follows(place.value):
            return False
        if place.parent is None:
            return place.name.startswith((*(f"{scope}:" for scope in protection.scopes), "module "))
        return place.parent in restored and protection.follows(place.parent.value)

    def below(self, roots: Iterable[Place], per_root: int = PER_ROOT_MAX) -> list[Place]:
        """The roots and what they hold, except for the parts of objects that this search has already found."""
        found: list[Place] = []
        for place in roots:
            if len(found) < PLACES_MAX:
                found += self._walk.through([place], per_root)
        return [place for place in found if not place.is_unread or is_of(place.value, CONTAINERS)]

    def roots(self) -> list[Place]:
        """The script's variables, outermost first, so that an object has the same name anywhere in the loop."""
        protection = self.protection
        owners = [root(f"{label}:", owner) for label, owner in protection.owners.items()]
        if not protection.variables:
            return owners
        near, far = _scopes(libraries=protection.by_script, all_modules=protection.is_alone)
        return [*_variables(near), *owners, *_variables(far)]

    def is_users(self, place: Place) -> bool:
        """Whether the program or a module's own class has put the value there, and not a framework."""
        holder = place.holder
        kind: type = type(holder)
        if holder is None or is_of(holder, _CODE):
            return place.own
        if _is_forwarded(place):
            return False
        if place.own or (is_of(holder, torch.nn.Module) and packages_of(kind)):
            return place.key not in names_of_framework(kind)
        is_public = is_of(holder, torch.nn.Module) and not place.key.startswith("_")
        return is_public and not is_of(place.value, torch.nn.Module) and place.key not in names_of_class(kind)

    def is_frameworks(self, place: Place) -> bool:
        """Whether a framework has assigned this attribute of its trainer or model, which its integration restores."""
        kind: type = type(place.holder)
        return id(place.holder) in self.protection.holders and place.key in names_of_framework(kind)

    def is_restored(self, place: Place) -> bool:
        """Whether snapshots include this plain attribute or variable."""
        holder = place.holder
        if declares_state(holder):
            return True
        if is_of(holder, types.FunctionType):
            holder = None
        return (id(holder), place.key) in self.protection.attributes

    # ---- classifying ----------------------------------------------------------------------------------

    def _below(self, place: Place) -> list[Place]:
        try:
            children = self._classify(place)
        except Exception as error:  # The object can be of any class, and must not crash the script.
            log.debug("cannot inspect %s: %r", place.name, error)
            place.kind = "value"
            place.is_unread = True
            return []
        return children if place.depth > 0 and place.kind != "scheduler" else []

    def _classify(self, place: Place) -> list[Place]:
        """Fill in the kind, the tensors and the coverage, and return the parts."""
        value = place.value
        coverage = self.coverage
        place.covered |= coverage.has(value) or id(value) in self.protection.holders
        children = []
        if is_of(value, ARRAYS):
            place.tensors = self._arrays([value])
            place.kind = "tensor" if any(map(_may_be_state, place.tensors)) else "value"
        elif is_of(value, GENERATORS):
            place.kind = "generator"
        elif _length(value) > OBJECTS_MAX and not self._listing.allows(place):
            place.is_unread = True
        elif (listed := container_items(value, ITEMS_MAX)) is not None:
            self._listing.spend(place, ITEM_BYTES // 2 * len(listed[1]))
            children = self._items(place, *listed)
        elif is_metric(value) or package_of(value) == "holdfast":
            place.kind = "object"
        elif type(value) not in BUFFERS and simple_digest(value) is None:
            children = self._attributes(place)
            place.kind = self._kind_of_object(place, has_parts=bool(children))
        if place.tensors and all(map(coverage.has, place.tensors)):
            place.covered = True
        return children

    def _attributes(self, place: Place) -> list[Place]:
        value = place.value
        is_code = is_of(value, _CODE)
        own = self._program.defines(value if is_code else type(value))
        if is_code and not own:
            return []
        own |= place.own and (type(value) in NAMESPACES or type(value).__name__ in _BINDINGS)
        is_module = is_of(value, torch.nn.Module)
        children = []
        for key, part in parts_of(value).items():
            depth = place.depth - (1 if own else 2)
            if is_module and is_of(part, torch.nn.Module):
                depth = place.depth
            covered = place.covered and self.coverage.includes(value, key)
            children.append(Place(f"{place.name}.{key}", part, depth, place, value, key, own, covered))
        for kind in self._program.classes_of(value) if own else ():
            if id(kind) not in self._classes:
                self._classes.add(id(kind))
                children.append(root(f":{kind.__name__}", kind))
        return children

    def _kind_of_object(self, place: Place, *, has_parts: bool) -> VariableKind:
        value = place.value
        if is_of(value, torch.nn.Module):
            place.tensors = self._uncovered_weights(place)
            return "weights" if place.tensors else "object"
        if is_of(value, torch.optim.Optimizer):
            states = all_items(attributes_of(value).get("state"))
            place.tensors = self._arrays(part for _, state in states for _, part in all_items(state))
            return "optimizer" if place.tensors else "object"
        if is_of(value, LRScheduler):
            return "scheduler"
        if is_of(value, _CODE):
            return "code" if has_parts else "object"
        if has_method(value, "__next__") and not is_of(value, io.IOBase):
            return "iterator"
        return "stateful" if has_method(value, "state_dict") else "object"

    def _uncovered_weights(self, place: Place) -> tuple[Any, ...]:
        """Those of a submodule count for its parent."""
        covered = self.coverage.modules
        registered = all_items(attributes_of(place.holder).get("_modules"))
        if id(place.value) in covered or any(part is place.value for _, part in registered):
            return ()
        modules = [module for module in submodules(place.value, set()) if id(module) not in covered]
        return self._arrays(tensor for module in modules for tensor in own_tensors(module))

    def _items(self, place: Place, length: int, items: list[tuple[Any, Any]]) -> list[Place]:
        value = place.value
        tensors = self._arrays(item for _, item in items)
        weights = self.coverage.weight_shapes
        if tensors and weights.total() > 1 and weights <= Counter(map(_shape, tensors)):
            place.kind = "weights"  # a copy of them, such as an average
            place.tensors = tensors
            return []
        is_named = is_of(value, dict) and all(type(key) is str and key.isidentifier() for key, _ in items)
        holds_objects = is_of(value, (list, tuple)) and any(_is_object(item) for _, item in items[:1])
        if 0 < length <= EXPANDED_MAX and (is_named or holds_objects):
            place.kind = "container"
            parts = [(f"[{key!r}]", item) for key, item in items]
        elif len(tensors) == len(items) and any(map(_may_be_state, tensors)):
            place.kind = "tensor"
            place.tensors = tensors
            parts = []
        elif place.own and not place.covered and not is_of(value, (set, frozenset)):
            objects = (pair for pair in contents(value) if _is_object(pair[1]))
            parts = list(itertools.islice(objects, OBJECTS_MAX))
        else:
            parts = []
        depth = place.depth if place.own else place.depth - 2
        return [
            Place(place.name + subscript, part, depth, place, place.holder, place.key, place.own, place.covered)
            for subscript, part in parts
        ]

    def _arrays(self, values: Iterable[Any]) -> tuple[Any, ...]:
        return tuple(
            value
            for value in values
            if type(value) is np.ndarray or (plain_tensor(value) is not None and not self.coverage.is_entry(value))
        )

    # ---- digests --------------------------------------------------------------------------------------

    def digest(self, place: Place) -> str:
        """A digest that changes with the value. That of an ordinary object does not: its parts have their own."""
        if place in self._read:
            return self._read[place][0]
        budget = self._reading_data if _may_be_data(place) else self._reading_state
        if place.is_unread or not (_is_small(place.value) or budget.allows(place)):
            return UNREAD
        reader = ValueReader(self._files)
        digest = UNREAD
        parts: list[str] = []
        with Contained():
            if (simple := reader.digest(place.value)) is None:
                parts += itertools.islice(self._digests(place, reader), 2 * ITEMS_MAX)
            digest = simple or combined(parts)
        budget.spend(place, max(reader.spent_bytes, ITEM_BYTES * len(parts)))
        self._read[place] = digest, reader
        return digest

    def magnitude(self, place: Place) -> float:
        """The sum of the absolute values of samples of its tensors."""
        return self._read[place][1].magnitude() if place.tensors and self.digest(place) != UNREAD else 0.0

    def _digests(self, place: Place, reader: ValueReader) -> Iterable[str]:
        if place.tensors:
            return (reader.digest(tensor) or "" for tensor in place.tensors)
        match place.kind:
            case "value":
                return plain_digests(place.value, self._is_entry, read=reader.digest)
            case "container":
                return [str(_length(place.value))]
            case "scheduler" | "stateful":
                return self._summary(place, reader)
            case "iterator":
                return position_of(place.value, self.coverage)
        return ()

    def _summary(self, place: Place, reader: ValueReader) -> Iterator[str]:
        """Digests of an object's attributes, and of those of the program's objects in them."""
        held = parts_of(place.value) if place.kind == "scheduler" else attributes_of(place.value)
        for value in reachable([held[name] for name in sorted(held)], self._own_parts, depth=2):
            yield from plain_digests(value, self._is_entry, 2, read=reader.digest)

    def _own_parts(self, value: Any) -> Iterable[Any]:
        if is_of(value, CONTAINERS):
            return [item for _, item in contents(value) if _is_object(item)]
        return parts_of(value).values() if self._program.defines(type(value)) and not self.coverage.has(value) else ()

    def _is_entry(self, value: object) -> bool:
        return is_of(value, torch.Tensor) and self.coverage.is_entry(value)


Scopes = list[tuple[str, Mapping[str, Any]]]


def _scopes(*, libraries: bool, all_modules: bool) -> tuple[Scopes, Scopes]:
    """The script's globals and the locals on the stack, and the globals of the program's other modules.

    Args:
        libraries: Include the frames of installed packages, because the training loop may be in one.
        all_modules: Include the modules that are not on the stack.
    """
    frames = [frame for frame in script_frames() if libraries or is_own(frame.f_globals.get("__name__"))]
    near: Scopes = [("", dict(vars(sys.modules["__main__"])))]
    for frame in reversed(frames):
        flags = frame.f_code.co_flags
        wraps_loop = flags & inspect.CO_GENERATOR  # such as a progress bar
        if flags & inspect.CO_OPTIMIZED and not wraps_loop:
            passed = () if libraries else _passed_by_holdfast(frame)
            variables = {name: value for name, value in dict(frame.f_locals).items() if name not in passed}
            near.append((f"{frame.f_code.co_name}()", variables))
    spaces = {str(frame.f_globals.get("__name__")): frame.f_globals for frame in frames}
    # Only the program's modules are read, because a fork copies the page of every object that it touches.
    for name in filter(is_own, list(sys.modules)) if all_modules else ():
        spaces[name] = module_variables(name)
    names = sorted(filter(is_own, spaces.keys() - {"__main__", "__mp_main__"}))
    return near, [(f"module {name}", dict(spaces[name])) for name in names]


def _passed_by_holdfast(frame: types.FrameType) -> tuple[str | None, ...]:
    """The arguments of a method that overrides part of a framework's loop. A restored loop passes them again."""
    caller = frame.f_back.f_globals.get("__name__") if frame.f_back else None
    if not str(caller).startswith("holdfast.runtime."):
        return ()
    arguments = inspect.getargs(frame.f_code)
    return (*arguments.args[1:], arguments.varargs, arguments.varkw)


def _variables(scopes: Scopes) -> Iterator[Place]:
    for scope, variables in scopes:
        for name, value in variables.items():
            if not str(name).startswith("__"):
                yield root(f"{scope}:{name}", value)


def variable_names(*, libraries: bool) -> set[str]:
    """The names of the script's globals and locals as they are now, without a search."""
    near, _ = _scopes(libraries=libraries, all_modules=False)
    return {place.name for place in _variables(near)}


def _is_forwarded(place: Place) -> bool:
    """Whether a wrapper, such as DDP, has been given a method of its module that it lacks, under the same name."""
    method = place.value
    if type(method) is not types.MethodType or hasattr(type(place.holder), place.key):
        return False
    is_of_part = any(part is method.__self__ for _, part in all_items(attributes_of(place.holder).get("_modules")))
    return is_of_part and inspect.getattr_static(type(method.__self__), place.key, None) is method.__func__


def _length(value: object) -> int:
    length, _ = container_items(value, 0) or (0, [])
    return length


def _may_be_data(place: Place) -> bool:
    """Long values have their own budget, so that they cannot use up that of modules and statistics."""
    if place.kind not in ("value", "tensor"):
        return False
    if is_of(place.value, CONTAINERS):
        return _length(place.value) > OBJECTS_MAX
    return not place.tensors or math.prod(_shape(place.value)) > OBJECTS_MAX


def _is_small(value: Any) -> bool:
    """Counters, flags and names are read without a budget. The number of places limits them."""
    return len(value) <= ITEM_BYTES if type(value) in (str, bytes) else is_of(value, (*SCALARS, Enum))


def _is_object(value: object) -> bool:
    if is_of(value, (*SCALARS, *ARRAYS, Enum)) or type(value) in CONTAINERS:
        return False
    if is_of(value, (*GENERATORS, types.MethodType)):
        return True
    return any(has_method(value, name) for name in ("__next__", "__dict__", "__slots__"))


def _shape(array: Any) -> tuple[int, ...]:
    local = plain_tensor(array)
    return tuple(array.shape if local is None else local.shape)


def _may_be_state(array: Any) -> bool:
    """Scalars and integers are taken for statistics or data, and a result of the forward pass for an activation."""
    if type(array) is np.ndarray:
        return bool(array.dtype.kind == "f" and array.size > 1)
    return bool(array.is_floating_point() and array.numel() > 1 and array.grad_fn is None)
