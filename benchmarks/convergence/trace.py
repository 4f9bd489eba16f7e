"""Failure traces: which stage fails at the start of which iteration. No I/O.

The seed determines one number in [0, 1) per iteration and stage, and the stage fails if that number is below the rate.
All methods therefore see the same failures, and a lower rate gives a subset of the failures of a higher one, apart from
the adjacency rule. That rule drops the second of two adjacent failures in one iteration, because no method here
survives both. The first iterations have no failures.

Iterations are 1-based wall iterations, so a rollback does not encounter earlier failures again.
"""

import random
from dataclasses import dataclass
from typing import Final

RATES: Final = {"5 %": 0.0009, "10 %": 0.002, "16 %": 0.004}
"""The paper's labels, and the probability per stage and iteration that its code uses for them (500M model)."""
CLEAN: Final = 50


@dataclass(frozen=True, slots=True)
class Failure:
    """`stage` (0-based) is lost when iteration `iteration` (1-based) is about to begin."""

    iteration: int
    stage: int


Trace = tuple[Failure, ...]


def draw(seed: int, rate: float, stages: int, iterations: int, *, interior: bool = False, clean: int = CLEAN) -> Trace:
    """Draw the trace of a seed. With `interior`, the first and last stages never fail."""
    chance = random.Random(f"holdfast convergence trace {seed}")
    failures: list[Failure] = []
    for iteration in range(1, iterations + 1):
        drawn = [chance.random() for _ in range(stages)]
        if iteration <= clean:
            continue
        for stage, value in enumerate(drawn):
            if value >= rate or (interior and stage in (0, stages - 1)):
                continue
            if failures and failures[-1] == Failure(iteration, stage - 1):
                continue
            failures.append(Failure(iteration, stage))
    return tuple(failures)


def by_iteration(trace: Trace) -> dict[int, tuple[int, ...]]:
    """Iteration -> the stages that fail there."""
    found: dict[int, tuple[int, ...]] = {}
    for failure in trace:
        found[failure.iteration] = (*found.get(failure.iteration, ()), failure.stage)
    return found


def scripted_faults(trace: Trace, until: int) -> str:
    """Format the failures up to iteration `until` for `holdfast run --faults`, with one rank per stage."""
    return ";".join(
        f"rank={failure.stage},step={failure.iteration},at=user,kind=kill"
        for failure in trace
        if failure.iteration <= until
    )
