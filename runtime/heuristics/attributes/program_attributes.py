"""The plain attributes that training changes in a model's modules, and in a framework's trainer and callbacks.

Recomputing a step does not reveal that a counter was reset, because it may take effect much later. Only changes since
the start of training are stored, so a resumed script keeps its own settings. flags/ decides on the booleans.

A new launch decides again when to stop. It therefore keeps the clock readings and other floats that its own hooks have
set before the first step, and does not restore the counters and flags of the callback that stopped the last one.

Invariant: an object gets back all of its other changed attributes or none, because one may describe another. It gets
none if one has become an object that this process has not created, and the recovery reports that or stops.
"""

import weakref
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

import numpy as np
import torch

from ...base.objects.ownership import assign, of_framework, owner_mark
from ...base.objects.protection import Protection
from ...base.repeat import launch
from ...base.state.inspection import is_of, slots_of
from ...base.state.plain_data import MUTABLE_CONTAINERS, are_like_arrays, refill, write_count
from ...base.state.sealing import CannotUnseal, Sealer, unsealed_value
from ...protect.frameworks.views import Training
from ...protect.state.adapters import Implicit
from ...protect.state.stored_attributes import upgraded
from ...protect.state.values import declares_own_state
from .flags.decision import ProgramFlags
from .plain_values import CannotRebuild, PlainValue, rebuilt, sampled
from .program_objects import Holder, ProgramObjects, attributes_to_store, mark_of
from .save_hooks import HookVariables
from .value_watch import QuietObjects, ValueWatch

STEP_BYTES: Final = 512 << 10
"""A step without a snapshot copies the attributes only while they have grown by less. Snapshots have no limit."""
_STEADY_SEARCHES: Final = 16
"""A module whose changed scalars have stayed equal for so long is only watched again."""
_ITEM_BYTES: Final = 128
_ARRAY_BYTES: Final = 2048
"""Describing an item or an array takes as long as this much of that allowance."""


class _Initial:
    """An attribute as it was when training began."""

    def __init__(self, holder: Holder, key: str) -> None:
        value = holder.values[key]
        self.tree = value.tree
        self.cost = _cost(holder, value) if value.is_complete else 0
        self.identity = id(value.value)
        self.arrays = [weakref.ref(array) for array in value.arrays]
        self.copies = [tensor.clone() for tensor in value.tensors()] if value.nbytes <= STEP_BYTES else None
        self._is_buffer = is_of(holder.thing, torch.nn.Module) and key in holder.thing._buffers
        self._is_on_host = all(type(array) is np.ndarray or array.device.type == "cpu" for array in value.arrays)
        self._is_sampled = self._is_on_host or not holder.in_model
        self._write_counts = list(map(write_count, value.arrays))
        self._sampled = sampled(value.arrays) if value.arrays else 0
        self._written = False

    def has_arrays_of(self, value: PlainValue) -> bool:
        return [self.tree] == [value.tree] and [id(array()) for array in self.arrays] == list(map(id, value.arrays))

    def is_written(self, *, waits: bool = True) -> bool:
        """A write through `.data` is not counted, and DDP's broadcast of a buffer is, so samples decide in those cases.

        Sampling waits for the device, which would be too slow for the constants in every layer of a model.
        """
        if self._written or not self.arrays:
            return self._written
        arrays = [reference() for reference in self.arrays]
        is_counted = list(map(write_count, arrays)) != self._write_counts
        if (is_counted and not self._is_buffer) or any(array is None for array in arrays):
            self._written = True
        elif (is_counted or self._is_sampled) and (waits or self._is_on_host):
            self._written = sampled(arrays) != self._sampled
        return self._written


def _cost(holder: Holder, value: PlainValue) -> int:
    """See STEP_BYTES. The tensors of callbacks are mostly moving averages, which such a step does not copy."""
    return _ITEM_BYTES * value.items + (0 if holder.in_callback else value.nbytes + _ARRAY_BYTES * len(value.arrays))


