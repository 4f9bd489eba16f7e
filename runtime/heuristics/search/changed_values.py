"""Follows the user's values that no snapshot includes, so that a recovery can report those that have changed.

    before the first step    note a digest of each value
    at each later search     a value that differs is *changed*; snapshots list it, with its first and last digest
    in a new process         it is *lost*, unless the script has evidently set it itself

A variable that the loop's body creates is not followed, because the body must assign it before it can read it.
Invariant: between two searches, none of the script's values is kept alive.
"""

import json
import re
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from enum import Enum
from typing import Final

import numpy as np
import torch

from holdfast.proto.lost_variables import is_lost
from holdfast.proto.trace import UNREAD, variable_name

from ...base.objects.ownership import place_mark
from ...base.objects.parts import contents, parts_of
from ...base.objects.walk import SCALARS, Place
from ...base.state.inspection import is_of
from ...base.state.plain_data import ARRAYS, CONTAINERS, MUTABLE_CONTAINERS, write_count
from ..attributes.accumulators import is_used_by_forward
from ..limits import REPORTED_CHANGES_MAX
from .digests import combined, identity_digest, simple_digest
from .places import Inventory

ABSENT: Final = ""
"""The digest of an attribute that does not exist."""
_CLOCKS: Final = (time.time, time.monotonic, time.perf_counter)
_PACKED_MAX: Final = 16
_INTEGER: Final = re.compile(r"-?\d+")
_OF_ONE_PASS: Final = ("attn_norm_manager", "_input_layernorm_checkpoint_active")
"""Megatron's layers create these in each forward pass, before they read them."""


@dataclass(frozen=True, slots=True)
class Change:
    """A value that training has changed."""

    place: str
    root: str
    """The variable that leads to it."""
    first: str
    last: str
    """Its digests before training and at the last search."""
    mark: str = ""
    """See owner_mark()."""

    @property
    def name(self) -> str:
        """How messages call it."""
        return variable_name(self.place) + self.mark

    def encode(self) -> str:
        """The text for a snapshot."""
        return json.dumps(astuple(self))

    @staticmethod
    def decode(text: str) -> Change:
        """Inverse of encode()."""
        return Change(*json.loads(text))


@dataclass(slots=True)
class _Followed:
    first: str
    last: str
    identity: int
    own: bool
    keys: frozenset[str]
    """The names of an object's attributes."""


