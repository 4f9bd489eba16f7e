"""Tests whether an optimizer updates each element independently, by running it on complete and on sharded tensors.

    example   ── one optimizer over the complete tensors ─▶ weights, state ─┐
              ── one optimizer per shard ─────────────────▶ weights, state ─┴─ identical? ▶ names of sharded states

LAMB, Adafactor and Muon use statistics of entire tensors. They pass a second trial, with one optimizer per complete
tensor, and their parameters get owners (owners.py). Optimizers that use all tensors together fail both. The
instructions for the last few elements of a tensor may also round differently (zero1_ranges.py). An optimizer's class
reveals none of this, so the trial uses its actual settings, on this machine and with its thread count. The example is
small and has odd sizes, but is large enough for torch to use several threads. The trial cannot detect behaviour that
starts only after many steps. Invariant: it does not advance the process's RNG state.
"""

from __future__ import annotations

import copy
import inspect
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

import torch
from torch import nn

from holdfast.proto.errors import ConfigError

from ...base.device import rng
from ...base.state.optimizer import is_torchs
from ...base.state.optimizer_wrappers import layers_of, state_of
from ..parameters.optimizer_views import with_parameters, without_script_hooks
from ..parameters.placeholders import ABSENT
from ..parameters.slicing import SLICING
from .zero1_ranges import Range, shard_layer

Shapes = tuple[tuple[int, ...], ...]

SHAPES: Final[Shapes] = ((257, 301), (19, 29), (5,))
"""One shape large enough for threads, one split at odd multiples of GRAIN, and one that leaves most shards empty."""
HOLDERS: Final = 3
STEPS: Final = 8
"""Where rounding differs, it affects one element in a few hundred per step, and the example has 77,000 elements."""
SHAPES_AGAIN: Final[Shapes] = SHAPES[1:]
STEPS_AGAIN: Final = 2
"""A shorter trial for a replacement process: its predecessor ran the full trial, which would delay the recovery."""
CHOICES_MAX: Final = 16
"""An attribute with more values than this, such as a name, does not get a trial for each."""
_DIFFERS: Final = "gives different results on a shard than on the complete parameter"
_COUPLED: Final = "updates a parameter differently without the other parameters"
_PLAIN: Final = (int, float, str, Enum, type(None))
_FAILURES: Final = (RuntimeError, ValueError, TypeError, LookupError, ArithmeticError, AttributeError, AssertionError)


@dataclass(frozen=True, slots=True)
class Verdict:
    """How an optimizer's work can be divided."""

    elementwise: frozenset[str]
    """The states that are divided like their parameters."""
    indivisible: frozenset[nn.Parameter]
    """The parameters that it must get in full."""


def prove(optimizer: torch.optim.Optimizer, *, again: bool = False, masters: bool = False) -> Verdict:
    """Run the trials for each kind of parameter in each group. Raises ConfigError if one fails both.

    `again` means that the optimizer has already passed on this machine. It does not change the verdict, on which all
    ranks must agree. With `masters`, the optimizer updates 16-bit parameters in float32.
    """
    elementwise: set[str] = set()
    indivisible: set[nn.Parameter] = set()
    for group in optimizer.param_groups:
        kinds: dict[tuple[Any, ...], list[nn.Parameter]] = {}
        for parameter, traits in zip(group["params"], _traits(optimizer, group["params"]), strict=True):
            dtype = torch.float32 if masters and parameter.itemsize == 2 else parameter.dtype
            kinds.setdefault((dtype, parameter.device, () if is_torchs(optimizer) else traits), []).append(parameter)
        for (dtype, *_), alike in kinds.items():
            try:
                with without_script_hooks(optimizer), rng.preserved(alike[0].device):
                    states = _judge(_Sample(optimizer, group, max(alike, key=torch.Tensor.dim), dtype), again=again)
            except _FAILURES as error:
                what = f"cannot be tested on other parameters: {' '.join(str(error).split())}"
                raise ConfigError(_line(optimizer, what)) from error
            if states is None:
                indivisible.update(alike)
            else:
                elementwise |= states
    return Verdict(frozenset(elementwise), frozenset(indivisible))


