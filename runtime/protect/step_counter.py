"""The commit point of a script's step: the agent and the coordinator learn of it."""

from __future__ import annotations

import time
from collections.abc import Callable

from holdfast.proto.lease import Phase

from ..base.rank.session import Session
from ..base.snapshot.writer import Snapshots
from .pace import ScriptPace
from .snapshot.comparison import StepComparison
from .state.script_state import ScriptState


class StepCounter:
    """Counts, times and reports one rank's steps. Main thread only."""

    def __init__(
        self, session: Session, state: ScriptState, snapshots: Snapshots, comparison: StepComparison, pace: ScriptPace
    ) -> None:
        self.is_first = True
        """Whether this generation has not committed a step yet."""
        self._session = session
        self._lease = session.lease
        self._state = state
        self._snapshots = snapshots
        self._comparison = comparison
        self._pace = pace
        self._began_s = 0.0

    def start(self) -> None:
        """Call when a generation hands control to the script."""
        self.is_first = True
        self._began_s = time.monotonic()
        self._lease.renew(Phase.SCRIPT)

    def ends_at(self, until: int) -> None:
        """Publish the loop's last step."""
        self._lease.describe(until)

    def step_begins(self) -> None:
        """Call before the loop's body."""
        self._comparison.step_begins()

    def count(self, loss: float, *, updated: bool) -> None:
        """Advance the step, and report it."""
        session = self._session
        state = self._state
        if updated:  # Before the step is reported, so that observers wait for a copy of it.
            self._lease.set_snapshot_pending(True)
        self._comparison.committing()
        state.step += 1
        state.gradients.has_uncommitted_update = False
        state.born = session.generation
        now_s = time.monotonic()
        self._lease.committed(state.step, loss, now_s - self._began_s, 0, session.trainer)
        self._pace.committed(now_s - self._began_s)
        self._began_s = now_s
        alarm = self._snapshots.redundancy.alarm()
        session.committed(state.step, loss, self._snapshots.durability, first=self.is_first, alarm=alarm)
        self.is_first = False

    def next_step(self, await_stop: Callable[[], None]) -> None:
        """Call when a commit returns to the script."""
        self._state.gradients.next_step()
        await_stop()  # Not earlier: another rank's loop may already have continued past this step.
        self._lease.renew(Phase.SCRIPT)
        self._session.injector.at("user", self._state.step + 1)
