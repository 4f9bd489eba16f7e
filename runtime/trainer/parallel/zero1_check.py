"""Tests whether an optimizer updates each element independently, by running it on complete and on sharded tensors.

    example   ── one optimizer over the complete tensors ─▶ weights, state ─┐
              ── one optimizer per shard ─────────────────▶ weights, state ─┴─ identical? ▶ names of sharded states

LAMB, Adafactor and Muon use statistics of entire tensors. They pass a second trial, with one optimizer per complete
tensor, and their parameters get owners (owners.py). Optimizers that use all tensors together fail both. The
instructions for the last few elements of a tensor may also round differently (zero1_ranges.py). An optimizer's class
reveals none of this, so the trial uses its actual settings, on this machine and with its thread count. The example is
small and has odd sizes, but is large enough for torch to use several threads. Further runs on the small tensors
cover later steps and large gradients (optimizer_trial.py, coupling.py).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import nn

from holdfast.proto.errors import ConfigError, is_device_error

from ...base.state.optimizer import is_torchs
from ...base.state.optimizer_wrappers import state_of
from ..parameters.optimizer_views import with_parameters
from .coupling import Dependence, dependences
from .optimizer_trial import SPIKES, Clock, Sample, Shapes, attributes_of, same, samples_of, step_with
from .zero1_ranges import Range, shard_layer

SHAPES: Final[Shapes] = ((257, 301), (19, 29), (5,))
"""One shape large enough for threads, one split at odd multiples of GRAIN, and one that leaves most shards empty."""
HOLDERS: Final = 3
STEPS: Final = 8
"""Where rounding differs, it affects one element in a few hundred per step, and the example has 77,000 elements."""
SHAPES_AGAIN: Final[Shapes] = SHAPES[1:]
STEPS_AGAIN: Final = 2
"""A shorter trial for a replacement process: its predecessor ran the full trial, which would delay the recovery."""
_DIFFERS: Final = "gives different results on a shard than on the complete parameter"
_COUPLED: Final = "updates a parameter differently without the other parameters, or at random"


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
    for sample, alike in samples_of(optimizer, masters=masters):
        try:
            with sample.isolated():
                states = _judge(sample, again=again)
        except ConfigError:
            raise
        except Exception as error:  # An optimizer may raise errors of its own classes.
            if is_device_error(error):
                raise
            what = f"cannot be tested on other parameters: {' '.join(str(error).split())}"
            raise ConfigError(_line(optimizer, what)) from error
        if states is None:
            indivisible.update(alike)
        else:
            elementwise |= states
    if not again and Dependence.COUPLED in dependences(optimizer, masters=masters).values():
        raise ConfigError(_line(optimizer, _COUPLED))
    return Verdict(frozenset(elementwise), frozenset(indivisible))


def _judge(sample: Sample, *, again: bool) -> frozenset[str] | None:
    """Return the element-wise states, or None if the optimizer needs complete parameters.

    torch's own optimizers have one algorithm for all sizes, so the short trial decides. The long one tests rounding.
    """
    try:
        states = _prove(sample, short=True)
        if not is_torchs(sample.optimizer):
            _prove_later(sample)
            states = _prove(sample, short=False)
    except Exception as error:
        if is_device_error(error):
            raise
        _prove_separable(sample)
        return None
    return _prove(sample, short=False) if is_torchs(sample.optimizer) and not again else states


def _prove_separable(sample: Sample) -> None:
    """Compare one optimizer with an owner for each tensor, and with a rank that owns none. Raises ConfigError."""
    generator = torch.Generator().manual_seed(1)
    shapes = ((12, 8, *[2] * sample.parameter.dim())[: sample.parameter.dim()],) * 2
    start = sample.drawn(shapes, generator)
    whole, wholes = sample.build(start)
    owners = [sample.build(start) for _ in range(len(start) + 1)]
    for number in range(STEPS):
        gradients = [tensor * _scale(sample.group, number) for tensor in sample.drawn(shapes, generator)]
        step_with(whole, wholes, gradients)
        for index, (made, own) in enumerate(owners):
            with with_parameters(made, dict.fromkeys(own[:index] + own[index + 1 :])):
                step_with(made, own[index : index + 1], gradients[index : index + 1])
    for index, (made, own) in enumerate(owners):
        ours = [(p.detach(), dict(state_of(made).get(p, {}))) for p in own[index : index + 1]]
        theirs = [(p.detach(), dict(state_of(whole).get(p, {}))) for p in wholes[index : index + 1]]
        if not same(ours, theirs) or not _same_settings(whole, made):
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
            vars(parts[id(parameter)][0]).update(attributes_of(parameter))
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


def _prove(sample: Sample, *, short: bool) -> frozenset[str]:
    count = STEPS_AGAIN if short else STEPS
    scales = {number + 1: _scale(sample.group, number) for number in range(count)}
    return _sharded_run(sample, SHAPES_AGAIN if short else SHAPES, scales)


def _prove_later(sample: Sample) -> None:
    """Raise ConfigError if shards differ in later steps or with large gradients, as with clipping after a warm-up."""
    for scale in (1.0, sample.large_scale()):
        try:
            _sharded_run(sample, SHAPES_AGAIN, {number: scale * SPIKES[number % 3] for number in sample.step_numbers()})
        except ConfigError:
            raise
        except Exception as error:  # A job may never get as far, for example beyond the end of a schedule.
            if is_device_error(error):
                raise


def _sharded_run(sample: Sample, shapes: Shapes, scales: Mapping[int, float]) -> frozenset[str]:
    """`scales` has the factor of the gradients for each step's number."""
    generator = torch.Generator().manual_seed(1)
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
    clocks = [Clock(whole), *(Clock(made) for made, _ in holders)] if max(scales) > len(scales) else []
    for number, scale in scales.items():
        for clock in clocks:
            clock.before(number)
        gradients = [tensor * scale for tensor in sample.drawn(shapes, generator)]
        step_with(whole, wholes, gradients)
        for holder, (made, own) in enumerate(holders):
            parts = [g.view(-1)[slice(*r[holder])] for g, r in zip(gradients, ranges, strict=True)]
            step_with(made, own, parts)
    return _compare(sample.optimizer, (whole, wholes), holders)


