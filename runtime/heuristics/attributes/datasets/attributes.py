"""Observes and sets the attributes of a loader's samplers, dataset and collator.

Each look compares the attributes' identities and stamps (changes.py). Entire values are compared after the first
read, between the epochs and at doubling intervals, except for large containers and tensors whose stamps have never
changed. A cache is stored only beside another attribute that changes, because that one may describe it.

Invariant: if one attribute of the samplers cannot be stored, none of theirs is restored. The same holds for the dataset
and collator, and for each object with a state_dict(). A flag that says that a file is open must not come back without
the file. A cache that cannot be stored withholds only what may describe it: switches, indexes and counts of its items.
Random generators and declared states always come back.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from types import FunctionType
from typing import Any, Final
from weakref import WeakSet

import numpy as np
import torch

from holdfast.proto.trace import IN_LIBRARY

from ....base.data.generators import Generators, States, changed
from ....base.objects.contained import Contained
from ....base.objects.ownership import Program
from ....base.objects.parts import has_method
from ....base.state.digest import hash_of
from ....base.state.inspection import attributes_of, is_of, set_attribute
from ....base.state.plain_data import is_generator
from ....protect.data.declared_state import (
    DECLARED,
    SMALL_BYTES,
    declared_by,
    declared_states,
    is_within,
    load_declared,
    split_summaries,
    summary_of,
    with_summaries,
)
from ....protect.data.encoded_values import (
    ASSIGNED,
    IN_PLACE,
    STEP_COST_MAX,
    cost_of,
    decode,
    encode,
    is_generator_state,
    is_shared,
    sampled_items,
)
from ....protect.data.introspection import SAMPLERS, DatasetObjects, is_handle, is_hidden_position
from ...limits import COST_MAX, EPOCH_CHANGES_MAX
from .caches import Caches, Read, Update
from .changes import Change, changes_in, filled_with, has_switched, keeps_class, stamp_of, value_of
from .shared_values import Probe, probes_of

LARGE: Final = b"*" + ASSIGNED
"""The state of an attribute into which a read has loaded more than COST_MAX."""
FIRST_ASKS: Final = 2
"""A state above SMALL_BYTES is read so many times, and then only between the epochs, if attributes show its changes."""
_ABSENT: Final = object()
_OBSERVERS: Final[WeakSet[DatasetAttributes]] = WeakSet()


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
    large: object = None
    """The value whose state is LARGE."""

    @property
    def summary(self) -> int | None:
        """See summary_of(). 0 if the attribute is absent."""
        return 0 if self.value is _ABSENT else summary_of(self.value, self.digest)


class DatasetAttributes:
    """The objects that make a loader's batches. A name is an object's label, a dot, and an attribute."""

    def __init__(self, objects: DatasetObjects, *, in_worker: bool) -> None:
        """A worker starts again in each epoch, so it takes no digests of large arrays."""
        self.objects = objects
        self.caches = Caches()
        self._generators = Generators(objects.generators)
        self._first_generators = self._generators.get()
        self._declared = declared_states(objects.holders)
        self._owners = {  # For each object, the one whose state_dict() includes it.
            label: owner for label in objects.holders for owner in self._declared if is_within(f"{label}.", owner)
        }
        self.now: States = {}
        """The states that are declared, and those of everything that has ever changed."""
        self.busy: set[str] = set()
        """These change in ways that their stamps do not show."""
        self.lost: dict[str, str] = {}
        """Those that change and cannot be stored, with their titles. A handle has no title."""
        self._attributes: dict[str, _Attribute] = {}
        self._probes: list[tuple[str, Probe, list[str]]] = []
        self._written: dict[str, bool] = {}  # The shared values that have changed, and whether each may be a cache.
        self._in_worker = in_worker
        self._looks = 0
        self._asks = 0  # since the first read
        self._has_read = False
        self._hiding: set[str] = set()  # Their declared states may change in ways that their attributes do not show.
        self._read_changes: set[str] = set()
        self._occasional: set[str] = set()  # Some reads of the dataset with a state_dict() change these, but not all.
        for name, holder, key, value in self._current():
            attribute = self._attributes[name] = _Attribute(holder, key)
            is_array = type(value) is np.ndarray and not in_worker
            data = self._see(attribute, value, COST_MAX if is_array else STEP_COST_MAX)
            attribute.initial = data if data is not None and len(data) <= STEP_COST_MAX else None
            if self.is_declared(name) and is_of(value, torch.nn.Module) and attributes_of(value).get("_buffers"):
                self._hiding.add(self._owners[name.rpartition(".")[0]])
            if data is None:
                with Contained():  # Its manager has ended, or its dtype cannot be sampled.
                    self._probes += [(name, probe, probe()) for probe in probes_of(value)]
        self._iterators = {
            name
            for name, attribute in self._attributes.items()
            if not name.startswith(SAMPLERS) and is_hidden_position(attribute.value)
        }
        self._first_declared = {label + DECLARED: self._stored(label, state) for label, state in self._declared.items()}
        _OBSERVERS.add(self)

    # ---- observing ------------------------------------------------------------------------------------

    def is_declared(self, name: str) -> bool:
        """Whether this is an attribute of an object with a state_dict(), or of a part of one."""
        return name.rpartition(".")[0] in self._owners

    def _group(self, name: str) -> str | bool:
        return self._owners.get(name.rpartition(".")[0], name.startswith(SAMPLERS))

    def _current(self) -> Iterator[tuple[str, object, str, object]]:
        for label, holder in self.objects.holders.items():
            for key, value in attributes_of(holder).items():
                yield f"{label}.{key}", holder, key, value

    def _see(self, attribute: _Attribute, value: object, cost_max: int) -> bytes | None:
        """Note the value, and return its bytes if it is plain data within that cost."""
        is_elsewhere = id(value) in self.objects.elsewhere
        data = encode(value) if not is_elsewhere and cost_of(value) <= cost_max else None
        attribute.value = value
        attribute.stamp = (None, None) if is_elsewhere else stamp_of(value)
        attribute.digest = None if data is None else hash_of([data])
        return data

    def look(self, *, thoroughly: bool = False) -> None:
        """Find what has changed since the last look or read."""
        self._looks += 1
        updates = self.updates(thoroughly=thoroughly, is_due=self._looks.bit_count() == 1)
        for name, probe, first in self._probes:
            with Contained():
                if name not in self._written and probe() != first:
                    self._written[name] = len(first) > 1
        if updates:
            self.note(updates, None)

    def note(self, updates: dict[str, Update], read: Read | None) -> None:
        """Classify the result of updates(), and store the caches that those attributes may describe."""
        before = self.stored_caches()
        self.caches.note(updates, read)
        for name in self.stored_caches() - before:
            self.current(name)

    def current(self, name: str) -> bytes:
        """The state of a cache, which looks may have passed over."""
        self._compare(name, self._attributes[name], self._attributes[name].value, in_read=True)
        return self.now.get(name, b"")

    def updates(self, *, thoroughly: bool = False, is_due: bool = False, in_read: bool = False) -> dict[str, Update]:
        """Bring `now` up to date, and return what the caller must pass on to note().

        Args:
            thoroughly: Compare entire values.
            is_due: The same, and keep doing so for those that differ.
            in_read: Nothing but a read has happened since the last call.
        """
        self._has_read |= in_read
        updates = {}
        absent = set(self._attributes)
        left = self.caches.left - self.stored_caches()
        for name, holder, key, value in self._current():
            absent.discard(name)
            attribute = self._attributes.get(name) or self._attributes.setdefault(name, _Attribute(holder, key))
            stamp = attribute.stamp[0]
            if name in self.lost or (stamp is None and value is attribute.value):
                continue
            if name in left and _is_passed_over(attribute, value, is_due=thoroughly or is_due):
                attribute.stamp = stamp_of(value)
                if attribute.stamp[0] != stamp:
                    updates[name] = Update(self.now[name], set())
                continue
            is_seen = value is not attribute.value or stamp != stamp_of(value)[0]
            is_compared = attribute.digest is not None and (thoroughly or is_due or name in self.busy)
            if (is_seen or is_compared) and (update := self._compare(name, attribute, value, in_read=in_read)):
                updates[name] = update
                if not is_seen and not thoroughly:
                    self.busy.add(name)
        for name in absent:
            if self._attributes[name].value is not _ABSENT:
                self._see(self._attributes[name], _ABSENT, 0)
                self.now[name] = b""
                updates[name] = Update(b"", {Change.OVERWRITTEN})
        for name, state in self._generators.get().items():
            if name in self.now or state != self._first_generators[name]:
                self.now[name] = state
        if in_read and not self._in_worker and "dataset" in self._declared:
            self._occasional |= self._read_changes - updates.keys()
            self._read_changes |= {name for name in updates if is_within(name, "dataset")}
        return updates

    def ask_for_states(self, *, thoroughly: bool = False) -> None:
        """After a look, add the declared states to `now`, and the shared arrays that another attribute may describe."""
        for name in self._written if not self._in_worker and self._has_progress() else ():
            if self._is_copied(name, COST_MAX if thoroughly else STEP_COST_MAX):
                array: Any = self._attributes[name].value
                data = encode(array.detach().clone() if is_of(array, torch.Tensor) else np.array(array))
                if data is not None:
                    self.now[name] = data + IN_PLACE
        self._asks += self._has_read and not thoroughly
        for label, last in self._declared.items():
            is_needed = thoroughly or len(last) <= SMALL_BYTES or 0 < self._asks <= FIRST_ASKS or label in self._hiding
            if not is_needed and not any(is_within(name, label) for name in set().union(*self._unrestored())):
                continue
            if (declared := declared_by(self.objects.holders[label])) is None:
                self.lost[label + DECLARED] = self.objects.title(label + DECLARED)
            else:
                if declared != last and not any(
                    is_within(name, label) for name in self.now.keys() - {label + DECLARED}
                ):
                    self._hiding.add(label)
                self._declared[label] = declared
                self.now[label + DECLARED] = self._stored(label, declared)

    def _stored(self, label: str, declared: bytes) -> bytes:
        parts = {name: attribute.summary for name, attribute in self._attributes.items() if is_within(name, label)}
        return with_summaries(parts, declared)

    def _compare(self, name: str, attribute: _Attribute, value: object, *, in_read: bool) -> Update | None:
        """Return None unless the attribute has a new state."""
        before = attribute.digest
        was_unset = attribute.value is None or attribute.value is _ABSENT
        is_same_object = value is attribute.value
        replaces_empty = type(attribute.value) is dict and not attribute.value  # A cache may begin with a reset.
        gains_data = (is_same_object or replaces_empty) and _gains_data(value, attribute.stamp[0])
        attribute.is_assigned |= not is_same_object
        attribute.large = None
        data = self._see(attribute, value, COST_MAX if keeps_class(value, attribute.value) else 0)
        if data is not None and attribute.digest == before:
            return None
        cost = cost_of(value)
        attribute.changes += cost > STEP_COST_MAX
        may_be_cache = name not in self.caches.progress and not name.startswith(SAMPLERS) and not is_generator(value)
        if in_read and may_be_cache and was_unset and COST_MAX < cost < math.inf:
            attribute.large = value
            self.now[name] = LARGE
            return Update(LARGE, {Change.DATA})
        if data is None or attribute.changes > EPOCH_CHANGES_MAX:
            if name in self.caches.left or (in_read and gains_data and not name.startswith(SAMPLERS)):
                self.caches.note_unstored(name)
                self.now[name] = b""
                return None
            is_lazy = was_unset and (is_handle(value) or (in_read and _is_plain_function(value)))
            self.lost[name] = "" if is_lazy else self.objects.title(name)
            self.caches.note_progress(name)
            return None
        changes = self._changes(name, value, gains_data=gains_data) if may_be_cache else {Change.OVERWRITTEN}
        if in_read and is_same_object and Change.OVERWRITTEN not in changes and not is_of(value, (dict, set)):
            self.busy.add(name)  # Its stamp may miss one of the reads that fill it.
        self.now[name] = data + (ASSIGNED if attribute.is_assigned else IN_PLACE)
        return Update(self.now[name], changes)

    def _changes(self, name: str, value: object, *, gains_data: bool) -> set[Change]:
        first = self.initial(name)
        before = self.now.get(name, first)
        if first is None or before is None or before == LARGE:
            return {Change.DATA if gains_data else Change.OVERWRITTEN}
        return changes_in(value_of(first), value_of(before), value)

    def initial(self, name: str) -> bytes | None:
        """The first state. None if it was too large to keep a copy."""
        if name in self._first_generators:
            return self._first_generators[name]
        if name.endswith(DECLARED):
            return self._first_declared.get(name)
        attribute = self._attributes.get(name)
        if attribute is None:
            return b""
        if not attribute.initial:
            return attribute.initial
        return attribute.initial + (ASSIGNED if attribute.is_assigned else IN_PLACE)

    def unchanged_value(self, name: str) -> bytes | None:
        """The encoded value of an attribute that has never changed, even if it is too large for initial()."""
        attribute = self._attributes.get(name)
        return None if attribute is None or name in self.now else self._see(attribute, attribute.value, COST_MAX)

    def new_epoch(self) -> None:
        """Begin to count the changes of large values again."""
        for attribute in self._attributes.values():
            attribute.changes = 0

    def follow(self, earlier: DatasetAttributes) -> None:
        """Continue after another loader. What has changed in an object that both have is still state."""
        earlier.look(thoroughly=True)
        known = {(id(old.holder), old.key): (name, old) for name, old in earlier._attributes.items()}
        if self.objects.holders.get("dataset") is earlier.objects.holders.get("dataset"):
            self.caches = earlier.caches
        withheld = earlier.withheld()
        for name, attribute in self._attributes.items():
            old_name, old = known.get((id(attribute.holder), attribute.key), ("", None))
            if old is None:
                continue
            if old_name in earlier._written:
                self._written[name] = earlier._written[old_name]
            if old_name in earlier.lost:
                self.lost[name] = earlier.lost[old_name]
            elif old_name in earlier.now:
                self.now[name] = earlier.now[old_name]
                attribute.is_assigned = old.is_assigned
                if not name.startswith(SAMPLERS):
                    self._attributes[name] = old
                if self.caches is not earlier.caches and (old_name in withheld or self.now[name] == LARGE):
                    self.caches.note_cache(name)
        self.now |= self._generators.get()

    # ---- what comes back ------------------------------------------------------------------------------

    def is_generator(self, name: str, state: bytes) -> bool:
        """Whether this is the state of a random generator."""
        return name in self._first_generators or is_generator_state(state)

    def _changed(self) -> set[str]:
        """The attributes that have changed, apart from those that always come back."""
        return {name for name, state in self.now.items() if not self._stands_alone(name, state)}

    def _stands_alone(self, name: str, state: bytes) -> bool:
        return self.is_generator(name, state) or name.endswith(DECLARED)

    def _has_progress(self) -> bool:
        return any(not name.startswith(SAMPLERS) for name in self._changed() & self.caches.progress)

    def stored_caches(self) -> set[str]:
        """The caches that come back."""
        return self._needed_caches() - self.caches.unstored

    def _needed_caches(self) -> set[str]:
        left = self.caches.left
        return set(left) if left and self._has_progress() else left & self.caches.drawn

    def withheld(self) -> set[str]:
        """The attributes that have changed, and that a restart leaves alone."""
        # These may only note which file is loaded. If one matters, the dataset's state_dict() restores it.
        notes = self._occasional & self.caches.progress
        if not (self.lost or self.caches.left or self._written):
            return notes
        groups = set(map(self._group, self.lost))
        names = {name for name in self._changed() if self._group(name) in groups}
        names |= {name for name in self._descriptions() if not name.startswith(SAMPLERS)}
        return names | notes | (self.caches.left - self.stored_caches()) | self.lost.keys()

    def _descriptions(self) -> set[str]:
        """The attributes that may say what is in a cache that does not come back."""
        shared = {name for name, may_be_cache in self._written.items() if may_be_cache}
        names = self.caches.companions()
        if self.caches.unstored or not all(self._is_copied(name, STEP_COST_MAX) for name in shared):
            names |= self.caches.growing()
        if self.caches.unstored or not all(self._is_copied(name, COST_MAX) for name in shared):
            names |= set(filter(self._is_switch, self._changed() & self.caches.progress))
        return names

    def _is_copied(self, name: str, bytes_max: int) -> bool:
        array: Any = self._attributes[name].value
        return is_shared(array) and bool(array.nbytes <= bytes_max)

    def _is_switch(self, name: str) -> bool:
        value = self._attributes[name].value
        if not is_of(value, (dict, bool, str, type(None))):
            return value is _ABSENT
        return has_switched(value_of(self.initial(name) or b""), value)

    def _unrestored(self) -> tuple[set[str], set[str]]:
        """The attributes that are withheld although they may not be mere caches, and those that cannot be stored."""
        if not (self.lost or self.caches.left or self._written or self._iterators or self._occasional):
            return set(), set()
        names = self.withheld() - self.lost.keys() - (self.caches.left - self._needed_caches())
        sets_epochs = any(
            has_method(holder, "set_epoch")
            for label, holder in self.objects.holders.items()
            if not label.startswith(SAMPLERS)
        )
        unstored = {name for name, is_array in self._written.items() if is_array or not sets_epochs}
        return names, unstored | self._iterators | {name for name, title in self.lost.items() if title}

    def unrestored(self, *, to_ask: bool = False) -> list[str]:
        """The titles of the attributes that a restart leaves alone, and for which no state_dict() is responsible.

        With `to_ask`, it omits those that cannot be stored and are a library's, about which the user can do nothing.
        """
        declared = {name for name in self._attributes if self.is_declared(name)} if self._declared else set()
        if self._written and self._has_progress():  # An attribute that is restored may describe shared memory.
            declared -= self._written.keys()
        names, unstored = (found - declared for found in self._unrestored())
        own = {name for name in unstored if Program().owns(self.objects.holder_of(name))}
        if not to_ask:
            return self.objects.titles(names | own) + [
                title + IN_LIBRARY for title in self.objects.titles(unstored - own)
            ]
        own = {name for name in own if not name.startswith(SAMPLERS)}  # Their earlier epochs are repeated instead.
        reasons = self.lost.keys() - declared if names else set()
        return self.objects.titles(names | own | reasons)

    # ---- setting --------------------------------------------------------------------------------------

    def go_to(self, states: States) -> None:
        """Like put(), but what has changed only later gets its initial value."""
        self.look()
        initial = {name: self.initial(name) for name in self.now.keys() - states.keys() if not name.endswith(DECLARED)}
        self._set_all({name: state for name, state in initial.items() if state is not None})
        self.put(states)

    def put(self, states: States) -> None:
        """Set the attributes, generators and declared states that `states` names."""
        self.look()
        self._set_all({name: states[name] for name in states.keys() - self.caches.left})  # It decides about those.
        self._set_all(states)
        for label in self._declared:
            if label + DECLARED in states.keys() - self.lost.keys():
                self._load(label, states[label + DECLARED])
                self._set_all(states)

    def _set_all(self, states: States) -> None:
        withheld = self.withheld()
        groups = set(map(self._group, self.lost))
        for name, state in changed(self.now, states).items():
            if name not in withheld and (self._group(name) not in groups or self._stands_alone(name, state)):
                self._set(name, state)

    def _load(self, label: str, state: bytes) -> None:
        """Load a declared state, which may also seek a file. The attributes that were right keep their values."""
        holder = self.objects.holders[label]
        summaries, declared = split_summaries(state)
        self.now[label + DECLARED] = state
        before = {name: (replace(old), self.now.get(name)) for name, old in self._attributes.items()}
        load_declared(holder, declared)
        self.look(thoroughly=True)
        for name, attribute in self._attributes.items():
            old, old_state = before.get(name, (_Attribute(attribute.holder, attribute.key), None))
            if summaries is not None:
                was_right = old.summary == summaries.get(name, 0)
            else:
                was_right = name.startswith(SAMPLERS) and any(old.value is unset for unset in (_ABSENT, None, False, 0))
            if not is_within(name, label) or not was_right or old.summary in (None, attribute.summary):
                continue
            if old.value is not _ABSENT:
                set_attribute(old.holder, old.key, old.value)
                self._attributes[name] = old
            if (earlier := old_state or self.initial(name)) is not None:
                self._set(name, earlier)
            else:
                self.now.pop(name, None)

    def _set(self, name: str, state: bytes) -> None:
        holder = self.objects.holder_of(name)
        key = name.rpartition(".")[2]
        if name in self._first_generators:
            self._generators.put({name: state})
        elif holder is None or name.endswith(DECLARED):
            return
        else:
            _assign(self._attributes.setdefault(name, _Attribute(holder, key)), state)
            if name not in self.caches.left and state not in (self.initial(name), *self.caches.refills.get(name, ())):
                self.caches.note_progress(name)
        self.now[name] = state


def is_in_position(thing: object) -> bool:
    """Whether a loader's position includes this object's state_dict(), so that nothing else may load it.

    A collator's is no position, and must also come back where the position does not, as with another batch size.
    """
    labels = ((one, label) for one in _OBSERVERS for label in one._declared if not is_within(f"{label}.", "collator"))
    return any(observer.objects.holders[label] is thing for observer, label in labels)


def _is_plain_function(value: object) -> bool:
    """Whether it is a module's function, which has captured nothing from the moment of a read."""
    return type(value) is FunctionType and "<locals>" not in value.__qualname__


