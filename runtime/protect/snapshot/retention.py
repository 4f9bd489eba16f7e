"""Snapshot retention for protect(), whose ranks have no Holdfast barrier at which to exchange what they hold.

    commit of s+1 ─┬─▶ Holds: "past s, snapshots s and s-1 are complete" ──▶ coordinator, once all ranks are past s
                   └─▶ wait for a free buffer ◀── Keep: "only s is needed" ──────┘
    optimizer.step of s+2 ▸ wait for the copy of s+1, or skip it if it does not start soon

One rank may be several steps ahead of another, so a rank never decides alone what to overwrite: it might drop the
newest step that all ranks hold. The coordinator or external_launcher.py collects the reports. Invariant: a buffer is
overwritten only if a decision covers its step and does not retain it, except at a stop (snapshot/writer.py).
"""

from __future__ import annotations

import logging
import multiprocessing
import signal
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from holdfast.ckpt.memory.deadlines import allowance_s
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Word
from holdfast.proto.messages.rank import Holds, Keep
from holdfast.proto.recovery.durability import Durability, Holdings
from holdfast.proto.recovery.interval import Every

from ...base.device.backend import Device
from ...base.rank.session import Session
from ...base.snapshot.held_state import HeldState
from ...base.snapshot.replica_shards import LiveState
from ...base.snapshot.writer import LOOK_STEPS, Snapshots
from ..state.script_state import ScriptState
from .holding import ScriptHolder
from .progress_reporter import Reporter
from .quiet_steps import QuietSteps
from .unheld_steps import NEWS_S, Lull, SuddenEnds, UnheldSteps

log = logging.getLogger(__name__)
FINISH_S: Final = 30.0
SAVER_S: Final = 10.0
"""How long the last step waits for a buffer that an earlier checkpoint is written from."""
PAUSE_S: Final = 0.05
POLL_S: Final = 0.002
SOON_S: Final = 0.25
"""Wait for a decision. Ranks that all-reduce gradients are in step, so it comes soon; others may be far apart."""
REDO_S: Final = 5.0
"""The same wait before a bad step is redone. If the job stops there, its last checkpoint is the previous step."""
_TERMINAL_SIGNALS: Final = sum(1 << (number - 1) for number in (signal.SIGINT, signal.SIGHUP, signal.SIGQUIT))
"""Python or a shell has usually changed their actions, and a terminal sends them only to the agent."""


def first_keep(step: int, held: Iterable[int], placement: int) -> Keep:
    """What to retain after resuming from `step`, until a decision arrives. Only an older step may have parity."""
    return Keep(decided=step, steps=frozenset({step, *(held if placement else ())}) - {NO_STEP})


def worth_waiting(step: int, keep: Keep, now: Holdings) -> bool:
    """Whether the loop benefits from waiting while the snapshot of `step` has no free buffer.

    Once the previous step is decided, no buffer becomes free until this rank commits again. A pause then only lets
    parity and the saver catch up so that the next step gets a snapshot, which matters if the job is stopped after it.
    """
    parity_lags = keep.placement != 0 and now.parity < keep.sealed
    return keep.decided < step - 1 or parity_lags or NO_STEP < now.due <= keep.sealed


