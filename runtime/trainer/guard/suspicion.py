"""Decides whether a step's result is suspicious, and what to do if it is genuine. No I/O.

Invariant: every input is the same on all ranks after the barrier, so all ranks decide alike without a vote.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final

from ..config import TrainerConfig
from ..pipeline.evidence import HUGE

WINDOW: Final = 32
"""A step is compared with the median of this many earlier steps."""
WARM_UP: Final = 5
"""No step is a spike until this many steps are known."""
History = Sequence[Sequence[float]]
"""The loss and the gradient norm of recent steps, oldest first."""


@dataclass(frozen=True, slots=True)
class Judgement:
    """What a step's loss and gradient norm call for."""

    trigger: str = ""
    """Why the step must be redone: "loss", "gradient" or "spike". Empty if it is not suspicious."""
    action: str = "continued"
    """What happens if this result stands: the update is applied ("continued") or "skipped", or the job is "stopped"."""


def judge(config: TrainerConfig, history: History, loss: float, norm: float, count: float) -> Judgement:
    """Judge a step by its mean loss, its unscaled gradient norm and the total count of its loss."""
    if not count:  # all labels are masked, so there is nothing to apply and the loss is NaN by definition
        return Judgement(action="skipped")
    if math.isfinite(loss) and math.isfinite(norm):
        if not _is_spike(config.spike_factor, history, loss, norm):
            return Judgement()
        return Judgement("spike", {"apply": "continued", "skip": "skipped", "stop": "stopped"}[config.on_spike])
    # The scale multiplies only the backward pass, so it explains a non-finite gradient, but not a non-finite loss.
    if math.isfinite(loss) and config.loss_scale == "dynamic":
        return Judgement(action="skipped")
    if math.isfinite(norm):  # the update does no harm, as when a loss is the mean over a microbatch without labels
        return Judgement("loss")
    skips = config.skip_nonfinite or config.loss_scale is not None
    return Judgement("gradient" if math.isfinite(loss) else "loss", "skipped" if skips else "stopped")


def _is_spike(factor: float | None, history: History, loss: float, norm: float) -> bool:
    if max(abs(loss), norm) >= HUGE:  # such as a loss whose highest exponent bit was flipped
        return True
    if factor is None or len(history) < WARM_UP:
        return False
    usual = map(median, zip(*history, strict=True))
    # Written as a distance from the median, because a loss may be negative.
    return any(old and new - old > (factor - 1) * abs(old) for new, old in zip((loss, norm), usual, strict=True))


def extended(config: TrainerConfig, history: History, loss: float, norm: float) -> list[list[float]]:
    """Return the history after a step. It includes skipped spikes, so that a lasting change stops being a spike."""
    if config.spike_factor is None:
        return []
    latest = [[loss, norm]] if math.isfinite(loss) and math.isfinite(norm) else []
    return [*map(list, history), *latest][-WINDOW:]
