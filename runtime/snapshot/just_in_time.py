"""Snapshots the last committed step only once it is needed: after a failure, at a stop, or at exit.

    commit ▸ hold(): record this rank's own part ▸ the next forward and backward ▸ release(): the update begins
                     └────────── rescue(): the weights and optimizer state are still those of the commit ──┘

Each surviving rank writes its own snapshot. The first surviving replica on the host also writes those of the replicas
that have died, from its own weights and optimizer state and their records (rank_records.py). These are ordinary
snapshots, so recovery, parity and checkpoints do not know of this module. Whenever there is doubt, nothing is written,
and the job returns to its last periodic snapshot. Invariants:

* No update begins while a rescue reads the state.
* A snapshot is written for another rank only if its process is dead, and it committed that step in this generation with
  the same sampled weights. A step that followed a failed collective has no such record.
* Only a buffer that retention has freed is overwritten, and only after the check for NaNs.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Final

from holdfast.ckpt.memory.arena import BUFFERS, arena_bytes
from holdfast.proto import linux
from holdfast.proto.errors import PeerLost, SnapshotError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Word
from holdfast.proto.messages.rank import Keep

from ..device.backend import Device
from ..device.write_tracking import WriteTracker
from ..rank.session import Session
from ..state.digest import hash_of
from ..state.tensor_views import arena_entry
from .buffer import CopyJob, SnapshotBuffer
from .double_buffer import free_buffer
from .fingerprints import Fingerprinter
from .finite import is_faulty, is_watched
from .rank_records import RankRecords, Writer, own_entries, slot_of
from .replica_shards import LiveState

log = logging.getLogger(__name__)

RECORD_BYTES: Final = 16 << 20
"""A larger record, such as one with an average of the weights, would cost too much in every step."""
UPDATE_S: Final = 0.25
UPDATE_MOST_S: Final = 2.5
"""An update in progress is awaited for UPDATE_S plus twice the time of the last one, which may have included a long
evaluation and counts at most this much.
"""
EXIT_S: Final = 0.1
POLL_S: Final = 0.005
"""The news of a loss can arrive before the kernel shows the process as exiting."""


class JustInTime:
    """Holds the last committed state of one rank until it changes. Main thread only, unless noted."""

    def __init__(self, session: Session, device: Device, submit: Callable[[LiveState], None]) -> None:
        """`submit` starts this rank's own snapshot of a state unless it has one, and does not block."""
        self.keep = Keep()
        """The newest retention decision. A buffer that it frees stays free."""
        self._session = session
        self._device = device
        self._submit = submit
        self._records = RankRecords(session.identity, session.trainer, device)
        self._process = linux.this_process()
        self._fingerprinter = Fingerprinter(device)
        self._thread = ThreadPoolExecutor(1, "holdfast-records")
        self._changed = threading.Condition()
        self._live: LiveState | None = None
        self._writer: Future[Writer | None] | None = None  # of the record of `_live`
        self._rescuing = self._over = False
        self._released_s = self._update_s = 0.0

    def hold(self, live: LiveState, *, recorded: bool) -> None:
        """Keep a committed state available. If it is `recorded`, a replica can save it when this process dies."""
        writer = None
        if recorded and sum(entry.tensor.nbytes for entry in own_entries(live)) <= RECORD_BYTES:
            writer = self._begin_record(live)
        with self._changed:
            self._update_s = min(time.monotonic() - self._released_s, UPDATE_MOST_S) if self._released_s else 0.0
            self._live = live
            self._writer = writer
            self._session.lease.page.set(Word.LIVE_STEP, 0 if self._over else live.step + 1)
            self._changed.notify_all()

    def _begin_record(self, live: LiveState) -> Future[Writer | None]:
        """On the CPU the record is complete on return. On a device it waits for the step, which the loop must not."""
        generation = self._session.lease.page.get(Word.GENERATION)
        digest = self._sample(live)

        def write() -> Writer | None:
            try:
                self._records.write(live, writer := Writer(self._process, generation, digest()))
            except (PeerLost, SnapshotError) as error:
                log.info("step %d has no record: %s", live.step, error)
                return None
            return writer

        if live.mark is not None:
            return self._thread.submit(write)
        done: Future[Writer | None] = Future()
        done.set_result(write())
        return done

    def _sample(self, live: LiveState) -> Callable[[], int]:
        """Replicas whose optimizer state differs have different weights after the next update."""
        parts = self._fingerprinter.take([entry for entry in live.entries if entry.state == "weight"], (), ())
        return lambda: hash_of([repr(sorted(parts().items())).encode()])

    def release(self) -> None:
        """Let go of the state, because it is about to change. Waits for a rescue in progress."""
        if self._live is not None and self._writer is not None:
            # A host that runs ahead of its device would let go while the device still waits for a lost rank.
            for event in filter(None, (self._device.mark() or {}).values()):
                event.synchronize()
        with self._changed:
            if self._live is not None:
                self._changed.wait_for(lambda: not self._rescuing)
                self._released_s = time.monotonic()
            self._live = None

    def reset(self) -> None:
        """Forget the state and any rescue, because a generation begins or the training has ended."""
        with self._changed:
            self._changed.wait_for(lambda: not self._rescuing)
            self._live = None
            self._over = False
            self._released_s = 0.0
            self._session.lease.page.set(Word.LIVE_STEP, 0)
            self._session.lease.page.set(Word.RESCUING, 0)

    def save_own(self) -> None:
        """Start this rank's snapshot of the state, if it is still held (any thread)."""
        with self._changed:
            live = self._live
            writer = self._writer
            if live is None or self._rescuing or (writer is not None and not writer.done()):
                return
            with contextlib.suppress(PeerLost, SnapshotError):
                if writer is None or not self._replicas_differ(live, writer.result()):
                    self._submit(live)

    # ---- after a failure ----------------------------------------------------------------------------

    def give_up(self) -> None:
        """Let this process be terminated without a rescue (any thread)."""
        with self._changed:
            self._over = True
            if not self._rescuing:
                self._session.lease.page.set(Word.LIVE_STEP, 0)

    def begin_rescue(self) -> bool:
        """Keep the next update from starting. If it returns True, the caller must call rescue() (any thread)."""
        with self._changed:
            first = not self._over and bool(self._session.lease.page.get(Word.LIVE_STEP))
            self._over = True
            self._rescuing |= first
            self._session.lease.page.set(Word.RESCUING, 1)
            return first

    def rescue(self, save: Callable[[LiveState], bool], patience_s: float = UPDATE_S) -> None:
        """Snapshot the state for this rank and its dead replicas (any thread). `save` does the former, and waits."""
        try:
            with self._changed:
                self._changed.wait_for(lambda: self._live is not None, patience_s and patience_s + 2 * self._update_s)
                live = self._live
                writer = self._writer
            own = writer.result() if live is not None and writer is not None else None
            if live is not None and not self._replicas_differ(live, own) and save(live) and own is not None:
                for rank, theirs in self._orphans(live, own):
                    self._write(rank, theirs)
        except (PeerLost, SnapshotError) as error:
            log.info("cannot snapshot the last step of a lost rank: %s", error)
        finally:
            with self._changed:
                self._rescuing = False
                self._session.lease.page.set(Word.LIVE_STEP, 0)
                self._changed.notify_all()

    def await_rescue(self, timeout_s: float) -> None:
        """Wait until a rescue in progress has ended (any thread)."""
        with self._changed:
            self._changed.wait_for(lambda: not self._rescuing, timeout_s)

    def _others(self, live: LiveState, own: Writer) -> dict[int, tuple[Writer, LiveState]]:
        """The states of the other replicas on this host that have committed the same step in this generation."""
        here = {buffer.slot for buffer in self._records.manager().list()}
        ranks = [rank for rank in live.replicas if rank != self._session.identity.rank and slot_of(rank) in here]
        found = {rank: self._records.read(rank, live) for rank in ranks}
        return {rank: one for rank, one in found.items() if one is not None and one[0].generation == own.generation}

    def _replicas_differ(self, live: LiveState, own: Writer | None) -> bool:
        """Whether the replicas' shares of a snapshot would be from different states, as in local SGD."""
        others = self._others(live, own).values() if own is not None and len(live.peers) > 1 else ()
        return any(own is not None and writer.replicated != own.replicated for writer, _ in others)

    def _orphans(self, live: LiveState, own: Writer) -> Iterator[tuple[int, LiveState]]:
        """The states of the dead replicas on this host, unless a surviving one of lower rank saves them."""
        deadline_s = time.monotonic() + EXIT_S
        while True:
            others = self._others(live, own)
            dead = {rank for rank, (writer, _) in others.items() if linux.is_dead(writer.process)}
            if dead or not others or time.monotonic() > deadline_s:
                break
            threading.Event().wait(POLL_S)
        if all(rank > self._session.identity.rank for rank in others.keys() - dead):
            for rank in sorted(dead):
                writer, theirs = others[rank]
                with self._device.after(live.mark):
                    is_sound = writer.replicated == own.replicated and _is_as_finite(theirs, live)
                if is_sound:
                    yield rank, theirs

    def _write(self, rank: int, theirs: LiveState) -> None:
        manager = self._records.manager()
        held = {one.index: one for one in manager.list() if one.slot == rank and one.whole}
        steps = [held[index].step if index in held else NO_STEP for index in BUFFERS]
        if theirs.step in steps or len({one.partition for one in held.values()}) > 1:
            return
        if (index := free_buffer(steps, self.keep)) is None:
            return
        job = CopyJob.of(theirs, rank)
        nbytes = arena_bytes([arena_entry(entry) for entry in job.entries], job.metadata)
        with contextlib.closing(SnapshotBuffer(manager.arena(rank, index, nbytes), self._device)) as buffer:
            buffer.write(job, self._session.identity.incarnation, WriteTracker(), lambda: None)
        manager.copied(rank, index, job.step)


def _is_as_finite(theirs: LiveState, checked: LiveState) -> bool:
    """Whether another rank's own tensors are finite wherever those of a state that has passed the check are."""

    def faulty(live: LiveState) -> set[tuple[str, str]]:
        return {(one.name, one.state) for one in own_entries(live) if is_watched(one) and is_faulty(one)}

    return not (found := faulty(theirs)) or found <= faulty(checked)
