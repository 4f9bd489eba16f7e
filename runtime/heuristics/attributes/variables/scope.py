"""Sees which variables of one module or function change, and describes their values.

a variable that exists before the first step    is followed if it is small and plain, and otherwise only watched
one that the loop creates                       is followed if a later step, or the code after the loop, may read it
"""

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from types import NoneType
from typing import Any, Final

import numpy as np

from ....base.state.digest import hash_of
from ....base.state.inspection import is_of
from ....base.state.plain_data import ARRAYS, CONTAINERS, array_bytes, write_count
from ...limits import VARIABLE_ARRAY_BYTES, VARIABLE_ARRAYS, VARIABLE_FIRST_ITEMS, WATCHED_ITEMS
from ..plain_values import PlainValue

NUMBERS: Final = (int, float)
_FLAGS: Final = (bool, str)
"""These may say that a block has run, whose other effects no snapshot has."""
_CLOCKS: Final = (time.time, time.monotonic, time.perf_counter)
_AT_IMPORT: Final = tuple(clock() for clock in _CLOCKS)


class Variable:
    """A variable as it was when this process first saw it."""

    def __init__(self, value: PlainValue) -> None:
        self.first = value.value
        self.digest = hash_of([repr(value.tree).encode(), *map(array_bytes, value.arrays)]) >> 1
        self.stamp = _stamp(value)
        self.arrays = value.arrays  # Their ids must not be reused.
        self.is_mutable = is_of(value.value, (*CONTAINERS, *ARRAYS))
        self.has_changed = False


class Scope:
    """The globals of a module, or the locals of a function."""

    def __init__(self) -> None:
        self.variables: dict[str, Variable] = {}
        self.of_setup: set[str] = set()
        """The names that every process creates before its first step."""
        self.live: set[str] = set()
        self.counters: set[str] = set()
        """The variables of the enclosing `for` loops, which set them again."""
        self._watched: dict[str, object] = {}
        self._has_lost = False

    def begin(self, space: Mapping[str, Any], elsewhere: Collection[int], *, is_setup: bool) -> None:
        """Call when a loop begins. `elsewhere` has the ids of values that are snapshotted otherwise."""
        present = {name: one for name, one in space.items() if type(name) is str and not name.startswith("__")}
        for name in present.keys() - self.of_setup - self.variables.keys() if is_setup else self._created(present):
            value = present[name]
            if name in self.counters or id(value) in elsewhere or not _is_candidate(value):
                continue
            if is_storable(plain := PlainValue(value)) or type(value) in _FLAGS:
                self.variables[name] = Variable(plain)
        if is_setup:
            self.of_setup.update(present)
        others = (self.of_setup & self.live & present.keys()) - self.variables.keys()
        watched = [name for name in others if is_of(present[name], (*CONTAINERS, *ARRAYS))]
        self._watched = {name: _outline(present[name]) for name in watched if id(present[name]) not in elsewhere}

    def _created(self, space: Mapping[str, Any]) -> list[str]:
        return [name for name in self.live - self.of_setup - self.counters if name in space]

    def has_lost(self, space: Mapping[str, Any]) -> bool:
        """Whether a step has changed a container or an array that is not followed."""
        self._has_lost = self._has_lost or any(_outline(space.get(name)) != was for name, was in self._watched.items())
        return self._has_lost

    def changed(
        self, space: Mapping[str, Any], describe: Callable[[str, Any], PlainValue]
    ) -> Iterator[tuple[str, Any]]:
        """The variables of the setup that have ever changed, each with its number or its PlainValue."""
        for name, variable in self.variables.items():
            value = space.get(name, variable.first)
            if name not in self.of_setup or (
                value is variable.first and not (variable.is_mutable or variable.has_changed)
            ):
                continue
            if type(value) in NUMBERS and type(variable.first) in NUMBERS:
                variable.has_changed |= value != variable.first
            else:
                value = describe(name, value)
                variable.has_changed |= [_stamp(value)] != [variable.stamp]
            if variable.has_changed and (name in self.live or type(value) in NUMBERS or is_storable(value)):
                yield name, value

    def created(
        self, space: Mapping[str, Any], describe: Callable[[str, Any], PlainValue]
    ) -> Iterator[tuple[str, Any]]:
        """Like changed(), for those that the loop has created."""
        for name in sorted(self._created(space)):
            yield name, space[name] if type(space[name]) in NUMBERS else describe(name, space[name])


def is_storable(value: PlainValue) -> bool:
    """Whether it is small and plain, and no flag."""
    is_small = len(value.arrays) <= VARIABLE_ARRAYS and sum(one.nbytes for one in value.arrays) <= VARIABLE_ARRAY_BYTES
    return value.is_complete and is_small and not value.objects and type(value.value) not in _FLAGS


def _is_candidate(value: Any) -> bool:
    """Data and the readings of clocks are not followed."""
    if type(value) is float and not value.is_integer():
        return not any(then <= value <= clock() for then, clock in zip(_AT_IMPORT, _CLOCKS, strict=True))
    if is_of(value, CONTAINERS):
        return type(value).__module__ in ("builtins", "collections") and len(value) <= VARIABLE_FIRST_ITEMS
    return type(value) in (NoneType, *NUMBERS, *_FLAGS) or is_of(value, (*ARRAYS, np.number))


def _stamp(value: PlainValue) -> object:
    """Changes with the value, without waiting for a device."""
    arrays = [one.tobytes() if type(one) is np.ndarray else (id(one), write_count(one)) for one in value.arrays]
    return value.tree, arrays


def _outline(value: Any) -> object:
    """A cheaper _stamp(), which does not look into the items."""
    if type(value) is np.ndarray and value.size <= WATCHED_ITEMS and not value.dtype.hasobject:
        return value.tobytes()
    base: Any = next((kind for kind in CONTAINERS if is_of(value, kind)), None)
    if base is None:
        return id(value), write_count(value)
    if (length := base.__len__(value)) > WATCHED_ITEMS:
        return id(value), length
    return list(map(id, list(dict.values(value) if base is dict else base.__iter__(value))))
