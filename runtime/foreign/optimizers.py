"""Finds the optimizer state of a script's parameters in the checkpoint of another framework.

Recorded names come first. Numbered states go to the parameters at the same positions of the script's optimizer, as in
load_state_dict(). A Trainer's rank has only a part of the optimizer, so there the model's order takes its place.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from holdfast.ckpt.formats.frameworks.parameter_names import FULL_SIZE
from holdfast.ckpt.formats.frameworks.parameter_order import by_position, infer_owners
from holdfast.ckpt.formats.saved_values import key_of, number_in, saved_dictionaries, tensor_in
from holdfast.ckpt.formats.torch_files.objects import from_json
from holdfast.ckpt.formats.torch_files.optimizer import is_optimizer_state, is_trainable
from holdfast.ckpt.snapshot_metadata import MASTER, SnapshotMetadata, is_from_trainer
from holdfast.ckpt.universal.accounting import UNAVERAGED, framework_parts, is_unnamed
from holdfast.ckpt.universal.model import Checkpoint, TensorState

from ..base.state.script import ScriptSetup
from .choice import NONE, Chooser
from .names import Matched, value_of


@dataclass(slots=True)
class ParameterState:
    """What an optimizer has saved about one parameter."""

    name: str = ""
    """The parameter according to the format's reader, if it has found one."""
    tensors: dict[str, TensorState] = field(default_factory=dict)
    step: float | None = None
    numbers: dict[str, Any] = field(default_factory=dict)
    hyper: Mapping[str, Any] = field(default_factory=dict)


_Groups = list[list[ParameterState]]


@dataclass(slots=True)
class SavedOptimizers:
    """The optimizer state of a checkpoint."""

    states: dict[str, ParameterState] = field(default_factory=dict)
    """By the owner's parameter names."""
    keys: dict[str, str] = field(default_factory=dict)
    """The checkpoint's key for each of the script's optimizers that was matched by position."""
    unused: list[str] = field(default_factory=list)
    by_model_order: bool = False
    tensors: set[str] = field(default_factory=set)
    """The names of the tensors of all saved optimizers."""


def match_optimizers(found: Matched, own: SnapshotMetadata, script: ScriptSetup, chooser: Chooser) -> SavedOptimizers:
    """Match the saved optimizers to the script's. Raises ConfigError if that is ambiguous, or if none fits."""
    named, saved = _saved(found.checkpoint)
    is_guessed = found.checkpoint.completeness.get("optimizer") == "remapped"
    ours = _own_groups(own, script)
    unnamed = {key: groups for key, groups in saved.items() if not any(state.name for state in _flat(groups))}
    is_copy = UNAVERAGED in found.keys.values()  # The reader has named the states after the average.
    result = SavedOptimizers()
    result.tensors = {t.name for groups in unnamed.values() for state in _flat(groups) for t in state.tensors.values()}
    fitting: dict[str, dict[str, dict[str, ParameterState]]] = {}
    for label, groups in ours.items():
        by_name = {name: named[found.names[name]] for name in _flat(groups) if found.names.get(name) in named}
        if by_name and not is_guessed and label not in chooser.given:
            result.states |= by_name
            continue
        offered = saved if is_guessed or label in chooser.given or is_copy else unnamed
        fits = {} if is_from_trainer(own["origin"]) else _by_position(found, groups, offered)
        if not fits and chooser.given.get(label) != NONE:
            offered = offered if label in chooser.given or not by_name else {}
            fits = {key: states for key in offered if (states := _by_order(found, offered[key], script))}
            fits = {key: states for key, states in fits.items() if not states.keys().isdisjoint(_flat(groups))}
            result.by_model_order |= bool(fits or by_name)
            result.states |= {} if fits else by_name
        fitting[label] = fits
    is_list = framework_parts(found.checkpoint, "optimizers") or all(key.rpartition(".")[2].isdigit() for key in saved)
    in_order = {label: [key] for label, key in zip(ours, saved, strict=False) if is_list and label in fitting}
    result.keys = chooser.assign({label: list(fits) for label, fits in fitting.items()}, in_order)
    for label, key in result.keys.items():
        result.states |= fitting[label][key]
    left = [key for key in unnamed if key not in result.keys.values()]
    result.unused = [key for key in left if any(state.tensors for state in _flat(saved[key]))]
    for label, groups in ours.items():
        if result.unused and any(groups) and label not in chooser.given and not result.states.keys() & _flat(groups):
            sizes = "; ".join(f"{key} has groups of {[*map(len, saved[key])]} parameters" for key in result.unused)
            problem = f"has optimizer state without names that does not fit the groups of {label} ({sizes})"
            raise chooser.refusal(f"{problem}. Create the same groups, or drop that state", {label: []})
    return result


def _flat(groups: Sequence[Sequence[Any]]) -> list[Any]:
    return [member for group in groups for member in group]


