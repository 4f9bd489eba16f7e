"""Finds what a block of the program changes, by comparing surveys from before and after it.

A survey never waits for a device and keeps none of the program's tensors alive. Only the comparison reads its samples.
"""

import inspect
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum
from types import FunctionType
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils import _pytree as pytree

from ....base.device import rng
from ....base.objects.ownership import Program, of_framework, settings_of
from ....base.state.digest import sample
from ....base.state.dtensor import local_of, stored
from ....base.state.inspection import all_items, attributes_of, is_of, slots_of
from ....base.state.plain_data import CONTAINERS, SCALARS
from ....protect.state.module_flags import is_setting
from ....protect.state.values import is_storable
from ..plain_values import kind_of
from ..program_objects import ProgramObjects, attributes_to_store, hooks_of

_SAMPLES: Final = 64
_ITEMS_MAX: Final = 64
_DEPTH: Final = 2
Place = tuple[str, str]
"""The name of an object or namespace, and a key in it."""


class _Objects(NamedTuple):
    """Stands for a value that is, or contains, an object that only the program can create."""

    identity: Any


@dataclass(slots=True)
class Survey:
    """Comparable descriptions of the program's state at one moment."""

    protected: list[Any] = field(default_factory=list)
    samples: list[torch.Tensor] = field(default_factory=list)
    attributes: dict[Place, Any] = field(default_factory=dict)
    outside: dict[Place, Any] = field(default_factory=dict)
    setup: set[Any] = field(default_factory=set)
    """The layers, and the hooks that were added during training."""
    facts: set[str] = field(default_factory=set)
    """The models as ProgramObjects.setup() describes them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Effects:
    """What a block has changed."""

    protected: bool
    """State that snapshots have."""
    outside: bool
    """Any other state."""
    creates: bool
    """Whether it has set up a hook, a layer or an object, which only running it again brings back."""
    handles: list[Place]
    """The attributes of holders that have gained or lost an object."""
    settings: list[Place]
    """The scalars and removed hooks outside snapshots. Surroundings.put() can repeat those changes."""


def functions_of(kind: type) -> list[FunctionType]:
    """The methods of a class that no framework defines, without their decorators."""
    members = [member for base in kind.__mro__ if not of_framework(base) for member in vars(base).values()]
    functions = [inspect.unwrap(member) for member in members if type(member) is FunctionType]
    return [function for function in functions if type(function) is FunctionType]


class Surroundings:
    """The state within reach of the `holders`. `sources` are the dataset and the collator, by name."""

    def __init__(self, objects: ProgramObjects, holders: Mapping[str, Any], sources: Mapping[str, Any]) -> None:
        self._objects = objects
        self._holders = holders
        self._holder_ids = set(map(id, holders.values()))
        self._modules = list({id(part): part for model in objects.models for part in model.modules()}.values())
        self._hooks = {
            (f"hooks of module {number}", f"{index} {kind_of(hook)}"): (table, key)
            for number, module in enumerate(self._modules)
            for index, (table, key, hook) in enumerate(hooks_of(module))
        }
        self._namespaces: dict[str, dict[str, Any]] = {}
        self._seen = {*self._holder_ids, *map(id, self._modules), *map(id, objects.protected)}
        for name, thing in (*sources.items(), *self._configurations()):
            self._add(name, thing, _DEPTH)
        kinds = dict.fromkeys(map(type, holders.values()))
        for function in (function for kind in kinds for function in functions_of(kind)):
            self._add(f"globals of {function.__globals__.get('__name__')}", function.__globals__, 1)
        self._layers = {f"module {n}": part for n, part in enumerate(self._modules) if id(part) not in self._holder_ids}

    def _configurations(self) -> Iterator[tuple[str, Any]]:
        for number, module in enumerate(self._modules):
            yield from ((f"module {number} {key}", value) for key, value in vars(module).items() if key[0] != "_")

    def _add(self, name: str, thing: Any, depth: int) -> None:
        """Add the namespace of a dict or an object, and those of the dicts and the program's objects in it."""
        if (
            id(thing) in self._seen
            or is_of(thing, (type, torch.Tensor))
            or not (type(thing) is dict or attributes_of(thing).keys() - slots_of(thing))
        ):
            return
        self._seen.add(id(thing))
        namespace = thing if type(thing) is dict else vars(thing)
        self._namespaces[name] = namespace
        for key, value in _public(namespace) if depth else ():
            if type(value) is dict or Program().owns(value) or depth == _DEPTH:
                self._add(f"{name} {key}", value, depth - 1)

    def _namespace(self, name: str) -> dict[str, Any]:
        return vars(self._layers[name]) if name in self._layers else self._namespaces.get(name, {})

    def get(self, place: Place) -> Any:
        """The value of one of Effects.settings. That of a hook is whether it is still registered."""
        if place in self._hooks:
            table, key = self._hooks[place]
            return key in table
        return self._namespace(place[0]).get(place[1])

    def put(self, place: Place, value: Any) -> None:
        """Restore a result of get(). A hook can only be removed."""
        if place not in self._hooks:
            self._namespace(place[0])[place[1]] = value
        elif not value:
            table, key = self._hooks[place]
            table.pop(key, None)

    def survey(self) -> Survey:
        """Describe the state as it is now."""
        survey = Survey(outside={place: self.get(place) for place in self._hooks}, facts=self._objects.setup({}))
        tensors: list[torch.Tensor] = []
        for name, thing in self._holders.items():
            attributes = attributes_to_store(thing)
            survey.attributes.update({(name, key): _mark(value, tensors) for key, value in attributes.items()})
        for name, namespace in self._namespaces.items():
            survey.outside.update({(name, key): _mark(value, [], 1) for key, value in _public(namespace)})
        for name, module in self._layers.items():
            for key, value in settings_of(module).items():
                is_protected = type(value) in (bool, int, float) and is_setting(module, value)
                (survey.attributes if is_protected else survey.outside)[name, key] = value
        for module in self._modules:
            survey.setup.update(key for _, key, _ in hooks_of(module))
            survey.setup.update((id(module), key, type(part)) for key, part in module._modules.items())
        survey.setup -= {key for _, key in self._hooks.values()}
        things = (*self._objects.protected, *self._objects.stateful.values())
        add_protected(
            survey, [one for one in things if id(one) not in self._holder_ids or is_of(one, nn.Module)], tensors
        )
        return survey