def _scale(group: Mapping[str, Any], number: int) -> float:
    """Return a step's gradient scale. Rounding differences show best when an update is as large as the weight."""
    rate = abs(float(group.get("initial_lr", group.get("lr", 1.0))))
    return 1.0 if number % 2 else min(1.0 / max(rate, 1e-4), 1e4) * (0.03 if number % 4 else 1.0)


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
                is_same = _equal(value, parts)
            else:
                is_same = all(same(value, part) for part in parts)
            if not is_same:
                raise ConfigError(_line(optimizer, f"{_DIFFERS}, in its {name}"))
    if not all(_same_settings(whole[0], made) for made, _ in holders):
        raise ConfigError(_line(optimizer, f"{_DIFFERS}, in the settings of its groups"))
    return frozenset(elementwise)


def _same_settings(whole: torch.optim.Optimizer, part: torch.optim.Optimizer) -> bool:
    pairs = zip(whole.param_groups, part.param_groups, strict=True)
    return all(same(group[key], other.get(key)) for group, other in pairs for key in group if key != "params")


def _equal(whole: torch.Tensor, parts: Sequence[torch.Tensor]) -> bool:
    """Whether the concatenated `parts` are bit-identical to `whole`."""
    return same(whole.reshape(-1), torch.cat([part.reshape(-1) for part in parts]))


def _line(optimizer: torch.optim.Optimizer, what: str) -> str:
    kind = f"{type(optimizer).__module__}.{type(optimizer).__qualname__}"
    return (
        f"this job divides parameters, but {kind} (torch with {torch.get_num_threads()} threads) {what}: "
        "choose an optimizer that updates each parameter independently, or remove zero= (--zero) and tensor slices"
    )
