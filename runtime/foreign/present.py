"""Presents the checkpoint of another framework to disk.py as if the resuming rank had written it.

    weights, optimizer state   renamed to the owner's tensors, and converted to its dtypes when read
    other objects              the saved dictionaries that have their keys
    optimizer settings         the script's; its schedulers are run up to the checkpoint's position
    step, data position        from the checkpoint's counters (ckpt/formats/resuming.py)
    everything else            stays as the script has set it up, and is reported

A checkpoint of a Trainer counts as foreign to a protect() script, and the reverse. Invariants: no trained weight keeps
its initial value unless the user says so, and each tensor on either side is matched or reported.
"""

import copy
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final

import torch

from holdfast.ckpt.formats.builder import CLIENT
from holdfast.ckpt.formats.resuming import epoch_steps_of, recorded_step, samples_of, schedulers_of
from holdfast.ckpt.formats.saved_values import number_in
from holdfast.ckpt.formats.torch_files.optimizer import GUESSED
from holdfast.ckpt.memory.history import expanded
from holdfast.ckpt.scheduler_state import position_of
from holdfast.ckpt.snapshot_metadata import MASTER, SnapshotMetadata, is_from_trainer
from holdfast.ckpt.step_evidence import SavedStep, epoch_conflict
from holdfast.ckpt.universal.accounting import framework_of, is_of_job, some, strange
from holdfast.ckpt.universal.declared_ties import with_declared_ties
from holdfast.ckpt.universal.dtype_conversion import FLOATS
from holdfast.ckpt.universal.model import Checkpoint, TensorState
from holdfast.ckpt.universal.model_names import under_model_names
from holdfast.ckpt.universal.read import Reader
from holdfast.proto.errors import ConfigError

from ..base.recovery.remap import Old
from ..base.recovery.restorable import Assumptions, FirstValues, Restorable, SavedProgress
from ..base.recovery.settings import ResumeReport, reschedule
from ..base.state.owner import MODEL_STATES, Entry, StateOwner
from ..base.state.script import MODEL, SCHEDULER, ScriptSetup, scheduler_part, settings_in
from ..base.state.tensor_views import DTYPES, STORED, arena_entry
from .choice import NONE, Chooser
from .groups import RATE, RATE_CHOICES, Rate, compare_groups
from .names import Matched, match, module_of, value_of
from .objects import SavedObjects, match_objects, saved_generator
from .optimizers import SavedOptimizers, match_optimizers
from .pretrained import Converted, ConvertingReader, convert

_LOW_PRECISION: Final = (torch.bfloat16, torch.float16)


@dataclass(slots=True)
class Presented(Restorable):
    """A foreign checkpoint, some of whose tensors may have to be computed."""

    converted: Converted | None = None
    computed: dict[tuple[str, str], str] = field(default_factory=dict)
    """The tensors that have to be computed, with their names in `converted`."""

    def reader(self) -> Reader:
        """Open the checkpoint."""
        if self.converted and self.computed:
            return ConvertingReader(self.checkpoint, self.converted, self.computed)
        return Restorable.reader(self)


