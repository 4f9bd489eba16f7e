"""What takes the place of a trainer's inferred attributes and objects in a job without heuristics."""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from holdfast.ckpt.memory.history import Histories

from ...base.objects.protection import Protection
from ...base.state.inferred import dropped
from ...base.state.inspection import attributes_of
from ..state.adapters import Implicit
from ..state.stored_attributes import differing_attributes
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
        self.lost = dropped(differing_attributes(state, self._owners()))


class CallbackStates(Implicit):
    """The state_dict() of callbacks whose framework does not call it."""

    def __init__(self, callbacks: Callable[[], Mapping[str, object]]) -> None:
        self._callbacks = callbacks
        self._histories = Histories()

    def extend(self, protection: Protection) -> Protection:
        """See Implicit."""
        return protection

    def state_dict(self) -> dict[str, Any]:
        """The packed states by the callbacks' names."""
        packer = Packer(histories=self._histories)
        state = {name: packer.pack(callback) for name, callback in self._callbacks().items() if has_state(callback)}
        self._histories.sweep()
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the result of state_dict()."""
        unpacker = Unpacker()
        callbacks = self._callbacks()
        for name, packed in state.items():
            unpacker.unpack(packed, callbacks.get(name), name)
        self.missing = unpacker.missing
