"""Keeps a non-finite state that the update itself has produced out of snapshots, and redoes that update once.

    update ▸ the copy thread finds a NaN, and takes no snapshot ▸ before the next barrier, the rank discards its state
           ▸ a recovery from the last snapshot ─┬─ finite now: transient
                                                └─ not finite again: the job stops

Invariant: a rank with such a finding enters no barrier, so no later step is committed on top of that state.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from holdfast.proto.bad_steps import StepRedone
from holdfast.proto.errors import PeerLost
from holdfast.proto.ids import NO_STEP

from ...rank.session import Session
from ...snapshot.buffer import CopyJob
from ...snapshot.finite import Scanner
from ...snapshot.writer import Snapshots
from ...state.owner import Entry
from ..engine import Engine


class StateCheck:
    """One rank's findings. Its methods run in the main thread, and first wait for the copy thread."""

    def __init__(self, engine: Engine, snapshots: Snapshots, session: Session) -> None:
        self._engine = engine
        self._snapshots = snapshots
        self._session = session
        self._scanner = Scanner()
        self._found: StepRedone | None = None
        self._redoing: StepRedone | None = None
        self._finite_step = NO_STEP  # the step of the latest state that was found to be finite
        snapshots.admits = self._admits

    def check(self, *, scan: bool = False) -> None:
        """Act on what the latest snapshot has shown or, with `scan`, on the live state.

        Raises PeerLost to redo the update. If that cannot help, it stops the job.
        """
        self._snapshots.fence()
        if scan and self._found is None:
            self._note(self._engine.step, self._scanner.nonfinite(self._engine.entries()))
        found, redoing = self._found, self._redoing
        if found is None:
            if redoing is not None and self._finite_step >= redoing.step:
                self._redoing = None
                self._session.redone(replace(redoing, cause="transient", action="continued", rank=self._engine.rank))
        elif redoing is not None:
            self._session.stop_at(replace(found, cause="data"))
        elif self.discard():
            raise PeerLost(f"its state after step {found.step} is not finite")
        else:
            self._session.stop_at(found)

    def discard(self) -> bool:
        """Mark a non-finite state as invalid if there is a snapshot to return to. Returns whether it did."""
        self._snapshots.fence()
        if self._found is None or self._snapshots.durability.sealed == NO_STEP:
            return False
        self._found, self._redoing, self._finite_step = None, self._found, NO_STEP
        self._engine.forget()
        return True

    def _admits(self, job: CopyJob) -> bool:
        return self._note(job.step, self._scanner.nonfinite(job.entries, job.mark))

    def _note(self, step: int, bad: Sequence[Entry]) -> bool:
        if bad:
            layer = int(bad[0].name.partition(".")[0])
            self._found = StepRedone(self._session.generation, step, "state", "unknown", "stopped", layer=layer)
        else:
            self._finite_step = step
        return not bad
