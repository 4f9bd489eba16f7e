"""The plain attributes of the protected modules, and the generators and other stateful objects in those.

Only the heuristics store them, with the mechanism that a framework uses for its trainer and its program's own modules.
Invariant: a module is named after its path in the complete model, so that a rank with other stages finds its values.
"""

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from torch import nn

from ... import registry
from ...base.objects.protection import Protection
from ...base.recovery.restaged import MODULE_ATTRIBUTES, MODULE_OBJECTS
from ...base.state.extra_state import is_transformer_engines
from ...base.state.inferred import dropped
from .adapters import Implicit
from .module_flags import is_setting
from .objects import ScriptObjects
from .param_names import Named
from .stored_attributes import differing_attributes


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
