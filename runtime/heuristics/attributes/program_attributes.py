"""The plain attributes that training changes in a program's trainer, modules, losses and callbacks.

Recomputing a step does not reveal that a counter was reset, because it may take effect much later. Only changes since
the start of training are stored, so a resumed script keeps its own settings. flags/ decides on the booleans.

A new launch decides again when to stop. It therefore keeps the clock readings and other floats that its own hooks have
set before the first step, and does not restore the counters and flags of the callback that stopped the last one.

Invariant: an object gets back all of its other changed attributes or none, because one may describe another. If it gets
none, so do the objects that refer to it or that it refers to, and the recovery reports that.
"""

import json
import weakref
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np
import torch

from ...base.objects.ownership import assign, of_framework, owner_mark
from ...base.objects.protection import Protection
from ...base.repeat import launch
from ...base.state.inspection import is_of, slots_of
from ...base.state.plain_data import MUTABLE_CONTAINERS, are_like_arrays, refill
from ...base.state.sealing import CannotUnseal, Sealer, unsealed_value
from ...protect.frameworks.views import Training
from ...protect.state.adapters import Implicit, trained_bytes
from ..limits import GROWTH_BYTES, GROWTH_TENSORS, SMALL_BYTES
from .flags.decision import ProgramFlags
from .plain_values import CannotRebuild, PlainValue, rebuilt
from .program_objects import Holder, ProgramObjects, mark_of
from .save_hooks import HookVariables


class _Initial:
    """An attribute as it was when training began."""

    def __init__(self, value: PlainValue) -> None:
        self.tree = value.tree
        self.nbytes = value.nbytes
        self.identity = id(value.value)
        self.arrays = [weakref.ref(array) for array in value.arrays]
        self.copies = [tensor.clone() for tensor in value.tensors()] if value.nbytes <= GROWTH_BYTES else None
        self.write_counts = value.write_counts()
        self._sampled = value.sampled()
        self._written = False

    def has_arrays_of(self, value: PlainValue) -> bool:
        return [self.tree] == [value.tree] and [id(array()) for array in self.arrays] == list(map(id, value.arrays))

    def differs(self, value: PlainValue, *, in_model: bool, is_buffer: bool) -> bool:
        """A write through `.data` is not counted, and DDP's broadcast of a buffer is, so samples decide in those cases.

        Sampling waits for the device, which would be too slow for the constants in every layer of a model.
        """
        if not self.has_arrays_of(value):
            return True
        if value.arrays and not self._written:
            is_counted = value.write_counts() != self.write_counts
            if is_counted and not is_buffer:
                self._written = True
            elif is_counted or not in_model:
                self._written = value.sampled() != self._sampled
        return self._written


