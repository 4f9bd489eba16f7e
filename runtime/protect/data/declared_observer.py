"""Follows only the state_dict() and the epoch of a loader's samplers, dataset and collator, without heuristics."""

from collections.abc import Mapping
from types import NoneType
from typing import Any, Final

from ...base.data.generators import States
from ...base.data.loaders import has_set_epoch
from ...base.state.digest import hash_of
from ...base.state.inferred import dropped
from ...base.state.inspection import attributes_of, set_attribute
from .dataset_observer import ONLY_DECLARED, DatasetObserver, unpacked
from .declared_state import (
    DECLARED,
    EPOCH,
    SMALL_BYTES,
    declared_by,
    declared_states,
    is_within,
    load_declared,
    split_summaries,
    summary_of,
    with_summaries,
)
from .encoded_values import ASSIGNED, STEP_COST_MAX, cost_of, decode, encode
from .introspection import SAMPLERS, DatasetObjects, has_fixed_order
from .sealed_states import with_workers

_ATTRIBUTES: Final = ("dataset", "collator", SAMPLERS)
_SOURCES: Final = ("read ", "first ", "check ")
"""The beginnings of the names under which the heuristics store attributes, and what those refer to."""


class DeclaredObserver(DatasetObserver):
    """A state counts as unchanged while state_dict() is, because an object may apply a loaded one only later."""

    def __init__(self, objects: DatasetObjects) -> None:
        super().__init__(objects)
        self._seen = declared_states(objects.holders)  # The last result of each state_dict(), by label.
        self._first = {label + DECLARED: self._summarized(label) for label in self._seen}
        self.now = {ONLY_DECLARED: b"", **self._first}
        self._epochs = {  # What set_epoch() sets. A hook that has called it may not run again.
            label + EPOCH: holder
            for label, holder in objects.holders.items()
            if has_set_epoch(holder) and type(attributes_of(holder).get("epoch", 0)) in (int, NoneType)
        }
        self._failed: set[str] = set()
        self._dropped: list[str] = []
        self._expected: States = {}  # Stored attributes that load_state_dict() should bring back.

    def _parts(self, label: str) -> dict[str, tuple[object, bytes | None]]:
        """The attributes within an object by name: each value, and its bytes if it is small."""
        return {
            f"{inner}.{key}": (value, self._encoded(value))
            for inner, holder in self.objects.holders.items()
            if is_within(f"{inner}.", label)
            for key, value in attributes_of(holder).items()
        }

    def _encoded(self, value: object) -> bytes | None:
        if id(value) in self.objects.elsewhere or cost_of(value) > STEP_COST_MAX:
            return None
        return encode(value)

    def _summarized(self, label: str) -> bytes:
        summaries = {name: _summary(*part) for name, part in self._parts(label).items()}
        return with_summaries(summaries, self._seen[label])

    def get(self, *, thoroughly: bool = False) -> States:
        """See DatasetObserver."""
        for label, seen in self._seen.items():
            declared = declared_by(self.objects.holders[label])
            if declared is None:
                self._failed.add(label + DECLARED)
            elif declared != seen:
                self._seen[label] = declared
                self.now[label + DECLARED] = self._summarized(label)
        for name, holder in self._epochs.items():
            epoch = attributes_of(holder).get("epoch")
            if epoch is not None and (data := encode(epoch)):
                self.now[name] = data + ASSIGNED
        return dict(self.now)

    def initial(self, name: str) -> bytes | None:
        """See DatasetObserver."""
        return self._first.get(name)

    def put(self, states: States) -> None:
        """See DatasetObserver."""
        now = self.get()
        for name, holder in self._epochs.items():
            if states.get(name):
                set_attribute(holder, "epoch", decode(states[name][:-1], None, in_place=False))
        for name in filter(states.__contains__, self._first):
            if split_summaries(states[name])[1] != split_summaries(now[name])[1]:
                self._load(name.removesuffix(DECLARED), states[name])

    def go_to(self, states: States) -> None:
        """See DatasetObserver."""
        self.put(states)
        differing = [name for name, state in self._expected.items() if not self._has(name, state)]
        self._expected = {}
        if differing:
            self.on_doubt(f"load_state_dict() has not restored {', '.join(self.objects.titles(differing))}")

    def _has(self, name: str, state: bytes) -> bool:
        value = attributes_of(self.objects.holder_of(name)).get(name.rpartition(".")[2])
        return encode(value) == state[:-1]

    def _load(self, label: str, state: bytes) -> None:
        """Load a state. The attributes that were already as when it was saved keep their values."""
        holder = self.objects.holders[label]
        summaries, declared = split_summaries(state)
        before = self._parts(label)
        load_declared(holder, declared)
        self.now[label + DECLARED] = state
        self._seen[label] = declared_by(holder) or declared
        if summaries is None or (self._seen[label] != declared and not label.startswith(SAMPLERS)):
            return  # It has only noted the state, and applies it in the next read.
        for name, part in self._parts(label).items():
            summary = _summary(*before[name]) if name in before else 0
            if summary != summaries.get(name, 0) or summary in (None, _summary(*part)):
                continue
            owner = self.objects.holder_of(name)
            key = name.rpartition(".")[2]
            if name not in before:
                getattr(owner, "__dict__", {}).pop(key, None)
                continue
            value, data = before[name]
            set_attribute(owner, key, value if data is None else decode(data, value, in_place=True))
        self._seen[label] = declared_by(holder) or declared

    def notes(self) -> dict[str, Any]:
        """See DatasetObserver."""
        return super().notes() | {"unrestored": self.objects.titles(self._failed)}

    def load(self, stored: Mapping[str, Any], now: States, records: Mapping[int, States] | None) -> list[str]:
        """See DatasetObserver."""
        if records is not None:
            return [*stored["unrestored"], *self._dropped]
        self._expected = {}
        return self._dropped

    def usable_part(self, position: dict[str, Any]) -> dict[str, Any]:
        """See DatasetObserver."""
        inferred: set[str] = set()

        def declared_part(states: Mapping[str, Any]) -> dict[str, Any]:
            others = {name for name in states if name.startswith(_ATTRIBUTES) and not name.endswith(DECLARED)}
            others -= {name for name in self._epochs.keys() & states.keys() if _has_value(states[name])}
            inferred.update(name for name in others if not self._comes_back(name, states))
            kept = {name: states[name] for name in states if name not in others and not name.startswith(_SOURCES)}
            return {ONLY_DECLARED: b"", **kept}

        position = dict(position)
        if (stored := position.get("path")) is not None:
            records = {number: declared_part(record) for number, record in stored["records"].items()}
            now = declared_part(stored["now"])
            position["path"] = stored | {"now": now, "records": records, "sources": {}}
            omitted = unpacked({name: stored["now"][name] for name in stored["now"].keys() - now.keys() - inferred})
            self._expected = {
                name: state for name, state in omitted.items() if _has_value(state) and not name.startswith(SAMPLERS)
            }
        position = with_workers(position, declared_part)
        self._dropped = dropped(self.objects.titles(inferred))
        return position

    def _comes_back(self, name: str, states: Mapping[str, Any]) -> bool:
        """Whether a state_dict() is responsible for a stored attribute, or its sampler seeds it in each epoch."""
        if name.endswith(".generator") and has_fixed_order(self.objects.holder_of(name)):
            return True
        owners = [label for label in self._seen if is_within(name, label) and label + DECLARED in states]
        return any(len(states[label + DECLARED]) <= SMALL_BYTES for label in owners)


def _has_value(state: object) -> bool:
    """The heuristics store only a reference to what a read has loaded."""
    return not (isinstance(state, bytes) and state.startswith((b"#", b"*")))


def _summary(value: object, data: bytes | None) -> int | None:
    return summary_of(value, None if data is None else hash_of([data]))
