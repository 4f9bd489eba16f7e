"""Snapshots for protect(), whose ranks have no Holdfast barrier at which to exchange what they hold.

    commit of s+1 ─┬─▶ Holds: "past s, snapshots s and s-1 are complete" ──▶ coordinator, once all ranks are past s
                   └─▶ wait for a free buffer ◀── Keep: "only s is needed" ──────┘
    optimizer.step of s+2 ▸ fence(): wait for the copy of s+1, or skip it if it does not start soon

One rank may be several steps ahead of another, so a rank never decides alone what to overwrite: it might drop the
newest step that all ranks hold. launcher/coordinator/script/retention.py decides. Invariant: a buffer is overwritten only if a
decision covers its step and does not retain it, except when the job is stopped (snapshot/writer.py).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Final

from holdfast.ckpt.memory.deadlines import allowance_s
from holdfast.proto.errors import ConfigError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages import Holds, Keep
from holdfast.proto.recovery.durability import Durability, Holdings

from ...device.backend import Device
from ...rank.session import Session
from ...snapshot.buffer import CopyJob
from ...snapshot.writer import Snapshots
from ..state.script_state import ScriptState
from .progress_reporter import Reporter

log = logging.getLogger(__name__)
FINISH_S: Final = 30.0
PAUSE_S: Final = 0.05
POLL_S: Final = 0.002
SOON_S: Final = 0.25
"""Wait for a decision. Ranks that all-reduce gradients are in step, so it comes soon; others may be far apart."""
REDO_S: Final = 5.0
"""The same wait before a bad step is redone. If the job stops there, its last checkpoint is the previous step."""


def free_buffer(steps: Mapping[int, int], keep: Keep) -> int | None:
    """Return the buffer to overwrite next, given each buffer's step, or None if all may still be needed."""
    free = [buffer for buffer, step in steps.items() if step <= keep.decided and step not in keep.steps]
    return min(free, key=lambda buffer: steps[buffer], default=None)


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


