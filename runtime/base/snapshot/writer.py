"""Copy a rank's state to its host's snapshot manager after a committed step, overlapping the next step.

    commit of s ▸ capture(): metadata and module buffers at once ▸ submit(): the rest in the copy thread ───┐
    next forward/backward ▸ wait_before_update(): until the copy of s is complete ◀─────────────────────────┘

Parameters and optimizer state change only inside optimizer.step(), so a copy between two steps is consistent without
copy-on-write. Each of n replicas copies 1/n of the replicated state (replica_shards.py). A manager failure never
reaches training: the snapshot is skipped and counted. A RetentionDecision says what may be overwritten:
trainer/retention.py derives it from the barrier, and protect/snapshot/retention.py receives it. commit_decision.py
chooses the steps. buffer.py copies, and recovery/memory.py reads. Invariants:

* The buffers with the newest step that all ranks hold, and the newest step with parity, are never overwritten. Only a
host that is being stopped retains just one step that all ranks hold, to store its last step.
* A buffer is marked FILLING before its first byte changes, and COPIED only after its last byte is in place.
"""

import atexit
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from queue import SimpleQueue
from typing import Final

import torch

from holdfast.ckpt.memory.arena import BUFFERS, SPARES
from holdfast.ckpt.memory.table import arena_bytes
from holdfast.proto.errors import ConfigError, PeerLost, SnapshotError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import JUST_IN_TIME_S, MAY_EXIT, MUST_WAIT, Word
from holdfast.proto.log import terminal
from holdfast.proto.messages.rank import Form, RetentionDecision
from holdfast.proto.recovery.durability import HELD_FOR_SAVER, Durability, Holdings
from holdfast.proto.recovery.interval import Every, chosen_every

from ..device.backend import Device
from ..device.streams import prepare_polling_thread
from ..device.write_tracking import WriteTracker
from ..rank.session import Session
from ..state.owner import StateOwner
from ..state.tensor_views import arena_entry
from .arenas import Arenas
from .buffer import CopyJob
from .deferred import DeferredSnapshot, Deferrer, Listing
from .double_buffer import SaverReservation, buffer_for_stop, choose_spare, free_buffer, handed_over
from .just_in_time import JustInTime
from .parity_client import ParityClient
from .replica_shards import LiveState, capture
from .schedule import TRIAL_STEPS, Exposure, Readiness, Schedule

log = logging.getLogger(__name__)

TOO_LARGE: Final = "too much of the buffers, weights, attributes or other state may change before the next update"


def _competes(device: Device, local_ranks: int) -> bool:
    """Whether the copy thread takes its processor time from training."""
    return device.device.type == "cpu" and len(os.sched_getaffinity(0)) <= local_ranks * torch.get_num_threads()


