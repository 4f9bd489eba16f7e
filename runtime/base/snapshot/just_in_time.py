"""Snapshots the last committed step only once it is needed: after a failure, at a stop, or at exit.

    commit ▸ defer(): record this rank's own part ▸ the next forward and backward ▸ release(): the update begins
                     └────────── save(): the weights and optimizer state are still those of the commit ──┘

Each surviving rank writes its own snapshot, and some also write those of lost replicas (lost_replicas.py). These are
ordinary snapshots, so recovery, parity and checkpoints do not know of this module. Whenever there is doubt, nothing is
written, and the job returns to its last periodic snapshot. Invariants:

* No update begins while a save reads the state.
* Only a buffer that retention has freed is overwritten, and only after the check for NaNs.

A host that saves another host's ranks needs memory for one more snapshot of each, until the next one has parity.
"""

import logging
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any, Final

from holdfast.ckpt.memory.records import Label
from holdfast.proto import linux
from holdfast.proto.errors import PeerLost, SnapshotError
from holdfast.proto.lease import Word
from holdfast.proto.messages.rank import RetentionDecision
from holdfast.proto.recovery.remote_replicas import remote_replicas

from ..device.backend import Device
from ..device.streams import polling_thread
from ..rank.session import Session
from .buffer import CopyJob
from .deferred import DeferredSnapshot
from .divergence import DivergenceWatch
from .local_state import LocalStateClient
from .lost_replicas import POLL_S, LostReplicas
from .replica_status import ReplicaStatus

log = logging.getLogger(__name__)

UPDATE_S: Final = 0.25
UPDATE_MOST_S: Final = 2.5
"""An update in progress is awaited for UPDATE_S plus twice the time of the last one, which may have included a long
evaluation and counts at most this much.
"""
REMOTE_S: Final = 1.0
"""Another host gets this long to save its ranks, plus twice the time that this rank has needed."""


