"""Figures and table cells computed from a campaign's result lines. No I/O."""

import math
import statistics
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any, Final

TAIL: Final = 5
"""Number of final curve points to average. Their mean is less noisy than the last point."""
Line = Mapping[str, Any]


def crossing(curve: Sequence[Sequence[float]], target: float) -> float:
    """Return the iteration at which the interpolated curve first falls to `target`; infinite if it never does."""
    if curve[0][1] <= target:
        return curve[0][0]
    for (begin, above), (end, loss) in pairwise(curve):
        if loss <= target:
            return begin + (end - begin) * (above - target) / (above - loss)
    return math.inf


def target_of(unbroken: Sequence[Sequence[float]]) -> float:
    """Return the loss that all runs of a seed must reach: the mean of the uninterrupted curve's last three points."""
    return statistics.fmean(loss for _, loss in unbroken[-3:])


def tail(curve: Sequence[Sequence[float]]) -> float:
    """Mean of the curve's last points."""
    return statistics.fmean(loss for _, loss in curve[-TAIL:])


def rolled_back(failures: Iterable[int], every: int, iterations: int) -> list[int]:
    """Return the step that each wall iteration computes, if each failure rolls back to a multiple of `every`."""
    failing, steps, step = set(failures), [], 0
    for iteration in range(1, iterations + 1):
        if iteration in failing:
            step -= step % every
        step += 1
        steps.append(step)
    return steps


def at_step(curve: Sequence[Sequence[float]], step: int) -> float:
    """Interpolate the validation loss at a step linearly. Outside the curve, return the nearest point's loss."""
    before = max((point for point in curve if point[0] <= step), key=lambda point: point[0], default=curve[0])
    after = min((point for point in curve if point[0] >= step), key=lambda point: point[0], default=curve[-1])
    if before[0] == after[0]:
        return float(before[1])
    share = (step - before[0]) / (after[0] - before[0])
    return float(before[1] + share * (after[1] - before[1]))


def replayed(unbroken: Line, failures: Sequence[Sequence[int]], every: int, iterations: int) -> dict[str, Any]:
    """Derive a rollback run from the uninterrupted run, whose steps it repeats bit for bit.

    Training losses are exact. Validation losses are interpolated between the curve's points. The final loss is that of
    the uninterrupted run, corrected for the missing steps using the curve, which is evaluated on less text.
    """
    steps = rolled_back((at for at, _ in failures), every, iterations)
    curve, points = unbroken["validation"], [iteration for iteration, _ in unbroken["validation"]]
    return {
        "steps": steps,
        "losses": [unbroken["losses"][step - 1] for step in steps] if unbroken["losses"] else [],
        "validation": [[at, at_step(curve, steps[at - 1])] for at in points],
        "final": unbroken["final"] + at_step(curve, steps[-1]) - at_step(curve, iterations),
        "failures": list(failures),
        "replayed": True,
    }


def cell(values: Sequence[float | int | None], digits: int = 3) -> str:
    """Format the values of all seeds as one table cell, with "-" for a missing value."""
    return " / ".join("-" if value is None else f"{value:.{digits}f}" for value in values)


def mean(values: Sequence[float | None]) -> float | None:
    """Return the mean over seeds, or None if any value is missing."""
    known = [value for value in values if value is not None]
    return statistics.fmean(known) if known and len(known) == len(values) else None
