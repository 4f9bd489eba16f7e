"""Applies --param-names: the user's list decides which parameter each optimizer state belongs to.

Invariant: the list overrides any match that a reader has inferred, and a state keeps its position in its optimizer.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from ...universal.accounting import FRAMEWORK, PICKLED_AS, UNNAMED, framework_parts, notes_of
from ...universal.errors import MappingError, UsageError
from ...universal.hyperparameters import Small, spelt
from ...universal.model import Checkpoint, ParamGroup
from ...universal.read import Reader
from ..saved_values import key_of, number_in, tensor_in
from ..torch_files.objects import from_json
from ..torch_files.optimizer import GUESSED, is_optimizer_state, unwrapped
from ..torch_files.read import plain
from ..torch_files.state_dict import UNMATCHED, main_optimizer

FULL_SIZE: Final = ("exp_avg", "exp_avg_sq", "momentum_buffer", "square_avg", "sum", "state1", "state2")
"""Optimizer states that have the shape of their parameter, unlike factored ones."""


def with_parameter_names(checkpoint: Checkpoint, names: Sequence[str]) -> Checkpoint:
    """Assign the optimizer states to the parameters `names`, which are in the optimizers' own order.

    The list covers either all parameters of the optimizers, or those that the reader could not match.

    Raises:
        UsageError: The checkpoint has no optimizer that numbers its parameters.
        MappingError: The names do not match the states or the model.
    """
    is_torch_file = checkpoint.topic("source").get("framework") == "torch"
    is_guessed = GUESSED in notes_of(checkpoint)
    if is_torch_file and not checkpoint.groups:
        checkpoint = _with_unmatched_optimizer(checkpoint)
    checkpoint, current = _with_numbered_groups(checkpoint)
    if not current or not (is_torch_file or is_guessed or framework_parts(checkpoint, "optimizers")):
        raise UsageError("--param-names has no effect: the checkpoint has no optimizer states without a parameter")
    unmatched = [name for name in current if name.startswith(UNNAMED)]
    listed = unmatched if len(names) == len(unmatched) else current
    if len(names) != len(listed):
        raise MappingError("--param-names needs one name for each parameter", given=len(names), needed=len(listed))
    owners = _owners(checkpoint, names, taken={*current} - {*listed})
    checkpoint = _reassigned(checkpoint, dict(zip(listed, owners, strict=True)))
    settled = [f"{key_of(checkpoint, 'optimizer')}: {UNMATCHED}"]
    if listed == current and is_guessed:
        settled.append(GUESSED)
        checkpoint = replace(checkpoint, completeness={**checkpoint.completeness, "optimizer": "exact"})
    notes = [note for note in notes_of(checkpoint) if "--param-names" not in note and note not in settled]
    return _with_values(checkpoint, "source", {"notes": notes})


def _with_values(checkpoint: Checkpoint, topic: str, values: Mapping[str, Any]) -> Checkpoint:
    return replace(checkpoint, metadata={**checkpoint.metadata, topic: {**checkpoint.topic(topic), **values}})


def _with_numbered_groups(checkpoint: Checkpoint) -> tuple[Checkpoint, list[str]]:
    """Add the groups of a framework's unmatched optimizers. Also return all parameters, in the optimizers' order."""
    groups = list(checkpoint.groups)
    entries = []
    for entry in framework_parts(checkpoint, "optimizers"):
        first = len(groups)
        for group in entry.get("numbered", ()):
            groups.append(ParamGroup(len(groups), group["hyper"], tuple(group["params"])))
        rest = {word: item for word, item in entry.items() if word != "numbered"}
        entries.append({"groups": list(range(first, len(groups))), **rest})
    if entries:
        checkpoint = _with_values(replace(checkpoint, groups=tuple(groups)), FRAMEWORK, {"optimizers": entries})
        groups = [groups[index] for entry in entries for index in entry["groups"] if index < len(groups)]
    return checkpoint, [name for group in groups for name in group.params]


def _with_unmatched_optimizer(checkpoint: Checkpoint) -> Checkpoint:
    """Turn the optimizer that a torch.save file has among its values into groups and states, under placeholders."""
    client = dict(checkpoint.topic("client"))
    if not (key := main_optimizer([key for key, item in client.items() if is_optimizer_state(item)])):
        return checkpoint
    rest = dict(client.pop(key))
    numbered = {index: state for index, state in rest.pop("state").items() if index != PICKLED_AS}
    states = dict(checkpoint.states)
    steps: dict[str, float] = {}
    groups: list[ParamGroup] = []

    def small(value: Any) -> Small | None:
        if (tensor := tensor_in(checkpoint, value)) is None:
            return None
        states.pop(tensor.key, None)
        with Reader(checkpoint) as reader:
            return Small(tensor.dtype, tensor.shape, bytes(reader.read(*tensor.key)))

    for group in rest.pop("param_groups"):
        hyper = {word: item for word, item in from_json(group).items() if word not in ("params", "param_names")}
        names = tuple(f"{UNNAMED}/{index}" for index in group["params"])
        groups.append(ParamGroup(len(groups), spelt(hyper, small, plain), names))
        for index, name in zip(group["params"], names, strict=True):
            state = numbered.pop(index if isinstance(index, str) else f"$key:{index!r}", {})
            if not isinstance(state, dict):
                raise MappingError("--param-names needs a dictionary as each parameter's state", optimizer=key)
            for word, item in state.items():
                if tensor := tensor_in(checkpoint, item):
                    states.pop(tensor.key, None)
                if word == "step" and (step := number_in(checkpoint, item)) is not None:
                    steps[name] = int(step) if float(step).is_integer() else step
                elif tensor:
                    states[name, word] = replace(tensor, name=name, state=word, role="optim")
                else:
                    numbered.setdefault(name, {})[word] = item
    rest |= {"state": numbered} if numbered else {}
    found = replace(
        checkpoint,
        states=states,
        groups=tuple(groups),
        steps=steps,
        metadata={**checkpoint.metadata, "client": client | ({key: rest} if rest else {})},
        completeness={**checkpoint.completeness, "optimizer": "exact"},
    )
    return _with_values(found, "source", {"keys": {**found.topic("source").get("keys", {}), "optimizer": key}})


def _owners(checkpoint: Checkpoint, names: Sequence[str], *, taken: set[str]) -> list[str]:
    """Return the checkpoint's name for each of the user's."""
    weights = {name: name for name, state in checkpoint.states if state == "weight"}
    known = {unwrapped(name): owner for name, owner in (weights | dict(checkpoint.aliases)).items()}
    owners = []
    for name in names:
        owner = known.get(unwrapped(name)) or known.get(unwrapped(name, ("modules_to_save.", "default.")))
        if owner is None or owner in taken:
            raise MappingError("--param-names lists a parameter twice, or one that the model lacks", name=name)
        taken.add(owner)
        owners.append(owner)
    return owners


def _reassigned(checkpoint: Checkpoint, owners: Mapping[str, str]) -> Checkpoint:
    """Move the optimizer's states, steps and group memberships to their `owners`."""
    states = {}
    for (name, state), tensor in checkpoint.states.items():
        owner = owners.get(name, name) if tensor.role == "optim" else name
        if owner != name and state in FULL_SIZE and tensor.shape != checkpoint.tensor(owner, "weight").shape:
            raise MappingError("--param-names assigns a state to a parameter of another shape", name=owner, state=state)
        states[owner, state] = replace(tensor, name=owner)
    key = key_of(checkpoint, "optimizer")
    match checkpoint.topic("client").get(key):
        case {"state": dict(values), **rest}:  # those of a torch.save file that are not tensors
            moved = {owners.get(name, name): value for name, value in values.items()}
            checkpoint = _with_values(checkpoint, "client", {key: {**rest, "state": moved}})
    return replace(
        checkpoint,
        states=states,
        groups=tuple(
            replace(group, params=tuple(owners.get(name, name) for name in group.params)) for group in checkpoint.groups
        ),
        steps={owners.get(name, name): step for name, step in checkpoint.steps.items()},
    )
