"""Follows the state_dict() of a loader's samplers, dataset and collator, and the epoch of those that have none."""

from collections.abc import Mapping
from types import NoneType
from typing import Any, Final

from ...base.data.generators import States
from ...base.data.loaders import has_set_epoch
from ...base.state.inferred import dropped
from ...base.state.inspection import attributes_of, set_attribute
from .dataset_observer import ONLY_DECLARED, DatasetObserver, unpacked
from .declared_state import DECLARED, EPOCH
from .encoded_values import ASSIGNED, decode, encode, has_value
from .introspection import SAMPLERS, DatasetObjects, has_fixed_order
from .sealed_states import with_states

_ATTRIBUTES: Final = ("dataset", "collator", SAMPLERS)
_SOURCES: Final = ("read ", "first ", "check ")
"""The beginnings of the names under which the heuristics store attributes, and what those refer to."""


class DeclaredObserver(DatasetObserver):
    """The observer of a job without heuristics."""

    def __init__(self, objects: DatasetObjects) -> None:
        super().__init__(objects)
        self._epochs = {  # What set_epoch() sets. A hook that has called it may not run again.
            label + EPOCH: holder
            for label, holder in objects.holders.items()
            if has_set_epoch(holder)
            and type(attributes_of(holder).get("epoch", 0)) in (int, NoneType)
            and not self.declared.covers(label + EPOCH)
        }
        self._dropped: list[str] = []

    def get(self, *, thoroughly: bool = False) -> States:
        """See DatasetObserver."""
        states = {ONLY_DECLARED: b"", **self.declared.get()}
        for name, holder in self._epochs.items():
            epoch = attributes_of(holder).get("epoch")
            if epoch is not None and (data := encode(epoch)):
                states[name] = data + ASSIGNED
        return states

    def initial(self, name: str) -> bytes | None:
        """See DatasetObserver."""
        return self.declared.first.get(name)

    def put(self, states: States) -> None:
        """See DatasetObserver."""
        for name, holder in self._epochs.items():
            if states.get(name):
                set_attribute(holder, "epoch", decode(states[name][:-1], None, in_place=False))
        self.declared.put(states)

    def go_to(self, states: States) -> None:
        """See DatasetObserver."""
        self.put(states)

    def load(self, stored: Mapping[str, Any], now: States, records: Mapping[int, States] | None) -> list[str]:
        """See DatasetObserver."""
        return self._dropped if records is None else [*stored["unrestored"], *self._dropped]

    def usable_part(self, position: dict[str, Any]) -> dict[str, Any]:
        """See DatasetObserver."""
        inferred: set[str] = set()

        def declared_part(stored: Mapping[str, Any]) -> States:
            states = unpacked(stored)
            others = {name for name in states if name.startswith(_ATTRIBUTES) and not name.endswith(DECLARED)}
            others -= {name for name in self._epochs.keys() & states.keys() if has_value(states[name])}
            others -= {name for name in others if self.declared.covers(name)}
            inferred.update(name for name in others if not self._is_seeded(name))
            kept = {name: states[name] for name in states if name not in others and not name.startswith(_SOURCES)}
            return {ONLY_DECLARED: b"", **kept}

        position = with_states(position, declared_part)
        self._dropped = dropped(self.objects.titles(inferred))
        return position

    def _is_seeded(self, name: str) -> bool:
        """Whether it is a generator that its sampler seeds in each epoch."""
        return name.endswith(".generator") and has_fixed_order(self.objects.holder_of(name))
