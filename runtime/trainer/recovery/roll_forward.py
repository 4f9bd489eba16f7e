"""Lets a rank commit a step even though a failure interrupted it at the barrier.

An interrupted rank retains the step as `pending`: its final gradients and the side effects of its forward passes. A
rank that committed the step retains the barrier's result. If any rank has applied the step, the interrupted
ranks apply it too, with identical results; otherwise the step is repeated.

This costs no messages in a step without failures. restore.py shares the barrier's result.
"""

from dataclasses import dataclass

import torch

from holdfast.proto.ids import NO_STEP

from ..parallel.step_barrier import BarrierResult
from ..rollback import Undo

Gradients = dict[tuple[int, str], torch.Tensor | None]


@dataclass(frozen=True, slots=True)
class PendingStep:
    """A step that is fully computed but not yet committed."""

    step: int
    gradients: Gradients | None
    """None if the update needs other ranks. An inexact recovery may commit the step without the rest of that update."""
    after: Undo
    """The state after the forward passes."""


class RollForward:
    """One rank's pending step and latest barrier result. Main thread only."""

    def __init__(self) -> None:
        self.pending: PendingStep | None = None
        self.result: BarrierResult | None = None
        self.reported_step = NO_STEP

    @property
    def ready_step(self) -> int:
        """The number of the pending step, or NO_STEP."""
        return self.pending.step if self.pending is not None and self.pending.gradients is not None else NO_STEP

    @property
    def partial_step(self) -> int:
        """The number of the pending step if its update cannot be completed, or NO_STEP."""
        return self.pending.step if self.pending is not None and self.pending.gradients is None else NO_STEP

    def applied(self, step: int, gathered: BarrierResult) -> None:
        """Record that `step` was committed with the barrier result `gathered`."""
        self.pending, self.result, self.reported_step = None, gathered, step

    def forget(self) -> None:
        """Discard everything, because the training state was replaced."""
        self.pending, self.result, self.reported_step = None, None, NO_STEP