class JustInTime:
    """Keeps a reference to the last committed state of one rank until it changes. Main thread only, unless noted."""

    def __init__(self, session: Session, device: Device, submit: Callable[[DeferredSnapshot], None]) -> None:
        """`submit` starts this rank's own snapshot of a state unless it has one, and does not block."""
        self.decision = RetentionDecision()
        """The newest retention decision. A buffer that it frees stays free."""
        self.status = ReplicaStatus(announces=not session.identity.rank, is_restart=bool(session.identity.incarnation))
        self.saw_nan = False
        """Whether a sample in this generation has had one."""
        self.stamp: Callable[[CopyJob], CopyJob] = lambda job: job
        """Adds the checksums to the snapshot of a lost replica."""
        self._session = session
        self._device = device
        self._submit = submit
        self._records = LocalStateClient(session.identity, session.trainer, device)
        self._process = linux.this_process()
        self._thread = polling_thread("holdfast-records", device.device)
        self._changed = threading.Condition()
        self._deferred: DeferredSnapshot | None = None
        self._label: Callable[[], Label | None] | None = None  # waits for the record of `_deferred`
        self._looking: Future[Label | None] | None = None
        self._replicas: tuple[int, ...] | None = None
        self._remote_replicas: Mapping[int, int] = {}
        self._watch: DivergenceWatch | None = None
        self._is_saving = self._over = False
        self._released_s = self._update_s = 0.0

    def defer(self, step: int, deferred: DeferredSnapshot | None, *, recorded: bool) -> None:
        """Keep the state after `step` available. If it is `recorded`, a replica can save it when this process dies.

        Without `deferred`, a stop waits for the snapshot of the next commit.
        """
        label = self._begin_record(deferred, recorded=recorded) if deferred is not None else None
        with self._changed:
            self._update_s = min(time.monotonic() - self._released_s, UPDATE_MOST_S) if self._released_s else 0.0
            self._deferred = deferred
            self._label = label if recorded else None
            self._session.lease.page.set(Word.LIVE_STEP, 0 if self._over else step + 1)
            if deferred is not None:
                self._changed.notify_all()

    def pass_over(self, step: int) -> None:
        """Like defer() without a state, if the previous step had none either."""
        page = self._session.lease.page
        page.set(Word.LIVE_STEP, step + 1)
        if self._over:  # Read last, because another thread may set it at any time.
            page.set(Word.LIVE_STEP, 0)

    def why_not_spread(self) -> str:
        """Why this rank's state must not stand in for that of a replica, whose samples are all that it can compare."""
        if self._session.identity.audit_every:
            return "--audit-every trusts only replicas that were compared completely"
        return "the replicas differ" if self.decision.replicas_differ else ""

    def _begin_record(self, deferred: DeferredSnapshot, *, recorded: bool) -> Callable[[], Label | None] | None:
        """On the CPU the record is complete on return. On a device it waits for the step, which the loop must not."""
        generation = self._session.lease.page.get(Word.GENERATION)
        if deferred.mark is None:
            label = self._record(deferred, generation, recorded=recorded)
            return lambda: label
        self._looking = self._thread.submit(self._record, deferred, generation, recorded=recorded)
        return self._looking.result

    def _record(self, deferred: DeferredSnapshot, generation: int, *, recorded: bool) -> Label | None:
        self.saw_nan |= deferred.sample.has_nan()
        if not recorded:
            return None
        rank = self._session.identity.rank
        hosts = self._session.hosts
        if deferred.replicas is not self._replicas:
            self._replicas = deferred.replicas
            self._remote_replicas = remote_replicas(deferred.replicas, hosts)
        places = hosts.get(rank, 0), hosts.get(self._remote_replicas.get(rank, -1), -1)
        group = min(deferred.peers) if len(deferred.peers) > 1 else -1
        label = Label(
            rank, generation, deferred.step, self._process, *places, deferred.sample.digest() ^ deferred.audited, group
        )
        try:
            self._records.write(deferred, label)
            self.status.recorded(label, deferred.replicas, lambda: self._records.store().labels(generation))
        except (PeerLost, SnapshotError) as error:
            self.status.not_recorded(error)
            return None
        return label

    def watches_replicas(self) -> bool:
        """Have differing records reported to the coordinator. Returns whether that covers the deferred step."""
        if not (self.status.is_protected and self.status.is_current):
            return False
        if self._watch is None:
            self._watch = DivergenceWatch(self._records.connect, self._session.generation, self._session.send)
        return self._watch.is_connected

    def release(self) -> None:
        """Let go of the state, because it is about to change. Waits for a save in progress."""
        if self._deferred is None:
            return
        if self._label is not None:
            # A host that runs ahead of its device would let go while the device still waits for a lost rank.
            for event in filter(None, (self._device.mark() or {}).values()):
                event.synchronize()
        with self._changed:
            self._changed.wait_for(lambda: not self._is_saving)
            self._released_s = time.monotonic()
            self._deferred = None
        if self._looking is not None:  # Records that are slower than the steps must not pile up with their copies.
            self._looking.cancel()

    def reset(self) -> None:
        """Forget the state and any save, because a generation begins or the training has ended."""
        if self._watch is not None:
            self._watch.close()
            self._watch = None
        with self._changed:
            self._changed.wait_for(lambda: not self._is_saving)
            self._deferred = self._replicas = None
            self._over = self.saw_nan = False
            self._released_s = 0.0
            self._session.lease.page.set(Word.LIVE_STEP, 0)
            self._session.lease.page.set(Word.JUST_IN_TIME, 0)

    def save_own(self) -> None:
        """Start this rank's snapshot of the state, if it is still deferred (any thread)."""
        with self._changed:
            if self._deferred is not None and not self._is_saving:
                self._submit(self._deferred)

    def nothing_to_save(self) -> None:
        """Keep a stop or a restart from waiting for a snapshot of the last committed step (any thread)."""
        with self._changed:
            if not self._is_saving:
                self._session.lease.page.set(Word.LIVE_STEP, 0)

    # ---- after a failure ----------------------------------------------------------------------------

    def give_up(self) -> None:
        """Let this process be terminated without a save (any thread)."""
        with self._changed:
            self._over = True
            self.nothing_to_save()

    def begin_save(self) -> bool:
        """Keep the next update from starting. If it returns True, the caller must call save() (any thread)."""
        with self._changed:
            first = not self._over and bool(self._session.lease.page.get(Word.LIVE_STEP))
            self._over = True
            self._is_saving |= first
            self._session.lease.page.set(Word.JUST_IN_TIME, 1)
            return first

    def save(self, save_own: Callable[[DeferredSnapshot], bool], *, awaits_update: bool) -> None:
        """Snapshot the state for this rank and its lost replicas (any thread). `save_own` does the former."""
        try:
            began_s = time.monotonic()
            deadline_s = began_s + (UPDATE_S + 2 * self._update_s) * awaits_update
            with self._changed:
                self._changed.wait_for(lambda: self._deferred is not None, deadline_s - began_s)
                deferred = self._deferred
                label = self._label
            if deferred is None or (awaits_update and not _is_reached(deferred.mark, deadline_s)):
                if awaits_update and not self._session.identity.local_rank:
                    log.info("the last step cannot be saved just in time: this rank has begun the next update")
            elif not save_own(deferred):
                if awaits_update and self.status.is_protected:
                    reason = "it has no free buffer, or its state has changed or is not finite"
                    log.warning("the last step cannot be saved just in time: %s", reason)
            elif label is not None and not self.why_not_spread() and (own := label()) is not None:
                self._save_lost(deferred, own, REMOTE_S + 2 * (time.monotonic() - began_s))
        except (PeerLost, SnapshotError) as error:
            log.info("cannot snapshot the last step of a lost rank: %s", error)
        finally:
            with self._changed:
                self._is_saving = False
                self._session.lease.page.set(Word.LIVE_STEP, 0)
                self._changed.notify_all()

    def _save_lost(self, deferred: DeferredSnapshot, own: Label, patience_s: float) -> None:
        remote = [rank for rank, replica in self._remote_replicas.items() if replica == own.rank]
        LostReplicas(
            session=self._session,
            device=self._device,
            records=self._records,
            deferred=deferred,
            own=own,
            decision=self.decision,
            stamp=self.stamp,
        ).save(remote, patience_s)

    def await_save(self, timeout_s: float) -> None:
        """Wait until a save in progress has ended (any thread)."""
        with self._changed:
            self._changed.wait_for(lambda: not self._is_saving, timeout_s)


def _is_reached(mark: Any, deadline_s: float) -> bool:
    """Whether the devices get to `mark` in time. They never do if it follows a collective with the lost rank."""
    while not all(event.query() for event in (mark or {}).values() if event is not None):
        if time.monotonic() > deadline_s:
            return False
        threading.Event().wait(POLL_S)
    return True
