"""Snapshot retention for a Trainer, whose ranks learn at each step's barrier which steps all of them hold."""

import logging
import threading
from collections.abc import Callable, Sequence
from typing import Final

import torch

from holdfast.ckpt.memory.deadlines import allowance_s
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase
from holdfast.proto.messages.rank import Form
from holdfast.proto.recovery.durability import Durability, Holdings

from ..base.device.determinism import is_repeatable
from ..base.rank.session import Session
from ..base.snapshot.commit_decision import COPIES, DEFERS, Action, Commit, decide
from ..base.snapshot.deferred import DeferredSnapshot
from ..base.snapshot.double_buffer import barrier_decision, former
from ..base.snapshot.writer import Snapshots
from .comm.group import Group

log = logging.getLogger(__name__)

TRIES: Final = 3
"""Attempts at the final snapshot before giving up with a warning, since the manager may be gone."""
PAUSES: Final = 60
PAUSE_S: Final = 0.05


class BarrierRetention:
    """Starts a rank's snapshots according to the barrier's reports. Main thread only."""

    def __init__(
        self,
        snapshots: Snapshots,
        session: Session,
        device: torch.device,
        is_incomplete: Callable[[int], bool] = lambda step: False,
        take: Callable[[int, bool], DeferredSnapshot | None] | None = None,
    ) -> None:
        """`is_incomplete` names the steps that must get no snapshot, and gives the same result on all ranks.

        `take` is a faster Snapshots.take_deferred(), which also learns whether the step is recorded.
        """
        self._take = take or (lambda step, recorded: snapshots.take_deferred(step))
        self._is_incomplete = is_incomplete
        self._snapshots = snapshots
        self._arenas = snapshots.arenas
        self._session = session
        self._device = device
        self._inherited = Durability()
        self._is_fresh = False

    def begin(self, step: int, *, must: bool = False) -> None:
        """Copy, defer or count the state after `step`. `must` is set for the resume step and the last. Never blocks."""
        snapshots = self._snapshots
        steps = self._arenas.steps()
        snapshots.saver.publish(self._session.identity.rank, steps, snapshots.durability)
        commit = Commit(
            can_snapshot=snapshots.enabled and not self._is_incomplete(step),
            keeps_last_step=snapshots.schedule.keeps_last_step,
            is_scheduled=snapshots.is_scheduled(step),
            is_required=must,
            is_stopping=snapshots.poll_stop(),
            needs_nan_check=snapshots.needs_nan_check,
            is_too_large=not snapshots.defers_steps,
        )
        action = decide(commit)
        if action is Action.SKIP:
            snapshots.just_in_time.nothing_to_save()
            return
        snapshots.committed(step, copies=action in COPIES)
        decision = barrier_decision(steps, step, snapshots.durability, must=must, former=self._arenas.table.former)
        if action in COPIES:
            has_started = snapshots.submit(snapshots.describe(snapshots.capture(step)), decision)
            if not (has_started or snapshots.has_spare):
                snapshots.count_skipped()
        if commit.keeps_last_step:
            recorded = self._needs_records()
            snapshots.defer(step, self._take(step, recorded) if action in DEFERS else None, decision, recorded=recorded)

    def save_just_in_time(self, step: int) -> None:
        """Snapshot the live state after `step` for a host that stops, or lost replicas that no peer can restore."""
        snapshots = self._snapshots
        if self._is_incomplete(step):
            return
        if step > 0 and snapshots.enabled and snapshots.defers_steps and (self._needs_records() or snapshots.is_ending):
            snapshots.defer(
                step, snapshots.take_deferred(step), snapshots.just_in_time.decision, recorded=self._needs_records()
            )
            snapshots.save_just_in_time(wait=True)

    def _needs_records(self) -> bool:
        """Whether replicas save each other's own state. Without any, a lost rank gets everything from a live peer."""
        owner = self._snapshots.owner
        return self._snapshots.schedule.auto and owner.replicas() != owner.peers()

    def record(self, holdings: Sequence[Holdings]) -> None:
        """Record what every rank reported at a barrier."""
        snapshots = self._snapshots
        snapshots.set_durability(Durability.of(holdings, snapshots.redundancy.placement, snapshots.durability))

    def formed(self, form: Form) -> None:
        """See Snapshots.formed()."""
        self._snapshots.formed(form)
        self._inherited = Durability(fallback=form.fallback_step)
        self._is_fresh = form.fresh

    def resumed(
        self, step: int, holdings: Sequence[Holdings], before: int = 0, partition: int = 0, *, repeats: bool = True
    ) -> None:
        """Start a generation at `step`: forget newer snapshots, and snapshot this step if it is missing.

        `before` is the partition under which that state was snapshotted. If it is not `partition`, its snapshots
        are retained until all ranks hold a later step under the current one, so no slot ever has a step twice.
        `repeats` means that the layers are known to compute the same bits again.
        """
        snapshots = self._snapshots
        table = self._arenas.table
        snapshots.resumed(step)
        self._arenas.prepare(step, parity=bool(snapshots.redundancy.placement))
        snapshots.set_durability(Durability.of(holdings, snapshots.redundancy.placement, self._inherited))
        table.former = former(table.contents(), partition, (step, before), snapshots.durability.sealed)
        # Between snapshots, steps may have been computed from another rank's non-finite state, which is now undone.
        identity = self._session.identity
        each_step = snapshots.schedule.every == 1 and not snapshots.schedule.auto
        repeats &= identity.recovery == "exact" and is_repeatable(self._device) and each_step
        for buffer in table.forget_after(NO_STEP if self._is_fresh else step):
            if self._is_fresh or not repeats:
                self._arenas.discard(buffer)  # the recomputed step may differ
        if self._snapshots.enabled and before == partition and step not in self._arenas.steps():
            self.begin(step, must=identity.recovery in ("exact", "auto") or not identity.snapshot_every)

    def finish(self, group: Group, step: int) -> None:
        """Wait until all ranks hold a complete snapshot of `step`, with parity if the job has it. Collective.

        A rank that dies after this is replaced alone and restores that state. Raises Fenced or PeerLost.
        """
        self._snapshots.cancel()
        self._snapshots.handover_step = NO_STEP  # The last step needs that buffer.
        for _ in range(TRIES):
            self._session.lease.renew(Phase.WAITING)
            self._snapshots.wait_for_copy()
            self._exchange_holdings(group)
            if self._snapshots.durability.sealed == step or not self._snapshots.enabled:
                self._await_parity(group, step)
                return
            if step not in self._arenas.steps():
                self.begin(step, must=True)
        log.warning("the snapshot of the last step %d is not complete on every rank", step)

    def _exchange_holdings(self, group: Group) -> None:
        self.record([Holdings(*row.tolist()) for row in group.allgather(torch.tensor(self._snapshots.holdings()))])

    def _await_parity(self, group: Group, step: int) -> None:
        if not self._snapshots.durability.placement:
            return
        pause = threading.Event()
        # Every rank must give up after the same number of rounds.
        largest = max(int(row.item()) for row in group.allgather(torch.tensor([self._arenas.host_bytes])))
        for _ in range(PAUSES + int(allowance_s(largest) / PAUSE_S)):
            if self._snapshots.durability.protected >= step or not self._snapshots.enabled:
                return
            self._session.lease.renew(Phase.WAITING)
            pause.wait(PAUSE_S)
            self._exchange_holdings(group)
        log.warning("the state after the last step %d has no parity yet", step)