def present(
    checkpoint: Checkpoint,
    step: SavedStep,
    owner: StateOwner,
    script: ScriptSetup,
    chooser: Chooser,
    first: FirstValues,
) -> Restorable:
    """Describe `checkpoint` as the state of `owner`. Raises a one-line ConfigError if that is not possible."""
    own = expanded(owner.metadata())
    where = chooser.where
    schedulers = list(script.settings.schedulers)
    others = [name for name in script.settings.values if not hasattr(script.objects.get(name), "state_after")]
    others = [name for name in others if name not in schedulers]
    chooser.check_names([*(script.modules or [MODEL]), *script.optimizers, *schedulers, *others, RATE])
    if chooser.given.get(RATE, "saved") not in RATE_CHOICES and RATE not in script.objects:
        raise ConfigError(f"--resume-map takes {RATE}=saved or {RATE}=script: set another learning rate in the script")
    entries = [entry for entry in owner.entries() if entry.state in MODEL_STATES]
    named = under_model_names(checkpoint, hooks=False, compiled=False)
    converted = convert(with_declared_ties(named), script.modules.values(), where)
    found = match(converted.checkpoint, entries, own, script, chooser)
    assumed = Assumptions(step, schedulers)
    made = Presented(found.checkpoint, Old(where, {}, {}, {}), assumed=assumed, converted=converted)
    states = _weights(made, found, entries, script, chooser)
    optimizers = match_optimizers(found, own, script, chooser)
    steps = _add_optimizer(made, states, optimizers, owner, step.step)
    objects = match_objects(checkpoint, {name: own["user"].get(name) for name in others}, found.keys, chooser)
    is_alone = own["origin"]["world_size"] == 1 and not is_from_trainer(own["origin"]) and not is_of_job(checkpoint)
    with torch.random.fork_rng(devices=[]):
        if generator := saved_generator(checkpoint) if is_alone else None:
            objects.tensors.add(generator[0])
            torch.set_rng_state(generator[1])
        made.report.lost.append("the random generators" + " other than torch's on the CPU" * bool(generator))
        meta = _metadata(checkpoint, step, expanded(owner.metadata()), script, made.report)
    if step.step and not is_from_trainer(own["origin"]):
        for name in (meta["user"].keys() & others) - {*objects.states, *script.implicit}:
            meta["user"][name] = first.state(name, meta["user"][name])
        for key, tensor in made.kept.items():  # A frozen base model is too large to copy.
            if key[1] == "buffer" or chooser.given.get(module_of(key[0], script)) == NONE:
                made.kept[key] = first.tensor(key, tensor)
    meta["user"] |= objects.states
    meta["scalars"] = {name: state.numbers for name, state in optimizers.states.items() if state.numbers}
    rate = _add_schedules(checkpoint, meta, script, chooser, assumed, made.report)
    if any(hasattr(script.objects[name], "optimizer") for name in objects.states):  # Its own scheduler.
        rate = Rate.SAVED
    assumed.rates = compare_groups(meta, optimizers, RATE_CHOICES.get(chooser.given.get(RATE, ""), rate), made.report)
    made.report.lost += [f"the state of {name}" for name in others if name not in objects.states]
    _account(made, found, optimizers, objects, script, chooser)
    by_name: dict[str, tuple[str, ...]] = {}
    for name, state in (key for key in states if key[1] not in MODEL_STATES):
        by_name[name] = (*by_name.get(name, ()), state)
    made.computed = {key: t.name for key, t in states.items() if t.name in converted.computed and not t.slabs}
    renamed = {key: replace(tensor, name=key[0], state=key[1]) for key, tensor in states.items()}
    made.checkpoint = replace(found.checkpoint, states=renamed, aliases={}, groups=(), steps=steps, copies={})
    made.old = Old(where, {0: meta}, {}, by_name, "F32")
    return made


def _weights(
    made: Presented, found: Matched, entries: list[Entry], script: ScriptSetup, chooser: Chooser
) -> dict[tuple[str, str], TensorState]:
    """Return the saved weights and buffers by the owner's keys. The others keep the script's values, if they may."""
    where = chooser.where
    states = {(name, "buffer"): value for name in script.unset_buffers if (value := found.value(name))}
    scaled = {name.rpartition(".")[0] for name in found.unused}
    for entry in entries:
        if (value := found.value(entry.name)) is None:
            made.kept[entry.name, entry.state] = _own_value(entry, script, chooser)
            continue
        is_narrow = entry.state == "weight" and value.dtype not in FLOATS and DTYPES[entry.tensor.dtype] in FLOATS
        if is_narrow and (value.name.rpartition(".")[0] in scaled or not STORED[value.dtype].is_floating_point):
            raise ConfigError(f"{where} has {value.name} quantized to {value.dtype}: dequantize it with its library")
        if value.shape != (shape := arena_entry(entry).shape) and (entry.state == "weight" or entry.whole):
            raise ConfigError(
                f"{where} has {value.name} as {list(value.shape)}, but the script has it as {list(shape)}"
            )
        states[entry.name, entry.state] = value
        made.dtypes[entry.name, entry.state] = entry.tensor.dtype
    return states


def _own_value(entry: Entry, script: ScriptSetup, chooser: Chooser) -> torch.Tensor:
    if entry.state == "buffer":
        return entry.tensor
    module = module_of(entry.name, script)
    value = script.initial_weight(entry) if entry.frozen or chooser.given.get(module) == NONE else None
    if value is None:
        omit = f", or keep the script's values with --resume-map {module}={NONE}" * (len(script.modules) > 1)
        raise ConfigError(
            f"{chooser.where} is missing weight {entry.name}; it comes from a different model, or names its tensors "
            f"differently: rename them with `holdfast ckpt convert --layout`{omit}"
        )
    return value


