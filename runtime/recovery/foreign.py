"""Presents the checkpoint of another framework to disk.py as if the resuming rank had written it.

    weights, optimizer state   renamed to the owner's tensors (foreign_names.py), and converted to its dtypes when read
    optimizer settings         the script's; its schedulers are run up to the checkpoint's position
    step, data position        from the checkpoint's counters (ckpt/formats/resuming.py)
    everything else            stays as the script has set it up, and is reported

A checkpoint of a Trainer counts as foreign to a protect() script, and the reverse. Invariant: no trained weight keeps
its initial value.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

import torch

from holdfast.ckpt.formats.resuming import epoch_steps_of, samples_of, schedulers_of, step_of
from holdfast.ckpt.scheduler_state import position_of
from holdfast.ckpt.snapshot_metadata import MASTER, SnapshotMetadata
from holdfast.ckpt.universal.accounting import notes_of, some, strange
from holdfast.ckpt.universal.hyperparameters import TENSORS
from holdfast.ckpt.universal.model import Checkpoint, TensorState
from holdfast.proto.errors import ConfigError

from ..state.owner import MODEL_STATES, Entry, StateOwner
from ..state.script import SCHEDULER, ScriptSetup, scheduler_part, settings_in
from ..state.tensor_views import DTYPES, TORCH, arena_entry
from .foreign_names import Matched, match
from .remap import Old
from .settings import ResumeReport, reschedule

_OF_SCRIPT: Final = (
    *("lr", "initial_lr", "max_lr", "min_lr", "betas", "eps", "weight_decay", "decoupled_weight_decay", "amsgrad"),
    *("momentum", "base_momentum", "max_momentum", "dampening", "nesterov", "alpha", "maximize", "centered", "rho"),
)
"""Hyperparameters of torch's optimizers and schedulers. Other optimizers may also keep progress in their groups."""
_IMPLEMENTATION: Final = ("foreach", "fused", "capturable", "differentiable")
_LOW_PRECISION: Final = (torch.bfloat16, torch.float16)


