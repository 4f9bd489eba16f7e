"""Compares the loss of each step that a Trainer repeats after a recovery with the loss that it had before."""

import math

from holdfast.proto.messages.fingerprint import COMPARED_STEPS, LOSS

from ...base.rank.session import Session
from ...base.recovery.judge import Judge
from ...base.snapshot.step_notes import StepNotes
from ...base.state.digest import digest
from ..engine import Engine


class RepeatedLosses:
    """One rank's comparison. Steps of a run that is known to be inexact are neither noted nor compared."""

    def __init__(self, engine: Engine, session: Session) -> None:
        self._engine = engine
        self._session = session
        self._notes = StepNotes(session.lease.page, session.trainer, has_survivors=True)
        self._awaited = 0  # The report of the recovery waits for this step.
        self._is_exact = False
        self._judge = Judge(session, self._notes)

    def resume(self, *, comparable: bool, is_exact: bool) -> bool:
        """Begin a generation. Returns whether its first steps will be compared. They are judged if it `is_exact`."""
        self._is_exact = is_exact
        step = self._engine.step
        self._notes.resume(step, comparable=comparable and not self._engine.lossy.since)
        self._judge.resume(step)
        first_steps = range(step + 1, step + 1 + COMPARED_STEPS)
        self._awaited = max((number for number in first_steps if self._notes.expects(number, LOSS)), default=0)
        return bool(self._awaited)

    def computed(self, step: int, loss: float) -> None:
        """Note the loss before the update. Does not return if it differs and must be computed again, or the job stops.

        New processes also run the loop's body for each step that they repeat, which may set other values for it.
        """
        if math.isfinite(loss) and not self._engine.lossy.since:
            self._notes.note(step, {LOSS: digest(loss)})
            if self._is_exact:
                self._judge.decide(step, self._notes.verdicts(step))

    def committed(self, step: int) -> None:
        """Report the comparison of a step, before the step is reported or snapshotted."""
        lossy = self._engine.lossy
        compared = self._notes.finish(self._session.generation, step)
        if compared.different:
            lossy.began(step)
        if compared.different or step == self._awaited:
            self._awaited = 0
            self._session.send(compared)
