"""Tests whether an optimizer's update of a parameter depends on the other parameters.

    three tensors, of which two are watched
      ── the first has other values and gradients ──▶ the same bits?     global norms, Prodigy's step size
      ── one tensor alone ──────────────────────────▶ the same update?   a count or a position; random numbers

The first comparison keeps all shapes and random numbers, so an optimizer that batches tensors or draws noise passes it.
Both are made after each step, with small and with large gradients. trial_table.py has the examples.
"""

import random
from collections import deque
from collections.abc import Iterator
from dataclasses import replace
from enum import Enum, auto
from itertools import islice
from typing import Any, Final, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from holdfast.proto.errors import is_device_error

from ...base.device import rng
from ...base.state.optimizer import is_torchs
from ...base.state.optimizer_wrappers import layers_of, state_of
from .optimizer_trial import FIRST_STEPS, Sample, numbers_of, same, samples_of
from .trial_table import COUPLING, Example, Holder, Tensors

ROUNDING: Final = 1e-3
"""The fraction of an update by which a kernel for several tensors may differ from the kernel for one."""
STEADY_STEPS: Final = 100
"""A statistic of all parameters may be only for the log, or take many steps to have an effect, as in D-Adaptation."""
_RATES: Final = ("lr", "initial_lr")


class Dependence(Enum):
    """What an update depends on, besides the parameter's own values, gradients and state."""

    NONE = auto()
    COUPLED = auto()
    RANDOM = auto()
    """The parameter gets other random numbers if the optimizer has other parameters."""
    UNKNOWN = auto()
    """The optimizer does not run on the example."""


def dependences(optimizer: torch.optim.Optimizer, *, masters: bool) -> dict[Sample, Dependence]:
    """Test each kind of parameter. Groups that differ only in their learning rate share a trial.

    torch's own optimizers need none: all of them that can step without a closure update each parameter separately.
    """
    found: dict[Sample, Dependence] = {}
    known: dict[str, Dependence] = {}
    for kind, alike in samples_of(optimizer, masters=masters) if not is_torchs(optimizer) else ():
        for parameter in {min(parameter.dim(), 2): parameter for parameter in (*alike, kind.parameter)}.values():
            sample = replace(kind, parameter=parameter)
            settings = {name: value for name, value in sample.settings().items() if not name.endswith(_RATES)}
            key = repr((settings, sample.traits, parameter.dim(), sample.dtype, bool(sample.group.get("lr"))))
            if key not in known:
                known[key] = _dependence(sample, apart=False)
            found[sample] = known[key]
    return found


def couples_groups(sample: Sample) -> bool:
    """Whether a coupled parameter also depends on the parameters of other groups."""
    return _dependence(sample, apart=True) in (Dependence.COUPLED, Dependence.UNKNOWN)


def _changed(tensors: Tensors) -> list[torch.Tensor]:
    return [tensors[0].flatten().roll(1).view_as(tensors[0]).abs() * 7, *tensors[1:]]


class _Result(NamedTuple):
    """The outcome of a step."""

    parameters: list[tuple[torch.Tensor, dict[str, Any]]]
    """Each weight, with the tensors of its state."""
    numbers: list[float]
    """All numbers of the optimizer, except those of the first parameter."""


class _Draws(TorchFunctionMode):
    """Notices random numbers from an optimizer's own generator."""

    seen = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.seen |= (kwargs or {}).get("generator") is not None
        return func(*args, **(kwargs or {}))


def _steps(sample: Sample, example: Example, *, apart: bool) -> Iterator[_Result]:
    holder = Holder(sample, example.weights)
    made = holder.optimizer
    parameters = [*holder.parameters.values()]
    if apart:
        made.param_groups[:] = [made.param_groups[0] | {"params": [parameter]} for parameter in parameters]
    for _ in holder.run(example):
        numbers = [float(table[key]) for table, key in numbers_of(made, without=parameters[0])]
        yield _Result([(p.detach().clone(), _tensors_of(made, p)) for p in parameters], numbers)


