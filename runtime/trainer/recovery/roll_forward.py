"""A step that was cut off at its barrier, and what the barrier told: who missed its end can still commit it.

    cut off at the barrier ─▶ pending: final gradients, and what the forward changed ─┐ the others have applied it?
    commit                 ─▶ told: what the barrier told, for those cut off at it    ├─▶ apply it too: same bits
                                                                                      ┘   else it is done again

No message in a healthy step. Not here: who applies what (ladder.py), how it is told (rebuild.py).
"""

from __future__ import annotations

from dataclasses import dataclass

import torch

from holdfast.proto.ids import NO_STEP

from ...parallel.step_barrier import Gathered
from ..rollback import Undo

Gradients = dict[tuple[int, str], torch.Tensor | None]


@dataclass(frozen=True, slots=True)
class PendingStep:
    """A step that only lacks its commit."""

    step: int
    gradients: Gradients
    after: Undo
    """What the forward changed."""


class RollForward:
    """Of one rank. Main thread only."""

    def __init__(self) -> None:
        self.pending: PendingStep | None = None
        self.told: Gathered | None = None
        self.told_step = NO_STEP

    @property
    def ready_step(self) -> int:
        """The step that only lacks its commit; NO_STEP for none."""
        return self.pending.step if self.pending is not None else NO_STEP

    def applied(self, step: int, gathered: Gathered) -> None:
        """The step was committed with what its barrier told."""
        self.pending, self.told, self.told_step = None, gathered, step

    def forget(self) -> None:
        """The state is another one."""
        self.pending, self.told, self.told_step = None, None, NO_STEP
