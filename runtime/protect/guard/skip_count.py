"""Counts the updates of a script's own loop that a gradient scaler, DeepSpeed or `skip_nonfinite` has skipped.

A GradScaler has skipped an update if its scale has fallen. Optimizer hooks cannot show that, because a fused optimizer
is called anyway. The scale is read only after the scaler has been updated, as the snapshot of that step does too.
"""

import logging
from collections.abc import Iterable
from typing import Any

from torch.amp import GradScaler

from ...base import torch_compat
from ...base.guard.skips import NEVER_UPDATED, collapse, skip_warning
from ...base.observer import is_cut_short
from ...base.rank.session import Session
from ..state.adapters import Implicit

log = logging.getLogger(__name__)


class SkipCount(Implicit):
    """The current run of skipped updates. It is part of the state, so a restart does not reset it."""

    def __init__(self, session: Session, objects: Iterable[Any]) -> None:
        self._session, objects = session, list(objects)
        self._scalers = [one for one in objects if isinstance(one, GradScaler) and one.is_enabled()]
        self._engines = [one for one in objects if "skipped_steps" in getattr(one, "__dict__", ())]
        self._writes: list[int | None] = []
        self._scales: list[float] = []
        self._engine_skips = self._in_a_row = 0
        self._trained = self._loaded = False

    def entered(self, step: int) -> None:
        """Continue from the state after `step`, which has been restored."""
        if not self._loaded:
            self._in_a_row, self._trained = 0, step > 0
        self._loaded = False

    def starts(self) -> None:
        """Take the scalers' current values as the baseline."""
        self._writes = []
        self.overflowed()

    def overflowed(self) -> bool:
        """Whether a scaler has skipped an update since the last call."""
        if not (self._scalers or self._engines):
            return False
        before, self._engine_skips = self._engine_skips, sum(one.skipped_steps for one in self._engines)
        if (writes := [torch_compat.scale_writes(one) for one in self._scalers]) == self._writes:
            return self._engine_skips > before
        scales, self._scales, self._writes = self._scales, [one.get_scale() for one in self._scalers], writes
        return any(now < old for now, old in zip(self._scales, scales, strict=False))

    def count(self, step: int, *, skipped: bool) -> None:
        """Count a step that has applied or skipped an update. Ends the job if a loss scale has collapsed."""
        self._in_a_row, self._trained = self._in_a_row + 1 if skipped else 0, self._trained or not skipped
        if skipped and (line := skip_warning(step, self._in_a_row)) and not self._session.identity.rank:
            log.warning("%s", line)
        if self._scales and (reason := collapse(step, min(self._scales))):
            self._session.fail(reason)

    def ends(self) -> None:
        """Fail a loop that has skipped all its updates. Under `holdfast check` it has run only its first steps."""
        if self._in_a_row and not self._trained and not is_cut_short():
            self._session.fail(NEVER_UPDATED)

    def state_dict(self) -> dict[str, Any]:
        """Empty unless the last update was skipped."""
        return {"in_a_row": self._in_a_row, "trained": self._trained} if self._in_a_row else {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of state_dict()."""
        self._in_a_row, self._trained, self._loaded = state["in_a_row"], state["trained"], True
