"""Restores the plain variables that a script's own loop changes, such as a best score or the sum over an epoch.

    an epoch begins    assign the values with which the restored epoch began, since the code before its loop runs again
    the loop begins    assign those of the restored step
    each snapshot      store those that have changed, with the ones that the loop has created beside them

Invariant: they come back all together or not at all, because a count may describe a flag, an iterator or a value that
cannot be stored. No frame is kept, since that would keep its activations alive.
"""

import inspect
import sys
import threading
from collections.abc import Iterable, Mapping, MutableMapping, Sequence
from dataclasses import replace
from functools import partial
from types import FrameType
from typing import Any

import numpy as np

from holdfast.proto.trace import variable_name

from ....base.objects.findings import Findings
from ....base.objects.protection import Protection
from ....base.repeat import launch
from ....base.state.inspection import is_of
from ....base.state.plain_data import ARRAYS, CONTAINERS, refilled
from ....base.state.sealing import CannotUnseal, Sealer, unsealed_value
from ....protect.state.variables import Variables
from ...experiment import program
from ..histories import AttributeHistories
from ..plain_values import CannotRebuild, PlainValue, rebuilt
from .liveness import live_at
from .scope import NUMBERS, Scope, Variable, is_storable

Spaces = dict[str, MutableMapping[str, Any]]
Records = dict[str, Any]
"""By "scope:name", as in the search for state. The record of a value that cannot be stored is None."""


