"""Writes the snapshots of lost replicas, from this rank's deferred state and their records.

The first surviving replica on a lost rank's host does that. If there is none, one on the next host does. Invariants:

* The lost rank has committed that step in this generation, with the same samples of the state. A step that followed a
  failed collective has no such record.
* A buffer of a rank on this host is written only if its process is dead.
"""

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from typing import Final

from holdfast.ckpt.memory.arena import BUFFERS
from holdfast.ckpt.memory.records import Label
from holdfast.ckpt.memory.table import arena_bytes
from holdfast.proto import linux
from holdfast.proto.errors import SnapshotError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import RetentionDecision

from ..device.backend import Device
from ..device.write_tracking import WriteTracker
from ..guard.finite import is_faulty, is_watched
from ..rank.session import Session
from ..state.tensor_views import arena_entry
from .arenas import connect_manager
from .buffer import CopyJob, SnapshotBuffer
from .deferred import DeferredSnapshot
from .double_buffer import free_buffer
from .local_state import LocalStateClient

log = logging.getLogger(__name__)

EXIT_S: Final = 0.1
"""The news of a loss can arrive before the kernel shows the process as exiting, and before its last record."""
POLL_S: Final = 0.005
ASK_S: Final = 0.02


@dataclass(frozen=True, slots=True, kw_only=True)
class LostReplicas:
    """One rescue. Methods raise PeerLost if a daemon is gone."""

    session: Session
    device: Device
    records: LocalStateClient
    deferred: DeferredSnapshot
    own: Label
    decision: RetentionDecision
    stamp: Callable[[CopyJob], CopyJob]

    def save(self, remote: Collection[int], patience_s: float) -> None:
        """Save the dead replicas here, and the `remote` ones unless their host does so within `patience_s`."""
        deadline_s = time.monotonic() + patience_s
        for rank in self._dead_here():
            self._save(rank)
        for rank in sorted(self._labels().keys() & set(remote)):
            label = self._labels()[rank]._replace(step=self.deferred.step)
            while (fate := self.records.store().fate(label, self.deferred.replicas)) == "pending":
                if time.monotonic() > deadline_s:
                    break
                threading.Event().wait(ASK_S)
            if fate != "saved":
                self._save(rank)

    def _labels(self) -> dict[int, Label]:
        """For each other replica, the label of the deferred step, or else its newest."""
        labels = sorted(self.records.store().labels(self.own.generation), key=lambda label: label.step == self.own.step)
        return {
            label.rank: label
            for label in labels
            if label.rank in self.deferred.replicas and label.rank != self.own.rank
        }

    def _dead_here(self) -> list[int]:
        """The dead replicas on this host, unless a surviving one of lower rank saves them."""
        deadline_s = time.monotonic() + EXIT_S
        others = {rank: label for rank, label in self._labels().items() if label.host == self.own.host}
        while True:
            dead = {rank for rank, label in others.items() if linux.is_dead(label.process)}
            if dead or not others or time.monotonic() > deadline_s:
                return sorted(dead) if all(rank > self.own.rank for rank in others.keys() - dead) else []
            threading.Event().wait(POLL_S)

    def _save(self, rank: int) -> None:
        try:
            if (label := self._committed(rank)) is None:  # An ordinary moment for a failure, so not a warning.
                log.info("rank %d was lost before it had committed step %d", rank, self.deferred.step)
                return
            self._write(rank, self._state_of(label))
        except SnapshotError as error:
            log.warning("step %d of rank %d cannot be saved just in time: %s", self.deferred.step, rank, error)

    def _committed(self, rank: int) -> Label | None:
        deadline_s = time.monotonic() + EXIT_S
        while (label := self._labels().get(rank)) is None or label.step != self.deferred.step:
            if time.monotonic() > deadline_s:
                return None
            threading.Event().wait(POLL_S)
        return label

    def _state_of(self, label: Label) -> DeferredSnapshot:
        if label.replicated != self.own.replicated:
            raise SnapshotError("its weights or optimizer state differ from those of its replica")
        theirs = self.records.read(label, self.deferred)
        with self.device.after(self.deferred.mark):
            if (faulty := _faulty(theirs)) and not faulty <= _faulty(self.deferred):  # This rank has passed the check.
                raise SnapshotError("its state is not finite")
        return theirs

    def _write(self, rank: int, theirs: DeferredSnapshot) -> None:
        job = replace(CopyJob.of(theirs.live(), rank), is_late=True)
        with connect_manager(self.session, self.session.trainer) as manager:
            there = {buffer.index: buffer for buffer in manager.list() if buffer.slot == rank and buffer.whole}
            steps = [there[index].step if index in there else NO_STEP for index in BUFFERS]
            if job.step in steps:
                return
            index = free_buffer(steps, self.decision)
            if index is None or len({buffer.partition for buffer in there.values()}) > 1:
                raise SnapshotError("both of its snapshots are still needed")
            with self.device.after(job.mark):
                job = self.stamp(job)
            nbytes = arena_bytes([arena_entry(entry) for entry in job.entries], job.metadata)
            with contextlib.closing(SnapshotBuffer(manager.arena(rank, index, nbytes), self.device)) as buffer:
                buffer.write(job, self.session.identity.incarnation, WriteTracker(), lambda: None)
            manager.copied(rank, index, job.step)


def _faulty(deferred: DeferredSnapshot) -> set[tuple[str, str]]:
    return {
        (e.name, e.state) for e in (*deferred.copies, *deferred.extra) if e.early and is_watched(e) and is_faulty(e)
    }
