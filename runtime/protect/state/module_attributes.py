"""The plain attributes of the protected modules, and the generators and other stateful objects in those.

Only the heuristics store them, with the mechanism that a framework uses for its trainer and its program's own modules.
Invariant: a module is named after its path in the complete model, so that a rank with other stages finds its values.
"""

import json
from array import array
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from typing import Any

import numpy as np
import torch
from torch import nn

from holdfast.ckpt.memory.history import expanded

from ... import registry
from ...base.objects.protection import Protection
from ...base.recovery.restaged import MODULE_ATTRIBUTES, MODULE_OBJECTS
from ...base.state.extra_state import is_transformer_engines
from ...base.state.inferred import dropped
from ...base.state.inspection import attributes_of
from ...base.state.sealing import CannotUnseal, unsealed_value
from .adapters import Implicit
from .module_flags import is_setting
from .objects import ScriptObjects
from .param_names import Named


class _Unrestored(Implicit):
    """Takes the place of a heuristic that is off."""

    def __init__(self) -> None:
        self.loaded: Mapping[str, Any] = {}

    def extend(self, protection: Protection) -> Protection:
        return protection

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self.loaded = state


class ModuleAttributes:
    """Covers the modules that none of the `objects` does. `protected` are snapshotted otherwise."""

    def __init__(self, found: Named, protected: Collection[object], objects: ScriptObjects) -> None:
        self._modules = found.modules
        seen = {id(module) for other in objects.implicit() for module in other.modules()}
        self._parts: dict[str, nn.Module] = {}
        for path, module in zip(found.paths, found.modules, strict=True):
            if id(module) not in seen and not is_transformer_engines(module):
                seen.add(id(module))
                name = f"module {path}" if path else "the model"
                self._parts[f"{name} ({type(module).__name__})"] = module
        models = list(objects.modules.values())
        inferred = registry.program_state(dict, protected, models, parts=self._parts)
        self._is_off = inferred is None
        self._unrestored = _Unrestored(), _Unrestored()
        self.states = dict(zip((MODULE_ATTRIBUTES, MODULE_OBJECTS), inferred or self._unrestored, strict=True))
        """To be stored with the script's objects."""
        self._numbers: Mapping[str, float] = {}

    def own_part(self, ranks: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """The `states` of this rank's modules, from the states of the objects of ranks that had other modules."""
        own = {MODULE_OBJECTS: self._own(stored.get(MODULE_OBJECTS, {}) for stored in ranks)}
        if states := [stored[MODULE_ATTRIBUTES] for stored in ranks if MODULE_ATTRIBUTES in stored]:
            own[MODULE_ATTRIBUTES] = {
                "objects": self._own(state["objects"] for state in states),
                "needs": json.dumps(self._own(json.loads(state["needs"]) for state in states)),
                "layers": [name for state in states for name in state["layers"]],
            }
        return own

    def _own(self, tables: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
        names = tuple(self._parts)
        return {name: value for table in tables for name, value in table.items() if name.startswith(names)}

    def load_numbers(self, numbers: Mapping[str, float]) -> None:
        """Restore the attributes as releases up to 0.8.0 have stored them."""
        self._numbers = numbers
        for name, module, key in self._differing_numbers():
            if not self._is_off and is_setting(module, numbers[name]):
                setattr(module, key, numbers[name])

    def finish(self) -> list[str]:
        """Call when the script's setup has ended. Returns the stored attributes that no heuristic has restored.

        Raises:
            ConfigError: The heuristics are off, and the user has not agreed to drop those.
        """
        self.load_numbers(self._numbers)
        numbers = self._differing_numbers()
        settings = [name for name, module, _ in numbers if is_setting(module, self._numbers[name])]
        attributes, objects = (state.loaded for state in self._unrestored)
        names = [*differing_attributes(attributes, self._parts), *objects]
        dropped([*settings, *names])
        return [*(name for name, _, _ in numbers), *names]

    def _differing_numbers(self) -> list[tuple[str, nn.Module, str]]:
        return [
            (name, module, key)
            for number, module in enumerate(self._modules if self._numbers else ())
            for key, value in vars(module).items()
            if (name := f"{key} of module {number} ({type(module).__name__})") in self._numbers
            and value != self._numbers[name]
        ]


def differing_attributes(state: Mapping[str, Any], owners: Mapping[str, object]) -> list[str]:
    """The attributes in a state of the heuristics that do not have their stored values in `owners`."""
    names = []
    for name, key, record in _stored_values(state):
        there = attributes_of(owners.get(name)).get(key, ...)
        with suppress(CannotUnseal):
            if _is_stored(there, unsealed_value(record["tree"]), record.get("tensors", ())):
                continue
        names.append(f"{name}.{key}")
    return names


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