class ScriptSnapshots(Snapshots):
    """Snapshots whose retention follows Keep decisions. Any thread may call `kept`; the rest is for the main thread."""

    def __init__(
        self, owner: ScriptState, session: Session, device: Device, *, every: int, tell: Callable[[Holds], None]
    ) -> None:
        """`tell` receives what this rank holds, and must not block."""
        super().__init__(owner, session, device, every=every, exact=True)
        self._state = owner
        self._watched: CopyJob | None = None
        self._spared: CopyJob | None = None  # the waiting job, if a spare buffer has taken it
        self.reporter = Reporter(owner, session, device, tell)
        self._superseded: list[int] = []  # buffers with steps that this generation recomputes
        self._mixed = NO_STEP  # the step that was skipped because the replicas differed
        self._keep = Keep()
        self._late = False  # a decision was late, so do not wait again until one arrives
        self.suspect_step = 0
        """The step that this generation redoes because its state was not finite; 0 for none."""
        self.interrupted: Callable[[], bool] = lambda: False
        """Whether the generation is over, so that no decision will come. Call wake() when that becomes true."""

    def begin(self, step: int, *, must: bool = False) -> None:
        """Copy the state after `step` once a buffer is free, unless the state changes first. Never blocks."""
        if not self.enabled:
            return
        if step % self.every and not must:
            self.reporter.updated(step)
            return
        if self._keep.replicas_differ:
            self._state.keep_separately()
        job = self._job(step)
        self.reporter.snapshotted(self._holds(step - 1), job.entries)
        watch = self._state.watch()  # The copy thread reads its checksums, so the mark must follow their kernels.
        self._watched = job = replace(job, changed=watch.changed, mark=self._device.mark())
        with self._gate:
            self._queue(job)  # The state is checked now, even if it never gets a buffer.
            self._defer(job)
            self._start_if_free()

    def _holds(self, step: int, *, last: bool = False) -> Holds:
        """Return this rank's final report of the snapshots that it has up to `step`."""
        now = self.holdings()
        steps = frozenset({now.one, now.other}) - {NO_STEP}
        return Holds(self._session.generation, step, steps, now.placement, now.parity, now.due, now.protected, last)

    def kept(self, keep: Keep) -> None:
        """Apply a retention decision."""
        with self._gate:
            self._keep = keep
            self._set_durability(Durability(keep.sealed, keep.protected, keep.placement, keep.due))
            self.saver.tell(self._slot, self.steps(), self.durability)
            self._start_if_free()
            self._gate.notify_all()

    def wake(self) -> None:
        """Make the waits for a decision look at `interrupted` (any thread)."""
        with self._gate:
            self._gate.notify_all()

    def abandon(self) -> None:
        """Finish the copy in progress and forget this generation's decisions, before the state is restored in place."""
        self._leave_out()
        self.wait_before_update()
        self.reporter.forget()
        with self._gate:
            self._mixed, self._late, self.durability = NO_STEP, False, Durability()
        self._session.lease.set_snapshot_pending(False)

    def _start_if_free(self) -> None:
        if self._keep.replicas_differ and self._waiting is not None and self._waiting.replicas:
            self._mixed = self._waiting.step
            self._leave_out()  # shares of differing replicas could not restore any of them
        buffer = free_buffer(self._reusable_steps(), self._keep) if self._waiting is not None else None
        if buffer is not None:
            self._late = False
            self._start_waiting(buffer)
        elif (waiting := self._waiting) and waiting is not self._spared and self._keep.decided >= waiting.step - 1:
            self._spared = waiting if self._start_spare(waiting) else None

    def copied(self, patience_s: float) -> bool:
        """Wait `patience_s` plus a size allowance for the last committed step's copy (any thread). True if done."""
        with self._gate:
            self._gate.wait_for(lambda: self._waiting is None, SOON_S)
        return self.wait_for_copy(patience_s + allowance_s(self.host_bytes))

    def complete(self) -> None:
        """After the last step, wait until all ranks hold the final state, since the script may now modify it."""
        step, until = self._owner.step, time.monotonic() + FINISH_S + allowance_s(self.host_bytes)
        if self.enabled and step % self.every:
            self.begin(step, must=True)
        while self.enabled and self._keep.decided < step and not self.interrupted():
            with self._gate:
                before, waiting, mixed, self._mixed = self._keep, self._waiting, self._mixed, NO_STEP
            if mixed == step:
                self.begin(step, must=True)
                continue
            if waiting is None:
                self.wait_for_copy()
            self.reporter.holds(self._holds(step if waiting is None else waiting.step - 1, last=True))
            with self._gate:
                while self._keep is before and not self.interrupted() and (left_s := until - time.monotonic()) > 0:
                    self._gate.wait(left_s)
                if self._keep is before and not self.interrupted():
                    log.warning("the final state has no complete snapshot: other ranks have not reached the last step")
                    break
                if self._waiting is not None:  # it waits for parity or for the saver
                    self._gate.wait(PAUSE_S)
        self.wait_before_update()

    def wait_before_update(self) -> None:
        """Before the state changes, wait for its copy, or skip the snapshot if the copy does not start soon."""
        if self._superseded:
            self.wait_for_copy()
        until = time.monotonic() + (REDO_S if self._owner.step < self.suspect_step else SOON_S)
        with self._gate:
            # If a recomputed step differs, some ranks must not hold its first version and others its second.
            while self._superseded:
                if self._steps[buffer := self._superseded.pop()] == NO_STEP and self.wait_for_copy(0):
                    self._discard(buffer)
            while self._waiting and not self._late and worth_waiting(self._waiting.step, self._keep, self.holdings()):
                self._gate.wait(POLL_S)  # parity and the saver report through shared pages, which must be polled
                self._late = self._waiting is not None and (time.monotonic() > until or self.interrupted())
        if self._leave_out() and self._spared is None:
            self._count_skipped()
        self._spared = None
        super().wait_before_update()
        job, self._watched = self._watched, None
        if job is not None and (names := job.changed()):
            self._state.copy_early(names)
            with self._gate:  # the change may have started during the copy; no rank relies on this step yet
                self._discard_step(job.step)

    def resume_from_step(self, step: int, before: int) -> None:
        """Prepare to resume after `step`. Newer snapshots will be recomputed.

        If the step was snapshotted under another partition, `before`, it is retained until all ranks hold a step under
        the current partition.
        """
        if not step and self._state.overwritten:
            raise ConfigError("cannot start from step 0: a restore has overwritten the initial weights")
        if before != self._owner.partition:
            self._retain_former(step, before)
        self._prepare(step)
        with self._gate:
            self._superseded = self._forget_after(step)
            self._keep = first_keep(step, self.steps(), self.redundancy.placement)

    def drop(self, slot: int, step: int | None = None) -> None:
        """Drop this host's snapshot of rank `slot` after `step`, or all of them if None, so that none is resumed."""
        for buffer in self.connect().list():
            if buffer.slot == slot and step in (None, buffer.step):
                self.connect().drop(slot, buffer.index)