class ChangedValues:
    """The values of one process."""

    def __init__(self) -> None:
        self.changes: dict[str, Change] = {}
        self.outer: set[str] | None = None
        """The variables from before the outermost loop, unless they are those of the first step."""
        self.roots: set[str] = set()
        """The variables that are followed."""
        self._followed: dict[str, _Followed] = {}
        self._readings = [clock() for clock in _CLOCKS]

    def begin(self, inventory: Inventory, places: Sequence[Place], assigned: Collection[str]) -> list[str]:
        """Note the values before training. Returns the names of those that an earlier process had, and this lacks.

        The loop itself sets the variables in `assigned`, so their earlier values do not matter.
        """
        self.roots = {place.name for place in places if place.parent is None}.difference(assigned)
        self._followed = {place.name: _first_sight(inventory, place) for place in self._watched(places)}
        remembered = _remembered(inventory)
        protected = {place.name for place in places if place.covered or _is_restored(inventory, place)}
        lost = []
        for change in list(self.changes.values()):
            followed = self._followed.get(change.place)
            now = followed.first if followed else ABSENT
            # The script may have computed it from the epoch or the step, or have read it from run.memory.
            is_derived = self._is_per_epoch(change.root) or bool(_INTEGER.fullmatch(now)) or now in remembered
            if change.root not in self.roots or (followed is None and change.place in protected):
                del self.changes[change.place]  # The script has been changed, or creates the variable in its loop.
            elif is_lost(initial=change.first, trained=change.last, resumed=now, may_differ=is_derived):
                lost.append(change.name)
        return lost

    def lost_settings(self, inventory: Inventory, places: Iterable[Place], assigned: Mapping[str, bool]) -> list[str]:
        """The layers' attributes that the script has not set again. `assigned` is a result of set_for_layers()."""
        lost = []
        for place in places:
            change = self.changes.get(place.name)
            if change is None or change.last == change.first or place.key not in assigned:
                continue
            is_read = is_of(place.holder, torch.nn.Module) and is_used_by_forward(type(place.holder), place.key)
            if is_read and (assigned[place.key] or _digest(inventory, place) == change.first):
                lost.append(change.name)
        return lost

    def drop_temporaries(self, places: Iterable[Place], older: Collection[str]) -> None:
        """If begin() came after the first step, stop following the variables that get a new object in each step.

        Those that are `older` than the loop stay, and so do numbers, which may be sums.
        """
        for place in places:
            if place.parent is not None or place.name in older or is_of(place.value, SCALARS):
                continue
            followed = self._followed.get(place.name)
            if followed is not None and id(place.value) != followed.identity:
                self.roots.discard(place.name)

    def look(self, inventory: Inventory, places: Sequence[Place], reported: Collection[str]) -> list[Change]:
        """Compare with the last search. The places in `reported`, and their parts, are reported elsewhere.

        Returns:
            The new changes, without those that a script evidently handles itself.
        """
        watched = list(self._watched(places))
        is_lost_place = _Restoration(inventory, watched, self._followed).loses
        excluded = set(reported)
        new = []
        for place in watched:
            if any(outer.name in excluded for outer in _with_parents(place)):
                self.changes.pop(place.name, None)
                continue
            for change in self._changes_of(inventory, place, is_lost_place):
                if change.place in self.changes:
                    self.changes[change.place] = replace(self.changes[change.place], last=change.last)
                elif len(self.changes) < REPORTED_CHANGES_MAX and change.place not in excluded:
                    self.changes[change.place] = change
                    new.append(change)
        self._readings = [clock() for clock in _CLOCKS]
        remembered = _remembered(inventory)
        return [change for change in new if not self._is_per_epoch(change.root) and change.last not in remembered]

    def _watched(self, places: Iterable[Place]) -> Iterator[Place]:
        for place in places:
            is_candidate = place.own or (is_of(place.holder, torch.nn.Module) and place.key not in _OF_ONE_PASS)
            if not is_candidate or place.root.name not in self.roots:
                continue
            # The attributes of a covered module or callback are not covered, so one may be added or deleted.
            if not place.covered or place.kind in ("object", "stateful"):
                yield place

    def _changes_of(
        self, inventory: Inventory, place: Place, is_lost_place: Callable[[Place], bool]
    ) -> Iterator[Change]:
        """The change of the place itself, and those of the attributes that have been deleted from it."""
        followed = self._followed.get(place.name)
        if followed is None:
            followed = self._followed[place.name] = _first_sight(inventory, place)
            owner = self._followed.get(place.parent.name) if place.parent else None
            if owner is None or not _is_slot(place) or place.key in owner.keys:
                return
            followed.first = followed.last = ABSENT
        digest = _digest(inventory, place)
        if digest == UNREAD:
            return
        if followed.last == UNREAD:
            followed.first = followed.last = digest
        has_changed = digest != followed.last and not self._is_clock_reading(place.value)
        followed.last = digest
        if has_changed and is_lost_place(place) and not self._is_inside_change(place):
            yield _change(place, followed.first, digest)
        for key in sorted(followed.keys - _keys(place)) if place.same_as is None else ():
            deleted = Place(f"{place.name}.{key}", None, parent=place, holder=place.value, key=key)
            is_covered = place.covered and inventory.coverage.includes(place.value, key)
            if (was := self._followed.get(deleted.name)) and not is_covered and not self._is_inside_change(deleted):
                deleted.own = was.own
                if inventory.is_users(deleted):
                    yield _change(deleted, was.first, ABSENT)

    def _is_inside_change(self, place: Place) -> bool:
        return any(outer.name in self.changes for outer in _with_parents(place) if outer is not place)

    def _is_per_epoch(self, root: str) -> bool:
        is_variable = not root.endswith(":") and not root.startswith("module ")
        return self.outer is not None and is_variable and root not in self.outer

    def _is_clock_reading(self, value: object) -> bool:
        pairs = zip(self._readings, _CLOCKS, strict=True)
        return type(value) is float and any(before <= value <= clock() for before, clock in pairs)


