"""Compares the loss of each step that a Trainer repeats after a recovery with the loss that it had before."""

import math

from holdfast.proto.messages.fingerprint import COMPARED_STEPS, LOSS
from holdfast.proto.messages.rank import ReplayDiffers

from ...base.rank.session import Session
from ...base.snapshot.step_notes import StepNotes
from ...base.state.digest import digest
from ..engine import Engine


class RepeatedLosses:
    """One rank's comparison. Steps of a run that is known to be inexact are neither noted nor compared."""

    def __init__(self, engine: Engine, session: Session) -> None:
        self._engine = engine
        self._session = session
        self._notes = StepNotes(session.lease.page, session.trainer)
        self._awaited = 0  # The report of the recovery waits for this step.
        self._replays = False

    def resume(self, *, comparable: bool, replays: bool = False) -> bool:
        """Begin a generation. Returns whether its first steps will be compared."""
        step = self._engine.step
        self._replays = replays
        self._notes.resume(step, comparable=comparable and not self._engine.lossy.since)
        first_steps = range(step + 1, step + 1 + COMPARED_STEPS)
        self._awaited = max((number for number in first_steps if self._notes.expects(number, LOSS)), default=0)
        return bool(self._awaited)

    def computed(self, step: int, loss: float) -> None:
        """Call before the update. Does not return if the loop may have set other values for the step originally.

        New processes run the loop's body for each step that they repeat, so all ranks are replaced then.
        """
        is_compared = self._replays and math.isfinite(loss) and not self._engine.lossy.since
        if is_compared and self._notes.contradicts(step, LOSS, digest(loss)):
            self._session.send(ReplayDiffers(self._session.generation, step))
            self._session.await_end()

    def committed(self, step: int, loss: float) -> None:
        """Note the loss of a step, before the step is reported or snapshotted."""
        lossy = self._engine.lossy
        if math.isfinite(loss) and not lossy.since:
            self._notes.note(step, {LOSS: digest(loss)})
        compared = self._notes.finish(self._session.generation, step)
        if compared.different:
            lossy.began(step)
        if compared.different or step == self._awaited:
            self._awaited = 0
            self._session.send(compared)
