"""Chooses between the candidates for a lost stage by their loss on the current batch. No I/O.

    average      the neighbours' weights, as in the CheckFree paper (neighbours.py)
    checkpoint   the stage's own weights in the newest checkpoint
    initial      the stage's own weights as the script built them, if there is no checkpoint
    live         no choice is needed, because live ranks have the stage's weights and optimizer state
    replica      likewise, but they lack a shard of the optimizer state

The blocks of a pretrained model differ far more from each other than from their own older selves. In a young model
it can be the other way round. Invariant: all ranks pass the same losses, so they decide alike without a vote.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean, median
from typing import Final

from ..ids import NO_STEP

CLEARLY: Final = 0.02
"""The older weights replace the average only if their loss is lower by this fraction."""
NEAR: Final = 0.1
"""A loss may exceed the usual one by this fraction, in addition to the spread between batches."""
RECENT_STEPS: Final = 16
"""The number of steps whose losses define the usual loss."""


@dataclass(frozen=True, slots=True)
class RebuildChoice:
    """The candidate that a rebuilt rank continues with."""

    chosen: str = "average"
    losses: Mapping[str, float] = field(default_factory=dict)
    """Candidate -> its loss on the current batch. Empty if there was nothing to compare."""
    checkpoint_step: int = NO_STEP
    """The step of the checkpoint that was a candidate."""
    unmatched: tuple[int, ...] = ()
    """The layers that have only their older weights, because no live layer resembles them."""
    loss_limit: float | None = None
    """The highest loss at which the job continues with such layers."""

    @property
    def older(self) -> str:
        """The stage's own older weights, in words."""
        step = self.checkpoint_step
        return "its initial weights" if step == NO_STEP else f"its weights in the checkpoint of step {step}"

    @property
    def measured(self) -> str:
        """The losses in parentheses, with a leading space; empty if there are none."""
        parts = [f"{name} {loss:.4g}" for name, loss in sorted(self.losses.items())]
        parts += [f"limit {self.loss_limit:.4g}"] if self.loss_limit is not None else []
        return f" (loss on the current batch: {', '.join(parts)})" if self.losses else ""

    def line(self, stage: int) -> str:
        """Describe the choice for the operator."""
        if self.chosen in ("live", "replica"):
            restarted = ", and its incomplete optimizer state restarts" * (self.chosen == "replica")
            return f"stage {stage} took its weights from live ranks{restarted}"
        source = f"its neighbours{f' and {self.older}' * bool(self.unmatched)}"
        return f"stage {stage} rebuilt from {source if self.chosen == 'average' else self.older}{self.measured}"

    def fields(self) -> dict[str, object]:
        """Describe the choice for the event log. JSON has no NaN or infinity."""
        losses = {name: loss if math.isfinite(loss) else None for name, loss in sorted(self.losses.items())}
        found: dict[str, object] = {"chosen": self.chosen, "losses": losses}
        found |= {"checkpoint_step": self.checkpoint_step} if self.checkpoint_step != NO_STEP else {}
        return found | ({"loss_limit": self.loss_limit} if self.loss_limit is not None else {})


def prefers_older(average: float, older: float) -> bool:
    """Whether the loss with the stage's older weights is clearly lower than with the average, or that is not finite."""
    return not math.isfinite(average) or older < average - CLEARLY * abs(average)


def loss_limit(recent: Sequence[float]) -> float:
    """Return the highest loss on a new batch that is near these `recent` losses, of which there is at least one."""
    usual = median(recent)
    return usual + NEAR * abs(usual) + 3 * fmean(abs(loss - usual) for loss in recent)


def swap_warning(normal: float, swapped: float) -> str:
    """Return a warning if the same microbatches have a much higher loss in the swapped order, else an empty string."""
    if not swapped > normal + NEAR * abs(normal):
        return ""
    return (
        f"--recovery neighbours+ harms this model: swapping its stages raises the loss on the first batch from "
        f"{normal:.4g} to {swapped:.4g}. Use --recovery neighbours for a pretrained model, which does not swap them"
    )