class ScriptVariables(Variables):
    """The variables of the frames that call the loop."""

    def __init__(self, memory: Mapping[str, Any], findings: Findings, ranks: int) -> None:
        """`findings` name the other state that no snapshot has."""
        self._memory = memory
        self._findings = findings
        self._ranks = ranks
        self._scopes: dict[str, Scope] = {}
        self._records: dict[str, Records] = {}  # of each scope, as they were last seen
        self._at_epoch: Records = {}
        self._histories = AttributeHistories(())
        self._sealer = Sealer()
        self._loaded: Mapping[str, Any] = {}  # until the loop begins
        self._stored: set[str] = set()  # The search has passed over the changes of these, so it cannot name them.
        self._is_broken = False  # Whether a step has changed a value that is not followed.
        self._until: int | None = None
        self._thread = 0  # The loop's, once it has begun.

    def epoch_begins(self) -> None:
        """See Variables."""
        spaces = self._begin()
        if not self._loaded:
            self._at_epoch = self._look()
        elif self._loaded.get("ranks") == self._ranks:
            self._at_epoch = self._loaded["at_epoch"]
            self._assign(self._at_epoch, spaces)

    def loop_begins(self, step: int, until: int | None) -> Sequence[str]:
        """See Variables. A rank's sums are of its share of the data, so they do not suit another number of ranks."""
        spaces = self._begin()
        self._until = until
        self._thread = threading.get_ident()
        loaded, self._loaded = self._loaded, {}
        # A script that computes its epoch from the step has skipped the rest of that one, and begun the next.
        has_moved_on = step == loaded.get("until") != until and program.is_in_outer_loop()
        if loaded.get("ranks") == self._ranks and not has_moved_on and self._assign(loaded["values"], spaces):
            return ()
        firsts = loaded.get("lost") or {key: record.get("first") for key, record in loaded.get("values", {}).items()}
        reset = [key for key, first in firsts.items() if (one := self._variable(key)) and one.digest == first]
        self._stored.update(reset)
        return list(map(variable_name, reset))

    def _begin(self) -> Spaces:
        frames = list(program.own_frames())
        spaces = _namespaces(frames)
        self._scopes = {label: self._scopes.get(label) or Scope() for label in spaces}
        self._records = {label: records for label, records in self._records.items() if label in spaces}
        for frame in frames:
            code = frame.f_code
            live = live_at(code, frame.f_lasti)
            self._scopes[_globals_label(frame)].live.update(live if code.co_name == "<module>" else code.co_names)
            if label := _locals_label(frame):
                self._scopes[label].live |= live
        counters = program.loop_variables().keys()
        elsewhere = {id(one) for one in (self._memory, *self._memory.values()) if is_of(one, (*CONTAINERS, *ARRAYS))}
        for label, scope in self._scopes.items():
            scope.counters |= counters
            scope.begin(dict(spaces[label]), elsewhere, is_setup=not (self._thread and scope.of_setup))
        return spaces

    def _variable(self, key: str) -> Variable | None:
        label, _, name = key.partition(":")
        return self._scopes[label].variables.get(name) if label in self._scopes else None

    # ---- capture ------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Empty unless a variable has changed."""
        if self._loaded:
            return dict(self._loaded)
        if (records := self._look()) and self._are_restorable(records):
            self._stored.update(records)
            return {"values": records, "at_epoch": self._at_epoch, "until": self._until, "ranks": self._ranks}
        firsts = {key: variable.digest for key in sorted(self._stored) if (variable := self._variable(key))}
        return {"lost": firsts} if firsts else {}

    def extend(self, protection: Protection) -> Protection:
        """See Implicit. This asks what a snapshot would store now."""
        if not (records := self._look()) or not self._are_restorable(records):
            return protection
        self._stored.update(records)
        names = {(id(None), key.partition(":")[2]) for key in records}
        return replace(protection, attributes={*protection.attributes, *names})

    def _are_restorable(self, records: Records) -> bool:
        if self._is_broken or not all((*records.values(), *self._at_epoch.values())):
            return False
        counters = {f"{label}:{name}" for label, scope in self._scopes.items() for name in scope.counters}
        return not self._findings.lacks_more_than(counters | records.keys())

    def _look(self) -> Records:
        """The changed variables. A frame that has returned keeps its last ones."""
        if threading.get_ident() == self._thread:
            spaces = {key: one for key, one in _namespaces(program.own_frames()).items() if key in self._scopes}
            found = {}
            for label, space in spaces.items():
                self._is_broken |= self._scopes[label].has_lost(space)
                found[label] = dict(self._scopes[label].changed(space, partial(self._described, label)))
            for label, space in spaces.items() if any(found.values()) else ():
                found[label].update(self._scopes[label].created(space, partial(self._described, label)))
            for label, values in found.items():
                keyed = ((f"{label}:{name}", value) for name, value in values.items())
                self._records[label] = {key: self._record(self._variable(key), value) for key, value in keyed}
            self._histories.end_search()
            self._sealer.sweep()
        return {key: record for records in self._records.values() for key, record in records.items()}

    def _described(self, label: str, name: str, value: Any) -> PlainValue:
        return self._histories.described((label, name), value)

    def _record(self, variable: Variable | None, value: Any) -> dict[str, Any] | None:
        first = {"first": variable.digest} if variable else {}
        if type(value) in NUMBERS:
            return {"tree": value, **first}
        if not is_storable(value):
            return None
        return {
            "tree": self._sealer.sealed_value(value.tree) if value.has_text else value.tree,
            "tensors": [tensor.clone() for tensor in value.tensors()],
            "in_place": variable is not None and value.value is variable.first,
            **first,
        }

    # ---- restore ------------------------------------------------------------------------------------

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Keep the state until the loop begins, because the script may not have created its variables yet."""
        self._loaded = state

    def _assign(self, records: Records, spaces: Spaces) -> bool:
        """Returns False, and assigns nothing, if this process cannot rebuild one of the values."""
        values = []
        for key, record in records.items():
            label, _, name = key.partition(":")
            variable = self._variable(key)
            if label not in spaces or (variable is None and name in self._scopes[label].of_setup):
                continue
            has_other_first = variable is not None and variable.digest != record.get("first", variable.digest)
            if has_other_first and launch.is_new() and key not in self._stored:
                continue  # An edited script, or one that loads its own checkpoint, has chosen it.
            try:
                value = rebuilt(unsealed_value(record["tree"]), record.get("tensors", ()), spaces[label].get(name))
            except CannotRebuild, CannotUnseal:
                return False
            values.append((key, variable, value))
        for key, variable, value in values:
            label, _, name = key.partition(":")
            is_in_place = variable is not None and records[key].get("in_place")
            spaces[label][name] = _refilled(spaces[label].get(name), value) if is_in_place else value
            self._stored.add(key)
            if variable is not None:
                variable.has_changed = True
        return True


def _locals_label(frame: FrameType) -> str | None:
    """None for a module, and for a generator, which may wrap the loop."""
    flags = frame.f_code.co_flags
    return f"{frame.f_code.co_name}()" if flags & inspect.CO_OPTIMIZED and not flags & inspect.CO_GENERATOR else None


def _globals_label(frame: FrameType) -> str:
    return "" if frame.f_globals is vars(sys.modules["__main__"]) else f"module {frame.f_globals['__name__']}"


def _namespaces(frames: Iterable[FrameType]) -> Spaces:
    found: Spaces = {}
    for frame in frames:
        if label := _locals_label(frame):
            found[label] = frame.f_locals
        found[_globals_label(frame)] = frame.f_globals
    return found


def _refilled(there: Any, value: Any) -> Any:
    """Other variables may refer to the same container or array."""
    if type(there) is np.ndarray and there.shape == np.shape(value):
        there[...] = value
        return there
    return refilled(there, value)
