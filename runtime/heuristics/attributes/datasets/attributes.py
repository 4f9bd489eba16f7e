"""Observes and sets the attributes of those of a loader's samplers, datasets and collators that declare no state.

Each look compares the attributes' identities and stamps (changes.py). Entire values are compared after the first
read, between the epochs and at doubling intervals, except for large containers and tensors whose stamps have never
changed.

Invariant: if one attribute of the samplers can be neither stored nor rebuilt, none of theirs is restored, apart from
random generators. The same holds for the dataset and collator, whose numbers do come back beside a cache that starts
empty. A flag that says that a cache is full must not come back without the cache.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from operator import is_
from pathlib import PurePath
from types import FunctionType
from typing import Any, Final

import numpy as np
import torch

from holdfast.proto.trace import IN_LIBRARY

from ....base.data.generators import Generators, States, changed
from ....base.objects.contained import Contained
from ....base.objects.ownership import Program
from ....base.objects.parts import has_method, parts_of
from ....base.objects.walk import reachable
from ....base.state.digest import hash_of
from ....base.state.inspection import all_items, attributes_of, is_of, set_attribute
from ....base.state.plain_data import CONTAINERS, is_generator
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
from ...search.digests import combined, simple_digest
from ..plain_values import kind_of
from .caches import Caches, Update
from .changes import Change, changes_in, gains_data, keeps_class, stamp_of, value_of
from .shared_values import Probe, probes_of

LOADED: Final = b"*" + ASSIGNED
"""The state of an attribute into which a read has loaded something that cannot be stored, such as an open file."""
OUTLINE_DEPTH: Final = 4
OUTLINE_PARTS: Final = 256
_ABSENT: Final = object()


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
    loaded: object = None
    """The value whose state is LOADED."""


class DatasetAttributes:
    """The objects that make a loader's batches. A name is an object's label, a dot, and an attribute."""

    def __init__(self, objects: DatasetObjects, *, in_worker: bool) -> None:
        """A worker starts again in each epoch, so it takes no digests of large arrays."""
        self.objects = objects
        self.caches = Caches()
        self.can_rebuild = True
        """Whether a restart can repeat the reads that have filled the caches."""
        self._generators = Generators(objects.generators)
        self._first_generators = self._generators.get()
        self.now: States = {}
        """The states of everything that has ever changed."""
        self.busy: set[str] = set()
        """These change in ways that their stamps do not show."""
        self.lost: dict[str, str] = {}
        """Those that change and cannot be stored, with their titles. A handle has no title."""
        self.replaced: dict[str, str] = {}
        """Those of them that the script has assigned between two reads, with the outline that each value had then."""
        self._attributes: dict[str, _Attribute] = {}
        self._probes: list[tuple[str, Probe, list[str]]] = []
        self._looks = 0
        self._hidden: set[str] = set()  # Iterators and shared memory, whose states cannot be seen.
        self._in_worker = in_worker
        self._reads_alone = False
        self._seen: list[dict[str, object]] | None = None  # The holders' attributes at the last complete look.
        self._stamped: list[_Attribute] = []
        for name, holder, key, value in self._current():
            attribute = self._attributes[name] = _Attribute(holder, key)
            is_array = type(value) is np.ndarray and not in_worker
            data = self._see(attribute, value, COST_MAX if is_array else STEP_COST_MAX)
            attribute.initial = data if data is not None and len(data) <= STEP_COST_MAX else None
            if not name.startswith(SAMPLERS) and is_hidden_position(value):
                self._hidden.add(name)
            if data is None:
                with Contained():  # Its manager has ended, or its dtype cannot be sampled.
                    self._probes += [(name, probe, probe()) for probe in probes_of(value)]

    # ---- observing ------------------------------------------------------------------------------------

    def has(self, name: str) -> bool:
        """Whether it names an attribute of one of these objects, which may be absent."""
        return self.objects.holder_of(name) is not None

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

    def digest_of(self, name: str) -> int | None:
        """The digest of a cache, which looks pass over. None if it is large or holds objects."""
        copy = _Attribute(None, "")
        self._see(copy, self._attributes.get(name, copy).value, COST_MAX)
        return copy.digest

    def look(self, *, thoroughly: bool = False) -> None:
        """Find what has changed since the last look or read."""
        self._looks += 1
        if updates := self.updates(thoroughly=thoroughly, is_due=self._looks.bit_count() == 1):
            self.caches.note(updates)
        for name, probe, first in self._probes:
            with Contained():
                if name not in self._hidden and probe() != first:
                    self._note_shared(name, is_number=len(first) == 1)

    def _note_shared(self, name: str, *, is_number: bool) -> None:
        """Shared memory has changed. A process that makes all reads itself can fill it again, if it is a cache."""
        holders = self.objects.holders
        sets_epochs = any(
            has_method(holders[label], "set_epoch") for label in holders if not label.startswith(SAMPLERS)
        )
        if not (is_number and sets_epochs):
            self._hidden.add(name)
        if not is_number and self._reads_alone:
            self.caches.note_cache(name)
        elif not is_number:
            self.lost[name] = self.objects.title(name)

    def updates(self, *, thoroughly: bool = False, is_due: bool = False, in_read: bool = False) -> dict[str, Update]:
        """Bring `now` up to date, and return what the caller must pass on to `caches`.

        Args:
            thoroughly: Compare entire values.
            is_due: The same, and keep doing so for those that differ.
            in_read: Nothing but a read has happened since the last call.
        """
        self._reads_alone |= in_read and not self._in_worker
        updates = {}
        if thoroughly or is_due or self.busy or not self._is_as_seen():
            updates = self._compare_all(thoroughly=thoroughly, is_due=is_due, in_read=in_read)
            self._seen = list(map(attributes_of, self.objects.holders.values()))
            present = [one for name, one in self._attributes.items() if name not in self.lost]
            self._stamped = [one for one in present if one.stamp[0] is not None]
        for name, state in self._generators.get().items() if self._first_generators else ():
            if name in self.now or state != self._first_generators[name]:
                self.now[name] = state
        return updates

    def _is_as_seen(self) -> bool:
        """Whether all attributes are the same objects, with the same stamps."""
        if self._seen is None:
            return False
        for now, seen in zip(map(attributes_of, self.objects.holders.values()), self._seen, strict=True):
            if now.keys() != seen.keys() or not all(map(is_, now.values(), seen.values())):
                return False
        return all([one.stamp[0] == stamp_of(one.value)[0] for one in self._stamped])

    def _compare_all(self, *, thoroughly: bool, is_due: bool, in_read: bool) -> dict[str, Update]:
        updates = {}
        absent = set(self._attributes)
        for name, holder, key, value in self._current():
            absent.discard(name)
            attribute = self._attributes.get(name) or self._attributes.setdefault(name, _Attribute(holder, key))
            stamp = attribute.stamp[0]
            if name in self.replaced and value is not attribute.value:
                attribute.value = value
                self.replaced[name] = _outline_of(value)
            if name in self.lost or (stamp is None and value is attribute.value):
                continue
            if name in self.caches.left and _is_passed_over(attribute, value, is_due=thoroughly or is_due):
                attribute.stamp = stamp_of(value)
                if attribute.stamp[0] != stamp:
                    updates[name] = Update(b"", set())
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
        return updates

    def _compare(self, name: str, attribute: _Attribute, value: object, *, in_read: bool) -> Update | None:
        """Return None unless the attribute has a new state."""
        before = attribute.digest
        was_unset = attribute.value is None or attribute.value is _ABSENT
        is_same_object = value is attribute.value
        replaces_empty = type(attribute.value) is dict and not attribute.value  # A cache may begin with a reset.
        has_gained = (is_same_object or replaces_empty) and gains_data(value, attribute.stamp[0])
        attribute.is_assigned |= not is_same_object
        attribute.loaded = None
        data = self._see(attribute, value, COST_MAX if keeps_class(value, attribute.value) else 0)
        if data is not None and attribute.digest == before:
            return None
        attribute.changes += cost_of(value) > STEP_COST_MAX
        may_fill = name not in self.caches.progress and not name.startswith(SAMPLERS) and not is_generator(value)
        may_fill &= in_read or name in self.caches.left
        if data is None and may_fill and was_unset and _can_be_loaded(value):
            attribute.loaded = value
            self.now[name] = LOADED
            return Update(LOADED, {Change.DATA})
        if data is None or attribute.changes > EPOCH_CHANGES_MAX:
            if name in self.caches.left or (may_fill and has_gained):
                self.caches.note_cache(name)
                self.now[name] = b""
            else:
                self.lost[name] = "" if was_unset and is_handle(value) else self.objects.title(name)
                self.caches.note_progress(name)
                if self.lost[name] and not (in_read or is_same_object):
                    self.replaced[name] = _outline_of(value)
            return None
        changes = self._changes(name, value, has_gained=has_gained) if may_fill else {Change.OVERWRITTEN}
        if in_read and is_same_object and Change.OVERWRITTEN not in changes and not is_of(value, (dict, set)):
            self.busy.add(name)  # Its stamp may miss one of the reads that fill it.
        self.now[name] = data + (ASSIGNED if attribute.is_assigned else IN_PLACE)
        return Update(self.now[name], changes)

    def _changes(self, name: str, value: object, *, has_gained: bool) -> set[Change]:
        first = self.initial(name)
        before = self.now.get(name, first)
        if first is None or before is None or before == LOADED:
            return {Change.DATA if has_gained else Change.OVERWRITTEN}
        return changes_in(value_of(first), value_of(before), value)

    def initial(self, name: str) -> bytes | None:
        """The first state. None if it was too large to keep a copy."""
        if name in self._first_generators:
            return self._first_generators[name]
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
        self._seen = None
        known = {(id(old.holder), old.key): (name, old) for name, old in earlier._attributes.items()}
        if self.objects.holders.get("dataset") is earlier.objects.holders.get("dataset"):
            self.caches = earlier.caches
            self.can_rebuild = earlier.can_rebuild
        withheld = earlier.withheld()
        for name, attribute in self._attributes.items():
            old_name, old = known.get((id(attribute.holder), attribute.key), ("", None))
            if old is None:
                continue
            if old_name in earlier._hidden:
                self._hidden.add(name)
            if old_name in earlier.lost:
                self.lost[name] = earlier.lost[old_name]
            elif old_name in earlier.now:
                self.now[name] = earlier.now[old_name]
                attribute.is_assigned = old.is_assigned
                if not name.startswith(SAMPLERS):
                    self._attributes[name] = old
                if self.caches is not earlier.caches and (old_name in withheld or self.now[name] == LOADED):
                    self.caches.note_cache(name)
                    self.can_rebuild &= self.now[name] == LOADED
        self.now |= self._generators.get()

    # ---- what comes back ------------------------------------------------------------------------------

    def is_generator(self, name: str, state: bytes) -> bool:
        """Whether this is the state of a random generator."""
        return name in self._first_generators or is_generator_state(state)

    def _is_closed(self, name: str, state: bytes) -> bool:
        """Whether it may depend on an attribute that is lost."""
        groups = {lost.startswith(SAMPLERS) for lost in self.lost}
        return name.startswith(SAMPLERS) in groups and not self.is_generator(name, state)

    def withheld(self) -> set[str]:
        """The attributes that have changed, and that a restart does not set."""
        names = {name for name, state in self.now.items() if self._is_closed(name, state)} if self.lost else set()
        if self.caches.left and not self.can_rebuild:  # Anything but a number may say what is in such a cache.
            others = {name for name, state in self.now.items() if not self.is_generator(name, state)}
            others -= {name for name in others if type(self._attributes[name].value) in (int, float)}
            names |= {name for name in others if not name.startswith(SAMPLERS)}
        return names | self.caches.left.keys() | self.lost.keys()

    def unrestored(self, *, to_ask: bool = False) -> list[str]:
        """The titles of the attributes that a restart neither restores nor rebuilds, apart from mere caches.

        With `to_ask`, it omits those that cannot be stored and are a library's, about which the user can do nothing.
        """
        if not (self.now or self.lost or self._hidden):
            return []
        names = self.withheld() - self.lost.keys() - self.caches.left.keys()
        unstored = self._hidden | {name for name, title in self.lost.items() if title}
        own = {name for name in unstored if Program().owns(self.objects.holder_of(name))}
        titles = self.objects.titles
        if not to_ask:
            return titles(names | own) + [title + IN_LIBRARY for title in titles(unstored - own)]
        own = {name for name in own if not name.startswith(SAMPLERS)}  # Their earlier epochs are repeated instead.
        return titles(names | own | (self.lost.keys() if names else set()))

    def known_losses(self, replacements: Mapping[str, str]) -> list[str]:
        """The titles of the user's iterators, and of the attributes that lack what an earlier process assigned."""
        names = [
            name
            for name, holder, _, value in self._current()
            if (is_hidden_position(value) and Program().owns(holder))
            or (name in replacements and replacements[name] != _outline_of(value))
        ]
        return self.objects.titles(name for name in names if not name.startswith(SAMPLERS))

    # ---- setting --------------------------------------------------------------------------------------

    def go_to(self, states: States) -> None:
        """Like put(), but what has changed only later gets its initial value."""
        self.look()
        initial = {name: self.initial(name) for name in self.now.keys() - states.keys()}
        self.put({name: state for name, state in initial.items() if state is not None} | states)

    def put(self, states: States) -> None:
        """Set the attributes and generators that `states` names."""
        self.look()
        for name, state in changed(self.now, states).items():
            if name in self._first_generators:
                self._generators.put({name: state})
                self.now[name] = state
            elif not self._is_closed(name, state):
                self._set(name, state)

    def _set(self, name: str, state: bytes) -> None:
        if not self.has(name) or name in self.caches.left or name in self.lost:
            return
        self._seen = None
        new = _Attribute(self.objects.holder_of(name), name.rpartition(".")[2])
        _assign(self._attributes.setdefault(name, new), state)
        if state not in (self.initial(name), *self.caches.refills.get(name, ())):
            self.caches.note_progress(name)
        self.now[name] = state


