"""Tests whether an optimizer updates each element independently, by running it on complete and on sharded tensors.

    example   ── one optimizer over the complete tensors ─▶ weights, state ─┐
              ── one optimizer per shard ─────────────────▶ weights, state ─┴─ identical? ▶ names of sharded states

LAMB, Adafactor and Muon use statistics of entire tensors. They pass a second trial, with one optimizer per complete
tensor, and their parameters get owners (owners.py). Optimizers that use all tensors together fail both. The
instructions for the last few elements of a tensor may also round differently (zero1_ranges.py). An optimizer's class
reveals none of this, so the trial uses its actual settings, on this machine and with its thread count. trial_table.py
has the examples.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import nn

from holdfast.proto.errors import ConfigError, is_device_error

from ...base.state.optimizer import is_torchs
from ...base.state.optimizer_wrappers import state_of
from ..parameters.optimizer_views import with_parameters
from .coupling import Dependence, dependences
from .optimizer_trial import Sample, attributes_of, same, samples_of
from .trial_table import OWNERS, SHARDS_LATER, SHARDS_LONG, SHARDS_SHORT, Holder, Tensors, Trial
from .zero1_ranges import Range, shard_layer

HOLDERS: Final = 3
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
        states = _compare(sample, SHARDS_SHORT, _Shard)
        if not is_torchs(sample.optimizer):
            _compare_later(sample)
            states = _compare(sample, SHARDS_LONG, _Shard)
    except Exception as error:
        if is_device_error(error):
            raise
        _compare(sample, OWNERS, _Owner)
        return None
    return _compare(sample, SHARDS_LONG, _Shard) if is_torchs(sample.optimizer) and not again else states


def _compare_later(sample: Sample) -> None:
    for trial in SHARDS_LATER:
        try:
            _compare(sample, trial, _Shard)
        except Exception as error:  # A job may never get as far, for example beyond the end of a schedule.
            if isinstance(error, ConfigError) or is_device_error(error):
                raise


class _Shard(Holder):
    """A rank that updates a range of each flattened weight."""

    def __init__(self, sample: Sample, weights: Tensors, rank: int) -> None:
        super().__init__(sample, weights)
        self._ranges = [ranges[rank] for ranges in shard_layer([weight.numel() for weight in weights], HOLDERS)]
        complete = [*self.parameters.values()]
        self.parameters = {index: nn.Parameter(part.detach()) for index, part in enumerate(self._cut(complete))}
        stand_in(self.optimizer, {id(complete[i]): (part, self._ranges[i]) for i, part in self.parameters.items()})

    def _cut(self, tensors: Tensors) -> Tensors:
        return [tensor.view(-1)[start:stop] for tensor, (start, stop) in zip(tensors, self._ranges, strict=True)]

    def step(self, gradients: Tensors) -> None:
        super().step(self._cut(gradients))


class _Owner(Holder):
    """A rank that updates only the weight with its number. The last rank has none."""

    def __init__(self, sample: Sample, weights: Tensors, rank: int) -> None:
        super().__init__(sample, weights)
        self._others = [self.parameters.pop(index) for index in range(len(weights)) if index != rank]

    def step(self, gradients: Tensors) -> None:
        with with_parameters(self.optimizer, dict.fromkeys(self._others)):
            super().step(gradients)


def _compare(sample: Sample, trial: Trial, kind: type[_Shard | _Owner]) -> frozenset[str]:
    """Run the trial undivided and on HOLDERS ranks of this kind. Returns the element-wise states.

    Raises ConfigError if the results differ.
    """
    example = trial.example(sample)
    whole = Holder(sample, example.weights)
    ranks = [kind(sample, example.weights, rank) for rank in range(HOLDERS)]
    deque(zip(*(holder.run(example) for holder in (whole, *ranks)), strict=True), maxlen=0)
    elementwise = {
        name
        for parameter in whole.parameters.values()
        for name, value in state_of(whole.optimizer).get(parameter, {}).items()
        if torch.is_tensor(value) and value.shape == parameter.shape
    }
    if difference := _difference(whole, ranks):
        raise ConfigError(_line(sample.optimizer, _COUPLED if kind is _Owner else difference))
    return frozenset(map(str, elementwise))


def _difference(whole: Holder, ranks: Sequence[Holder]) -> str:
    """Describe the first difference in the weights, the state or the groups. Empty if all bits are equal."""
    for index, parameter in whole.parameters.items():
        own = [(rank.parameters[index], rank.optimizer) for rank in ranks if index in rank.parameters]
        if not _equal(parameter.detach(), [part.detach() for part, _ in own]):
            return _DIFFERS
        state = state_of(whole.optimizer).get(parameter, {})
        states = [state_of(optimizer).get(part, {}) for part, optimizer in own]
        if any(other.keys() != state.keys() for other in states):
            return "has different state keys for a shard and a complete parameter"
        for name, value in state.items():
            parts = [other[name] for other in states]
            is_elementwise = torch.is_tensor(value) and value.shape == parameter.shape
            if not (_equal(value, parts) if is_elementwise else all(same(value, part) for part in parts)):
                return f"{_DIFFERS}, in its {name}"
    for rank in ranks:
        pairs = zip(whole.optimizer.param_groups, rank.optimizer.param_groups, strict=True)
        if not all(same(group[key], other.get(key)) for group, other in pairs for key in group if key != "params"):
            return f"{_DIFFERS}, in the settings of its groups"
    return ""


def _equal(whole: torch.Tensor, parts: Tensors) -> bool:
    """Whether the concatenated `parts` are bit-identical to `whole`."""
    return same(whole.reshape(-1), torch.cat([part.reshape(-1) for part in parts]))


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


def _line(optimizer: torch.optim.Optimizer, what: str) -> str:
    kind = f"{type(optimizer).__module__}.{type(optimizer).__qualname__}"
    return (
        f"this job divides parameters, but {kind} (torch with {torch.get_num_threads()} threads) {what}: "
        "choose an optimizer that updates each parameter independently, or remove zero= (--zero) and tensor slices"
    )
