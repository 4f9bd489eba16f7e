"""Compares a script with the checkpoint that it resumes from, and decides which value of each setting applies. No I/O.

    an option of the Trainer, the layout             the script's
    a fixed setting of an optimizer or scheduler     the script's; a changed schedule is run again up to its position
    a value that training has changed                the checkpoint's
    a value in any other object's state dict         the checkpoint's, because only the object knows what it means

A checkpoint of an earlier release does not record which values were fixed, so its values apply. Invariant: the state of
an unchanged script is not modified, and nothing is reported for it.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from holdfast.ckpt.model_parts import StagePlace
from holdfast.ckpt.scheduler_state import position_of
from holdfast.ckpt.snapshot_metadata import SnapshotMetadata

from ..state.script import SCHEDULER, InitialSettings, ScriptSetup, numbers_in, plain, scheduler_part, settings_in
from .remap import Old
from .roles import Role

_OPTIONS: Final = {
    "world_size": "world size",
    "seed": "seed",
    "microbatch_size": "microbatch_size",
    "microbatches": "microbatches",
    "exact": "exact",
    "accumulate": "accumulate",
    "gradient_dtype": "gradient_dtype",
    "tensor_slices": "tensor_slices",
    "expert_slices": "expert_slices",
    "compute": "build of torch, device or number of threads",
}
_PROGRESS: Final = ("last_epoch", "last_batch_iteration", "T_cur", "T_i", "best", "num_bad_epochs", "cooldown_counter")
"""The public values that the schedulers of torch and DeepSpeed change."""
_UNDECLARED: Final = (
    "no DDP, FSDP2 or DTensor declares the roles of the ranks, so each added rank counts as a data-parallel replica. "
    "If only some ranks must draw the same random numbers, seed them in each step, from the step and their group"
)


@dataclass(slots=True)
class ResumeReport:
    """The one message of a resume. Its parts are lists of phrases."""

    differences: list[str] = field(default_factory=list)
    lost: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def differs(self, name: str, saved: Any, ours: Any, *, applies: str = "script") -> None:
        """Add a setting, if its values in the checkpoint and in the script are not equal."""
        if repr(saved) != repr(ours) and saved != ours:
            self.differences.append(f"{name} is {saved} in the checkpoint and {ours} here (the {applies}'s applies)")

    def compare(self, saved: Mapping[str, Any], ours: Mapping[str, Any]) -> None:
        """Add the settings that both have, and for which the script's value applies."""
        for name in (name for name in ours if name in saved):
            self.differs(name, saved[name], ours[name])

    def add(self, other: ResumeReport) -> None:
        """Add the phrases of another rank's report."""
        self.differences += other.differences
        self.lost += other.lost
        self.notes += other.notes

    def text(self) -> str:
        """Return the message, or "" if there is nothing to report."""
        parts = (
            ("Settings that differ: ", self.differences),
            ("Not carried over: ", self.lost),
            ("Note: ", self.notes),
        )
        found = [f"{title}{'; '.join(dict.fromkeys(phrases))}" for title, phrases in parts if phrases]
        return ". ".join(["compared the script with the checkpoint", *found]) if found else ""


def reconcile(meta: SnapshotMetadata, own: SnapshotMetadata, old: Old, setup: ScriptSetup) -> ResumeReport:
    """Put the script's fixed settings into `meta`, which compose() has built from `old`, and list all differences."""
    report, script = ResumeReport(), setup.settings
    report.compare(_options(meta), _options(own))
    if old.is_resharded(own) and own["origin"]["replicas"] == old.replicas:
        report.differences.append("the sharding (the script's applies)")
    role = Role.of(own)
    if "role" in own["origin"] and not role.is_declared and StagePlace.of(own).replicas > StagePlace.of(meta).replicas:
        report.notes.append(_UNDECLARED)
    if own["scaler"]:
        _loss_scale(meta, own, report)
    if meta["origin"]["microbatch_size"] != own["origin"]["microbatch_size"] and "next" in (meta.get("data") or {}):
        meta["data"] = {**meta["data"], "next": []}  # These are the digests of microbatches of the other size.
    places = old.group_of(own["origin"])
    firsts = [_first_group(old, places, group) for group in meta.get("groups", ())]
    records = [_record(slot).get("objects", {}) for slot in (*old.slots.values(), meta)]
    first_values = {name: values for record in records for name, values in record.items()}
    states = {**meta["user"], **({SCHEDULER: meta["scheduler"]} if "scheduler" in meta else {})}
    changed = _objects(states, first_values, script, report)
    meta["groups"] = groups = [dict(group) for group in meta.get("groups", ())]
    for number, (group, first, ours) in enumerate(zip(groups, firsts, script.groups, strict=False)):
        if not own["groups"][number]["names"]:  # An empty group has no counterpart in the checkpoint.
            continue
        for key in _fixed_changes(f" of group {number}" * (len(groups) > 1), group, first, ours, report):
            group[key], changed = ours[key], changed or key in ("initial_lr", "max_lr", "min_lr")
        if first is not None and "initial_lr" in first and "initial_lr" not in ours:
            group.pop("initial_lr", None)
    positions = {name: position_of(scheduler_part(states.get(name))) for name in script.schedulers}
    stepped = {name: at for name, at in positions.items() if at is not None and not script.follows_metric(name)}
    if changed and stepped:
        script.saved_rates = [float(group["lr"]) for group in groups]
        reschedule(states, groups, script, stepped)
    if "groups" in own and "scheduler" not in own and any("scheduler" in slot for slot in old.slots.values()):
        report.lost.append("the scheduler, because the script has none")
    unloaded = sorted(old.user_names(own) - setup.objects.keys())
    report.lost += [
        f"the state of {name}" for name in unloaded if name.removesuffix(" state_dict") not in setup.other_objects
    ]
    return report