def add_protected(survey: Survey, things: Iterable[Any], tensors: list[torch.Tensor]) -> None:
    """Describe these protected objects, further tensors and the global generators."""
    survey.protected = [_state_of(thing, tensors) for thing in things]
    survey.samples = _samples_of(tensors)
    devices = dict.fromkeys(samples.device for samples in survey.samples)
    generators = pytree.tree_leaves(rng.capture(tuple(devices) or torch.device("cpu")))
    survey.protected += [leaf.numpy().tobytes() if torch.is_tensor(leaf) else leaf for leaf in generators]


def compare(before: Survey, after: Survey, flag: Place) -> Effects:
    """The changes between two surveys, apart from that of the flag itself."""
    attributes = [place for place in _changed(before.attributes, after.attributes) if place != flag]
    handles = [
        place
        for place in attributes
        if _Objects in (type(before.attributes.get(place)), type(after.attributes.get(place)))
    ]
    outside = _changed(before.outside, after.outside)
    new = [*map(after.attributes.get, handles), *map(after.outside.get, outside)]
    creates = before.setup != after.setup or _Objects in map(type, new)
    is_written = before.protected != after.protected or not all(map(torch.equal, before.samples, after.samples))
    scalars = [place for place in outside if type(after.outside.get(place, ())) in SCALARS]
    return Effects(
        protected=is_written or attributes != handles,
        outside=creates or bool(outside),
        creates=creates,
        handles=handles,
        # A setting may record that an object exists, and the block may need an object that it has dropped.
        settings=[] if creates else [place for place in scalars if type(before.outside.get(place)) in SCALARS],
    )


def _changed(before: Mapping[Place, Any], after: Mapping[Place, Any]) -> list[Place]:
    return sorted(place for place in {*before, *after} if [before.get(place)] != [after.get(place)])


def _public(namespace: dict[Any, Any]) -> list[tuple[str, Any]]:
    """The entries other than Python's own. A very large dict is data."""
    items = list(namespace.items()) if len(namespace) <= 16 * _ITEMS_MAX else []
    return [(key, value) for key, value in items if type(key) is str and not key.startswith("__")]


def _mark(value: Any, tensors: list[torch.Tensor], depth: int = _DEPTH) -> Any:
    """Return a description that changes with `value`, and collect its tensors."""
    if type(value) in SCALARS:
        return value
    if is_of(value, torch.Tensor):
        tensors.append(value)
        return id(value), value.requires_grad, value.is_inference() or value._version
    if is_of(value, CONTAINERS):
        items = all_items(value, kinds=CONTAINERS) if depth and len(value) <= _ITEMS_MAX else ()
        marks = [len(value), *(_mark(item, tensors, depth - 1) for _, item in items)]
        return _Objects(marks) if _Objects in map(type, marks) else marks
    if is_of(value, (np.ndarray, np.generic)):
        return [value.flat[:: value.size // _SAMPLES + 1].tobytes()]
    return [value] if is_of(value, Enum) else _Objects(id(value))


def _state_of(thing: Any, tensors: list[torch.Tensor]) -> list[Any]:
    """Describe a protected object without calling its state_dict(), which may communicate."""
    if is_of(thing, nn.Module):
        parts = list(thing.modules())
        values = [
            value for part in parts for value in (part.training, *part._parameters.values(), *part._buffers.values())
        ]
        gradients = [value.grad for value in values if is_of(value, nn.Parameter)]
        return [_mark(value, tensors) for value in values] + [_mark(gradient, []) for gradient in gradients]
    if is_of(thing, Optimizer):
        settings = [value for group in thing.param_groups for key, value in group.items() if key != "params"]
        return [_mark(value, []) for value in (*settings, *getattr(thing, "state", {}).values())]
    inner = attributes_of(thing).get("scheduler")  # Accelerate wraps it.
    return [_mark(value, tensors) for value in (thing, *attributes_of(thing).values(), *attributes_of(inner).values())]


def _samples_of(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """Copy some elements of each tensor, because a write through `.data` does not change its version."""
    views = defaultdict(list)
    for tensor in tensors:
        part = local_of(stored(tensor))
        if is_storable(part) and part.numel() and part.untyped_storage().nbytes():  # FSDP frees gathered weights.
            views[part.device, part.dtype].append(sample(part.detach(), _SAMPLES))
    return [torch.cat(group).view(torch.uint8) for group in views.values()]