class ProgramAttributes(Implicit):
    """The changed attributes of the objects that a search finds."""

    def __init__(self, objects: ProgramObjects, training: Training | None) -> None:
        self._objects = objects
        holders = objects.search()
        self._initial = {
            name: {key: _Initial(value) for key, value in holder.values.items()} for name, holder in holders.items()
        }
        self._callback_bytes = sum(
            value.nbytes for holder in holders.values() if holder.in_callback for value in holder.values.values()
        )
        self._copy_bytes = sum(2 * trained_bytes(model.parameters()) for model in objects.models)
        self._flags = ProgramFlags(objects, holders, training)
        self._sealer = Sealer()
        self._room = GROWTH_BYTES
        self._searches = 0  # consecutive complete ones
        self._stopper = training.stopper if training else str
        self._of_setup: dict[tuple[str, str], float] = {}  # The floats that hooks have set before the first step.
        self._loaded: set[tuple[str, str]] = set()
        self._harmful_flags: list[str] = []

    def essential(self) -> Sequence[str]:
        """See Implicit. Only a flag's block has been seen to change the model or its optimizer."""
        return self._harmful_flags

    def first_step_begins(self) -> None:
        """Note what the hooks have set so far."""
        for name, holder in self._objects.search().items():
            for key, value in self._changed(name, holder).items():
                if type(value.tree) is float and (name, key) not in self._loaded:
                    self._of_setup[name, key] = value.tree

    def extend(self, protection: Protection) -> Protection:
        """See Implicit. This asks what a snapshot would store now."""
        self._room = GROWTH_BYTES
        objects = list(protection.objects)
        holders = set(protection.holders)
        attributes = set(protection.attributes)
        for name, holder in self._objects.search().items():
            keys = self._restored_keys(name, holder)
            if type(holder.thing) is HookVariables:
                attributes.update((id(None), key.rstrip("'")) for key in keys)
            elif _saves_itself(holder.thing):
                objects.append(holder.thing)
            else:
                holders.add(id(holder.thing))
                attributes.update((id(holder.thing), key) for key in keys)
        return replace(
            protection,
            objects=objects,
            holders=holders,
            attributes=attributes,
            owners=self._objects.owners(),
            program=self._objects.program,
        )

    def _restored_keys(self, name: str, holder: Holder) -> list[str]:
        """An unchanged value is restored by the new process's setup. A write to an array may go unnoticed here."""
        changed = self._changed(name, holder)
        stored = self._stored(name, holder, changed)
        keys = [key for key, record in stored.items() if "tree" in record]
        for key, value in holder.values.items():
            if value.is_output or (key not in changed and value.is_complete and not value.arrays):
                keys.append(key)
        return keys

    def growth_bytes(self) -> int:
        """See Implicit. The tensors of callbacks are mostly moving averages, which are stored once they change."""
        return GROWTH_BYTES + self._callback_bytes if self._initial else 0

    def _changed(self, name: str, holder: Holder) -> dict[str, PlainValue]:
        initial = self._initial.get(name, {})
        buffers = holder.thing._buffers if is_of(holder.thing, torch.nn.Module) else ()
        return {
            key: value
            for key, value in holder.values.items()
            if key not in initial or initial[key].differs(value, in_model=holder.in_model, is_buffer=key in buffers)
        }

    # ---- capture ------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """The changes of each object. It is never empty if there are objects, so that a restore undoes later ones."""
        self._room = GROWTH_BYTES
        active = self._objects.search_active()
        holders = self._objects.search() if active is None else active
        changes = {name: found for name, holder in holders.items() if (found := self._changed(name, holder))}
        flags = [
            f"{name} {key}" for name in changes for key, value in changes[name].items() if type(value.tree) is bool
        ]
        of_flags = self._flags.state_dict(flags)
        self._set_aside(holders, changes, is_complete=active is None)
        stored = {name: self._stored(name, holders[name], found) for name, found in changes.items()}
        self._seal(stored, changes, of_flags)
        # A step may create one of torch's losses for itself. Its settings are not state that a restore could miss.
        layers = [name for name in stored if name not in self._initial and of_framework(type(holders[name].thing))]
        if stopper := self._stopper():
            of_flags["stopper"] = stopper
        return {"objects": stored, **of_flags, "layers": layers} if holders or self._initial else {}

    def _seal(
        self, stored: Mapping[str, Any], changes: Mapping[str, Mapping[str, PlainValue]], of_flags: dict[str, Any]
    ) -> None:
        """Replace the values that have text, which nobody has asked to store."""
        for name, records in stored.items():
            for key, record in records.items():
                if "tree" in record and changes[name][key].has_text:
                    record["tree"] = self._sealer.sealed_value(record["tree"])
        for number, (name, key, value) in enumerate(of_flags.get("settings", ())):
            if type(value) in (str, bytes):
                of_flags["settings"][number] = name, key, self._sealer.sealed_value(value)
        self._sealer.sweep()

    def _set_aside(self, holders: Mapping[str, Holder], changed: Collection[str], *, is_complete: bool) -> None:
        """After a complete search, watch the untouched holders. While that saves nothing, try it less often."""
        self._searches = self._searches + 1 if is_complete else 0
        if self._searches.bit_count() == 1:
            names = [name for name in holders if name not in changed and not self._is_written(name, holders[name])]
            self._objects.set_aside(holders, names)

    def _is_written(self, name: str, holder: Holder) -> bool:
        return any(
            value.write_counts() != self._initial[name][key].write_counts for key, value in holder.values.items()
        )

    def _stored(self, name: str, holder: Holder, changed: Mapping[str, PlainValue]) -> dict[str, Any]:
        stored: dict[str, Any] = {}
        large: dict[str, PlainValue] = {}
        for key, value in changed.items():
            initial = self._initial.get(name, {}).get(key)
            if value.is_complete and self._reserve(value, initial, holder):
                stored[key] = {"tree": value.tree, "tensors": value.tensors()}
                if initial is not None and (value.arrays or type(value.tree) is tuple):
                    stored[key]["same"] = [initial.identity == id(value.value), initial.has_arrays_of(value)]
                if value.is_output:
                    stored[key]["output"] = True
                if type(value.tree) is float and self._of_setup.get((name, key)) == value.tree:
                    stored[key]["setup"] = True
            elif not value.is_output:
                large[key] = value
        compared = [key for key, value in large.items() if stored or is_of(value.value, MUTABLE_CONTAINERS)]
        return stored | {key: {"outline": large[key].outline()} for key in compared}

    def _reserve(self, value: PlainValue, initial: _Initial | None, holder: Holder) -> bool:
        """Whether there is room for a value. A callback may also keep a copy of the weights, unless it saves that."""
        if _saves_itself(holder.thing):
            initial = None
        elif holder.in_callback and value.nbytes <= self._copy_bytes and any(array.ndim > 1 for array in value.arrays):
            return True
        growth = value.nbytes - (initial.nbytes if initial else 0)
        if len(value.arrays) > GROWTH_TENSORS + (len(initial.arrays) if initial else 0):
            return False
        if growth > max(self._room, SMALL_BYTES):
            return False
        self._room -= max(growth, 0)
        return True

    # ---- restore ------------------------------------------------------------------------------------

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the attributes, and undo other changes to them."""
        state = state if "needs" in state else _from_earlier_release(state)
        state, without_key = _with_unsealed_settings(state)
        holders = self._objects.search()
        own: set[str] = set()
        if launch.is_new():
            state, own = self._for_new_launch(state, holders)
        self._note_loaded(state["objects"])
        flags = self._flags.load_state_dict(state, holders)
        self.note = "; ".join(filter(None, (flags.note, state.get("note"))))
        places = [flag.rpartition(" ") for flag in flags.skipped]
        self.left_alone = {(id(holders[name].thing), key) for name, _, key in places if name in holders}
        stored = {
            name: {key: record for key, record in records.items() if f"{name} {key}" not in flags.skipped}
            for name, records in state["objects"].items()
        }
        self.left_alone |= {(id(holders[name].thing), key) for name, key in state.get("reset", ()) if name in holders}
        self.missing = flags.missing
        self._harmful_flags = flags.missing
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
        present = {name.partition(" ")[0] for name in holders}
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
        return {**state, "objects": objects, "note": note, "reset": reset}, own

    def _restore(self, holders: Mapping[str, Holder], stored: Mapping[str, Any], untouched: Collection[str]) -> None:
        values = {name: _rebuilt_values(stored.get(name, {}), holder) for name, holder in holders.items()}
        broken = set()
        for name, found in values.items():
            records = stored.get(name, {})
            lost = {key: record for key, record in records.items() if key not in found and "output" not in record}
            if lost and any(_is_data(records[key]) for key in found):
                broken.add(name)
            if holders[name].in_model and all(key.startswith("_") for key in records):
                continue  # A layer's private cache starts empty, as it did in the first process.
            if name in broken or any(record.get("outline", [-1])[0] >= 0 for record in lost.values()):
                mark = owner_mark(holders[name].thing, *records)
                self.missing = [*self.missing, f"{', '.join(records)} of {name}{mark}"]
            else:
                self.lost = [*self.lost, *_lost_names(name, holders[name], lost)]
        withheld = connected(broken, {name: holder.parts for name, holder in holders.items()})
        for name, holder in holders.items():
            if name in withheld:
                self.lost = [*self.lost, *_lost_names(name, holder, () if name in broken else values[name])]
                continue
            left = [key for key in holder.values if f"{name} {key}" in untouched]
            self._undo(name, holder, [*stored.get(name, {}), *left])
            for key, value in values[name].items():
                self._put(name, holder, key, value, stored[name][key].get("same", [False, False]))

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


def connected(names: Collection[str], parts: Mapping[str, Collection[str]]) -> set[str]:
    """`names`, and all names that references in either direction connect them with."""
    found = set(names)
    groups = [{name, *others} for name, others in parts.items()]
    while more := set[str]().union(*(group for group in groups if group & found)) - found:
        found |= more
    return found


def _lost_names(name: str, holder: Holder, keys: Collection[str]) -> list[str]:
    return [f"{name}.{key}{owner_mark(holder.thing, key)}" for key in keys]


def _saves_itself(thing: Any) -> bool:
    """Whether it overrides the state_dict() of a framework's base class, which the framework then calls."""
    kinds = [kind for kind in type(thing).__mro__ if "state_dict" in vars(kind)]
    return {of_framework(kind) for kind in kinds} == {True, False} and not is_of(thing, torch.nn.Module)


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