def _own_groups(own: SnapshotMetadata, script: ScriptSetup) -> dict[str, list[list[str]]]:
    """Return the parameter names in each group of each of the script's optimizers."""
    groups = [list(group["names"]) for group in own.get("groups", ())]
    found = {}
    for label, count in script.optimizers.items():
        found[label] = groups[: count or None]
        groups = groups[count:]
    return found


def _saved(checkpoint: Checkpoint) -> tuple[dict[str, ParameterState], dict[str, _Groups]]:
    """Return the states by the names that the reader has found, and the groups of each saved optimizer."""
    dictionaries = saved_dictionaries(checkpoint)
    main = key_of(checkpoint, "optimizer") or "optimizer"
    states: dict[str, ParameterState] = {}

    def state_of(name: str) -> ParameterState:
        numbers = _numbers(dictionaries.get(f"{main}.state.{name}", {}))
        is_known = not is_unnamed(name) and value_of(checkpoint, name) is not None
        return states.setdefault(name, ParameterState(name * is_known, {}, checkpoint.steps.get(name), numbers))

    def group_of(hyper: Mapping[str, Any], names: Sequence[str]) -> list[ParameterState]:
        hyper = _with_numbers(checkpoint, from_json(dict(hyper)))
        for name in names:
            state_of(name).hyper = hyper
        return [states[name] for name in names]

    for (name, key), tensor in checkpoint.states.items():
        if tensor.role == "optim" and key not in (MASTER, "step"):
            state_of(name).tensors[key] = tensor
    groups = [group_of(group.hyper, group.params) for group in checkpoint.groups]
    saved = {main: groups} if groups else {}
    for entry in framework_parts(checkpoint, "optimizers"):
        numbered = [group_of(group["hyper"], group["params"]) for group in entry.get("numbered", ())]
        saved[entry["key"]] = numbered or [groups[at] for at in entry.get("groups", ()) if at < len(groups)]
    for key, value in dictionaries.items():
        if is_optimizer_state(value):
            saved[key] = [_group_in(checkpoint, value["state"], group) for group in value["param_groups"]]
    return {name: state for name, state in states.items() if state.name}, saved


def _group_in(checkpoint: Checkpoint, states: Mapping[Any, Any], group: Mapping[str, Any]) -> list[ParameterState]:
    """Read a group of an optimizer that is among the script's own values."""
    found = []
    hyper = _with_numbers(checkpoint, group)
    for number in group["params"]:
        state = states.get(number, states.get(str(number), {}))
        tensors = {key: tensor for key, value in state.items() if (tensor := tensor_in(checkpoint, value))}
        found.append(ParameterState("", tensors, number_in(checkpoint, state.get("step")), _numbers(state), hyper))
    return found


def _with_numbers(checkpoint: Checkpoint, hyper: Mapping[str, Any]) -> dict[str, Any]:
    """Replace tensors and numpy's scalars by their numbers."""
    return {key: value if (number := number_in(checkpoint, value)) is None else number for key, value in hyper.items()}


def _numbers(state: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in state.items() if key != "step" and isinstance(value, (int, float))}


def _by_position(
    found: Matched, ours: Sequence[Sequence[str]], saved: Mapping[str, _Groups]
) -> dict[str, dict[str, ParameterState]]:
    """Return the states that the parameters would get from each saved optimizer that has their groups and shapes."""

    def fits(name: str, state: ParameterState) -> bool:
        value = found.value(name)
        return value is None or all(t.shape == value.shape for key, t in state.tensors.items() if key in FULL_SIZE)

    alike = {key: groups for key, groups in saved.items() if [*map(len, groups)] == [*map(len, ours)]}
    paired = {key: dict(zip(_flat(ours), _flat(groups), strict=True)) for key, groups in alike.items()}
    return {key: states for key, states in paired.items() if all(fits(*pair) for pair in states.items())}


def _by_order(found: Matched, groups: _Groups, script: ScriptSetup) -> dict[str, ParameterState]:
    """Return the states of the owner's parameters, if the shapes agree with the model's order."""
    if not all(state.tensors for state in _flat(groups)):
        return {}
    shapes = [[max((t.shape for t in state.tensors.values()), key=len) for state in group] for group in groups]
    values = [value for name in found.ordered if (value := value_of(found.checkpoint, name))]
    frozen = {name for model in script.modules.values() for name, p in model.named_parameters() if not p.requires_grad}
    for omitted in (set(), frozen):
        model = {v.name: v.shape for v in values if is_trainable(v.name, v.dtype) and v.name not in omitted}
        if inferred := infer_owners(model, shapes, by_position(list(model)), by_decay=True):
            states = dict(zip(inferred[0], _flat(groups), strict=True))
            return {name: states[stored] for name, stored in found.names.items() if stored in states}
    return {}
