"""What takes the place of a trainer's inferred attributes and objects in a job without heuristics."""

import json
from array import array
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from typing import Any

import numpy as np
import torch

from holdfast.ckpt.memory.history import expanded

from ... import registry
from ...base.objects.protection import Protection
from ...base.state.inferred import dropped
from ...base.state.inspection import attributes_of
from ...base.state.sealing import CannotUnseal, unsealed_value
from ..state.adapters import Implicit
from ..state.values import Packer, Unpacker, has_state
from .held_objects import HeldObjects
from .views import Owners


class RegisteredObjects(HeldObjects):
    """Only the objects that are registered with the framework."""

    def __init__(
        self, owners: Owners, protected: Collection[object], registered: Callable[[], Mapping[str, object]]
    ) -> None:
        super().__init__(owners, protected)
        self._registered = registered

    def _candidates(self) -> Iterable[tuple[str, object]]:
        registered = self._registered()
        return [*registered.items(), *self._attributes_with(registered.values())]

    def _attributes_with(self, objects: Iterable[object]) -> list[tuple[str, object]]:
        """The search names an object after the first attribute that holds it."""
        ids = set(map(id, objects))
        return [
            (f"{label} {key}", value)
            for label, owner in self._owners().items()
            for key, value in attributes_of(owner).items()
            if id(value) in ids
        ]

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Raises ConfigError if there are other objects, unless the user drops them."""
        names = self._found(aliases=True).keys()
        self.lost = dropped([name for name in state if name not in names])
        super().load_state_dict({name: state[name] for name in state if name in names})


class NoAttributes(Implicit):
    """Stores nothing. It is loaded after the declared state, which may have brought a stored attribute back."""

    def __init__(self, owners: Owners) -> None:
        self._owners = owners

    def state_dict(self) -> dict[str, Any]:
        """Nothing."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Raises ConfigError if an attribute lacks its stored value, unless the user drops it."""
        owners = self._owners()
        names = []
        for name, key, record in _stored_values(state):
            there = attributes_of(owners.get(name)).get(key, self)
            with suppress(CannotUnseal):
                if _is_stored(there, unsealed_value(record["tree"]), record.get("tensors", ())):
                    continue
            names.append(f"{name}.{key}")
        self.lost = dropped(names)


def _stored_values(state: Mapping[str, Any]) -> list[tuple[str, str, Mapping[str, Any]]]:
    """The holder's name, the key and the record of each attribute that the heuristics would restore."""
    if "needs" not in state:  # The first releases stored the scalars of each callback as JSON.
        scalars = [(name, key, value) for name, text in state.items() for key, value in json.loads(text)[0].items()]
        return [(name, key, {"tree": value}) for name, key, value in scalars]
    values: list[tuple[str, str, Mapping[str, Any]]] = [
        (name, key, {"tree": value}) for name, key, value in state.get("settings", ())
    ]
    for name, records in state["objects"].items():
        if name not in state.get("layers", ()):
            values += [(name, key, record) for key, record in records.items() if "tree" in record]
    return values


def _is_stored(value: Any, tree: object, tensors: Sequence[torch.Tensor]) -> bool:
    """Whether a value equals its stored form (heuristics/attributes/plain_values.py). An object never does."""
    if type(tree) is not tuple:
        return type(value) is type(tree) and repr(value) == repr(tree)
    match tree:
        case ("number", number):
            return bool(np.isscalar(value) and value == number)
        case ("floats", data):
            return _is_stored(value, ("sequence", "list", array("d", data), None), tensors)
        case ("history", history):
            return type(value) in (list, dict) and bool(value == expanded(history))
        case ("array", number, _) if isinstance(value, (torch.Tensor, np.ndarray)):
            return torch.equal(torch.as_tensor(value).cpu(), tensors[number].cpu())
        case ("enum", name):
            return isinstance(value, Enum) and value.name == name
        case ("sequence", _, items, _) if isinstance(value, (list, tuple, deque, set)) and len(value) == len(items):
            return all(_is_stored(item, stored, tensors) for item, stored in zip(value, items, strict=True))
        case ("dict", _, keys, items, _) if isinstance(value, dict):
            return _is_stored([*value, *value.values()], ("sequence", "list", [*keys, *items], None), tensors)
    return False


class CallbackStates(Implicit):
    """The state_dict() of callbacks whose framework does not call it. The heuristics store their attributes instead."""

    def __init__(self, callbacks: Callable[[], Mapping[str, object]]) -> None:
        self._callbacks = callbacks

    def extend(self, protection: Protection) -> Protection:
        """See Implicit."""
        return protection

    def state_dict(self) -> dict[str, Any]:
        """The packed states by the callbacks' names."""
        if registry.has_heuristics():
            return {}
        return {name: Packer().pack(callback) for name, callback in self._callbacks().items() if has_state(callback)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the result of state_dict(), also in a job with heuristics."""
        unpacker = Unpacker()
        callbacks = self._callbacks()
        for name, packed in state.items():
            unpacker.unpack(packed, callbacks.get(name), name)
        self.missing = unpacker.missing