def _attributes(parameter: nn.Parameter) -> dict[str, Any]:
    """The attributes that the script has given a parameter."""
    return {name: value for name, value in vars(parameter).items() if name not in (ABSENT, SLICING)}


def _traits(optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter]) -> list[tuple[object, ...]]:
    """For each parameter, what an optimizer may choose its algorithm by."""
    marks = []
    states = state_of(optimizer)
    for parameter in parameters:
        flags = {name: value for name, value in states.get(parameter, {}).items() if isinstance(value, bool)}
        named = _attributes(parameter) | flags
        marks.append([(name, value if isinstance(value, (int, str, Enum)) else None) for name, value in named.items()])
    choices = Counter(name for name, _ in {mark for own in marks for mark in own})
    return [
        (max(parameter.dim(), 2), *((name, choices[name] <= CHOICES_MAX and value) for name, value in own))
        for parameter, own in zip(parameters, marks, strict=True)
    ]


@dataclass(frozen=True, slots=True)
class _Sample:
    """One parameter of a group, which stands for all of its kind."""

    optimizer: torch.optim.Optimizer
    group: Mapping[str, Any]
    parameter: nn.Parameter
    dtype: torch.dtype

    def drawn(self, shapes: Shapes, generator: torch.Generator) -> list[torch.Tensor]:
        """Return random tensors."""
        return [torch.randn(shape, generator=generator).to(self.parameter.device, self.dtype) for shape in shapes]

    def build(self, values: Sequence[torch.Tensor]) -> tuple[torch.optim.Optimizer, list[nn.Parameter]]:
        """Return a new optimizer and its parameters, which have the sample's attributes and flags."""
        parameters = [nn.Parameter(value.clone()) for value in values]
        for parameter in parameters:
            vars(parameter).update(_attributes(self.parameter))
        made = _like(self.optimizer, self.group, parameters)
        for name, value in state_of(self.optimizer).get(self.parameter, {}).items():
            for parameter in parameters if isinstance(value, bool) else ():
                state_of(made)[parameter][name] = value
        return made, parameters


def _judge(sample: _Sample, *, again: bool) -> frozenset[str] | None:
    """Return the element-wise states, or None if the optimizer needs complete parameters.

    torch's own optimizers have one algorithm for all sizes, so the short trial decides. The long one tests rounding.
    """
    short = is_torchs(sample.optimizer)
    try:
        states = _prove(sample, short=short)
    except (ConfigError, *_FAILURES):
        _prove_separable(sample)
        return None
    return _prove(sample, short=False) if short and not again else states


def _prove_separable(sample: _Sample) -> None:
    """Compare one optimizer with an owner for each tensor, and with a rank that owns none. Raises ConfigError."""
    generator = torch.Generator().manual_seed(1)
    shapes = ((12, 8, *[2] * sample.parameter.dim())[: sample.parameter.dim()],) * 2
    start = sample.drawn(shapes, generator)
    whole, wholes = sample.build(start)
    owners = [sample.build(start) for _ in range(len(start) + 1)]
    for number in range(STEPS):
        gradients = [tensor * _scale(sample.group, number) for tensor in sample.drawn(shapes, generator)]
        _step(whole, wholes, gradients)
        for index, (made, own) in enumerate(owners):
            with with_parameters(made, dict.fromkeys(own[:index] + own[index + 1 :])):
                _step(made, own[index : index + 1], gradients[index : index + 1])
    for index, (made, own) in enumerate(owners):
        ours = [(p.detach(), dict(state_of(made).get(p, {}))) for p in own[index : index + 1]]
        theirs = [(p.detach(), dict(state_of(whole).get(p, {}))) for p in wholes[index : index + 1]]
        if not _same(ours, theirs) or not _same_settings(whole, made):
            raise ConfigError(_line(sample.optimizer, _COUPLED))


