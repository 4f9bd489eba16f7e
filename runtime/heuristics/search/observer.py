"""Runs the search for a script's unprotected state (unprotected.py) at the right points of its loop."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from ...base.objects.protection import Protection
from ...base.rank.session import Session
from ...base.snapshot.schedule import Schedule
from ...protect.data.loop_state import LoopState
from ...protect.snapshot.sequence import Turn
from ...protect.state.script_state import ScriptState
from .unprotected import Advice

NOT_GIVEN: Final = Advice(
    unprotected="protect() was not given {}: this state resets after a failure, which can change the results",
    values="keep it in run.memory",
)
NOT_FOUND: Final = Advice(
    unprotected="no snapshot has {}: this state resets after a failure, which can change the results. Keep it in an "
    "attribute of a callback or of the model, as plain values or as an object with state_dict() and load_state_dict()",
    values="keep it as plain values in an attribute of a callback or of the model",
)
"""For a framework's loop, whose script has neither protect() nor run.memory."""


class StateSearch:
    """Knows what a loop protects. `by_script` is false if a framework's integration has chosen that."""

    def __init__(
        self,
        *,
        session: Session,
        state: ScriptState,
        progress: LoopState,
        schedule: Schedule,
        turn: Turn,
        by_script: bool,
    ) -> None:
        self.steps: Iterator[object] | None = None
        """The iterator that run.batches() has returned."""
        self._session = session
        self._state = state
        self._progress = progress
        self._schedule = schedule
        self._turn = turn
        self._by_script = by_script
        self._advice = NOT_GIVEN if by_script else NOT_FOUND
        self._covered: list[object] = []

    def cover(self, *objects: object) -> None:
        """Declare objects that are protected, or that have no state of their own."""
        self._covered += objects

    def protection(self) -> Protection:
        """Describe what is protected now."""
        batches = self._progress.batches
        protection = Protection(
            objects=[*self._covered, *self._turn.trained_with],
            memory=self._progress.memory,
            is_alone=self._session.managed,
            by_script=self._by_script,
            reads=lambda dataset: batches is not None and batches.may_read(dataset),
            steps=self.steps,
        )
        return self._state.protection(protection)

    def first_step_begins(self) -> None:
        """Note the script's values, and report those that a restart has lost. Only the first call has an effect."""
        self._session.lost_values(self._state.step, self._state.outside.begin(self.protection))

    def updated(self) -> None:
        """Call before an update is counted. The search waits while no recovery could resume from the steps."""
        if self._schedule.is_deferring:
            self._state.outside.report(self._session, self._state.step + 1, self.protection, self._advice)
        else:
            self._state.outside.postpone()

    def catch_up(self) -> None:
        """Run the search if it has waited."""
        self._state.outside.catch_up(self._session, self._state.step, self.protection, self._advice)

    def epochs_begin(self) -> None:
        """Call before a loop over epochs."""
        self._state.outside.epochs_begin()

    def epoch_ended(self, epoch: int) -> None:
        """Call after the code that follows an epoch's batches."""
        self._state.outside.epoch_ended(epoch)

    def close(self) -> None:
        """Call when the loop has ended."""
        self._state.outside.close()
