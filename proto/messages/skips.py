"""The messages of --skip-bad-steps: a step has failed, and all ranks must pass over it."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

SHOWN_SAMPLES: Final = 64
"""A line names at most so many samples. The event has all of them."""


@dataclass(frozen=True, slots=True, order=True)
class Skip:
    """An update that all ranks omit."""

    since: int
    """The update's first step. It is before `step` only in a loop that accumulates gradients over several steps."""
    step: int
    epoch: int = -1
    batch: int = -1
    """The batch of that epoch that has failed, and must not be computed again; -1 for none."""
    is_requested: bool = False
    """Whether --skip-steps includes it, so that it does not count against --skip-bad-steps."""


@dataclass(frozen=True, slots=True)
class StepFailed:
    """A rank cannot complete a step, and waits for the end of its generation."""

    generation: int
    remedy: Skip
    """The skip that would avoid the failure."""
    trigger: str
    """See StepRedone."""
    what: str
    """The failure in one line."""
    where: str = ""
    """The exception's class and line. Two failures are the same if they agree in this and in `remedy`."""
    samples: tuple[int, ...] = ()
    """The dataset indices that the rank was computing."""
    limit: int = 0
    """The value of --skip-bad-steps."""
    used: tuple[int, ...] = ()
    """`Skip.since` of the updates that count against it, including those of earlier launches."""
    is_repeated: bool = False
    """Whether the ranks have already redone the step by themselves."""


def list_samples(samples: Sequence[int]) -> str:
    """Dataset indices as a line shows them."""
    more = ", ..." if len(samples) > SHOWN_SAMPLES else ""
    return f"[{', '.join(map(str, samples[:SHOWN_SAMPLES]))}{more}]"