def _tensors_of(optimizer: torch.optim.Optimizer, parameter: nn.Parameter) -> dict[str, Any]:
    """A number in the state may only be a statistic for the log. One that matters shows in the other tensors."""
    state = state_of(optimizer).get(parameter, {})
    return {name: kept.clone() for name, kept in state.items() if type(kept) is torch.Tensor and kept.numel() > 1}


def _run(sample: Sample, example: Example, *, apart: bool) -> list[_Result]:
    """Return the results of the steps before the first one that fails, as it may beyond the end of a schedule."""
    results: list[_Result] = []
    try:
        with sample.isolated():
            results.extend(_steps(sample, example, apart=apart))
    except Exception as error:  # An optimizer may raise errors of its own classes.
        if is_device_error(error):
            raise
    return results


def _is_random(sample: Sample, example: Example, steps: int, *, apart: bool) -> bool:
    """Whether the optimizer draws from any generator in its first `steps` steps."""
    attributes = (value for layer in layers_of(sample.optimizer) for value in vars(layer).values())
    if any(isinstance(value, (random.Random, np.random.Generator, np.random.RandomState)) for value in attributes):
        return True
    with sample.isolated():
        before = rng.capture(sample.parameter.device)
        with _Draws() as draws:
            deque(islice(_steps(sample, example, apart=apart), steps), maxlen=0)
        return draws.seen or not same(before, rng.capture(sample.parameter.device))


def _is_close(start: torch.Tensor, first: torch.Tensor, second: torch.Tensor) -> bool:
    allowed = max(ROUNDING, 8 * torch.finfo(start.dtype).eps) * (first - start).abs().max()
    return not bool((first - second).abs().max() > allowed)


def _dependence(sample: Sample, *, apart: bool) -> Dependence:
    """With `apart`, each tensor is in a group of its own."""
    for small, large in COUPLING:
        found = _compare(sample, small.example(sample), apart=apart)
        if found is Dependence.COUPLED:
            return found
        if found is not Dependence.UNKNOWN:
            later = _compare(sample, large.example(sample), apart=apart)
            return later if later in (Dependence.COUPLED, Dependence.RANDOM) else found
    return Dependence.UNKNOWN


def _compare(sample: Sample, example: Example, *, apart: bool) -> Dependence:
    together = _run(sample, example, apart=apart)
    changed = _run(sample, example.mapped(_changed), apart=apart)
    compared = list(zip(together, changed, strict=False))
    if not all(same(first.parameters[1:], second.parameters[1:]) for first, second in compared):
        is_repeatable = same(together, _run(sample, example, apart=apart))
        return Dependence.COUPLED if is_repeatable else Dependence.RANDOM
    has_common_statistic = not all(same(first.numbers, second.numbers) for first, second in compared)
    if has_common_statistic and len(example.gradients) < STEADY_STEPS:
        steady = Example(example.weights, dict.fromkeys(range(1, STEADY_STEPS + 1), example.gradients[1]))
        if _compare(sample, steady, apart=apart) is Dependence.COUPLED:
            return Dependence.COUPLED
    alone = _run(sample, example.mapped(lambda tensors: tensors[1:2]), apart=apart)
    if min(map(len, (together, changed, alone))) < FIRST_STEPS:
        return Dependence.UNKNOWN
    pairs = [(first.parameters[1][0], second.parameters[0][0]) for first, second in zip(together, alone, strict=False)]
    if all(same(*pair) for pair in pairs):
        return Dependence.NONE
    if _is_random(sample, example, len(together), apart=apart):
        return Dependence.RANDOM
    may_be_stacked = example.weights[0].shape == example.weights[1].shape  # and then round in 16 bits
    is_close = may_be_stacked or all(_is_close(example.weights[1], *pair) for pair in pairs)
    return Dependence.NONE if is_close else Dependence.COUPLED