@dataclass(frozen=True, slots=True)
class SavedProgress:
    """How far the other run had come. An object of the script that counts steps has `state_after(progress)`."""

    step: int
    samples: int | None
    """The samples that it had trained on, if that is recorded."""
    epoch_steps: int | None
    """The steps in one of its epochs, if that is recorded."""

    def step_samples(self, length: int, own: int) -> int:
        """Return the samples in one of its steps. An epoch has `length` (0 if unknown), and the script's step `own`."""
        if self.samples and self.step:
            return self.samples // self.step or own
        if not self.epoch_steps or not length or self.epoch_steps in (length // own, -(-length // own)):
            return own
        return -(-length // self.epoch_steps)  # The smallest size that gives this many steps, which skips no sample.


@dataclass(slots=True)
class Restorable:
    """A checkpoint under the owner's names, and what has to be added once its tensors have been read."""

    checkpoint: Checkpoint
    old: Old
    report: ResumeReport = field(default_factory=ResumeReport)
    is_foreign: bool = False
    dtypes: dict[tuple[str, str], torch.dtype] = field(default_factory=dict)
    """The tensors that the owner needs in another dtype."""
    kept: dict[tuple[str, str], torch.Tensor] = field(default_factory=dict)
    """The script's own values of the frozen weights and buffers that the checkpoint lacks."""


def present(checkpoint: Checkpoint, where: str, owner: StateOwner, script: ScriptSetup) -> Restorable:
    """Describe `checkpoint` as the state of `owner`. Raises a one-line ConfigError if it belongs to another model."""
    own, entries = owner.metadata(), [entry for entry in owner.entries() if entry.state in MODEL_STATES]
    found = match(checkpoint, where, entries, own, script.unset_buffers)
    made = Restorable(found.checkpoint, Old(where, {}, {}, {}), is_foreign=True)
    states: dict[tuple[str, str], TensorState] = {}
    for entry in entries:
        if (value := found.value(entry.name)) is None:
            made.kept[entry.name, entry.state] = _own_value(entry, where, script)
        elif value.shape != (shape := arena_entry(entry).shape) and (entry.state == "weight" or entry.whole):
            raise ConfigError(
                f"{where} has {value.name} as {list(value.shape)}, but the script has it as {list(shape)}"
            )
        else:
            states[entry.name, entry.state] = value
            made.dtypes[entry.name, entry.state] = entry.tensor.dtype
    states |= {(name, "buffer"): value for name in script.unset_buffers if (value := found.value(name)) is not None}
    steps = _add_optimizer(made, states, found, owner, own)
    by_name: dict[str, tuple[str, ...]] = {}
    for name, state in (key for key in states if key[1] not in MODEL_STATES):
        by_name[name] = (*by_name.get(name, ()), state)
    meta = _metadata(checkpoint, found, own, script, made.report)
    renamed = {key: replace(tensor, name=key[0], state=key[1]) for key, tensor in states.items()}
    made.checkpoint = replace(found.checkpoint, states=renamed, aliases={}, groups=(), steps=steps, copies={})
    made.old = Old(where, {0: meta}, {}, by_name, "F32")
    if made.kept:
        made.report.notes.append("frozen weights and buffers that the checkpoint lacks keep the script's values")
    made.report.lost += [f"tensors that the script's model lacks ({some(found.unused)})"] * bool(found.unused)
    made.report.notes += [*strange(checkpoint), *(note for note in notes_of(found.checkpoint) if "order" in note)]
    return made


def _own_value(entry: Entry, where: str, script: ScriptSetup) -> torch.Tensor:
    value = entry.tensor if entry.state == "buffer" else script.initial_weight(entry) if entry.frozen else None
    if value is None:
        raise ConfigError(
            f"{where} is missing weight {entry.name}; it comes from a different model, or names its tensors "
            "differently: rename them with `holdfast ckpt convert --layout`"
        )
    return value


def _add_optimizer(
    made: Restorable,
    states: dict[tuple[str, str], TensorState],
    found: Matched,
    owner: StateOwner,
    own: SnapshotMetadata,
) -> dict[str, int | float]:
    """Add the master weights and the optimizer state of the trained parameters to `states`. Returns their steps."""
    needed: dict[str, set[str]] = {}
    for entry in owner.future_entries():
        needed.setdefault(entry.name, set()).add(entry.state)
    steps, has_masters, lacking = {}, own["origin"].get("master_weights", False), []
    trained = [name for group in own.get("groups", ()) for name in group["names"] if (name, "weight") in states]
    is_stateless = own["origin"]["optimizer"] == "torch.optim.sgd.SGD" and not any(g["momentum"] for g in own["groups"])
    for name in trained:
        dtype, value = made.dtypes[name, "weight"], states[name, "weight"]
        if dtype in _LOW_PRECISION and has_masters:
            states[name, MASTER] = value
            made.dtypes[name, MASTER] = dtype = torch.float32
        elif TORCH[value.dtype].itemsize > dtype.itemsize:
            made.report.lost.append(
                f"the precision of its {value.dtype} weights, as the script trains in {DTYPES[dtype]}"
            )
        saved, step = found.optimizer_state(name)
        wanted = needed.get(name, set()) - {MASTER}
        if not saved:
            lacking += [name] * bool(wanted)
            continue
        if (wanted or is_stateless) and wanted - {"step"} != saved.keys():
            kinds = (", ".join(sorted(keys)) or "none" for keys in (saved, wanted - {"step"}))
            raise ConfigError("{} has the optimizer state {}, but the script's keeps {}".format(made.old.where, *kinds))
        for state, tensor in saved.items():
            states[name, state] = tensor
            if tensor.shape == value.shape and TORCH[tensor.dtype].is_floating_point and wanted:
                made.dtypes[name, state] = dtype
        if "step" in wanted or (step is not None and not wanted):
            steps[name] = step_of(found.checkpoint) if step is None else step
    if lacking and found.has_optimizer:
        made.report.lost.append(f"the optimizer state of {some(lacking)}")
    elif trained and not found.has_optimizer and needed:
        made.report.lost.append(f"the optimizer state, {found.why_no_optimizer}")
    return steps


def _metadata(
    checkpoint: Checkpoint, found: Matched, own: SnapshotMetadata, script: ScriptSetup, report: ResumeReport
) -> SnapshotMetadata:
    """Return the owner's own metadata, moved to the checkpoint's step."""
    progress = SavedProgress(step_of(checkpoint), samples_of(checkpoint), epoch_steps_of(checkpoint))
    meta, settings = own.copy(), script.settings
    meta["step"], meta["report"], meta["scalars"] = progress.step, None, {}
    meta["user"] = {
        name: after(progress) if (after := getattr(script.objects.get(name), "state_after", None)) else state
        for name, state in own["user"].items()
    }
    meta["user"] |= copy.deepcopy({name: meta["user"][name] for name in settings.schedulers.keys() & meta["user"]})
    states = dict(meta["user"])
    if "scheduler" in own:
        states[SCHEDULER] = meta["scheduler"] = copy.deepcopy(own["scheduler"])
    groups = [{**group, **first} for group, first in zip(own.get("groups", ()), settings.groups, strict=False)]
    follows_metric = _add_schedules(checkpoint, states, groups, script, report)
    for number, group in enumerate(groups):
        where = f" of group {number}" * (len(groups) > 1)
        for saved in found.groups_of(group["names"]):
            _compare_group(where, settings_in(saved), group, report, keeps_rate=follows_metric)
    if "groups" in own:
        meta["groups"] = groups
    if "data" in own:
        per_step = own["origin"]["microbatch_size"] * own["origin"]["microbatches"]
        per_step = progress.step_samples((own["data"] or {}).get("length", 0), per_step)
        meta["data"] = {"samples": progress.samples or progress.step * per_step, "foreign": True}
        if "stream" in (own["data"] or {}):
            report.lost.append("the position of a data stream, unless it is a DataLoader's sampler")
    counting = {name for name, one in script.objects.items() if hasattr(one, "state_after")}
    others = [name for name in settings.values if name not in {*counting, *settings.schedulers}]
    report.lost += ["the random generators", *(f"the state of {name}" for name in others)]
    report.lost += ["the loss scale"] * (own["scaler"].get("scale", 1.0) != 1.0)
    report.lost += [f"the extra state of {some(own['extra'])}"] if own["extra"] else []
    if progress.step:
        size = f"of 1/{progress.epoch_steps} epoch" if progress.epoch_steps else "of the script's size"
        known = f"{progress.samples} samples" if progress.samples else f"{progress.step} steps {size}"
        report.notes.append(f"the data resumes after {known}, in the script's own order")
    return meta


def _add_schedules(
    checkpoint: Checkpoint,
    states: Mapping[str, Any],
    groups: list[dict[str, Any]],
    script: ScriptSetup,
    report: ResumeReport,
) -> bool:
    """Move the script's schedulers to the checkpoint's position. Returns whether one of them follows a metric."""
    saved, settings = schedulers_of(checkpoint), script.settings
    positions, follows_metric = {}, False
    for number, name in enumerate(settings.schedulers):
        theirs = saved[number] if number < len(saved) else {}
        if settings.follows_metric(name):
            follows_metric = True
            kept = {
                key: theirs[key] for key in ("best", "num_bad_epochs", "cooldown_counter", "last_epoch") & theirs.keys()
            }
            scheduler_part(states[name]).update(kept)
            report.lost += [] if "best" in kept else [f"the state of {name}"]
            continue
        positions[name] = step_of(checkpoint) if (position := position_of(theirs)) is None else position
        ours = {key: one for key, one in settings.values[name].items() if not key.rpartition(".")[2].startswith("_")}
        for key, value in settings_in(theirs).items():
            if key in ours and not key.endswith(("last_epoch", "last_batch_iteration", "T_cur", "T_i")):
                report.differs(f"{key} of {name}", value, ours[key])
        if not theirs and positions[name]:
            report.notes.append(f"the checkpoint has no state for {name}, which was advanced by one step for each step")
    if positions:
        reschedule(states, groups, settings, positions)
    if groups and len(saved) > len(settings.schedulers):
        report.lost.append("a learning rate scheduler that the script does not have")
    return follows_metric


def _compare_group(
    where: str, saved: Mapping[str, Any], group: dict[str, Any], report: ResumeReport, *, keeps_rate: bool
) -> None:
    """Report how a saved group differs from the script's, and give that the values that belong to the checkpoint."""
    for key, ours in settings_in(group).items():
        if key not in saved or key in (*_IMPLEMENTATION, TENSORS) or _is_close(saved[key], ours):
            continue
        carried = (key not in _OF_SCRIPT or (keeps_rate and key == "lr")) and isinstance(group[key], (int, float))
        report.differs(f"the optimizer's {key}{where}", saved[key], ours, applies="checkpoint" if carried else "script")
        if carried:
            group[key] = saved[key]


def _is_close(one: Any, other: Any) -> bool:
    """Two implementations of one schedule round differently."""
    both_numbers = isinstance(one, float) and isinstance(other, float)
    return bool(abs(one - other) <= 1e-6 * abs(one) if both_numbers else one == other)