def _account(
    made: Presented,
    found: Matched,
    optimizers: SavedOptimizers,
    objects: SavedObjects,
    script: ScriptSetup,
    chooser: Chooser,
) -> None:
    """Report the tensors that only one side has. Raises ConfigError if both have some that may belong together."""
    report = made.report
    used = optimizers.tensors | objects.tensors
    if framework_of(found.checkpoint):  # Its own values, such as the scores of callbacks, include single numbers.
        used |= {t.name for t in found.checkpoint.states.values() if t.role == "opaque" and not t.shape}
    counter = made.assumed.step.key if made.assumed else ""
    unused = [name for name in found.unused if name not in used and name.removeprefix(CLIENT) != counter]
    by_shape = {value.shape: name for name in unused if (value := value_of(found.checkpoint, name))}
    for (name, _), tensor in made.kept.items():
        module = module_of(name, script)
        if tensor.numel() > 1 and (other := by_shape.get(tuple(tensor.shape))) and module not in chooser.given:
            problem = (
                f"lacks {name}, but has the unused {other.removeprefix(CLIENT)} of the same shape. Rename it with "
                "`holdfast ckpt convert --layout`, or confirm that they are unrelated"
            )
            raise chooser.refusal(problem, {module: [found.keys[module]] if module in found.keys else []})
    if made.kept:
        names = some(name for name, _ in made.kept)
        report.notes.append(f"weights and buffers that the checkpoint lacks keep the script's values ({names})")
    if unused:
        report.lost.append(f"tensors that the script's model lacks ({some(n.removeprefix(CLIENT) for n in unused)})")
    report.lost += [f"the optimizer {key!r}" for key in optimizers.unused]
    if len(found.keys) > 1 or len(optimizers.keys) > 1 or objects.keys:
        keys = {**found.keys, **optimizers.keys, **objects.keys}
        report.notes.append("loaded " + ", ".join(f"{name} from {key!r}" for name, key in keys.items()))
    report.notes += [*strange(found.checkpoint), *[GUESSED] * optimizers.by_model_order]


def _add_optimizer(
    made: Presented,
    states: dict[tuple[str, str], TensorState],
    found: SavedOptimizers,
    owner: StateOwner,
    step: int,
) -> dict[str, int | float]:
    """Add the master weights and the optimizer state of the trained parameters to `states`. Returns their steps."""
    own = expanded(owner.metadata())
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
        elif STORED[value.dtype].itemsize > dtype.itemsize:
            made.report.lost.append(
                f"the precision of its {value.dtype} weights, as the script trains in {DTYPES[dtype]}"
            )
        tensors = found.states[name].tensors if name in found.states else {}
        saved = {key: tensor for key, tensor in tensors.items() if key != "step"}
        wanted = needed.get(name, set()) - {MASTER}
        if not saved:
            lacking += [name] * bool(wanted)
            continue
        if (wanted or is_stateless) and wanted - {"step"} != saved.keys():
            kinds = (", ".join(sorted(keys)) or "none" for keys in (saved, wanted - {"step"}))
            raise ConfigError("{} has the optimizer state {}, but the script's keeps {}".format(made.old.where, *kinds))
        for state, tensor in saved.items():
            states[name, state] = tensor
            if tensor.shape == value.shape and STORED[tensor.dtype].is_floating_point and wanted:
                made.dtypes[name, state] = dtype
        count = found.states[name].step
        if "step" in wanted or (count is not None and not wanted):
            steps[name] = step if count is None else count
    if lacking and (found.unused or any(tensor.role == "optim" for tensor in made.checkpoint.states.values())):
        made.report.lost.append(f"the optimizer state of {some(lacking)}")
    elif lacking:
        which = f" of {some(lacking)}" * bool(found.states)
        made.report.lost.append(f"the optimizer state{which}, which it does not have")
    return steps