class ScriptRetention:
    """Reports a rank's snapshots, and waits for the decisions about them. Main thread only, unless noted."""

    def __init__(
        self, state: ScriptState, session: Session, device: Device, *, every: Every, send: Callable[[Holds], None]
    ) -> None:
        """`send` receives what this rank holds, and must not block."""
        self.snapshots = Snapshots(state, session, device, every=every, exact=True)
        self.reporter = Reporter(state, session, device, send, passive=self.snapshots.schedule.auto)
        self.holder = ScriptHolder(state, self.snapshots.holder)
        session.on_fence(self.on_fence)
        self._state = state
        self._session = session
        self._device = device
        self._decisions = threading.Condition()  # Snapshots never calls back, so its lock is always taken second
        self._watched: LiveState | None = None
        self._superseded: list[int] = []  # buffers with steps that this generation recomputes
        self._mixed = NO_STEP  # the step that was skipped because the replicas differed
        self._keep = Keep()
        self._quiet = QuietSteps()
        self._unheld = UnheldSteps()
        self._lull: Lull | None = None
        identity = session.identity
        self.sudden_ends = SuddenEnds(resize=identity.elastic or identity.max_ranks > identity.world_size)
        self._late = False  # a decision was late, so do not wait again until one arrives
        self.epoch_end: int | None = None
        """The last step of the previous epoch."""
        self._updated_at = 0
        self.suspect_step = 0
        """The step that this generation redoes because its state was not finite; 0 for none."""
        self.interrupted: Callable[[], bool] = lambda: False
        """Whether the generation is over, so that no decision will come. Call wake() when that becomes true."""
        self.before_capture: Callable[[], None] = lambda: None
        """Called before a snapshot, and before the first held step that follows unheld ones."""

    def is_in_lull(self, step: int, steps_left: int | None) -> bool:
        """Whether the commit of `step` has no copy to wait for or to begin. It then calls only pass_over()."""
        lull = self._lull
        return lull is not None and lull.covers(step, step - self._updated_at, steps_left, self._news())

    def pass_over(self, step: int, now_s: float) -> None:
        """Count a step in a lull."""
        self._updated_at = step
        self.snapshots.schedule.passed(step, now_s)
        self.snapshots.just_in_time.pass_over(step)

    def begin(self, step: int, *, must: bool = False, steps_left: int | None = None) -> None:
        """Copy the state after `step` once a buffer is free, unless the state changes first. Never blocks.

        A recovery avoids an epoch's last step, so with "auto" the updates before and after it get a snapshot.
        """
        snapshots = self.snapshots
        stride = step - self._updated_at
        precedes_end = steps_left is not None and 0 < steps_left <= stride
        self._updated_at = step
        self._lull = None
        news = self._news()
        if self._keep.replicas_differ:
            self._state.keep_separately()
        if not snapshots.enabled:
            return
        if snapshots.paused:
            self.reporter.forget()  # The next fingerprint must not include this step's batch.
            snapshots.hold_paused(self._capture(step), self._keep)
            return
        last_good = snapshots.schedule.auto and step == self.suspect_step - 1  # The job may stop at the next one.
        beside_end = snapshots.schedule.auto and (precedes_end or snapshots.submitted == self.epoch_end)
        due = snapshots.committed(step, must=must or last_good or beside_end)
        self._propose()
        if due:
            self._search_before_snapshot()
            job = snapshots.describe(self._capture(step))
            self._end_quiet()
            self.reporter.snapshotted(self._holds(step - 1), job.entries)
            with self._decisions:
                snapshots.enqueue(job)  # The state is checked now, even if it never gets a buffer.
                self._note_outcome(started=snapshots.submit(job, self._keep))
        schedule = snapshots.schedule
        began_s = time.perf_counter()
        precedes_snapshot = schedule.is_due(step + stride, snapshots.durability, has_snapshot=True)
        held = self._hold(step, due=due, ends_epoch=steps_left == 0) if schedule.auto else None
        if precedes_snapshot:
            self._state.gradients.probes = False
        if due:
            return
        if snapshots.is_suspect:
            self.begin(step, must=True)
            return
        self._report_update(step, held, precedes_snapshot=precedes_snapshot)
        if held is not None:
            schedule.charge_hold(time.perf_counter() - began_s)
        elif not schedule.is_holding and self._quiet.is_withholding and not self.reporter.fingerprints_next:
            end = step - step % LOOK_STEPS + LOOK_STEPS
            if step >= self.suspect_step and schedule.is_idle_until(end, snapshots.durability):
                self._lull = Lull(end, news)

    def _search_before_snapshot(self) -> None:
        began_s = time.perf_counter()
        self.before_capture()
        if not self.snapshots.schedule.is_holding:
            self.snapshots.schedule.charge_search(time.perf_counter() - began_s)

    def _news(self) -> tuple[object, ...]:
        """What other threads and processes may change between two commits."""
        page = self._session.lease.page
        return self._keep, self.snapshots.is_ending, page.get(Word.HOLD), page.get(Word.OWN_END)

    def _propose(self) -> None:
        schedule = self.snapshots.schedule
        sudden = self.sudden_ends
        if gains_time := schedule.holding_loses_time and self._session.managed and not sudden:
            sudden.handler = bool(self._session.lease.page.get(Word.OWN_END) & ~_TERMINAL_SIGNALS)
            sudden.workers = bool(multiprocessing.active_children())
        self._unheld.committed(
            gains_time=gains_time, step_s=schedule.typical_step_s, sudden=sudden, is_ending=self.snapshots.is_ending
        )

    def _report_update(self, step: int, held: HeldState | None, *, precedes_snapshot: bool) -> None:
        snapshots = self.snapshots
        is_holding = snapshots.schedule.is_holding
        # The replies to the holds carry the interval and the due checkpoint, and free a buffer for a rescue.
        may_have_news = is_holding or precedes_snapshot or not (self._quiet.is_withholding and step % LOOK_STEPS)
        holds = self._holds(step - 1) if snapshots.schedule.auto and may_have_news else None
        # The coordinator must notice replicas that differ before they save shares of their states.
        sample = held.sample if held is not None and len(held.peers) > 1 else None
        if sample is not None and self.reporter.verifies and snapshots.just_in_time.watches_replicas():
            sample = None
        with self._decisions:  # A withheld report must not overtake the fingerprint.
            if holds is not None and self._session.managed:
                holds = self._quiet.filter(holds, self._keep, snapshots.submitted)
            self.reporter.updated(step, holds, sample, compares=precedes_snapshot and not is_holding)
        self.reporter.next_step(may_resume_here=is_holding)

    def _hold(self, step: int, *, due: bool, ends_epoch: bool) -> HeldState | None:
        snapshots = self.snapshots
        schedule = snapshots.schedule
        was_holding = schedule.is_holding
        schedule.is_holding = ends_epoch or not (self._unheld.is_proposed and self._keep.unheld)
        if not schedule.is_holding:
            self._state.gradients.probes = self.holder.is_regular
            snapshots.pass_over(step, self._keep)
            return None
        if not was_holding:
            self.before_capture()
            self.holder.resumed(step)
        held = self.holder.take(step, step_s=schedule.step_s, complete=due) if due or snapshots.holds_steps else None
        if held is None:
            self._state.gradients.probes = False
        snapshots.hold(step, held, self._keep, recorded=True)
        return held

    def between_steps(self) -> None:
        """While the job is being stopped, wait to be terminated, unless the other ranks need one more step."""
        if not self._unheld.owes_step:
            self._session.stopping.border()
        elif self.snapshots.is_ending and self.snapshots.submitted == self._state.step:
            threading.Event().wait(NEWS_S)

    def _end_quiet(self) -> None:
        with self._decisions:
            self._quiet.forget()

    def _capture(self, step: int) -> LiveState:
        live = self.snapshots.capture(step)
        watch = self._state.watch()  # The copy thread reads its checksums, so the mark must follow their kernels.
        self._watched = replace(live, changed=watch.changed, mark=self._device.mark())
        return self._watched

    def flush(self) -> None:
        """Snapshot the last committed step if only its live state is held, because the script may now change that."""
        if not self.snapshots.paused:
            self.snapshots.just_in_time.save_own()
        self.wait_before_update()
        self.snapshots.just_in_time.nothing_to_save()

    def on_fence(self) -> None:
        """Save the last committed step, if the generation that has ended is this rank's (any thread)."""
        self.snapshots.redundancy.interrupt()
        can_rescue = len(self._state.replicas()) > 1 and self.snapshots.schedule.is_holding
        if self._session.fenced and (can_rescue or self.snapshots.is_ending):
            self.snapshots.rescue(wait=False)
        elif self._session.fenced:  # Without the lost rank's shard, this one's would only delay the restart.
            self.snapshots.just_in_time.give_up()

    def _holds(self, step: int, *, last: bool = False) -> Holds:
        """Return this rank's final report of the snapshots that it has up to `step`."""
        now = self.snapshots.holdings()
        steps = frozenset({now.one, now.other}) - {NO_STEP}
        progress = now.placement, now.parity, now.due, now.protected
        return Holds(
            self._session.generation,
            step,
            steps,
            *progress,
            last,
            stalled=bool(now.stalled),
            every=now.every,
            unheld=self._unheld.is_proposed,
        )

    def on_keep(self, keep: Keep) -> None:
        """Apply a retention decision (any thread)."""
        with self._decisions:
            self._keep = keep
            self._note_outcome(started=self.snapshots.apply(keep))
            if (holds := self._quiet.requested(keep)) is not None:
                with suppress(RuntimeError):  # The reporter's thread has ended with the interpreter.
                    self.reporter.holds(holds)
            self._decisions.notify_all()

    def wake(self) -> None:
        """Make the waits for a decision look at `interrupted` (any thread)."""
        with self._decisions:
            self._decisions.notify_all()

    def abandon(self) -> None:
        """Finish the copy in progress and forget this generation's decisions, before the state is restored in place."""
        self.snapshots.rescue(wait=True)
        self.snapshots.cancel()
        self.wait_before_update()
        self.reporter.forget()
        self._end_quiet()
        with self._decisions:
            self._mixed = NO_STEP
            self._late = False
            self.snapshots.set_durability(Durability())
        self._session.lease.set_snapshot_pending(False)

    def _note_outcome(self, *, started: bool) -> None:
        """Note that the waiting copy has `started`, or cancel it if it holds a share of replicas that differ."""
        if started:
            self._late = False
        elif (
            self._keep.replicas_differ and (job := self.snapshots.waiting) and job.replicas and self.snapshots.cancel()
        ):
            self._mixed = job.step

    def copied(self, patience_s: float) -> bool:
        """Wait `patience_s` plus a size allowance for the last committed step's copy (any thread). True if done."""
        self.snapshots.rescue(wait=True)
        if self.snapshots.waiting is not None and not self.reporter.has_sent(patience_s):
            return False
        with self._decisions:
            self._decisions.wait_for(lambda: self.snapshots.waiting is None, SOON_S)
        return self.snapshots.wait_for_copy(patience_s + allowance_s(self.snapshots.arenas.host_bytes))

    def complete(self) -> None:
        """After the last step, wait until all ranks hold the final state, since the script may now modify it."""
        step = self._state.step
        until = time.monotonic() + FINISH_S + allowance_s(self.snapshots.arenas.host_bytes)
        saver_until = time.monotonic() + SAVER_S
        schedule = self.snapshots.schedule
        self._end_quiet()
        self.snapshots.just_in_time.save_own()
        is_missing = self.snapshots.submitted != step if schedule.auto else step % schedule.every
        if self.snapshots.enabled and is_missing and not self._state.gradients.has_uncommitted_update:
            self.begin(step, must=True)
        while self.snapshots.enabled and self._keep.decided < step and not self.interrupted():
            with self._decisions:
                before = self._keep
                waiting = self.snapshots.waiting
                mixed = self._mixed
                self._mixed = NO_STEP
            if mixed == step:
                self.begin(step, must=True)
                continue
            if waiting is None:
                self.snapshots.wait_for_copy()
            self.snapshots.saver.is_waived = time.monotonic() > saver_until
            self.reporter.holds(self._holds(step if waiting is None else waiting.step - 1, last=True))
            with self._decisions:
                while self._keep is before and not self.interrupted() and (left_s := until - time.monotonic()) > 0:
                    self._decisions.wait(left_s)
                if self._keep is before and not self.interrupted():
                    log.warning("the final state has no complete snapshot: other ranks have not reached the last step")
                    break
                if self.snapshots.waiting is not None:  # it waits for parity or for the saver
                    self._decisions.wait(PAUSE_S)
        self.snapshots.saver.is_waived = False
        self.flush()

    def wait_before_update(self) -> None:
        """Before the state changes, wait for its copy, or skip the snapshot if the copy does not start soon."""
        snapshots = self.snapshots
        snapshots.just_in_time.release()
        snapshots.schedule.updating(time.monotonic())
        if self._lull is not None:  # Nothing is copied or watched.
            return
        if self._watched is not None or self._superseded or snapshots.submitted == self._updated_at:
            self._await_copy()
        self._find_changes()

    def _await_copy(self) -> None:
        snapshots = self.snapshots
        if self._superseded:
            # If a recomputed step differs, some ranks must not hold its first version and others its second.
            snapshots.wait_for_copy()
            snapshots.discard(NO_STEP, among=self._superseded)
            self._superseded = []
        # No decision can come before this rank's report, which follows the step on the device. The host may be ahead.
        while snapshots.waiting and not (self._late or self.interrupted() or self.reporter.has_sent(PAUSE_S)):
            pass
        until = time.monotonic() + (REDO_S if self._state.step < self.suspect_step else SOON_S)
        with snapshots.charged(), self._decisions:
            while (job := snapshots.waiting) and not self._late:
                if not worth_waiting(job.step, self._keep, snapshots.holdings()):
                    break
                self._decisions.wait(POLL_S)  # parity and the saver report through shared pages, which must be polled
                self._late = snapshots.waiting is not None and (time.monotonic() > until or self.interrupted())
        if snapshots.cancel() and not snapshots.has_spare:
            snapshots.count_skipped()
        snapshots.wait_before_update()

    def _find_changes(self) -> None:
        live = self._watched
        self._watched = None
        names = self.holder.release().union(live.changed() if live is not None else ())
        if names - self._state.averages():  # The change may have started during the copy. No rank relies on that yet.
            self.snapshots.discard(self._updated_at)
        if names:
            self._state.copy_early(names)

    def resume_from_step(self, step: int, before: int) -> None:
        """Prepare to resume after `step`. Newer snapshots will be recomputed.

        If the step was snapshotted under another partition, `before`, it is retained until all ranks hold a step under
        the current partition.
        """
        self.snapshots.resumed(step)
        self.holder.resumed(step)
        self._unheld = UnheldSteps()
        self._lull = None
        self._updated_at = step
        arenas = self.snapshots.arenas
        if before != self._state.partition:
            arenas.retain_former(step, before)
        arenas.prepare(step, parity=bool(self.snapshots.redundancy.placement))
        with self._decisions:
            self._superseded = arenas.table.forget_after(step)
            self._keep = first_keep(step, arenas.steps(), self.snapshots.redundancy.placement)
