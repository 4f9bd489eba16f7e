"""The commit point of a script's step: the agent and the coordinator learn of it."""

import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from holdfast.proto.lease import Phase, Word
from holdfast.proto.messages.slow_ranks import OPTIMIZER, SCRIPT
from holdfast.proto.scalars import LEARNING_RATE, scalars_in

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
        self._rate: dict[str, float] = {}  # of the first update in this step

    def start(self) -> None:
        """Call when a generation hands control to the script."""
        self.is_first = True
        self._began_s = time.monotonic()
        self._lease.page.set(Word.HAS_LOSS, self._may_have_only_loss())
        self._lease.renew(Phase.SCRIPT)

    def _may_have_only_loss(self) -> bool:
        """The first replica of the last stage, or else the last rank if its model is not known to be rank 0's."""
        state = self._state
        identity = self._session.identity
        if not identity.rank:
            return False
        if state.pipeline is not None and (place := state.pipeline.place).count > 1:
            return place.is_last and not place.replica
        is_last = identity.rank == identity.world_size - 1
        return is_last and 0 not in state.replicas() and all(entry.whole is None for entry in state.entries())

    def ends_at(self, until: int) -> None:
        """Publish the loop's last step."""
        self._lease.describe(until)

    def step_begins(self) -> None:
        """Call before the loop's body."""
        self._comparison.step_begins()

    def reading(self, batches: Iterable[Any], has_workers: bool) -> Iterator[Any]:
        """Time the wait for each batch. With workers, that depends on the rank's stage."""
        pipeline = self._state.pipeline
        return self._pace.phases.reading(batches, str(pipeline.place.stages) if pipeline and has_workers else "")

    def updating(self, optimizer: object = None) -> None:
        """Call when an optimizer's step begins."""
        if not self._rate and (groups := getattr(optimizer, "param_groups", None)):
            rate = groups[0].get("lr")
            if isinstance(rate, int | float):  # Reading a tensor could wait for the device.
                self._rate = {LEARNING_RATE: rate}
        self._comparison.updating()
        self._pace.enter(OPTIMIZER)

    def continuing(self) -> None:
        """Call when it has ended."""
        self._pace.enter(SCRIPT)

    def pause(self) -> None:
        """Call before Holdfast's own work, which may wait for other ranks."""
        if self._pace.phases.is_timing:
            self._pace.phases.switch()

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
        step, metrics = state.metrics
        scalars = self._rate | scalars_in(metrics) if metrics and step == state.step else self._rate
        self._lease.measured(state.step, scalars, session.trainer)
        self._rate = {}
        self._pace.committed(now_s - self._began_s)
        self._began_s = now_s
        session.committed(state.step, loss, self._snapshots.durability, first=self.is_first)
        self.is_first = False

    def next_step(self, await_stop: Callable[[], None]) -> None:
        """Call when a commit returns to the script."""
        self._state.gradients.next_step()
        await_stop()  # Not earlier: another rank's loop may already have continued past this step.
        self._lease.renew(Phase.SCRIPT)
        self._pace.enter(SCRIPT)
        self._session.injector.at("user", self._state.step + 1)