def _metadata(
    checkpoint: Checkpoint, saved: SavedStep, own: SnapshotMetadata, script: ScriptSetup, report: ResumeReport
) -> SnapshotMetadata:
    """Return the owner's own metadata, moved to the checkpoint's step."""
    progress = SavedProgress(saved.step, None, None)
    if saved.step == recorded_step(checkpoint):
        progress = SavedProgress(saved.step, samples_of(checkpoint), epoch_steps_of(checkpoint))
    meta, settings = own.copy(), script.settings
    meta["step"], meta["report"], meta["scalars"] = progress.step, None, {}
    meta["user"] = {
        name: after(progress) if (after := getattr(script.objects.get(name), "state_after", None)) else state
        for name, state in own["user"].items()
    }
    meta["user"] |= copy.deepcopy({name: meta["user"][name] for name in settings.schedulers.keys() & meta["user"]})
    if "scheduler" in own:
        meta["scheduler"] = copy.deepcopy(own["scheduler"])
    if "groups" in own:
        meta["groups"] = [{**group, **first} for group, first in zip(own["groups"], settings.groups, strict=False)]
    if "data" in own:
        per_step = own["origin"]["microbatch_size"] * own["origin"]["microbatches"]
        length = (own["data"] or {}).get("length", 0)
        per_step = progress.step_samples(length, per_step)
        if epoch_conflict(saved, -(-length // per_step)) and (conflict := epoch_conflict(saved, length // per_step)):
            raise ConfigError(conflict)
        meta["data"] = {"samples": progress.samples or progress.step * per_step, "foreign": True}
        if "stream" in (own["data"] or {}):
            report.lost.append("the position of a data stream, unless it is a DataLoader's sampler")
    report.lost += ["the loss scale"] * (own["scaler"].get("scale", 1.0) != 1.0)
    report.lost += [f"the extra state of {some(own['extra'])}"] if own["extra"] else []
    if progress.step:
        size = f"of 1/{progress.epoch_steps} epoch" if progress.epoch_steps else "of the script's size"
        known = f"{progress.samples} samples" if progress.samples else f"{progress.step} steps {size}"
        report.notes.append(f"the data resumes after {known}, in the script's own order")
    return meta


def _saved_schedulers(checkpoint: Checkpoint, script: ScriptSetup, chooser: Chooser) -> dict[str, dict[str, Any]]:
    """Return the saved state for each of the script's schedulers that has one. Raises ConfigError."""
    saved = schedulers_of(checkpoint)
    ours = script.settings.states
    stated = {name: {"last_epoch": int(at)} for name, at in chooser.given.items() if name in ours and at.isdecimal()}
    names = [name for name in ours if name not in stated]
    alike = {name: [key for key in saved if saved[key].keys() == ours[name].keys()] for name in names}
    progress = {(position_of(state), repr(state.get("best"))) for state in saved.values()}
    is_list = framework_of(checkpoint) or is_of_job(checkpoint) or all(k.rpartition(".")[2].isdigit() for k in saved)
    in_order = {name: [key] for name, key in zip(names, saved, strict=False) if is_list or len(progress) == 1}
    fitting = {name: list(saved) for name in names}
    if len(saved) < len(names):
        evidence = in_order if is_list else alike
        fitting |= {name: [] for name in names if not evidence.get(name) and name not in chooser.given}
    return stated | {name: saved[key] for name, key in chooser.assign(fitting, alike, in_order).items()}


def _add_schedules(
    checkpoint: Checkpoint,
    meta: SnapshotMetadata,
    script: ScriptSetup,
    chooser: Chooser,
    assumed: Assumptions,
    report: ResumeReport,
) -> Rate:
    """Move the script's schedulers to the checkpoint's position. Returns what they show about the learning rate."""
    saved = _saved_schedulers(checkpoint, script, chooser)
    settings = script.settings
    states = {**meta["user"], SCHEDULER: meta.get("scheduler")}
    groups = meta.get("groups", [])
    positions = {}
    differences = len(report.differences)
    for name in settings.schedulers:
        theirs = saved.get(name, {})
        if settings.follows_metric(name) or chooser.given.get(name) == NONE:
            keys = ("best", "num_bad_epochs", "cooldown_counter", "last_epoch") & theirs.keys()
            scheduler_part(states[name]).update(copy.deepcopy(settings.states[name]))
            scheduler_part(states[name]).update({key: number_in(checkpoint, theirs[key]) for key in keys})
            report.lost += [] if "best" in keys else [f"the state of {name}"]
            continue
        positions[name] = assumed.step.step if (position := position_of(theirs)) is None else position
        ours = {key: one for key, one in settings.values[name].items() if not key.rpartition(".")[2].startswith("_")}
        for key, value in settings_in(theirs).items():
            if key in ours and not key.endswith(("last_epoch", "last_batch_iteration", "T_cur", "T_i")):
                report.differs(f"{key} of {name}", value, ours[key])
        if not theirs and positions[name]:
            assumed.per_step.append(name)
            report.notes.append(f"the checkpoint has no state for {name}, which was advanced by one step for each step")
    if positions:
        reschedule(states, groups, settings, positions)
    if groups and len(schedulers_of(checkpoint)) > len(settings.schedulers):
        report.lost.append("a learning rate scheduler that the script does not have")
    if len(positions) < len(settings.schedulers):
        return Rate.SAVED
    if not positions:
        return Rate.OTHER_SCHEDULE if schedulers_of(checkpoint) else Rate.UNSCHEDULED
    is_same = all(_is_comparable(saved.get(name, {}), settings.states[name]) for name in positions)
    return Rate.SAME_SCHEDULE if is_same and len(report.differences) == differences else Rate.OTHER_SCHEDULE


def _is_comparable(saved: Mapping[str, Any], ours: Mapping[str, Any]) -> bool:
    """Whether equal settings in two schedulers' states mean equal schedules. A function is not saved."""
    has_function = any("lr_lambdas" in state for state in (ours, *ours.get("_schedulers", ())))
    return not has_function and all(key in saved for key in ours if not key.startswith("_"))
