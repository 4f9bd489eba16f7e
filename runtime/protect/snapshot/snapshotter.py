"""Carries out the decision for each of a script's commits (base/snapshot/commit_decision.py).

Invariant: once wait_before_update() has returned, nothing reads the live state until the next commit.
"""

import multiprocessing
import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from holdfast.ckpt.snapshot_metadata import SCRIPT_VARIABLES
from holdfast.proto.rank_options import SETTLE_FRACTION

from ...base.device.backend import Device
from ...base.observer import LoopObserver
from ...base.rank.session import Session
from ...base.snapshot.commit_decision import (
    COPIES,
    DEFERS,
    Action,
    Commit,
    CountOnlyProposal,
    SuddenEnds,
    decide,
    wants_deferral,
)
from ...base.snapshot.deferred import DeferredSnapshot
from ...base.snapshot.replica_shards import LiveState
from ...base.snapshot.writer import Snapshots
from ..state.script_state import ScriptState
from .deferral import ScriptDeferrer
from .progress_reporter import Reporter
from .replicas import ReplicaCheck
from .retention import ScriptRetention

STOP_SPREADS_S: Final = 0.25
"""A stop request reaches all ranks within this time."""


class Snapshotter:
    """Copies or defers one rank's steps. Main thread only, unless noted."""

    def __init__(
        self,
        *,
        state: ScriptState,
        session: Session,
        device: Device,
        snapshots: Snapshots,
        retention: ScriptRetention,
        reporter: Reporter,
        deferrer: ScriptDeferrer,
        replicas: ReplicaCheck,
        sudden_ends: SuddenEnds,
        observers: Sequence[LoopObserver],
    ) -> None:
        self._state = state
        self._session = session
        self._device = device
        self._snapshots = snapshots
        self._schedule = snapshots.schedule
        self._just_in_time = snapshots.just_in_time
        self._retention = retention
        self._reporter = reporter
        self._deferrer = deferrer
        self.replicas = replicas
        self._sudden_ends = sudden_ends
        self._observers = observers
        self._proposal = CountOnlyProposal()
        self._watched: LiveState | None = None
        self._updated_at = 0
        self._epoch_end: int | None = None
        self._suspect_step = 0  # This generation redoes it, because its state was not finite.
        # Before this step, counted steps are neither measured nor reported, unless a new decision arrives.
        self._quiet_until = 0
        self._quiet_decision = retention.decision

    def loop_begins(self, *, may_leave: bool) -> None:
        """Call before the first step of a script's `for` loop."""
        self._sudden_ends.leaving = may_leave and bool(self._session.identity.checkpoints)
        self._quiet_until = 0

    def commit(self, step: int, *, updated: bool = True, must: bool = False, steps_left: int | None = None) -> None:
        """Copy, defer or count the state after `step`. It waits for no other rank. Raises ConfigError."""
        snapshots = self._snapshots
        decision = self._retention.decision
        is_stopping = snapshots.poll_stop()
        if not updated:
            return
        stride = step - self._updated_at
        self._updated_at = step
        is_quiet = step < self._quiet_until and decision is self._quiet_decision and not (must or is_stopping)
        if is_quiet and (steps_left is None or steps_left > stride) and step != self._suspect_step - 1:
            self.replicas.committing(step, is_copied=False)
            self._schedule.passed(step, time.monotonic())
            self._just_in_time.pass_over(step)
            self._session.lease.set_snapshot_pending(False)
            return
        self._propose(is_stopping=is_stopping)
        if decision.replicas_differ and not self.replicas.are_known_to_differ:
            must |= len(self._state.peers()) > 1  # The newest snapshot may be a mixture.
            self.replicas.are_known_to_differ = True
            self._state.keep_separately()
        commit = Commit(
            can_snapshot=snapshots.enabled,
            keeps_last_step=self._schedule.keeps_last_step,
            is_scheduled=snapshots.is_scheduled(step) or self._schedule.needs_cost(step),
            is_required=must,
            is_stopping=is_stopping,
            needs_nan_check=snapshots.needs_nan_check,
            is_too_large=not snapshots.defers_steps,
            count_only_agreed=self._proposal.is_proposed and decision.count_only,
            precedes_redo=step == self._suspect_step - 1,
            follows_epoch=snapshots.submitted == self._epoch_end,
            steps_left=steps_left,
            stride=stride,
        )
        action = decide(commit)
        self.replicas.committing(step, is_copied=action in COPIES)
        if action is not Action.SKIP:
            self._quiet_until = 0
            self._quiet_decision = decision
            self._carry_out(step, action, commit)
        if snapshots.settled:
            self._session.lease.set_snapshot_pending(False)

    def _propose(self, *, is_stopping: bool) -> None:
        sudden = self._sudden_ends
        schedule = self._schedule
        gains_time = schedule.deferring_loses_time and self._session.managed
        if gains_time and not sudden:
            needed_s = max(schedule.longest_wait_s, schedule.typical_step_s) + schedule.typical_step_s
            sudden.pause = needed_s > SETTLE_FRACTION * self._session.identity.grace_s
            sudden.workers = bool(multiprocessing.active_children())
            sudden.handler = not (sudden or self._session.stopping.postpone_handlers())
        self._proposal.committed(gains_time=gains_time, sudden=sudden, is_ending=is_stopping)
        self._retention.proposes_count_only = self._proposal.is_proposed

    def _carry_out(self, step: int, action: Action, commit: Commit) -> None:
        snapshots = self._snapshots
        schedule = self._schedule
        copies = action in COPIES
        if snapshots.arenas.pending_bytes:
            snapshots.arenas.finish_allocation(copies=copies)
        snapshots.committed(step, copies=copies)
        if copies:
            self._copy(step)
        began_s = time.perf_counter()
        deferred = None
        if wants_deferral(commit):
            deferred = self._defer(step, action)
        elif schedule.auto:
            schedule.is_deferring = False
            self._state.gradients.probes = int(self._deferrer.is_regular)
            snapshots.pass_over(step, self._retention.decision)
        precedes_snapshot = schedule.is_due(step + commit.stride, snapshots.durability, has_snapshot=True)
        if precedes_snapshot or commit.is_stopping:
            self._state.gradients.probes = 0
        if copies:
            return
        if snapshots.needs_nan_check:  # Deferring has just sampled the state, so decide again.
            self.commit(step)
            return
        self._retention.report_update(step, deferred if schedule.auto else None, precedes_snapshot=precedes_snapshot)
        if deferred is not None and schedule.is_recording:
            schedule.charge_deferral(time.perf_counter() - began_s)
        elif not schedule.is_deferring and self._retention.has_nothing_to_report:
            self._quiet_until = schedule.next_look(step, commit.stride, snapshots.durability)

    def _copy(self, step: int) -> None:
        began_s = time.perf_counter()
        for observer in self._observers:
            observer.capturing()
        if self._schedule.auto or self._snapshots.is_ending:
            is_interrupted = self._snapshots.is_ending and not self._session.stopping.has_own_handler()
            self._state.others[SCRIPT_VARIABLES].examine(is_interrupted=is_interrupted)
        if not self._schedule.is_deferring:
            self._schedule.charge_search(time.perf_counter() - began_s)
        self._retention.submit(self._snapshots.describe(self._capture(step)))

    def _defer(self, step: int, action: Action) -> DeferredSnapshot | None:
        """Returns None if the state is too large."""
        if not self._schedule.is_deferring:
            self._schedule.is_deferring = True
            for observer in self._observers:
                observer.capturing()
            self._deferrer.resumed(step)
        deferred = None
        if action in DEFERS:
            deferred = self._deferrer.take(step, step_s=self._schedule.step_s, complete=action in COPIES)
        if deferred is None:
            self._state.gradients.probes = 0
        decision = self._retention.decision
        self._schedule.no_records = decision.no_records
        self._snapshots.defer(step, deferred, decision, recorded=self._schedule.auto and not decision.no_records)
        return deferred

    def _capture(self, step: int) -> LiveState:
        live = self._snapshots.capture(step)
        watch = self._state.watch()  # The copy thread reads its checksums, so the mark must follow their kernels.
        switched = self._state.watch_modes()
        self._watched = replace(live, changed=lambda: watch.changed() | switched(), mark=self._device.mark())
        return self._watched

    def between_steps(self) -> None:
        """While the job is being stopped, wait to be terminated, unless the other ranks need one more step."""
        if not self._proposal.owes_step:
            self._session.stopping.border()
        elif self._snapshots.is_ending and self._snapshots.submitted == self._state.step:
            threading.Event().wait(STOP_SPREADS_S)

    def wait_before_update(self) -> None:
        """Before the state changes, wait for its copy, or skip the snapshot if the copy does not start soon."""
        if self._quiet_until:  # Nothing is copied, deferred or watched.
            self._schedule.updating(time.monotonic())
            return
        self._just_in_time.release()
        self._schedule.updating(time.monotonic())
        is_copied = self._watched is not None or self._snapshots.submitted == self._updated_at
        if is_copied or self._retention.has_superseded:
            self._retention.await_copy(precedes_redo=self._state.step < self._suspect_step)
        self._find_changes()

    def _find_changes(self) -> None:
        names = self._deferrer.release()
        if self._watched is not None:
            names.update(self._watched.changed())
            self._watched = None
        if names - self._state.averages():  # The change may have started during the copy. No rank relies on that yet.
            self._snapshots.discard(self._updated_at)
        if names:
            self._state.copy_early(names)

    def end_epoch(self) -> None:
        """Snapshot an epoch's last step, because the code after the epoch may change the state."""
        self._flush()
        self._epoch_end = self._state.step

    def complete(self) -> None:
        """After the last step, wait until all ranks have the final state, since the script may now modify it."""
        step = self._state.step
        self._retention.forget_withheld()
        self._just_in_time.save_own()
        if self._snapshots.enabled:
            schedule = self._schedule
            is_missing = self._snapshots.submitted != step and (schedule.keeps_last_step or step % schedule.every)
            if is_missing and not self._state.gradients.has_uncommitted_update:
                self.commit(step, must=True)
            if self._snapshots.submitted == step and not self._state.gradients.has_uncommitted_update:
                self.replicas.ending(step)
            self._retention.await_final(step, copy_again=lambda: self.commit(step, must=True))
            self._separate_final(step)
        self._flush()

    def _separate_final(self, step: int) -> None:
        """Copy the final state again if its snapshot has turned out to be a share of replicas that differ."""
        is_mixed = self._retention.decision.replicas_differ and len(self._state.peers()) > 1
        if is_mixed and not self._state.gradients.has_uncommitted_update:
            self.wait_before_update()
            self._snapshots.discard(step)
            self.commit(step, must=True)

    def _flush(self) -> None:
        """Copy the last committed step if it is only deferred."""
        self._just_in_time.save_own()
        self.wait_before_update()
        self._just_in_time.nothing_to_save()

    def on_fence(self) -> None:
        """Save the last committed step, if the generation that has ended is this rank's (any thread)."""
        self._snapshots.redundancy.interrupt()
        if not self._session.fenced:
            return
        can_save_replica = self._schedule.auto and len(self._state.replicas()) > 1 and self._schedule.is_recording
        if can_save_replica or self._snapshots.is_ending:
            self._snapshots.save_just_in_time(wait=False)
        else:  # Without the lost rank's shard, this one's would only delay the restart.
            self._just_in_time.give_up()

    def abandon(self) -> None:
        """Let no recovery and no checkpoint have the current step, which differs from its first computation."""
        self._just_in_time.give_up()
        self._retention.discard_superseded()

    def resumed(self, step: int, *, partition: int, suspect_step: int) -> None:
        """Prepare to resume after `step`, which was snapshotted under `partition`. Newer steps will be recomputed."""
        self._snapshots.resumed(step)
        self._deferrer.resumed(step)
        self._proposal = CountOnlyProposal()
        self._quiet_until = 0
        self._updated_at = step
        self._suspect_step = suspect_step
        self._retention.resumed(step, partition)
