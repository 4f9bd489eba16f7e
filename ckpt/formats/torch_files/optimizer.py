"""Whose states the numbers of torch's optimizer.state_dict() are: told by name, else by shape, else by order.

    {"state": {0: {"exp_avg": T}}, "param_groups": [{"params": [0], "param_names": ["w"]}]}  ──▶  exp_avg of w

An optimizer that was given `model.named_parameters()` has names in its file. Without them a state is a parameter's for
sure if only one has that shape; else the order of the model's parameters is a guess, which is said (GUESSED), and
not even made for several groups. Invariants: a state that is given to a parameter has its shape, or is another thing
(a factor, a scalar); what is not understood stays as it was, among the job's values.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from ..building import Builder
from .read import Stored, number

GUESSED: Final = (
    "which optimizer state is whose is told by their order only: the file has no names "
    "(it has where the optimizer was given model.named_parameters())"
)
BUFFERS: Final = frozenset(("running_mean", "running_var", "num_batches_tracked"))
"""What torch's own layers call the buffers that look like parameters in a file."""
WRAPPERS: Final = ("_orig_mod.", "module.")
"""What torch.compile and DistributedDataParallel put into names, on one of the two sides."""
Shape = tuple[int, ...]


def is_optimizer_state(value: Any) -> bool:
    """Whether it is built like what optimizer.state_dict() gives."""
    if not isinstance(value, dict) or not isinstance(value.get("state"), dict):
        return False
    groups = value.get("param_groups")
    return isinstance(groups, list) and all(isinstance(g, dict) and isinstance(g.get("params"), list) for g in groups)


@dataclass(slots=True)
class Understood:
    """An optimizer whose states have found their parameters."""

    guessed: bool = False
    rest: dict[Any, Any] = field(default_factory=dict)
    """What is no tensor of a parameter: {"state": {name: {key: value}}}, and keys that torch's have not."""


def understand(builder: Builder, root: Path, value: Any, listed: Any = None) -> Understood | None:
    """Give the states to the parameters that `builder` has; None, and nothing is given, if they do not fit.

    `listed`: the names in each group, as our own files have them beside the optimizer.
    """
    if not is_optimizer_state(value):
        return None
    groups: list[dict[str, Any]] = value["param_groups"]
    states = {index: state for index, state in value["state"].items() if isinstance(state, dict)}
    model = {name: (dtype, shape) for (name, state), (dtype, shape, _) in builder.facts.items() if state == "weight"}
    told = owners_of(groups, states, model, builder.aliases, listed) if len(states) == len(value["state"]) else None
    if told is None:
        return None
    named, guessed = told
    found = Understood(guessed)
    give(builder, root, states, named, found)
    for at, group in enumerate(groups):
        hyper = {key: item for key, item in group.items() if key != "param_names"}
        builder.group(at, hyper, [named[index] for index in group["params"]])
    found.rest.update({key: item for key, item in value.items() if key not in ("state", "param_groups")})
    return found


def owners_of(
    groups: Sequence[Mapping[str, Any]],
    states: Mapping[Any, Mapping[Any, Any]],
    model: Mapping[str, tuple[str, Shape]],
    aliases: Mapping[str, str],
    listed: Any = None,
) -> tuple[dict[Any, str], bool] | None:
    """The parameter of each number, and whether that is a guess; None if the states do not fit the model.

    `model`: dtype and shape of each of its tensors.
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


def give(builder: Builder, root: Path, states: Mapping[Any, Any], named: Mapping[Any, str], found: Understood) -> None:
    """Add each number's tensors and step to the parameter that `named` gives it; the rest goes to `found`."""
    for index, state in states.items():
        name = named.get(index)
        odd = {}
        for key, item in state.items():
            step = number(root, item) if key == "step" else None
            if name is not None and step is not None:
                builder.step(name, step)
            elif name is not None and isinstance(item, Stored) and isinstance(key, str):
                builder.whole(name, key, item, role="optim")
            else:
                odd[key] = item
        if odd:
            found.rest.setdefault("state", {})[index if name is None else name] = odd


def _written(groups: Sequence[Mapping[str, Any]], listed: Any) -> list[str] | None:
    """Names that the file gives, in the order of the numbers; None if it gives none."""
    parts = [group.get("param_names") for group in groups]
    if not any(parts):
        parts = listed if isinstance(listed, list) else []
    if len(parts) != len(groups) or not all(isinstance(part, list) for part in parts):
        return None
    return [str(name) for part in parts for name in part or ()]


def _resolved(written: list[str], shapes: Mapping[str, Shape], aliases: Mapping[str, str]) -> list[str] | None:
    """The model's own names for those; None if some are not there, or one twice."""
    names = [aliases.get(name, name) for name in written]
    if not all(name in shapes for name in names):
        bare = {unwrapped(name): owner for name, owner in ({name: name for name in shapes} | dict(aliases)).items()}
        names = [bare.get(unwrapped(name), "") for name in written]
    return names if len(set(names)) == len(names) and all(name in shapes for name in names) else None


def unwrapped(name: str, wrappers: Sequence[str] = WRAPPERS) -> str:
    """A parameter's name without what torch.compile and others put into it."""
    for word in wrappers:
        name = name.replace(word, "")
    return name


def matched(trained: Mapping[str, Shape], wanted: Sequence[Shape | None], groups: int) -> tuple[list[str] | None, bool]:
    """A parameter for each number whose states have a shape (None: it has no states), and whether that is a guess."""
    if len(wanted) != len(trained):
        return None, False
    counts, asked = Counter(trained.values()), Counter(wanted)
    if all(shape is not None and counts[shape] == asked[shape] == 1 for shape in wanted):
        owners = {shape: name for name, shape in trained.items()}
        return [owners[shape] for shape in wanted if shape is not None], False
    in_order = all(shape in (None, own) for shape, own in zip(wanted, trained.values(), strict=True))
    # Without any states there is nothing that could be given to the wrong one.
    return (list(trained), set(asked) != {None}) if groups == 1 and in_order else (None, False)


def is_trainable(name: str, dtype: str) -> bool:
    """Whether a tensor of a state dict can be a parameter."""
    return dtype in ("BF16", "F16", "F32", "F64", "C64") and name.rpartition(".")[2] not in BUFFERS


def state_shape(states: Mapping[Any, Any], index: Any) -> Shape | None:
    """That of the number's first tensor that is no scalar; a parameter that is a scalar has scalars only."""
    tensors = [item for key, item in states.get(index, {}).items() if isinstance(item, Stored) and key != "step"]
    return next((tensor.shape for tensor in tensors if tensor.shape), tensors[0].shape if tensors else None)


def _fits(item: Any, shape: Shape, *, sure: bool) -> bool:
    """Whether it may be a state of such a parameter: its elements in another shape are somebody's flat copy.

    Anything else (a factor, quantized blocks) may be, where the file names the parameter (`sure`).
    """
    return not isinstance(item, Stored) or item.shape in ((), shape) or (sure and item.elements != math.prod(shape))
