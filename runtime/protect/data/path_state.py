"""The attributes of a loader's samplers, dataset and collator that are seen to change.

They are treated as rng_log.py treats the generators. A snapshot holds them as they are after all reads so far, and a
*record* holds them as they were at an earlier moment that a restarted process repeats: the opening of the epoch, the
start of the workers, or a read ahead of the loop. Attributes that never change, such as the samples, are not stored.

Each look compares the attributes' identities and stamps (path_values.py). Entire values are compared between the epochs
and at doubling intervals, except for large containers and tensors whose stamps have never changed.

Invariant: the samplers' attributes are restored together or not at all, and so are those of the dataset and collator.
A flag that says that a file is open must not come back without the file. Random generators always come back.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import torch

from holdfast.proto.log import terminal
from holdfast.proto.messages.drill import listed

from ...base.data.generators import Generators, States, changed
from ...base.data.loaders import name_of
from ...base.state.digest import hash_of
from ...base.state.inspection import attributes_of, set_attribute
from .introspection import SAMPLERS, PathObjects, is_handle, is_hidden_position
from .path_values import cost_of, decode, encode, is_generator_state, keeps_class, stamp_of
from .rng_log import OPENING

WORKERS: Final = OPENING - 1
"""Number of the record of the moment at which the workers have copied the dataset."""
COST_MAX: Final = 1 << 25
"""The largest value that is stored, as cost_of() measures it: 32 MiB of arrays, or half a million numbers in a list."""
STEP_COST_MAX: Final = 1 << 19
"""A larger value is stored only while it changes at most CHANGES_MAX times in an epoch."""
CHANGES_MAX: Final = 4
_INLINE_BYTES: Final = 1 << 14
"""Longer values are snapshotted as tensors, which are copied and not encoded in each step."""
_LOST: Final = "lost"
_ABSENT: Final = object()
_IN_PLACE: Final = b"="
_ASSIGNED: Final = b":"


@dataclass(slots=True)
class _Attribute:
    """An attribute as it was last seen."""

    holder: object
    key: str
    value: object = _ABSENT
    stamp: tuple[object, object] = (None, None)
    digest: int | None = None
    """None if the value is compared only by its stamp."""
    initial: bytes | None = b""
    """The first value. Empty if the attribute was absent, and None if it was too large to keep a copy."""
    is_assigned: bool = False
    """Whether it has referred to more than one object. Otherwise it is restored in place."""
    changes: int = 0
    """The changes of a large value in this epoch."""

    @property
    def title(self) -> str:
        """Its name in messages."""
        return f"{name_of(self.holder)}.{self.key}"


class PathState:
    """Observes and restores the objects that make a loader's batches. Names are paths from the loader's parts."""

    def __init__(self, objects: PathObjects, *, in_worker: bool = False) -> None:
        """A worker starts again in each epoch, so it takes no digests of large arrays."""
        self._objects = objects
        self._generators = Generators(objects.generators)
        self._first_generators = self._generators.get()
        self._attributes: dict[str, _Attribute] = {}
        self._now: States = {}  # Of everything that has ever changed.
        self._busy: set[str] = set()  # These change in ways that their stamps do not show.
        self._lost: dict[str, str] = {}  # The titles of those that change and cannot be stored.
        self._lost_in_workers: list[str] = []
        self._records: dict[int, States] = {}
        self._pending: States | None = None  # What restore() will set.
        self._tensors: dict[bytes, torch.Tensor] = {}
        self._looks = 0
        self._has_warned = False
        self._is_loaded = False
        self._left_samplers = False  # Whether the loaded position has attributes of samplers that do not fit.
        for name, holder, key, value in self._current():
            attribute = self._attributes[name] = _Attribute(holder, key)
            is_array = type(value) is np.ndarray and not in_worker
            data = self._see(attribute, value, COST_MAX if is_array else STEP_COST_MAX)
            attribute.initial = data if data is not None and len(data) <= STEP_COST_MAX else None

    # ---- observing ------------------------------------------------------------------------------------

    def _current(self) -> Iterator[tuple[str, object, str, object]]:
        for path, holder in self._objects.holders.items():
            for key, value in attributes_of(holder).items():
                yield f"{path}.{key}", holder, key, value

    def _see(self, attribute: _Attribute, value: object, cost_max: int) -> bytes | None:
        """Note the value, and return its bytes if it is plain data within that cost."""
        is_elsewhere = id(value) in self._objects.elsewhere
        data = encode(value) if not is_elsewhere and cost_of(value) <= cost_max else None
        attribute.value = value
        attribute.stamp = (None, None) if is_elsewhere else stamp_of(value)
        attribute.digest = None if data is None else hash_of([data])
        return data

    def _look(self, *, thoroughly: bool = False) -> None:
        """Find what has changed. Entire values are compared only if asked, and at doubling intervals."""
        self._looks += 1
        is_due = self._looks.bit_count() == 1
        absent = set(self._attributes)
        for name, holder, key, value in self._current():
            absent.discard(name)
            attribute = self._attributes.get(name)
            if attribute is None:
                attribute = self._attributes[name] = _Attribute(holder, key)
            if name in self._lost:
                continue
            stamp = attribute.stamp[0]
            if value is not attribute.value or (stamp is not None and stamp != stamp_of(value)[0]):
                self._compare(name, attribute, value)
            elif stamp is not None and attribute.digest is not None and (thoroughly or is_due or name in self._busy):
                has_changed = self._compare(name, attribute, value)
                if has_changed and not thoroughly:
                    self._busy.add(name)
        for name in absent:
            if self._attributes[name].value is not _ABSENT:
                self._note(name, b"", self._initial(name))
                self._set(self._attributes[name], b"")
        for name, state in self._generators.get().items():
            if name in self._now or state != self._first_generators[name]:
                self._note(name, state, self._first_generators[name])

    def _compare(self, name: str, attribute: _Attribute, value: object) -> bool:
        """Return whether the value differs from the last one."""
        before = attribute.digest
        was_unset = attribute.value is None or attribute.value is _ABSENT
        attribute.is_assigned |= value is not attribute.value
        is_restorable = keeps_class(value, attribute.value)
        data = self._see(attribute, value, COST_MAX if is_restorable else 0)
        if data is not None and attribute.digest == before:
            return False
        attribute.changes += cost_of(value) > STEP_COST_MAX
        if data is None or attribute.changes > CHANGES_MAX:
            self._lost[name] = "" if was_unset and is_handle(value) else attribute.title
        else:
            mode = _ASSIGNED if attribute.is_assigned else _IN_PLACE
            self._note(name, data + mode, self._initial(name))
        return True

    def _note(self, name: str, state: bytes, initial: bytes | None) -> None:
        if name not in self._now and initial is not None:
            self._records = {number: {name: initial} | record for number, record in self._records.items()}
        self._now[name] = state

    def _initial(self, name: str) -> bytes | None:
        if name in self._first_generators:
            return self._first_generators[name]
        attribute = self._attributes.get(name)
        if attribute is None:
            return b""
        if not attribute.initial:
            return attribute.initial
        return attribute.initial + (_ASSIGNED if attribute.is_assigned else _IN_PLACE)

    def _is_generator(self, name: str, state: bytes) -> bool:
        return name in self._first_generators or is_generator_state(state)

    def _restorable(self, states: States) -> States:
        """Leave out what must not be restored without an attribute that is lost."""
        if not self._lost:
            return dict(states)
        groups = {name.startswith(SAMPLERS) for name in self._lost}
        return {
            name: state
            for name, state in states.items()
            if name.startswith(SAMPLERS) not in groups or self._is_generator(name, state)
        }

    def get(self, *, thoroughly: bool = False) -> States:
        """The current states of everything that has ever changed."""
        self._look(thoroughly=thoroughly)
        return self._restorable(self._now)

    def losses(self) -> States:
        """What a worker tells the loop's process about the attributes that its states lack."""
        if not self._lost:
            return {}
        return {_LOST: "\n".join(self.unrestored()).encode()}

    def note_losses(self, states: States) -> None:
        """Take note of a worker's losses() among its states."""
        if _LOST in states:
            self._lost_in_workers = sorted({*self._lost_in_workers, *states[_LOST].decode().splitlines()})

    # ---- restoring ------------------------------------------------------------------------------------

    def put(self, states: States) -> None:
        """Set the attributes and generators that `states` names."""
        self._look()
        if _LOST in states:  # Earlier states of that worker may be among them.
            states = {name: state for name, state in states.items() if self._is_generator(name, state)}
        for name, state in self._restorable(states).items():
            if state == self._now.get(name):
                continue
            path, _, key = name.rpartition(".")
            if name in self._first_generators:
                self._generators.put({name: state})
            elif path in self._objects.holders:
                self._set(self._attributes.setdefault(name, _Attribute(self._objects.holders[path], key)), state)
            else:
                continue
            self._now[name] = state

    def _set(self, attribute: _Attribute, state: bytes) -> None:
        if not state:
            getattr(attribute.holder, "__dict__", {}).pop(attribute.key, None)
            attribute.value = _ABSENT
            attribute.digest = None
            return
        attribute.is_assigned |= state.endswith(_ASSIGNED)
        there = None if attribute.value is _ABSENT else attribute.value
        value = decode(state[:-1], there, in_place=not attribute.is_assigned)
        set_attribute(attribute.holder, attribute.key, value)
        attribute.value = value
        attribute.stamp = stamp_of(value)
        attribute.digest = hash_of([state[:-1]])

    def _go_to(self, states: States) -> None:
        """Like put(), but what has changed only later gets its initial value."""
        self._look()
        initial = {name: self._initial(name) for name in self._now.keys() - states.keys()}
        self.put({name: state for name, state in initial.items() if state is not None} | states)

    def restore(self) -> None:
        """Set the attributes to those of the loaded position or of before rewind(), unless that has been done."""
        pending = self._pending
        self._pending = None
        if pending is not None:
            self._look(thoroughly=True)
            self._go_to(pending)

    def rewind(self) -> None:
        """Go back to the opening of the epoch, until restore()."""
        now = self.get(thoroughly=True)
        if self._pending is None:
            self._pending = now
        self._go_to(self._records[OPENING])

    @contextmanager
    def _as_of(self, states: States, *, thoroughly: bool) -> Iterator[None]:
        now = self.get(thoroughly=thoroughly)
        self._go_to(states)
        try:
            yield
        finally:
            self._look(thoroughly=thoroughly)
            self._go_to(now)

    @contextmanager
    def reading(self, number: int) -> Iterator[None]:
        """Context for a read that may be repeated. A repeated one sees what the first saw, and changes nothing."""
        if number in self._records:
            with self._as_of(self._records[number], thoroughly=number == OPENING):
                yield
        else:
            self._records[number] = self.get(thoroughly=number == OPENING)
            yield

    @contextmanager
    def reading_earlier_epochs(self) -> Iterator[None]:
        """Context for repeating the samplers' earlier epochs. What that changes stays only if it is not restored."""
        if self._is_loaded:
            with self._as_of({}, thoroughly=True):
                yield
        else:
            yield
        self._left_samplers = False

    def for_workers(self) -> States:
        """What workers that start now must set in their copies, to be like the ones that they replace."""
        now = self.get()
        return changed(now, self._restorable(self._records.setdefault(WORKERS, now)))

    # ---- the position ---------------------------------------------------------------------------------

    def follow(self, earlier: PathState) -> None:
        """Continue after another loader. What has changed in an object that both have is still state."""
        known = {(id(old.holder), old.key): (name, old) for name, old in earlier._attributes.items()}
        states = earlier.get(thoroughly=True)
        for name, attribute in self._attributes.items():
            old_name, old = known.get((id(attribute.holder), attribute.key), ("", None))
            if old is not None and old_name in states:
                attribute.is_assigned = old.is_assigned
                self._now[name] = states[old_name]
            elif old_name in earlier._lost:
                self._lost[name] = earlier._lost[old_name]
        self._now |= self._generators.get()

    def has_record(self, number: int) -> bool:
        """Whether that read was done before, by this process or by the one that it replaces."""
        return number in self._records

    def forget(self, below: int) -> None:
        """Drop the records of the batches below that number."""
        self._records = {number: record for number, record in self._records.items() if not 0 <= number < below}

    def new_epoch(self, *, keeps_workers: bool) -> None:
        """Drop the records of the epoch."""
        self._records = {WORKERS: self._records[WORKERS]} if keeps_workers and WORKERS in self._records else {}
        for attribute in self._attributes.values():
            attribute.changes = 0

    @property
    def loses_samplers(self) -> bool:
        """Whether the samplers have changed in a way that only repeating their earlier epochs brings back."""
        return self._left_samplers or any(name.startswith(SAMPLERS) for name in self._lost)

    def unrestored(self) -> list[str]:
        """The titles of the attributes that change, or that may do so unseen, and that no snapshot has."""
        titles = [title for title in self._lost.values() if title] + self._lost_in_workers
        titles += self._titles(self._now.keys() - self._restorable(self._now).keys())
        for name, attribute in self._attributes.items():
            if not name.startswith(SAMPLERS) and is_hidden_position(attribute.value):
                titles.append(attribute.title)
        return list(dict.fromkeys(titles))

    def state_dict(self) -> dict[str, Any]:
        """The attributes as they are now, and the records."""
        now = self._pending
        if now is None:
            now = self.get(thoroughly=OPENING not in self._records)  # Hooks between the epochs may change anything.
        self._warn_of_withheld()
        known = self._tensors
        self._tensors = {}

        def stored(states: States) -> dict[str, bytes | torch.Tensor]:
            return {name: self._stored(states[name], known) for name in sorted(self._restorable(states))}

        records = {number: stored(self._records[number]) for number in sorted(self._records)}
        return {
            "now": stored(now),
            "records": records,
            "busy": sorted(self._busy),
            "lost": dict(self._lost),
            "unrestored": self.unrestored() if self._lost or self._lost_in_workers else [],
        }

    def _warn_of_withheld(self) -> None:
        """Say once, before a failure, that an attribute which could be stored is lost together with another."""
        if self._has_warned or not self._lost:
            return
        withheld = self._titles(self._now.keys() - self._restorable(self._now).keys() - self._lost.keys())
        if withheld and os.environ.get("RANK", "0") == "0":
            causes = listed(self._titles(self._lost.keys()))
            terminal.warning(
                f"a restart loses {listed(withheld)}, because it cannot restore {causes}, which they may describe: "
                "create that before training, or keep it outside the loader's objects"
            )
        self._has_warned = bool(withheld)

    def _titles(self, names: Iterable[str]) -> list[str]:
        return [self._attributes[name].title for name in sorted(names) if name in self._attributes]

    def _stored(self, state: bytes, known: Mapping[bytes, torch.Tensor]) -> bytes | torch.Tensor:
        if len(state) <= _INLINE_BYTES:
            return state
        if state not in self._tensors:
            is_known = state in known
            self._tensors[state] = known[state] if is_known else torch.from_numpy(np.frombuffer(state, np.uint8).copy())
        return self._tensors[state]

    def load_state_dict(self, state: Mapping[str, Any] | None, *, fits: bool = True) -> list[str]:
        """Load a position for restore(), and return the titles of the attributes that will not come back.

        Args:
            state: The result of state_dict(). None for a position that has none, which leaves the attributes alone.
            fits: Whether it is from the same layout. Otherwise its shards and cursors have no meaning here.
        """
        self._is_loaded = state is not None and fits
        self._records = {}
        self._pending = None
        if state is None:
            return []
        now = _loaded(state["now"])
        self._lost |= state["lost"]
        if not fits:
            names = [name for name in now if not name.endswith(".epoch")]  # The loop sets that again.
            self._left_samplers = any(name.startswith(SAMPLERS) for name in names)
            return [self._attributes[name].title if name in self._attributes else name for name in names]
        self._pending = now
        self._records = {number: _loaded(record) for number, record in state["records"].items()}
        self._busy = set(state["busy"])
        for record in self._records.values():  # No copy of a large value was kept, but this process has its first.
            for name in (now.keys() - record.keys()) & (self._attributes.keys() - self._now.keys()):
                attribute = self._attributes[name]
                if data := self._see(attribute, attribute.value, COST_MAX):
                    record[name] = data + (now[name][-1:] or _ASSIGNED)
        return list(dict.fromkeys([*state["unrestored"], *self.unrestored()]))


def _loaded(stored: Mapping[str, bytes | torch.Tensor]) -> States:
    return {name: state if isinstance(state, bytes) else state.numpy().tobytes() for name, state in stored.items()}
