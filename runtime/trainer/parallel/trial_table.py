"""The trials of an optimizer as one table, and the code that runs any of them.

zero1_check.py and coupling.py compare runs of one trial's example. A run reaches behaviour that starts after a warm-up,
or occurs in every k-th step, by setting the step counters forward.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

import torch

from .optimizer_trial import Clock, Sample, Shapes

Tensors = Sequence[torch.Tensor]

SHAPES: Final[Shapes] = ((257, 301), (19, 29), (5,))
"""One shape large enough for threads, one split at odd multiples of GRAIN, and one that leaves most shards empty."""
STEPS: Final = 8
"""Where rounding differs, it affects one element in a few hundred per step, and the example has 77,000 elements."""
SPIKES: Final = (1.0, 1.0, 30.0)
"""Factors of the gradients in successive steps, for optimizers that compare a norm with its running average."""


@dataclass(frozen=True, slots=True)
class Example:
    """The initial weights, and the gradients of each step by its number."""

    weights: Tensors
    gradients: Mapping[int, Tensors]

    def mapped(self, change: Callable[[Tensors], Tensors]) -> Example:
        """Apply `change` to the weights, and to the gradients of each step."""
        return Example(change(self.weights), {number: change(own) for number, own in self.gradients.items()})


class Holder:
    """A new optimizer like the sample's, which updates all of these weights."""

    def __init__(self, sample: Sample, weights: Tensors) -> None:
        self.optimizer, parameters = sample.build(weights)
        self.parameters = dict(enumerate(parameters))
        """What it updates of each weight, by the weight's index."""

    def step(self, gradients: Tensors) -> None:
        """Step with copies of its part of these gradients."""
        for index, parameter in self.parameters.items():
            parameter.grad = gradients[index].clone()
        self.optimizer.step()

    def run(self, example: Example) -> Iterator[None]:
        """Take the example's steps, and yield after each."""
        clock = Clock(self.optimizer)
        for number, gradients in example.gradients.items():
            clock.before(number)
            self.step(gradients)
            yield


@dataclass(frozen=True, slots=True)
class Trial:
    """One row of the table."""

    shapes: Callable[[int], Shapes]
    """The shapes of the tensors, given the number of dims of the sample's parameter."""
    scales: Callable[[Sample], Mapping[int, float]]
    """The factor of the gradients, by the step's number."""
    has_direction: bool = False
    """The gradients keep a direction, because optimizers that estimate their step size raise it only then. The weights
    span many magnitudes, so that rounding hides no update."""

    def example(self, sample: Sample) -> Example:
        """Draw the tensors, which are the same in every call."""
        generator = torch.Generator().manual_seed(1)
        shapes = self.shapes(sample.parameter.dim())
        weights = sample.drawn(shapes, generator)
        directions = sample.drawn(shapes, generator) if self.has_direction else []
        gradients = {}
        for number, scale in self.scales(sample).items():
            drawn = sample.drawn(shapes, generator)
            if self.has_direction:
                drawn = [direction + noise / 2 for direction, noise in zip(directions, drawn, strict=True)]
            gradients[number] = [gradient * scale for gradient in drawn]
        if self.has_direction:
            weights = [weight * (-4 * weight.abs()).exp() for weight in weights]
        return Example(weights, gradients)


def _odd(shapes: Shapes, dims: int) -> Shapes:
    return (*shapes, (9, 7, *[3] * (dims - 2))) if dims > 2 else shapes


def _even(rows: Sequence[int], dims: int) -> Shapes:
    return tuple((count, 8, *[2] * dims)[:dims] for count in rows)


def _first_steps(count: int, sample: Sample) -> dict[int, float]:
    """Rounding differences show best when an update is as large as the weight."""
    rate = abs(float(sample.group.get("initial_lr", sample.group.get("lr", 1.0))))
    large = min(1.0 / max(rate, 1e-4), 1e4)
    return {index + 1: (large, 1.0, large * 0.03, 1.0)[index % 4] for index in range(count)}


def _all_steps(scale: float, sample: Sample) -> dict[int, float]:
    scale = min(scale, torch.finfo(sample.dtype).max / 1e3)
    return {number: scale * SPIKES[number % 3] for number in sample.step_numbers()}


_SMALL: Final = partial(_odd, SHAPES[1:])
_LARGE_SCALE: Final = 1e6
"""Exceeds any useful clipping threshold."""

SHARDS_SHORT: Final = Trial(_SMALL, partial(_first_steps, 2))
"""Enough for a replacement process: its predecessor ran the long trial, which would delay the recovery."""
SHARDS_LONG: Final = Trial(partial(_odd, SHAPES), partial(_first_steps, STEPS))
SHARDS_LATER: Final = [Trial(_SMALL, partial(_all_steps, scale)) for scale in (1.0, _LARGE_SCALE)]
"""Later steps and large gradients, as for clipping after a warm-up."""
OWNERS: Final = Trial(partial(_even, (12, 12)), partial(_first_steps, STEPS))
COUPLING: Final = [
    [Trial(partial(_even, rows), partial(_all_steps, scale), has_direction=True) for scale in (1e-2, _LARGE_SCALE)]
    for rows in ((12, 16, 12), (12, 12, 12))
]
"""Small and large gradients. The second tensor, which also runs alone, has a shape of its own, so that no optimizer
batches it with another. The second pair of trials is for an optimizer that stacks the tensors of a group."""