def _rebuilt_values(records: Mapping[str, Any], holder: Holder) -> dict[str, Any]:
    """The values of those attributes that can be restored, or that this process already has."""
    found = {}
    for key, record in records.items():
        there = holder.values.get(key) or PlainValue(None)
        if "tree" in record:
            with suppress(CannotRebuild, CannotUnseal):
                found[key] = rebuilt(unsealed_value(record["tree"]), record["tensors"], there.value)
        elif there.value is not None and there.outline() == record["outline"]:
            found[key] = there.value
    return found


def _copied(source: PlainValue, target: PlainValue) -> bool:
    if len(source.arrays) != len(target.arrays) or not all(map(are_like_arrays, source.arrays, target.arrays)):
        return False
    for kept, there in zip(source.tensors(), target.tensors(), strict=True):
        with torch.inference_mode(there.is_inference()):
            if not torch.equal(there, kept.to(there.device)):  # An expanded constant cannot be written.
                there.copy_(kept)
    return True


def _from_earlier_release(state: Mapping[str, str]) -> dict[str, Any]:
    """Those stored the scalars of each callback as JSON, with the lengths of its other attributes."""
    objects = {}
    for name, text in state.items():
        values, lengths = json.loads(text)
        described = {key: PlainValue(_earlier_scalar(value)) for key, value in values.items()}
        objects[name] = {key: {"tree": value.tree, "tensors": value.tensors()} for key, value in described.items()}
        objects[name] |= {key: {"outline": [length, 0]} for key, length in lengths.items() if values}
    return {"objects": objects, "needs": "{}"}


def _earlier_scalar(value: Any) -> Any:
    if not isinstance(value, list):
        return value
    number, dtype, place = value
    if place == "numpy":
        return np.dtype(dtype).type(number)
    return torch.tensor(number, dtype=getattr(torch, dtype), device=place)