def stand_in(
    optimizer: torch.optim.Optimizer,
    parts: Mapping[int, tuple[nn.Parameter, Range]],
    elementwise: frozenset[str] | None = None,
) -> None:
    """Replace parameters, which `parts` identifies by id, with their shards in the groups and in any existing state.

    `elementwise` names the states to shard. By default, these are the states that have the parameter's shape.
    """
    for group in optimizer.param_groups:
        for parameter in (p for p in group["params"] if id(p) in parts):
            vars(parts[id(parameter)][0]).update(_attributes(parameter))
        group["params"] = [parts[id(p)][0] if id(p) in parts else p for p in group["params"]]
    states = state_of(optimizer)
    for whole in [p for p in states if id(p) in parts]:
        part, (start, stop) = parts[id(whole)]
        kept = states.pop(whole)
        for name, value in kept.items():
            cut = (
                value.shape == whole.shape
                if elementwise is None and torch.is_tensor(value)
                else name in (elementwise or ())
            )
            kept[name] = value.reshape(-1)[start:stop].clone() if cut else value
        states[part] = kept


def _prove(sample: _Sample, *, short: bool) -> frozenset[str]:
    generator = torch.Generator().manual_seed(1)
    shapes = SHAPES_AGAIN if short else SHAPES
    if sample.parameter.dim() > 2:
        shapes += ((9, 7, *[3] * (sample.parameter.dim() - 2)),)
    start = sample.drawn(shapes, generator)
    ranges = shard_layer([tensor.numel() for tensor in start], HOLDERS)
    whole, wholes = sample.build(start)
    holders: list[tuple[torch.optim.Optimizer, list[nn.Parameter]]] = []
    for holder in range(HOLDERS):
        made, copies = sample.build(start)
        own = [nn.Parameter(p.detach().view(-1)[slice(*r[holder])]) for p, r in zip(copies, ranges, strict=True)]
        stand_in(made, {id(p): (o, r[holder]) for p, o, r in zip(copies, own, ranges, strict=True)})
        holders.append((made, own))
    for number in range(STEPS_AGAIN if short else STEPS):
        gradients = [tensor * _scale(sample.group, number) for tensor in sample.drawn(shapes, generator)]
        _step(whole, wholes, gradients)
        for holder, (made, own) in enumerate(holders):
            parts = [g.view(-1)[slice(*r[holder])] for g, r in zip(gradients, ranges, strict=True)]
            _step(made, own, parts)
    return _compare(sample.optimizer, (whole, wholes), holders)


def _scale(group: Mapping[str, Any], number: int) -> float:
    """Return a step's gradient scale. Rounding differences show best when an update is as large as the weight."""
    rate = abs(float(group.get("initial_lr", group.get("lr", 1.0))))
    return 1.0 if number % 2 else min(1.0 / max(rate, 1e-4), 1e4) * (0.03 if number % 4 else 1.0)


def _step(optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter], gradients: Sequence[Any]) -> None:
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient.clone()
    optimizer.step()


def _compare(
    optimizer: torch.optim.Optimizer,
    whole: tuple[torch.optim.Optimizer, list[nn.Parameter]],
    holders: Sequence[tuple[torch.optim.Optimizer, list[nn.Parameter]]],
) -> frozenset[str]:
    elementwise: set[str] = set()
    for index, parameter in enumerate(whole[1]):
        if not _equal(parameter.detach(), [own[index].detach() for _, own in holders]):
            raise ConfigError(_line(optimizer, _DIFFERS))
        kept = state_of(whole[0]).get(parameter, {})
        of_parts = [state_of(made).get(own[index], {}) for made, own in holders]
        if any(part.keys() != kept.keys() for part in of_parts):
            raise ConfigError(_line(optimizer, "has different state keys for a shard and a complete parameter"))
        for name, value in kept.items():
            parts = [part[name] for part in of_parts]
            if torch.is_tensor(value) and value.shape == parameter.shape:
                elementwise.add(str(name))
                same = _equal(value, parts)
            else:
                same = all(_same(value, part) for part in parts)
            if not same:
                raise ConfigError(_line(optimizer, f"{_DIFFERS}, in its {name}"))
    if not all(_same_settings(whole[0], made) for made, _ in holders):
        raise ConfigError(_line(optimizer, f"{_DIFFERS}, in the settings of its groups"))
    return frozenset(elementwise)