class _Restoration:
    """Decides whether a recovery would bring back the value that a place has now."""

    def __init__(self, inventory: Inventory, places: Sequence[Place], followed: dict[str, _Followed]) -> None:
        self._inventory = inventory
        self._followed = followed
        self._sharing: dict[int, dict[tuple[int, str], Place]] = defaultdict(dict)
        """For each mutable value, the attributes and variables that have it."""
        for place in places if inventory.protection.attributes else ():
            if _is_slot(place) and not place.is_unread:
                for mutable in _mutables(place.value):
                    self._sharing[id(mutable)][id(place.holder), place.key] = place

    def loses(self, place: Place) -> bool:
        """See the class."""
        if place.covered or place.kind in ("optimizer", "scheduler") or _is_activation(place.value):
            return False
        if place.same_as is not None and place.same_as.covered and _is_plain(place.value):
            return False
        if not self._inventory.is_users(place):
            return False
        if not _is_plain(place.value):
            return not _is_restored(self._inventory, place)
        slot = next(outer for outer in _with_parents(place) if _is_slot(outer))
        is_restored = self._inventory.is_restored(place)
        for mutable in _mutables(slot.value):
            places = list(self._sharing.get(id(mutable), {}).values())
            if len(places) > 1 and not self._stays_shared(mutable, places):
                return True
            is_restored |= len(places) > 1
        return not is_restored

    def _stays_shared(self, mutable: object, places: Sequence[Place]) -> bool:
        """A restore writes in place only into the value that an attribute has had from the start."""
        for place in places:
            followed = self._followed.get(place.name)
            if place.value is not mutable or followed is None or followed.identity != id(mutable):
                return False
            if followed.first == ABSENT:
                return False
        return any(self._inventory.is_restored(place) for place in places)


def _change(place: Place, first: str, last: str) -> Change:
    return Change(place.name, place.root.name, first, last, place_mark(place))


def _is_plain(value: object) -> bool:
    """Any other value is an object to a snapshot, which leaves that of the new process in its place."""
    return is_of(value, (*SCALARS, *CONTAINERS, *ARRAYS, Enum, torch.dtype))


def _is_restored(inventory: Inventory, place: Place) -> bool:
    return (_is_plain(place.value) or place.kind == "generator") and inventory.is_restored(place)


def _is_slot(place: Place) -> bool:
    """Whether it is a variable or an attribute, and not an item of one."""
    return place.parent is None or place.parent.value is place.holder


def _first_sight(inventory: Inventory, place: Place) -> _Followed:
    digest = _digest(inventory, place)
    return _Followed(digest, digest, id(place.value), place.own, _keys(place))


def _digest(inventory: Inventory, place: Place) -> str:
    """An object's digest shows which object it is. Its parts are places of their own."""
    is_programs = inventory.protection.program.owns(place.value)
    if place.same_as is not None and place.same_as.own and is_programs:
        return combined([place.same_as.name])
    place = place.same_as or place
    has_parts = place.kind == "stateful" and (place.covered or is_programs)
    if place.kind in ("object", "code") or has_parts:
        return identity_digest(place.value)
    return inventory.digest(place)


def _keys(place: Place) -> frozenset[str]:
    has_attributes = place.kind in ("object", "stateful", "weights", "code") and not is_of(place.value, CONTAINERS)
    return frozenset(parts_of(place.value)) if has_attributes else frozenset()


def _mutables(value: object) -> list[object]:
    """The value and those in it, as far as they can be changed in place."""
    items = [item for _, item in contents(value)] if is_of(value, CONTAINERS) else []
    return list(filter(_is_mutable, (value, *items)))


def _is_mutable(value: object) -> bool:
    """A tensor counts once it has been written."""
    return bool(write_count(value)) or is_of(value, (*MUTABLE_CONTAINERS, np.ndarray))


def _is_activation(value: object) -> bool:
    return type(value) is torch.Tensor and value.grad_fn is not None and value.numel() > 1


def _remembered(inventory: Inventory) -> set[str]:
    """The scalars in run.memory, also in a short tuple. A list or a long tuple may be a history that only has them."""
    values = list(inventory.protection.memory.values())
    values += [item for value in values if type(value) is tuple and len(value) <= _PACKED_MAX for item in value]
    return {digest for value in values if is_of(value, SCALARS) and (digest := simple_digest(value, sampled=True))}


def _with_parents(place: Place | None) -> Iterator[Place]:
    while place is not None:
        yield place
        place = place.parent
