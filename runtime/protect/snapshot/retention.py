"""Snapshot retention for protect(), whose ranks have no Holdfast barrier at which to exchange what they hold.

    commit of s+1 ─┬─▶ SnapshotReport: "past s, s and s-1 are complete" ──▶ coordinator, once all ranks are past s
                   └─▶ wait for a free buffer ◀── RetentionDecision: "only s is needed" ──┘
    optimizer.step of s+2 ▸ wait for the copy of s+1, or skip it if it does not start soon

One rank may be several steps ahead of another, so a rank never decides alone what to overwrite: it might drop the
newest step that all ranks hold. The coordinator or external_launcher.py collects the reports. Invariant: a buffer is
overwritten only if a decision covers its step and does not retain it, except at a stop (snapshot/writer.py).
"""

import logging
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from holdfast.ckpt.memory.deadlines import allowance_s
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import RetentionDecision, SnapshotReport
from holdfast.proto.recovery.durability import Holdings

from ...base.rank.session import Session
from ...base.snapshot.buffer import CopyJob
from ...base.snapshot.deferred import DeferredSnapshot
from ...base.snapshot.writer import Snapshots
from .progress_reporter import Reporter
from .quiet_steps import QuietSteps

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


def first_decision(step: int, stored: Iterable[int], placement: int) -> RetentionDecision:
    """What to retain after resuming from `step`, until a decision arrives. Only an older step may have parity."""
    return RetentionDecision(decided=step, steps=frozenset({step, *(stored if placement else ())}) - {NO_STEP})


def worth_waiting(step: int, decision: RetentionDecision, now: Holdings) -> bool:
    """Whether the loop benefits from waiting while the snapshot of `step` has no free buffer.

    Once the previous step is decided, no buffer becomes free until this rank commits again. A pause then only lets
    parity and the saver catch up so that the next step gets a snapshot, which matters if the job is stopped after it.
    """
    parity_lags = decision.placement != 0 and now.parity < decision.sealed
    return decision.decided < step - 1 or parity_lags or NO_STEP < now.due <= decision.sealed