def _same_settings(whole: torch.optim.Optimizer, part: torch.optim.Optimizer) -> bool:
    pairs = zip(whole.param_groups, part.param_groups, strict=True)
    return all(_same(group[key], other.get(key)) for group, other in pairs for key in group if key != "params")


def _equal(whole: torch.Tensor, parts: Sequence[torch.Tensor]) -> bool:
    """Whether the concatenated `parts` are bit-identical to `whole`."""
    return _same(whole.reshape(-1), torch.cat([part.reshape(-1) for part in parts]))


def _same(first: Any, other: Any) -> bool:
    if torch.is_tensor(first) and torch.is_tensor(other):
        bits = [value.reshape(-1).contiguous().view(torch.uint8) for value in (first, other)]
        return first.shape == other.shape and first.dtype == other.dtype and torch.equal(*bits)
    if type(first) is not type(other):
        return False
    if isinstance(first, dict):
        return _same([*first.items()], [*other.items()])
    if isinstance(first, (list, tuple)):
        return len(first) == len(other) and all(map(_same, first, other))
    return bool(first == other)


def created_state(
    optimizer: torch.optim.Optimizer, group: Mapping[str, Any], parameter: nn.Parameter
) -> dict[str, Any]:
    """Return the state that an optimizer of this class and with these settings creates at once for `parameter`."""
    return dict(state_of(_like(optimizer, group, [parameter])).get(parameter, {}))


def _like(
    optimizer: torch.optim.Optimizer, group: Mapping[str, Any], parameters: list[nn.Parameter]
) -> torch.optim.Optimizer:
    """Create a new optimizer of the same class, with the settings of `group` and those in the attributes."""
    kind: Any = type(optimizer)
    settings = {key: copy.deepcopy(value) for key, value in group.items() if key not in ("params", "param_names")}
    if "initial_lr" in settings:
        settings["lr"] = settings["initial_lr"]  # a schedule may start at 0, which would hide any difference
    attributes = {name: value for name, value in vars(optimizer).items() if isinstance(value, _PLAIN)}
    taken = inspect.signature(kind).parameters
    arguments = {name: value for name, value in (attributes | settings).items() if name in taken}
    inner = next((_like(wrapped, group, parameters) for wrapped in layers_of(optimizer)[1:]), None)
    for first in [parameters] if inner is None else [inner, parameters]:
        with suppress(*_FAILURES):  # The constructor may need other arguments.
            made: torch.optim.Optimizer = kind(first, **arguments)
            made.param_groups[0].update({k: v for k, v in settings.items() if k not in taken})  # such as a mode flag
            vars(made).update({name: value for name, value in attributes.items() if name not in arguments})
            if [*map(type, layers_of(made))] == [*map(type, layers_of(optimizer))]:
                return made
    return _copied(optimizer, [{**settings, "params": parameters}], inner)


def _copied(
    optimizer: torch.optim.Optimizer, groups: list[dict[str, Any]], inner: torch.optim.Optimizer | None
) -> torch.optim.Optimizer:
    """Create an optimizer with the attributes of another but no state. It wraps `inner`, or else has these `groups`."""
    replaced: dict[int, Any] = {id(optimizer.state): defaultdict(dict), id(optimizer.param_groups): groups}
    if inner is not None:
        wrapped = layers_of(optimizer)[1]
        replaced |= {id(wrapped): inner, id(wrapped.state): inner.state, id(optimizer.param_groups): inner.param_groups}
    made = object.__new__(type(optimizer))
    vars(made).update({name: replaced.get(id(kept), kept) for name, kept in vars(optimizer).items() if name != "step"})
    return made


def _line(optimizer: torch.optim.Optimizer, what: str) -> str:
    kind = f"{type(optimizer).__module__}.{type(optimizer).__qualname__}"
    return (
        f"this job divides parameters, but {kind} (torch with {torch.get_num_threads()} threads) {what}: "
        "choose an optimizer that updates each parameter independently, or remove zero= (--zero) and tensor slices"
    )