class Snapshots:
    """Runs the copies of one rank's state, and owns the copy thread. Main thread only, unless noted."""

    def __init__(self, owner: StateOwner, session: Session, device: Device, *, every: Every) -> None:
        """`every` is the number of steps between snapshots."""
        identity = session.identity
        self.owner = owner
        self._session = session
        self._device = device
        self._slot = identity.rank
        every = chosen_every(every, identity.snapshot_every, is_implied="snapshot_every" in identity.implied)
        self.schedule = Schedule(every, has_checkpoints=bool(identity.checkpoints))
        self._competes = _competes(device, identity.local_ranks)
        self.arenas = Arenas(owner, session, device, has_spare_core=not self._competes)
        self.enabled = self.arenas.enabled
        self.handover_step = NO_STEP
        """See Form. It is given up when the new parity is complete or has stalled."""
        self.durability = Durability()
        """What all ranks held at the last decision."""
        self.admits: Callable[[CopyJob], bool] = lambda job: True
        """Whether a state may become a snapshot. The copy thread asks before it touches a buffer."""
        self.before_copy: Callable[[CopyJob], CopyJob] = lambda job: job
        self.after_copy: Callable[[], None] = lambda: None
        """The copy thread calls these for an admitted job with a buffer. The first may add to its metadata."""
        self.skipped = 0
        self._copy_error = ""
        self.has_spare = False
        """Whether a spare buffer has taken the last submitted job."""
        self._table = self.arenas.table
        self._tracker = WriteTracker(device.devices)
        self._jobs: SimpleQueue[CopyJob | None] = SimpleQueue()
        self._lock = threading.RLock()  # makes the choice of a buffer and the start of its copy atomic
        self._waiting: CopyJob | None = None
        self._decided = NO_STEP  # of the newest decision that the waiting job was given
        self._given_up: dict[int, int] = {}
        self._copies = 0  # jobs that the copy thread has not finished
        self._idle = threading.Event()
        self._idle.set()
        self.submitted = NO_STEP
        """The newest step whose snapshot has been started in this generation, or that it resumed from."""
        self.defers_steps = self.schedule.keeps_last_step
        """Whether steps without a snapshot are captured, so that they can get one just in time."""
        self.deferrer = Deferrer(owner, device)
        self.is_ending = False
        """If the schedule keeps the last step, whether a stop or a planned change is about to end the generation."""
        self.on_exit: Callable[[], None] = lambda: None
        self._scanned_nan = False
        self._resumed: int | None = None  # The resume step, while copies of other hosts' snapshots may be needed.
        self._advises = (
            not (identity.rank or identity.incarnation or self.schedule.auto) and identity.recovery == "exact"
        )
        self._forecasts = not identity.rank
        self.just_in_time = JustInTime(session, device, self._submit_once)
        atexit.register(self._at_exit, os.getpid())
        self.redundancy = ParityClient(identity)
        self.saver = SaverReservation(identity.saver)
        session.on_fence(self.redundancy.interrupt)
        capture(owner, self._slot)  # reject unsupported state now, not when the first snapshot is due
        if self.enabled:
            session.injector.drop_snapshots = self._drop_all
            self._start_thread(self._copy_loop, "holdfast-snapshot")

    def _start_thread(self, work: Callable[[], None], name: str) -> None:
        def run() -> None:
            prepare_polling_thread(self._device.device)
            work()

        threading.Thread(target=run, name=name, daemon=True).start()

    @property
    def safe_step(self) -> int:
        """The newest step that is protected on all ranks."""
        return self.durability.reached()

    @property
    def first_step(self) -> int:
        """The step by which a job has its first snapshot, or 0. With "auto", it leaves room for accumulation."""
        if not self.enabled:
            return 0
        if not self.schedule.auto:
            return self.schedule.every
        return 1 if self.arenas.readiness is Readiness.IMMEDIATE else 2 * TRIAL_STEPS

    def _reported_steps(self) -> list[int]:
        """The buffers' steps, or those that a stop overwrote: other hosts must retain them to decode this host's."""
        with self._lock:
            return [self._given_up.get(buffer, step) for buffer, step in enumerate(self.arenas.steps())]

    def holdings(self) -> Holdings:
        """Return what this rank reports for the next retention decision."""
        placement, parity = self.redundancy.protected()
        self._session.obstacle = self._copy_error or self.redundancy.obstacle()
        known = self.durability.protected if self.durability.placement == self.redundancy.placement else NO_STEP
        one, other = self._reported_steps()
        due = self.saver.due(self.arenas.steps())
        if NO_STEP < due <= min(one, other) and not self._session.obstacle:
            self._session.obstacle = HELD_FOR_SAVER
        stalled = self.redundancy.is_stalled((one, other), self.arenas.host_bytes)
        if stalled:
            self.handover_step = NO_STEP
        return Holdings(one, other, placement, parity, due, known, int(stalled), self.schedule.proposal)

    def set_durability(self, durability: Durability) -> None:
        """Record what all ranks hold. Once they share a step, the former partition's buffer is free."""
        self.durability = durability
        self.schedule.agree(durability.every)
        self._session.snapshot_every = (
            durability.every if self.schedule.auto and not self.schedule.is_provisional else 0
        )
        if durability.sealed != NO_STEP:
            self._table.former = None
        if durability.protected != NO_STEP:
            self.handover_step = NO_STEP

    # ---- every step ---------------------------------------------------------------------------------

    def formed(self, form: Form) -> None:
        """Follow a generation's placement. Call it before the restore, after which new parity overwrites old parity."""
        self.redundancy.placement = form.placement
        self.redundancy.keep(form.fallback_step)
        self.handover_step = form.handover_step
        self.schedule.in_burst = form.in_burst
        session = self._session
        if not session.identity.rank and (lease_fd := session.lease.page.fd) is not None:
            self.saver.formed(form, failures=max(0, form.generation - session.trainer), lease_fd=lease_fd)

    def resumed(self, step: int) -> None:
        """Continue after `step`, in a new generation."""
        if not self.redundancy.end_early_rebuild():
            self.arenas.drop_unfinished()
        self.just_in_time.reset()
        self.schedule.resumed(step)
        self.is_ending = self._scanned_nan = False
        self._resumed = step
        self._session.lease.on_planned_end = self._on_planned_end
        self._session.lease.on_stop_request = self._stopped
        self.submitted = step if not step or step in self.arenas.steps() else NO_STEP

    @property
    def needs_nan_check(self) -> bool:
        """Whether a sample has had a NaN, so that a snapshot must check the state. Once, since it may be by design."""
        return self.schedule.auto and self.just_in_time.saw_nan and not self._scanned_nan

    def poll_stop(self) -> bool:
        """Look for a stop request, and return `is_ending`."""
        page = self._session.lease.page
        request = page.get(Word.STOP_REQUEST)
        if request == MUST_WAIT or (request == MAY_EXIT and page.get(Word.OWN_END)):
            self.is_ending = self.schedule.keeps_last_step
        return self.is_ending

    def is_scheduled(self, step: int) -> bool:
        """Whether the interval or a checkpoint calls for a snapshot of the step that is being committed."""
        has_snapshot = max(self.arenas.steps()) != NO_STEP
        self.schedule.follow_memory(self.arenas.readiness, has_snapshot=has_snapshot)
        return self.schedule.is_due(step, self.durability, has_snapshot=has_snapshot)

    def committed(self, step: int, *, copies: bool) -> None:
        """Measure the commit of a step that can be snapshotted."""
        schedule = self.schedule
        self._scanned_nan |= copies and self.needs_nan_check
        schedule.committed(step, time.monotonic(), self.durability.reached(), self._exposure, snapshot=copies)
        if self._advises and (line := schedule.advice()):
            self._advises = False
            terminal.warning(line)
        if self._forecasts and (line := schedule.forecast()):
            self._forecasts = False
            terminal.info(line)
        if copies and self._resumed is not None and self.durability.reached() > self._resumed and self.settled:
            self._resumed = None
            self.arenas.drop_foreign(self.durability.reached())

    def _exposure(self) -> Exposure:
        identity = self._session.identity
        status = self.just_in_time.status
        return Exposure(
            identity.mtbf_s,
            failures=self.saver.earlier.failures + max(0, self._session.generation - self._session.trainer),
            age_s=self.saver.earlier.running_s + max(0.0, time.time() - identity.training_since),
            replicated=status.is_protected,
            several_hosts=identity.world_size > identity.local_ranks and not status.covers_hosts,
            has_parity=bool(self.durability.placement),
            saving_s=self.saver.busy_s,
        )

    def capture(self, step: int) -> LiveState:
        """Describe the live state after `step`. Tensors that may change soon are cloned now."""
        with self.charged():
            live = LiveState.of(self.owner, step, clone=True, devices=self._device.devices)
            return replace(live, mark=self._device.mark())

    def take_deferred(self, step: int) -> DeferredSnapshot | None:
        """Describe the live state for defer(), if only its early entries change before the next update."""
        return self.deferrer.take(step, Listing.of(self.owner.entries()), self.owner.metadata())

    def describe(self, live: LiveState) -> CopyJob:
        """Describe this rank's copy of a state (any thread). Raises ConfigError."""
        self._session.snapshot_due = self.submitted = live.step
        with self.charged():
            return CopyJob.of(live, self._slot)

    def defer(
        self, step: int, deferred: DeferredSnapshot | None, decision: RetentionDecision, *, recorded: bool
    ) -> None:
        """See JustInTime.defer(). Call it after submit(), if a snapshot is due."""
        self._follow(decision)
        self._session.lease.on_stop_request = self._stopped
        self.defers_steps = deferred is not None
        if self.schedule.auto:
            self._note_status(deferred, recorded=recorded)
        self.just_in_time.defer(
            step, deferred, recorded=recorded and deferred is not None and len(deferred.replicas) > 1
        )
        if self.is_ending:  # The news may have arrived during this commit.
            self.just_in_time.save_own()

    def _note_status(self, deferred: DeferredSnapshot | None, *, recorded: bool) -> None:
        status = self.just_in_time.status
        if deferred is None:
            status.unprotected(TOO_LARGE)
        elif len(deferred.replicas) == 1:
            status.unreplicated()
        elif recorded and (reason := self.just_in_time.why_not_spread()):
            status.unprotected(reason)
            recorded = False
        elif not recorded:
            status.protected(covers_hosts=len(set(map(self._session.hosts.get, deferred.replicas))) > 1)

    def pass_over(self, step: int, decision: RetentionDecision) -> None:
        """Call instead of defer() for a step that is not worth deferring. A stop then waits for a later commit."""
        self._follow(decision)
        self.just_in_time.defer(step, None, recorded=False)

    def _follow(self, decision: RetentionDecision) -> None:
        with self._lock:
            self.just_in_time.decision = decision
            self._offer_buffers()

    def _offer_buffers(self) -> None:
        """A restarted manager must not wait for the next copy to get the buffers (any thread)."""
        with self._lock:
            if self._idle.is_set():
                with suppress(PeerLost, SnapshotError, ConfigError):
                    self.arenas.connect()

    @contextmanager
    def charged(self) -> Iterator[None]:
        """A context whose time counts as a cost of the current snapshot."""
        began = time.monotonic()
        yield
        self.schedule.charge(time.monotonic() - began)

    def submit(self, job: CopyJob, decision: RetentionDecision) -> bool:
        """Start the copy if `decision` leaves a main buffer free, and return whether it does. Never blocks.

        Otherwise the job waits for a later decision or a stop. If parity lags, it goes to a spare in the meantime.
        """
        with self._lock:
            self._session.lease.on_stop_request = self._stopped
            self._waiting = job
            self.has_spare = False
            return self._start_if_free(decision)

    def apply(self, decision: RetentionDecision) -> bool:
        """Follow a later decision (any thread). Returns whether the waiting job has got a main buffer."""
        with self._lock:
            self.set_durability(
                Durability(decision.sealed, decision.protected, decision.placement, decision.due, every=decision.every)
            )
            self.just_in_time.decision = decision
            self.saver.publish(self._slot, self.arenas.steps(), self.durability)
            return self._start_if_free(decision)

    def _start_if_free(self, decision: RetentionDecision) -> bool:
        job = self._waiting
        self._decided = max(decision.decided, decision.sealed)
        # Shares of replicas that differ restore none of them.
        if job is None or (decision.replicas_differ and job.is_share):
            return False
        former = handed_over(self._table.contents(), self.owner.partition, self.handover_step, self._table.former)
        if (buffer := free_buffer(self.arenas.steps(), decision, former)) is not None:
            self._waiting = None
            self._start(buffer, job)
            return True
        spare = choose_spare(self._table.spares, self.durability)
        if spare is not None and not self.has_spare and decision.decided >= job.step - 1:
            self.has_spare = True
            self._start(spare, job)
        return False

    def _stopped(self) -> None:
        """On a stop, copy the live state for the final checkpoint, and retain one complete step (any thread)."""
        self._on_planned_end()
        with self._lock:
            job = self._waiting
            steps = self._reported_steps()
            buffer = buffer_for_stop(steps, self._decided, self.saver.fallback(steps, self.durability))
            if job is not None and buffer is not None:
                self._given_up[buffer] = steps[buffer]
                self._start(buffer, job)
                self._waiting = None

    def _start(self, buffer: int, job: CopyJob) -> None:
        """Queue a copy into a buffer whose content is no longer needed. The caller holds the lock."""
        self._table.record(buffer, NO_STEP, self.owner.partition)
        self.enqueue(replace(job, buffer=buffer, protected=self.durability.protected, sealed=self.durability.sealed))

    def enqueue(self, job: CopyJob) -> None:
        """Pass a job to the copy thread, which only calls `admits` if it has no buffer."""
        with self._lock:
            self._copies += 1
            self._idle.clear()
            self._jobs.put(job)

    @property
    def waiting(self) -> CopyJob | None:
        """The copy of the live state for which no main buffer is free (any thread)."""
        with self._lock:
            return self._waiting

    @property
    def settled(self) -> bool:
        """Whether no copy is in progress or waiting."""
        with self._lock:
            return self._waiting is None and self._idle.is_set()

    def cancel(self) -> bool:
        """Cancel the copy that is waiting for a buffer. Returns whether there was one."""
        with self._lock:
            job = self._waiting
            self._waiting = None
        if job is not None:
            self._session.lease.set_snapshot_pending(False)
        return job is not None

    def count_skipped(self) -> None:
        """Report that a step got no snapshot."""
        self.skipped += 1
        self._session.lease.snapshot(max([*self.arenas.steps(), *self._table.spares.values()]), self.skipped)

    def wait_for_copy(self, timeout_s: float | None = None) -> bool:
        """Wait up to `timeout_s` for the copy in progress, and return whether it is complete."""
        return self._idle.wait(timeout_s)

    def wait_before_update(self) -> None:
        """Before the live state changes, wait for the copy in progress, and for all other readers of the state."""
        self.just_in_time.release()
        self.cancel()
        with self.charged():
            self.wait_for_copy()

    def discard(self, step: int, among: Sequence[int] = (*BUFFERS, *SPARES)) -> None:
        """Clear those of the buffers whose step in the table is `step`, unless a copy is in progress."""
        with self._lock:
            for index, stored in (self._table.main | self._table.spares).items() if self._idle.is_set() else ():
                if stored == step and index in among:
                    self.arenas.discard(index)

    def _drop_all(self) -> None:
        self.cancel()
        self.wait_for_copy()
        self.arenas.drop(self._slot)

    def leave(self) -> None:
        """After training, release everything except the last snapshot, which a late replacement may need."""
        if self.enabled:
            self.just_in_time.reset()
            self._jobs.put(None)
            self.arenas.release()

    # ---- just in time -------------------------------------------------------------------------------

    def save_just_in_time(self, *, wait: bool) -> None:
        """Snapshot the deferred state for this rank and its dead replicas, because the generation is over (any thread).

        With `wait` the caller does it. Otherwise a new thread does, and lets an update in progress finish first.
        """
        if self.just_in_time.begin_save():
            save = partial(self.just_in_time.save, self.save, awaits_update=not wait)
            if wait:
                save()
            else:
                self._start_thread(save, "holdfast-just-in-time")
        if wait:
            self.just_in_time.await_save(JUST_IN_TIME_S)

    def _on_planned_end(self) -> None:
        self.is_ending = self.schedule.keeps_last_step
        self.just_in_time.save_own()
        self._offer_buffers()

    def _submit_once(self, deferred: DeferredSnapshot) -> None:
        with self._lock:
            if self.submitted != deferred.step:
                self.submit(replace(self.describe(deferred.live()), is_late=True), self.just_in_time.decision)

    def save(self, deferred: DeferredSnapshot) -> bool:
        """Snapshot the state unless that has been done, and return whether the snapshot is complete (any thread)."""
        self._submit_once(deferred)
        self.wait_for_copy()
        return deferred.step in self.arenas.steps()

    def _at_exit(self, process: int) -> None:
        """Complete the snapshot of the last committed step. A forked child has no copy thread to wait for."""
        if os.getpid() == process:
            self.save_just_in_time(wait=True)
            self.on_exit()
            self.wait_for_copy()

    # ---- the copy thread ----------------------------------------------------------------------------

    def _copy_loop(self) -> None:
        while (job := self._jobs.get()) is not None:
            began_s = time.thread_time()
            try:
                with self._device.after(job.mark):
                    copies = self.admits(job) and job.buffer >= 0
                    job = self.before_copy(job) if copies else job
                if copies:
                    self._copy(job)
            except Exception as error:  # after any error, training continues unprotected, with a warning
                self.skipped += 1
                self._session.obstacle = self._copy_error = str(error)
                log.warning("snapshot skipped: %s", error)
                self.arenas.reconnect()
            finally:
                if job.buffer in BUFFERS:  # a stopped job waits until its last step is in a main buffer
                    self._session.lease.set_snapshot_pending(False)
                    # A stop waits for the next commit instead, if there can be one.
                    if job.is_late and job.step not in self.arenas.steps() and not self.is_ending:
                        self.just_in_time.nothing_to_save()
                with self._lock:
                    self._copies -= 1
                    if not self._copies:
                        self._idle.set()
            self.schedule.charge((time.thread_time() - began_s) * self._competes)
            del job

    def _copy(self, job: CopyJob) -> None:
        """Fill a main buffer or a spare."""
        if self.is_ending or self._session.lease.page.get(Word.STOP_REQUEST):
            self.arenas.await_manager()
        if job.buffer in BUFFERS:
            self.redundancy.keep(job.protected)
        for spare, step in list(self._table.spares.items()):
            if NO_STEP < step <= job.sealed:
                self.arenas.buffer(spare, 1)
                self.arenas.discard(spare)
        try:
            buffer = self.arenas.buffer(
                job.buffer, arena_bytes([arena_entry(entry) for entry in job.entries], job.metadata)
            )
        except SnapshotError as error:
            if job.buffer in BUFFERS:
                raise
            self.arenas.discard(job.buffer)
            self._table.give_up(job.buffer)
            self.count_skipped()
            if not self._table.spares:
                log.warning("snapshots are skipped while parity lags, for lack of a spare buffer: %s", error)
            return
        if not job.is_late:  # After a failure, page-locking or its undoing could wait for a stuck collective.
            buffer.prepare()
        midway = partial(self._session.injector.at, "snapshot", job.step)
        buffer.write(job, self._session.identity.incarnation, self._tracker, midway)
        self.after_copy()
        with suppress(PeerLost):  # The next manager finds the step in the buffer that it is offered.
            self.arenas.connect().copied(self._slot, job.buffer, job.step)
        self._table.record(job.buffer, job.step)
        self._copy_error = ""
        self._session.lease.snapshot(job.step, self.skipped)