class ScriptRetention:
    """Reports a rank's snapshots, and waits for the decisions about them. Main thread only, unless noted."""

    def __init__(self, session: Session, snapshots: Snapshots, reporter: Reporter) -> None:
        self.decision = RetentionDecision()
        """The newest one. Another thread may replace it at any time."""
        self.proposes_count_only = False
        """Whether the generation is over, so that no decision will come. Call wake() when that becomes true."""
        self._session = session
        self._snapshots = snapshots
        self._reporter = reporter
        self._decisions = threading.Condition()  # Snapshots never calls back, so its lock is always taken second
        self._superseded: list[int] = []  # buffers with steps that this generation recomputes
        self._mixed = NO_STEP  # the step that was skipped because the replicas differed
        self._quiet = QuietSteps()
        self._late = False  # a decision was late, so do not wait again until one arrives

    @property
    def has_superseded(self) -> bool:
        """Whether await_copy() has yet to discard the snapshots of steps that this generation recomputes."""
        return bool(self._superseded)

    @property
    def has_nothing_to_report(self) -> bool:
        """Whether the coordinator needs neither a report nor a fingerprint of the next step."""
        return self._quiet.is_withholding and not self._reporter.fingerprints_next

    def submit(self, job: CopyJob) -> None:
        """Report a step that gets a snapshot, and start its copy once a buffer is free."""
        self.forget_withheld()
        self._reporter.snapshotted(self._report(job.step - 1), job.entries)
        with self._decisions:
            self._snapshots.enqueue(job)  # The state is checked now, even if it never gets a buffer.
            self._note_outcome(started=self._snapshots.submit(job, self.decision))

    def report_update(self, step: int, deferred: DeferredSnapshot | None, *, precedes_snapshot: bool) -> None:
        """Report a step that gets no snapshot."""
        snapshots = self._snapshots
        is_recording = snapshots.schedule.is_recording
        # The replies carry the interval and the due checkpoint, and free a buffer for a just-in-time snapshot.
        report = self._report(step - 1) if snapshots.schedule.keeps_last_step else None
        # The coordinator must notice replicas that differ before they save shares of their states.
        sample = deferred.sample if is_recording and deferred is not None and len(deferred.peers) > 1 else None
        if sample is not None and self._reporter.verifies and snapshots.just_in_time.watches_replicas():
            sample = None
        with self._decisions:  # A withheld report must not overtake the fingerprint.
            if report is not None and self._session.managed:
                report = self._quiet.filter(report, self.decision, snapshots.submitted)
            self._reporter.updated(step, report, sample, compares=precedes_snapshot and not is_recording)
        self._reporter.next_step(may_resume_here=is_recording)

    def forget_withheld(self) -> None:
        """Drop the withheld report, because a newer one follows."""
        with self._decisions:
            self._quiet.forget()

    def _report(self, step: int, *, last: bool = False) -> SnapshotReport:
        """Return this rank's final report of the snapshots that it has up to `step`."""
        now = self._snapshots.holdings()
        return SnapshotReport(
            generation=self._session.generation,
            step=step,
            steps=frozenset({now.one, now.other}) - {NO_STEP},
            placement=now.placement,
            parity=now.parity,
            due=now.due,
            protected=now.protected,
            last=last,
            stalled=bool(now.stalled),
            every=now.every,
            count_only=self.proposes_count_only,
            no_records=self._snapshots.schedule.deferring_loses_time,
        )

    def apply(self, decision: RetentionDecision) -> None:
        """Apply a retention decision (any thread)."""
        with self._decisions:
            self.decision = decision
            self._note_outcome(started=self._snapshots.apply(decision))
            if (report := self._quiet.requested(decision)) is not None:
                with suppress(RuntimeError):  # The reporter's thread has ended with the interpreter.
                    self._reporter.send(report)
            self._decisions.notify_all()

    def _note_outcome(self, *, started: bool) -> None:
        """Note that the waiting copy has `started`, or cancel it if it holds a share of replicas that differ."""
        if started:
            self._late = False
        elif (
            self.decision.replicas_differ
            and (job := self._snapshots.waiting)
            and job.is_share
            and self._snapshots.cancel()
        ):
            self._mixed = job.step

    def copied(self, patience_s: float) -> bool:
        """Wait `patience_s` plus a size allowance for the last committed step's copy (any thread). True if done."""
        self._snapshots.save_just_in_time(wait=True)
        if self._snapshots.waiting is not None and not self._reporter.has_sent(patience_s):
            return False
        with self._decisions:
            self._decisions.wait_for(lambda: self._snapshots.waiting is None, SOON_S)
        return self._snapshots.wait_for_copy(patience_s + allowance_s(self._snapshots.arenas.host_bytes))

    def await_final(self, step: int, copy_again: Callable[[], None]) -> None:
        """Wait until all ranks have a snapshot of the last step. It is copied again if the replicas differ."""
        until = time.monotonic() + FINISH_S + allowance_s(self._snapshots.arenas.host_bytes)
        saver_until = time.monotonic() + SAVER_S
        while self.decision.decided < step:
            with self._decisions:
                before = self.decision
                waiting = self._snapshots.waiting
                mixed = self._mixed
                self._mixed = NO_STEP
            if mixed == step:
                copy_again()
                continue
            if waiting is None:
                self._snapshots.wait_for_copy()
            self._snapshots.saver.is_waived = time.monotonic() > saver_until
            self._reporter.send(self._report(step if waiting is None else waiting.step - 1, last=True))
            with self._decisions:
                while self.decision is before and (left_s := until - time.monotonic()) > 0:
                    self._decisions.wait(left_s)
                if self.decision is before:
                    log.warning("the final state has no complete snapshot: other ranks have not reached the last step")
                    break
                if self._snapshots.waiting is not None:  # it waits for parity or for the saver
                    self._decisions.wait(PAUSE_S)
        self._snapshots.saver.is_waived = False

    def discard_superseded(self) -> None:
        """If a recomputed step differs, some ranks must not hold its first version and others its second."""
        if self._superseded:
            self._snapshots.wait_for_copy()
            self._snapshots.discard(NO_STEP, among=self._superseded)
            self._superseded = []

    def await_copy(self, *, precedes_redo: bool) -> None:
        """Wait for the copy of the live state, or skip the snapshot if the copy does not start soon."""
        snapshots = self._snapshots
        self.discard_superseded()
        # No decision can come before this rank's report, which follows the step on the device. The host may be ahead.
        while snapshots.waiting and not (self._late or self._reporter.has_sent(PAUSE_S)):
            pass
        until = time.monotonic() + (REDO_S if precedes_redo else SOON_S)
        with snapshots.charged(), self._decisions:
            while (job := snapshots.waiting) and not self._late:
                if not worth_waiting(job.step, self.decision, snapshots.holdings()):
                    break
                self._decisions.wait(POLL_S)  # parity and the saver report through shared pages, which must be polled
                self._late = snapshots.waiting is not None and (time.monotonic() > until)
        if snapshots.cancel() and not snapshots.has_spare:
            snapshots.count_skipped()
        snapshots.wait_before_update()

    def resumed(self, step: int, before: int) -> None:
        """Retain `step`. If its partition, `before`, is an earlier one, that lasts until all ranks have a new step."""
        self.proposes_count_only = False
        arenas = self._snapshots.arenas
        if before != self._snapshots.owner.partition:
            arenas.retain_former(step, before)
        arenas.prepare(step, parity=bool(self._snapshots.redundancy.placement), trains_first=True)
        with self._decisions:
            self._superseded = arenas.table.forget_after(step)
            self.decision = first_decision(step, arenas.steps(), self._snapshots.redundancy.placement)
