"""What takes the place of a trainer's inferred attributes and objects in a job without heuristics."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from ...base.state.inferred import dropped
from ...base.state.inspection import attributes_of
from ...base.state.plain_data import SCALARS
from ..state.adapters import Implicit
from .held_objects import HeldObjects
from .interface import Owners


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
        for name, key, value in _stored_values(state):
            there = attributes_of(owners.get(name)).get(key, self)
            if type(there) not in SCALARS or type(there) is not type(value) or there != value:
                names.append(f"{name}.{key}")
        self.lost = dropped(names)


def _stored_values(state: Mapping[str, Any]) -> list[tuple[str, str, object]]:
    """The holder's name, the key and the stored form of each attribute that the heuristics would restore."""
    if "needs" not in state:  # The first releases stored the scalars of each callback as JSON.
        return [(name, key, value) for name, text in state.items() for key, value in json.loads(text)[0].items()]
    values = [(name, key, value) for name, key, value in state.get("settings", ())]
    for name, records in state["objects"].items():
        if name not in state.get("layers", ()):
            values += [(name, key, record["tree"]) for key, record in records.items() if "tree" in record]
    return values
