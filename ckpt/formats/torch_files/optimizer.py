"""Matches the numbered states of optimizer.state_dict() to parameters: by name, else by shape, else by order.

    {"state": {0: {"exp_avg": T}}, "param_groups": [{"params": [0], "param_names": ["w"]}]}  ──▶  exp_avg of w

An optimizer that was given `model.named_parameters()` saves the names. Without names, a match is certain only if one
parameter has the state's shape. Otherwise the model's parameter order is used as a guess, which is reported (GUESSED)
and is never attempted for several groups.

Invariants: a state that is assigned to a parameter has its shape, or is a different kind of tensor, such as a factor or
scalar. Anything unrecognized stays unchanged among the job's own values.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from ..builder import Builder
from .read import Stored, number

GUESSED: Final = (
    "optimizer states were matched to parameters by their order only, because the file has no parameter names "
    "(pass model.named_parameters() to the optimizer to save them)"
)
BUFFERS: Final = frozenset(("running_mean", "running_var", "num_batches_tracked"))
"""The names of the buffers of torch's own layers, which look like parameters in a file."""
WRAPPERS: Final = ("_orig_mod.", "module.")
"""Name segments that torch.compile and DistributedDataParallel add to only the model's or the optimizer's names."""
Shape = tuple[int, ...]


def is_optimizer_state(value: Any) -> bool:
    """Whether the value has the structure of optimizer.state_dict()."""
    if not isinstance(value, dict) or not isinstance(value.get("state"), dict):
        return False
    groups = value.get("param_groups")
    return isinstance(groups, list) and all(isinstance(g, dict) and isinstance(g.get("params"), list) for g in groups)


@dataclass(slots=True)
class MatchedOptimizer:
    """The result of matching an optimizer's states to parameters."""

    guessed: bool = False
    rest: dict[Any, Any] = field(default_factory=dict)
    """Everything except the parameters' tensors: {"state": {name: {key: value}}}, and any non-standard keys."""


def match_optimizer(builder: Builder, root: Path, value: Any, listed: Any = None) -> MatchedOptimizer | None:
    """Assign the states to the parameters in `builder`. If they do not fit, add nothing and return None.

    `listed` is the list of names in each group, which files written by Holdfast store next to the optimizer.
    """
    if not is_optimizer_state(value):
        return None
    groups: list[dict[str, Any]] = value["param_groups"]
    states = {index: state for index, state in value["state"].items() if isinstance(state, dict)}
    model = {name: (dtype, shape) for (name, state), (dtype, shape, _) in builder.facts.items() if state == "weight"}
    match = owners_of(groups, states, model, builder.aliases, listed) if len(states) == len(value["state"]) else None
    if match is None:
        return None
    named, guessed = match
    odd = assign_states(builder, root, states, named)
    for at, group in enumerate(groups):
        hyper = {key: item for key, item in group.items() if key != "param_names"}
        builder.group(at, hyper, [named[index] for index in group["params"]])
    rest = {key: item for key, item in value.items() if key not in ("state", "param_groups")}
    return MatchedOptimizer(guessed, {"state": odd, **rest} if odd else rest)


def owners_of(
    groups: Sequence[Mapping[str, Any]],
    states: Mapping[Any, Mapping[Any, Any]],
    model: Mapping[str, tuple[str, Shape]],
    aliases: Mapping[str, str],
    listed: Any = None,
) -> tuple[dict[Any, str], bool] | None:
    """Return the parameter for each state number and whether that is a guess, or None if the states do not fit.

    `model` gives the dtype and shape of each of the model's tensors.
    """
    order = [index for group in groups for index in group["params"]]
    if len(set(map(repr, order))) != len(order):
        return None
    shapes, guessed = {name: shape for name, (_, shape) in model.items()}, False
    written = _written(groups, listed)
    if written is not None:
        names = _resolved(written, shapes, aliases)
    else:
        trained = {name: shape for name, (dtype, shape) in model.items() if is_trainable(name, dtype)}
        names, guessed = matched(trained, [state_shape(states, index) for index in order], len(groups))
    if names is None or len(names) != len(order):
        return None
    named = dict(zip(order, names, strict=True))
    pairs = [(item, shapes[named[i]]) for i, state in states.items() if i in named for item in state.values()]
    return (named, guessed) if all(_fits(item, shape, sure=written is not None) for item, shape in pairs) else None