def _is_passed_over(cache: _Attribute, value: Any, *, is_due: bool) -> bool:
    """A cache is compared only if it was replaced or has shrunk, and at intervals while it is small."""
    earlier_stamp: Any = cache.stamp[0]
    has_shrunk = is_of(value, (dict, list, set)) and value is cache.value and sampled_items(value)[0] < earlier_stamp[0]
    if has_shrunk or value is not cache.value:
        return False
    return not is_due or cost_of(value) > STEP_COST_MAX


def _assign(attribute: _Attribute, state: bytes) -> None:
    if not state:
        getattr(attribute.holder, "__dict__", {}).pop(attribute.key, None)
        attribute.value = _ABSENT
        attribute.digest = None
        return
    attribute.is_assigned |= state.endswith(ASSIGNED)
    there = None if attribute.value is _ABSENT else attribute.value
    value = attribute.large if state == LARGE else decode(state[:-1], there, in_place=not attribute.is_assigned)
    set_attribute(attribute.holder, attribute.key, value)
    attribute.value = value
    attribute.stamp = stamp_of(value)
    attribute.digest = None if state == LARGE else hash_of([state[:-1]])


def _gains_data(value: object, earlier_stamp: Any) -> bool:
    """Whether it looks like a cache of samples: a dictionary of data, or a list of data and vacant places."""
    if not is_of(value, (dict, list)):
        return False
    length, items = sampled_items(value)
    if length < earlier_stamp[0]:
        return False
    filled = [item for item in items if item is not None]
    has_places = is_of(value, dict) or len(filled) < len(items)
    return has_places and all(filled_with(item) is Change.DATA for item in filled)