class ProgramAttributes(Implicit):
    """The changed attributes of the objects that a search finds."""

    def __init__(self, objects: ProgramObjects, training: Training | None) -> None:
        self._objects = objects
        holders = objects.search()
        self._initial = {
            name: {key: _Initial(holder, key) for key in holder.values} for name, holder in holders.items()
        }
        self._callback_bytes = sum(
            value.nbytes for holder in holders.values() if holder.in_callback for value in holder.values.values()
        )
        self._flags = ProgramFlags(objects, holders, training)
        self._sealer = Sealer()
        self._quiet_arrays: list[_Initial] = []
        self._quiet_changes: dict[str, dict[str, PlainValue]] = {}
        self._ages: dict[str, tuple[dict[str, Any], int]] = {}  # The changed scalars, and the searches since.
        self._costly_searches = 0  # Consecutive ones. A history merges its chunks now and then.
        self._has_changed = bool(objects.owners())  # A framework repeats its hooks, which a restore must undo.
        self._set_aside(holders, {})
        self._stopper = training.stopper if training else str
        self._of_setup: dict[tuple[str, str], float] = {}  # The floats that hooks have set before the first step.
        self._loaded: set[tuple[str, str]] = set()
        self._essential: list[str] = []

    def essential(self) -> Sequence[str]:
        """See Implicit. That is a flag whose block changes the model or its optimizer, or a count of the user's."""
        return self._essential

    def modules(self) -> Collection[torch.nn.Module]:
        """See Implicit."""
        return self._objects.model_parts.values()

    def first_step_begins(self) -> None:
        """Note what the hooks have set so far."""
        for name, holder in self._objects.search().items():
            for key, value in self._changed(name, holder).items():
                if type(value.tree) is float and (name, key) not in self._loaded:
                    self._of_setup[name, key] = value.tree

    def extend(self, protection: Protection) -> Protection:
        """See Implicit. This asks what a snapshot would store now."""
        holders = set(protection.holders)
        attributes = set(protection.attributes)
        for name, holder in self._objects.search().items():
            keys = self._restored_keys(name, holder)
            if type(holder.thing) is HookVariables:
                attributes.update((id(None), key.rstrip("'")) for key in keys)
            else:
                holders.add(id(holder.thing))
                attributes.update((id(holder.thing), key) for key in keys)
        protection = replace(protection, holders=holders, attributes=attributes)
        if not (owners := self._objects.owners()):
            return protection
        objects = [*protection.objects, *filter(declares_own_state, owners.values())]
        return replace(protection, objects=objects, owners=owners, program=self._objects.program)

    def _restored_keys(self, name: str, holder: Holder) -> list[str]:
        """An unchanged value is restored by the new process's setup. A write to an array may go unnoticed here."""
        changed = self._changed(name, holder)
        values = holder.values.items()
        return [key for key, value in values if value.is_complete and (key in changed or not value.arrays)]

    def growth_bytes(self) -> int:
        """See Implicit. The tensors of callbacks are mostly moving averages, which are stored once they change."""
        return STEP_BYTES + self._callback_bytes if self._objects.owners() else 0

    def _changed(self, name: str, holder: Holder) -> dict[str, PlainValue]:
        initial = self._initial.get(name, {})
        return {
            key: value
            for key, value in holder.values.items()
            if key not in initial or not initial[key].has_arrays_of(value) or initial[key].is_written()
        }

    # ---- capture ------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """The changes of each object. After the first one it is never empty, so that a restore undoes later ones."""
        self._objects.notice_changed_data()
        if not self._objects.quiet.touched() and not any(initial.is_written() for initial in self._quiet_arrays):
            return self.predicted_state()
        return self._state_of(None)

    def predicted_state(self) -> dict[str, Any]:
        """See Implicit."""
        active = self._objects.search_active()
        return {} if active == {} and not self._has_changed else self._state_of(active)

    def is_as_predicted(self, turn: int) -> bool:
        """See Implicit."""
        quiet = self._objects.quiet
        return not quiet.things or not quiet.is_touched(turn % len(quiet.things))

    def prediction_check(self) -> Callable[[], bool]:
        """See Implicit."""
        return partial(_is_untouched, self._objects.quiet, self._objects.data, self._quiet_arrays)

    def _state_of(self, active: Mapping[str, Holder] | None) -> dict[str, Any]:
        holders = self._objects.search() if active is None else active
        changes = {name: found for name, holder in holders.items() if (found := self._changed(name, holder))}
        self._measure(holders, changes)
        has_settled = self._count_ages(holders, changes)
        if active is None:
            self._set_aside(holders, changes)
        elif has_settled:
            return self._state_of(None)
        else:
            changes = self._quiet_changes | changes
        self._has_changed |= bool(changes)
        if not self._has_changed:
            return {}
        flags = [
            f"{name} {key}"
            for name in sorted(changes)
            for key, value in changes[name].items()
            if type(value.tree) is bool
        ]
        of_flags = self._flags.state_dict(flags)
        stored = {name: self._records(name, changes[name]) for name in sorted(changes)}
        for number, (name, key, value) in enumerate(of_flags.get("settings", ())):
            if type(value) in (str, bytes):
                of_flags["settings"][number] = name, key, self._sealer.sealed_value(value)
        self._sealer.sweep()
        # A step may create one of torch's losses for itself. Its settings are not state that a restore could miss.
        layers = [name for name in stored if name not in self._initial and of_framework(type(holders[name].thing))]
        if stopper := self._stopper():
            of_flags["stopper"] = stopper
        return {"objects": stored, **of_flags, "layers": layers}

    def _count_ages(self, holders: Mapping[str, Holder], changes: Mapping[str, Mapping[str, PlainValue]]) -> bool:
        """Returns whether a module has just become steady."""
        ages = {}
        for name, values in changes.items():
            scalars = {key: value.tree for key, value in values.items()}
            if holders[name].in_model and name in self._initial and tuple not in map(type, scalars.values()):
                before, age = self._ages.get(name, ({}, 0))
                ages[name] = scalars, age + 1 if scalars == before else 0
        self._ages = {name: self._ages[name] for name in self._quiet_changes.keys() - holders.keys()} | ages
        return any(age == _STEADY_SEARCHES for _, age in ages.values())

    def _set_aside(self, holders: Mapping[str, Holder], changes: Mapping[str, dict[str, PlainValue]]) -> None:
        steady = {name for name, (_, age) in self._ages.items() if age >= _STEADY_SEARCHES}
        quiet = self._objects.set_aside(holders, changes.keys() - steady)
        self._quiet_changes = {name: changes[name] for name in quiet if name in changes}
        self._quiet_arrays = [first for name in quiet for first in self._initial.get(name, {}).values() if first.arrays]

    def _measure(self, holders: Mapping[str, Holder], changes: Mapping[str, Mapping[str, PlainValue]]) -> None:
        work = self._objects.history_work
        growth = _ITEM_BYTES * (work.encoded + work.compared // 8)
        for name, values in changes.items():
            initial = self._initial.get(name, {})
            growth += sum(_cost(holders[name], value) for value in values.values())
            growth -= sum(initial[key].cost for key in values if key in initial)
        self._costly_searches = self._costly_searches + 1 if growth > STEP_BYTES else 0
        self.is_costly = self._costly_searches > 1

    def _records(self, name: str, values: Mapping[str, PlainValue]) -> dict[str, Any]:
        return {key: self._record(name, key, value) for key, value in values.items()}

    def _record(self, name: str, key: str, value: PlainValue) -> dict[str, Any]:
        """Text is sealed, because nobody has asked to store it. A value that contains itself is only named."""
        if not value.is_complete:
            return {}
        tree = self._sealer.sealed_value(value.tree) if value.has_text else value.tree
        record = {"tree": tree, "tensors": value.tensors()}
        initial = self._initial.get(name, {}).get(key)
        if initial is not None and type(value.tree) is tuple:
            record["same"] = [initial.identity == id(value.value), initial.has_arrays_of(value)]
        if type(value.tree) is float and self._of_setup.get((name, key)) == value.tree:
            record["setup"] = True
        if value.is_output:
            record["output"] = True
        return record

    # ---- restore ------------------------------------------------------------------------------------

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the attributes, and undo other changes to them."""
        self._has_changed = True
        state, without_key = _with_unsealed_settings(upgraded(state))
        holders = self._objects.search()
        own: set[str] = set()
        if launch.is_new() and self._objects.owners():
            state, own = self._for_new_launch(state, holders)
        self._note_loaded(state["objects"])
        flags = self._flags.load_state_dict(state, holders)
        self.note = "; ".join(filter(None, (flags.note, state.get("note"))))
        stored = {
            name: {key: record for key, record in records.items() if f"{name} {key}" not in flags.skipped}
            for name, records in state["objects"].items()
        }
        for name, owner in self._objects.owners().items():
            if declares_own_state(owner):  # Earlier releases have stored its attributes, and not always its state.
                for key, value in _rebuilt_values(stored.pop(name, {}), owner).items():
                    assign(owner, key, value)
        self.missing = flags.missing
        self._essential = list(flags.missing)
        self.lost = [*flags.lost, *without_key]
        done: set[str] = set()
        while waiting := {name: holder for name, holder in holders.items() if name not in done}:
            self._restore(waiting, stored, flags.untouched | own)
            done.update(waiting)
            holders = self._objects.search()  # A defaultdict may have created further objects.
        absent = [name for name in stored if name not in done and name not in state.get("layers", ())]
        absent = [name for name in absent if any(map(_is_data, stored[name].values()))]
        self.missing = [*self.missing, *(name + mark_of(name, holders) for name in absent)]

    def _note_loaded(self, stored: Mapping[str, Any]) -> None:
        records = {(name, key): record for name in stored for key, record in stored[name].items()}
        self._loaded = set(records)
        self._of_setup = {place: record["tree"] for place, record in records.items() if "setup" in record}

    def _for_new_launch(
        self, state: Mapping[str, Any], holders: Mapping[str, Holder]
    ) -> tuple[Mapping[str, Any], set[str]]:
        """The part of an earlier launch's state that applies, and the attributes that keep this process's values."""
        stopper = state.get("stopper")
        present = {name.partition(" ")[0] for name in (*holders, *self._objects.owners())}
        objects = {name: dict(found) for name, found in state["objects"].items() if name.partition(" ")[0] in present}
        own = set()
        reset = []
        for name, records in objects.items():
            changed = self._changed(name, holders[name]) if name in holders else {}
            for key, record in list(records.items()):
                if "setup" in record and key in changed:
                    own.add(f"{name} {key}")
                    del records[key]
                elif name.partition(" ")[0] == stopper and type(record.get("tree")) in (bool, int):
                    own.add(f"{name} {key}")
                    reset.append((name, key))
                    del records[key]
        names = ", ".join(f"{name}.{key}" for name, key in reset)
        note = f"{stopper} has stopped the last launch, so these are not restored: {names}" if reset else ""
        return {**state, "objects": objects, "note": note}, own

    def _restore(self, holders: Mapping[str, Holder], stored: Mapping[str, Any], untouched: Collection[str]) -> None:
        for name, holder in holders.items():
            records = stored.get(name, {})
            values = _rebuilt_values(records, holder.thing) if records else {}
            lost = [key for key, record in records.items() if key not in values and "output" not in record]
            is_broken = bool(lost) and any(_is_data(records[key]) for key in values)
            # A layer's private cache starts empty, as it did in the first process.
            if lost and not (holder.in_model and all(key.startswith("_") for key in records)):
                if is_broken:
                    mark = owner_mark(holder.thing, *records)
                    self.missing = [*self.missing, f"{', '.join(records)} of {name}{mark}"]
                    # In a layer, such a number usually describes a cache, which is filled again.
                    if not (mark or holder.in_model) and int in map(type, values.values()):
                        self._essential.append(self.missing[-1])
                else:
                    self.lost = [*self.lost, *(f"{name}.{key}{owner_mark(holder.thing, key)}" for key in lost)]
            if not is_broken:
                self._undo(name, holder, [*records, *(key for key in holder.values if f"{name} {key}" in untouched)])
                for key, value in values.items():
                    self._put(name, holder, key, value, records[key].get("same", [False, False]))

    def _undo(self, name: str, holder: Holder, stored: Collection[str]) -> None:
        """Reset the attributes that only this process has changed, as in a hook that it has run again."""
        for key, value in self._changed(name, holder).items():
            initial = self._initial.get(name, {}).get(key)
            if key in stored or value.objects:
                continue
            if initial is None and key in slots_of(holder.thing):
                continue  # Like another new attribute, it has no default to return to.
            if initial is None and hasattr(type(holder.thing), key):
                vars(holder.thing).pop(key, None)
            elif initial is not None and initial.copies is not None:
                with suppress(CannotRebuild):
                    self._put(name, holder, key, rebuilt(initial.tree, initial.copies, value.value), [True, True])

    def _put(self, name: str, holder: Holder, key: str, value: Any, same: list[bool]) -> None:
        """Write in place if both processes still have their initial container or arrays, which others may share."""
        same_container, same_arrays = same
        initial = self._initial.get(name, {}).get(key)
        there = holder.values.get(key)
        if there is not None and there.value is value:
            return
        if initial is not None and there is not None:
            if same_arrays and there.arrays and initial.has_arrays_of(there) and _copied(PlainValue(value), there):
                return
            fits = type(there.value) is type(value) and is_of(value, MUTABLE_CONTAINERS)
            if same_container and initial.identity == id(there.value) and fits:
                refill(there.value, value)
                return
        if type(holder.thing) is HookVariables:
            holder.thing.assign(key, value)
        else:
            assign(holder.thing, key, value)


def _is_untouched(quiet: QuietObjects, data: Mapping[int, ValueWatch], arrays: Sequence[_Initial]) -> bool:
    is_written = any(initial.is_written(waits=False) for initial in arrays)
    return not is_written and not quiet.touched() and all(watch.is_unchanged() for watch in data.values())


def _with_unsealed_settings(state: Mapping[str, Any]) -> tuple[Mapping[str, Any], list[str]]:
    """Also returns the names of the settings for which this process has no key."""
    settings = []
    without_key = []
    for name, key, value in state.get("settings", ()):
        try:
            settings.append((name, key, unsealed_value(value)))
        except CannotUnseal:
            without_key.append(f"{name}.{key}")
    return {**state, "settings": settings}, without_key


def _is_data(record: Mapping[str, Any]) -> bool:
    return "tree" in record and not (type(record["tree"]) is tuple and record["tree"][0] == "object")


def _rebuilt_values(records: Mapping[str, Any], thing: Any) -> dict[str, Any]:
    """The values of those attributes that can be restored."""
    found = {}
    there = attributes_to_store(thing)
    for key, record in records.items():
        if "tree" in record:
            with suppress(CannotRebuild, CannotUnseal):
                found[key] = rebuilt(unsealed_value(record["tree"]), record["tensors"], there.get(key))
    return found


def _copied(source: PlainValue, target: PlainValue) -> bool:
    if len(source.arrays) != len(target.arrays) or not all(map(are_like_arrays, source.arrays, target.arrays)):
        return False
    for kept, there in zip(source.tensors(), target.tensors(), strict=True):
        with torch.inference_mode(there.is_inference()):
            if not torch.equal(there, kept.to(there.device)):  # An expanded constant cannot be written.
                there.copy_(kept)
    return True