def assign_states(builder: Builder, root: Path, states: Mapping[Any, Any], named: Mapping[Any, str]) -> dict[Any, Any]:
    """Add each numbered state's tensors and step to its parameter in `named`. Return the other entries."""
    rest = {}
    for index, state in states.items():
        name = named.get(index)
        odd = {}
        for key, item in state.items():
            step = number(root, item) if key == "step" else None
            if name is not None and step is not None:
                builder.step(name, step)
            elif name is not None and isinstance(item, Stored) and isinstance(key, str):
                builder.add_tensor(name, key, item, role="optim")
            else:
                odd[key] = item
        if odd:
            rest[index if name is None else name] = odd
    return rest


def _written(groups: Sequence[Mapping[str, Any]], listed: Any) -> list[str] | None:
    """Return the parameter names that the file records, in state order, or None if it has none."""
    parts = [group.get("param_names") for group in groups]
    if not any(parts):
        parts = listed if isinstance(listed, list) else []
    if len(parts) != len(groups) or not all(isinstance(part, list) for part in parts):
        return None
    return [str(name) for part in parts for name in part or ()]


def _resolved(written: list[str], shapes: Mapping[str, Shape], aliases: Mapping[str, str]) -> list[str] | None:
    """Map the recorded names to the model's. Return None if one is missing or occurs twice."""
    names = [aliases.get(name, name) for name in written]
    if not all(name in shapes for name in names):
        bare = {unwrapped(name): owner for name, owner in ({name: name for name in shapes} | dict(aliases)).items()}
        names = [bare.get(unwrapped(name), "") for name in written]
    return names if len(set(names)) == len(names) and all(name in shapes for name in names) else None


def unwrapped(name: str, wrappers: Sequence[str] = WRAPPERS) -> str:
    """Return a parameter's name without the segments that wrappers such as torch.compile add."""
    for word in wrappers:
        name = name.replace(word, "")
    return name


def matched(trained: Mapping[str, Shape], wanted: Sequence[Shape | None], groups: int) -> tuple[list[str] | None, bool]:
    """Match state shapes (None for no state) to parameters. Return the names, or None, and whether they are a guess."""
    if len(wanted) != len(trained):
        return None, False
    counts, asked = Counter(trained.values()), Counter(wanted)
    if all(shape is not None and counts[shape] == asked[shape] == 1 for shape in wanted):
        owners = {shape: name for name, shape in trained.items()}
        return [owners[shape] for shape in wanted if shape is not None], False
    in_order = all(shape in (None, own) for shape, own in zip(wanted, trained.values(), strict=True))
    # Without any states, none can be assigned to the wrong parameter, so that is not a guess.
    return (list(trained), set(asked) != {None}) if groups == 1 and in_order else (None, False)


def is_trainable(name: str, dtype: str) -> bool:
    """Whether a tensor of a state dict can be a parameter."""
    return dtype in ("BF16", "F16", "F32", "F64", "C64") and name.rpartition(".")[2] not in BUFFERS


def state_shape(states: Mapping[Any, Any], index: Any) -> Shape | None:
    """Return the shape of the first non-scalar tensor of a numbered state. A scalar parameter has only scalars."""
    tensors = [item for key, item in states.get(index, {}).items() if isinstance(item, Stored) and key != "step"]
    return next((tensor.shape for tensor in tensors if tensor.shape), tensors[0].shape if tensors else None)


def _fits(item: Any, shape: Shape, *, sure: bool) -> bool:
    """Whether `item` can be a state of a parameter of `shape`. A reshaped tensor of equal size is a flat copy.

    Tensors of other sizes, such as factors and quantized blocks, fit only if the file names the parameter (`sure`).
    """
    return not isinstance(item, Stored) or item.shape in ((), shape) or (sure and item.elements != math.prod(shape))