def reschedule(
    states: Mapping[str, Any], groups: Sequence[dict[str, Any]], script: InitialSettings, positions: Mapping[str, int]
) -> None:
    """Update `states` and `groups` to the values that the script's own schedulers have at `positions`."""
    advanced, settings = script.advanced(positions)
    for name, state in advanced.items():
        scheduler_part(states[name]).update(state)
    for group, values in zip(groups, settings, strict=False):
        group.update({key: values[key] for key in scheduled_keys(values)})


def scheduled_keys(group: Mapping[str, Any]) -> list[str]:
    """Return the settings of a group that a scheduler changes."""
    return [key for key in ("lr", *("momentum", "betas") * ("max_momentum" in group)) if key in group]


def _record(meta: SnapshotMetadata) -> dict[str, Any]:
    record: dict[str, Any] = json.loads(meta["origin"].get("settings", "{}"))
    return record


def _options(meta: SnapshotMetadata) -> dict[str, Any]:
    """Return the settings that are not state: those of the job, the Trainer, its data and a framework's trainer."""
    defaults = {"accumulate": 1, "gradient_dtype": None, "tensor_slices": 1, "expert_slices": None}
    origin: Mapping[str, Any] = {**defaults, **meta["origin"]}
    found = {name: origin[key] for key, name in _OPTIONS.items()} | _record(meta).get("options", {})
    data = meta.get("data") or {}
    found["shuffle"] = data.get("shuffle", origin["shuffle"]) if "length" in data else origin["shuffle"]
    found |= {"the dataset's length": data["length"]} if "length" in data else {}
    facts = json.loads(meta.get("framework", {}).get("facts", "{}"))
    return {**found, **facts.get("settings", {})}


def _loss_scale(meta: SnapshotMetadata, own: SnapshotMetadata, report: ResumeReport) -> None:
    """Only a dynamic loss scale continues, and only from a run that has scaled its loss."""
    before, now = (_record(one).get("options", {}) for one in (meta, own))
    if now.get("loss_scale") != "dynamic":
        if not before:
            report.differs("loss_scale", meta["scaler"]["scale"], own["scaler"]["scale"])
        meta["scaler"] = own["scaler"]
    elif before.get("loss_scale", "dynamic") != "dynamic":
        meta["scaler"] = own["scaler"]


def _first_group(old: Old, places: Mapping[str, tuple[int, int]], group: Mapping[str, Any]) -> Any:
    """Return the settings with which the old script created a group, or None if they were not recorded."""
    slot, index = places[group["names"][0]] if group["names"] else next(iter(places.values()))
    recorded = _record(old.slots[slot]).get("groups", [])
    return recorded[index] if index < len(recorded) else None


def _fixed_changes(
    where: str, group: Mapping[str, Any], first: Any, ours: Mapping[str, Any], report: ResumeReport
) -> Iterator[str]:
    """Report the differences of one optimizer group, and yield the keys for which the script's value applies."""
    saved, is_scheduled = settings_in(group), "initial_lr" in ours
    unscheduled = first is not None and "initial_lr" in first and not is_scheduled
    for key in ours:
        name, value = f"the optimizer's {key}{where}", plain(ours[key])
        if key not in group or (is_scheduled and key in scheduled_keys(ours)):
            continue
        if first is not None and (first.get(key) == saved.get(key) or (unscheduled and key == "lr")):
            if saved.get(key) != value:
                report.differs(name, saved.get(key), value)
                yield key
        elif first is None or first.get(key) != value:
            report.differs(name, saved.get(key), value, applies="checkpoint")


def _objects(
    states: Mapping[str, Any], firsts: Mapping[str, Any], script: InitialSettings, report: ResumeReport
) -> bool:
    """Report the fixed values in the objects' `states` that differ. Returns whether a schedule has to be run again."""
    changed = False
    for name in (name for name in script.values if name in states):
        is_scheduler, first = name in script.schedulers, firsts.get(name)
        saved = settings_in(scheduler_part(states[name])) if is_scheduler else numbers_in(states[name])
        for key, value in script.values[name].items():
            word = key.rpartition(".")[2]
            if first is None:
                fixed = is_scheduler and not word.startswith("_") and word not in _PROGRESS
            else:
                fixed = first.get(key) == saved.get(key) and not (is_scheduler and word in _PROGRESS)
            if not fixed or saved.get(key, value) == value:
                continue
            applies = is_scheduler and first is not None
            report.differs(f"{key} of {name}", saved[key], value, applies="script" if applies else "checkpoint")
            if applies and script.follows_metric(name):
                scheduler_part(states[name])[key] = script.states[name][key]
            changed |= applies
    return changed
