"""Snapshots the last committed step only once it is needed: after a failure, at a stop, or at exit.

    commit ▸ hold(): record this rank's own part ▸ the next forward and backward ▸ release(): the update begins
                     └────────── rescue(): the weights and optimizer state are still those of the commit ──┘

Each surviving rank writes its own snapshot. The first surviving replica on the host also writes those of the replicas
that have died, from its own weights and optimizer state and their records (rank_records.py). These are ordinary
snapshots, so recovery, parity and checkpoints do not know of this module. Whenever there is doubt, nothing is written,
and the job returns to its last periodic snapshot. Invariants:

* No update begins while a rescue reads the state.
* A snapshot is written for another rank only if its process is dead, and it committed that step in this generation with
  the same sampled weights and optimizer state. A step that followed a failed collective has no such record.
* Only a buffer that retention has freed is overwritten, and only after the check for NaNs.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any, Final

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
from .fingerprints import Digests, StateSampler
from .finite import is_faulty, is_watched
from .rank_records import RankRecords, Writer, own_entries, slot_of
from .replica_shards import LiveState

log = logging.getLogger(__name__)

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
        self._sampler = StateSampler(device)
        self._thread = ThreadPoolExecutor(1, "holdfast-records")
        self._changed = threading.Condition()
        self._live: LiveState | None = None
        self._writer: Future[Writer | None] | None = None  # of the record of `_live`
        self._rescuing = self._over = False
        self._released_s = self._update_s = 0.0

    def hold(self, step: int, live: LiveState | None, *, recorded: bool) -> Digests | None:
        """Keep the state after `step` available. If it is `recorded`, a replica can save it when this process dies.

        Without `live`, a stop waits for the snapshot of the next commit. Returns the samples that were taken, if they
        cover all weights and optimizer state.
        """
        writer = complete = None
        if live is not None:
            sample = partial(self._sampler.take, [entry for entry in live.entries if not entry.early])
            taken = sample()
            live = replace(live, mark=self._device.mark(), changed=partial(_changed, live.changed, sample, taken))
            # Weights that change between updates may differ between the replicas.
            if all(entry.state == "buffer" for entry in live.entries if entry.early):
                complete = taken
                writer = self._begin_record(live, taken) if recorded else None
        with self._changed:
            self._update_s = min(time.monotonic() - self._released_s, UPDATE_MOST_S) if self._released_s else 0.0
            self._live = live
            self._writer = writer
            self._session.lease.page.set(Word.LIVE_STEP, 0 if self._over else step + 1)
            self._changed.notify_all()
        return complete

    def _begin_record(self, live: LiveState, taken: Digests) -> Future[Writer | None]:
        """On the CPU the record is complete on return. On a device it waits for the step, which the loop must not."""
        generation = self._session.lease.page.get(Word.GENERATION)

        def write() -> Writer | None:
            try:
                digest = hash_of([repr(sorted(taken().items())).encode()])
                self._records.write(live, writer := Writer(self._process, generation, digest))
            except (PeerLost, SnapshotError) as error:
                log.info("step %d has no record: %s", live.step, error)
                return None
            return writer

        if live.mark is not None:
            return self._thread.submit(write)
        done: Future[Writer | None] = Future()
        done.set_result(write())
        return done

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
            if self._live is not None and not self._rescuing:
                self._submit(self._live)

    def nothing_to_save(self) -> None:
        """Keep a stop or a restart from waiting for a snapshot of the last committed step (any thread)."""
        with self._changed:
            if not self._rescuing:
                self._session.lease.page.set(Word.LIVE_STEP, 0)

    # ---- after a failure ----------------------------------------------------------------------------

    def give_up(self) -> None:
        """Let this process be terminated without a rescue (any thread)."""
        with self._changed:
            self._over = True
            self.nothing_to_save()

    def begin_rescue(self) -> bool:
        """Keep the next update from starting. If it returns True, the caller must call rescue() (any thread)."""
        with self._changed:
            first = not self._over and bool(self._session.lease.page.get(Word.LIVE_STEP))
            self._over = True
            self._rescuing |= first
            self._session.lease.page.set(Word.RESCUING, 1)
            return first

    def rescue(self, save: Callable[[LiveState], bool], *, awaits_update: bool) -> None:
        """Snapshot the state for this rank and its dead replicas (any thread). `save` does the former, and waits."""
        try:
            deadline_s = time.monotonic() + (UPDATE_S + 2 * self._update_s) * awaits_update
            with self._changed:
                self._changed.wait_for(lambda: self._live is not None, deadline_s - time.monotonic())
                live = self._live
                writer = self._writer
            if live is None or (awaits_update and not _is_reached(live.mark, deadline_s)) or not save(live):
                return
            if writer is not None and (own := writer.result()) is not None:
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
        job = replace(CopyJob.of(theirs, rank), is_late=True)
        nbytes = arena_bytes([arena_entry(entry) for entry in job.entries], job.metadata)
        with contextlib.closing(SnapshotBuffer(manager.arena(rank, index, nbytes), self._device)) as buffer:
            buffer.write(job, self._session.identity.incarnation, WriteTracker(), lambda: None)
        manager.copied(rank, index, job.step)


def _changed(counted: Callable[[], Collection[str]], sample: Callable[[], Digests], taken: Digests) -> Collection[str]:
    """A held state stays exposed for long, for example while a script swaps in averaged weights through `.data`."""
    return counted() or ([] if sample()() == taken() else ["a weight or its optimizer state"])


def _is_reached(mark: Any, deadline_s: float) -> bool:
    """Whether the devices get to `mark` in time. They never do if it follows a collective with the lost rank."""
    while not all(event.query() for event in (mark or {}).values() if event is not None):
        if time.monotonic() > deadline_s:
            return False
        threading.Event().wait(POLL_S)
    return True


def _is_as_finite(theirs: LiveState, checked: LiveState) -> bool:
    """Whether another rank's own tensors are finite wherever those of a state that has passed the check are."""

    def faulty(live: LiveState) -> set[tuple[str, str]]:
        return {(one.name, one.state) for one in own_entries(live) if is_watched(one) and is_faulty(one)}

    return not (found := faulty(theirs)) or found <= faulty(checked)