def _outline_of(value: object) -> str:
    """A digest of the classes and settings in a value, such as the size of a transform's crop."""
    found = islice(reachable([value], _settings_in, depth=OUTLINE_DEPTH), OUTLINE_PARTS)
    return combined(simple_digest(part, sampled=True) or kind_of(part) for part in found)


def _settings_in(value: object) -> list[object]:
    """Weights are trained. A path, and any text but a word, may describe the process."""
    if simple_digest(value, sampled=True) is not None:
        return []
    items = all_items(value) if is_of(value, (dict, list, tuple)) else parts_of(value).items()
    parts = [part for _, part in islice(items, OUTLINE_PARTS) if not is_of(part, (torch.nn.Parameter, PurePath))]
    if type(value) is FunctionType:  # Its closure may lead to the entire program.
        parts = [part for part in parts if simple_digest(part, sampled=True)]
    return [part for part in parts if type(part) is not str or part.isalpha()]


def _can_be_loaded(value: object) -> bool:
    """Whether another read would create its equal: data, a handle, or a function that has captured nothing."""
    if type(value) is FunctionType:
        return "<locals>" not in value.__qualname__
    return is_handle(value) or (is_of(value, (*CONTAINERS, np.ndarray, torch.Tensor)) and not is_shared(value))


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
    value = attribute.loaded if state == LOADED else decode(state[:-1], there, in_place=not attribute.is_assigned)
    set_attribute(attribute.holder, attribute.key, value)
    attribute.value = value
    attribute.stamp = stamp_of(value)
    attribute.digest = None if state == LOADED else hash_of([state[:-1]])
