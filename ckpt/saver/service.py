"""The checkpoint saver's main loop: wait for a due step, write it, report it and prune.

    watch snapshots ──▶ pick ──▶ compose ▸ write (ranks retain the step) ──▶ nothing is due ──▶ commit ▸ latest ▸ prune
          ▲                                                                                             │
          └──────────────────────── due = one interval after the newest step ◀─────────────────────────┘

The ranks retain the step for as long as the write makes progress. If they overwrite it, a later one is saved. Any other
failure is reported and costs only that checkpoint. The loop ends on stop() or when the script moves to its next
trainer, after a final checkpoint of the newest step that is complete on all ranks. Invariants:

* Nothing is due before the saver's heartbeats start, and nothing stays due while the saver is not watching.
* "latest" is updated and old checkpoints are pruned after a commit. Only a full disk is pruned earlier (disk_space.py).
"""

import contextlib
import json
import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from holdfast.proto.errors import HoldfastError, PeerLost, SnapshotError, SnapshotIncomplete
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lineage import Start
from holdfast.proto.recovery.interval import AUTO
from holdfast.proto.recovery.save_duty import SaveDuty

from ..memory.budget import PARITY_SLOT
from ..memory.client import BufferInfo, ManagerClient
from ..memory.deadlines import allowance_s
from ..remote.location import Place
from ..remote.retry import within
from ..universal.disk import Disk, if_readable
from ..universal.errors import CheckpointError, StorageError
from ..universal.model import Checkpoint
from ..universal.objects import read_range
from ..universal.retention import Candidate, leftovers, plan_prune, prune, write_latest
from ..universal.spared import spared
from ..universal.write.writer import Details
from .companions import companions
from .compose import Composed, compose
from .disk_space import is_disk_full, plan_early_prune
from .experiment import Experiment, ExperimentRecord, stored_in
from .interval import CheckpointEvery, DueStep, Interval, milestones, parse_interval
from .local_share import Overwritten, Reading, Taken, ranks_of, take
from .ownership import Claim
from .pacing import Pacing
from .replica_gate import ReplicaGate
from .save_requests import SaveRequests
from .shared_page import SaverPage
from .step_selection import (
    BRIEF_S,
    KEEP,
    committed_steps,
    common,
    holdings,
    name_of,
    pick,
    pick_last,
    stored_at,
)
from .store import store_at

if TYPE_CHECKING:
    from .exporter import Exporter

log = logging.getLogger("holdfast.saver")

BEAT_S: Final = 0.5
WATCH_S: Final = 0.2
"""How long a change of the shared page may go unnoticed."""
QUIET_S: Final = 3.0
"""After this long without a new snapshot, a change of that page may go unnoticed for `rest_s`."""
RECONNECT_S: Final = 5.0
"""The job is considered over after this long without a snapshot manager. The agent restarts one in milliseconds."""
RETRY_S: Final = 0.1
VALIDATION_S: Final = 60.0
"""Longest wait for the validation loss of a checkpoint's step. After that it is saved without a metric."""
PATIENCE_NS: Final = 60_000_000_000
"""Each write that loses its snapshot lets the next one stall for this much longer, so that any storage gets one."""
_METRIC_BYTES_MAX: Final = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """When and where to save checkpoints, and how many to retain."""

    folder: Place
    every: CheckpointEvery
    keep: int | None
    keep_best: int | None
    keep_every: str | None = None
    """None leaves each of the three as the folder remembers it."""
    world_size: int
    start: int
    """Step that the job starts from."""
    job: str
    trainer: int = 1
    """Number of the script's trainer to save. Its final checkpoint is written when the ranks reach the next one."""
    archive: bool = False
    """Compress the tensors with zstd."""
    grace_s: float = math.inf
    """The time that a stopped job has for its final checkpoint."""
    hash_seed: int = 0
    origin: Start | None = None
    """Where the launch has begun, for the experiment's record."""
    exports: Path | None = None
    """The folder of --export-dir, for the same record."""
    export_every: Interval = 0
    companions: Path | None = None
    """The folder in which a rank saves the files that each checkpoint carries."""
    mtbf_s: float = 0.0
    """If either interval is automatic, the expected time between failures. The folder then remembers the real ones."""
    launch: str = ""


class Saver:
    """The checkpoint saver of a single host. Uses a main thread and a heartbeat thread."""

    rest_s = 3.0
    _leads = True

    def __init__(
        self,
        connect: Callable[[], ManagerClient],
        page: SaverPage,
        options: Options,
        report: Callable[[dict[str, Any]], None],
        disk: Disk | None = None,
    ) -> None:
        self.claim: Claim | None = None
        self.exporter: Exporter | None = None
        self._connect = connect
        self._page = page
        self._options = options
        self._report = report
        self._disk = disk or Disk()
        self._client: ManagerClient | None = None
        self._watcher: ManagerClient | None = None  # stop() closes it to end a wait
        self._stopping = threading.Event()
        self._ended = threading.Event()
        self._slots: Collection[int] = range(options.world_size)
        self._divided: dict[int, Collection[int]] = {}
        """Maps a partition number to its ranks, as recorded in their snapshots."""
        publish = partial(page.add_checkpoints, options.trainer)
        files = partial(companions, options.companions, options.folder)
        self._store = store_at(options.folder, self._disk, archive=options.archive, publish=publish, companions=files)
        self._record = ExperimentRecord(
            folder=options.folder if options.trainer == 1 else options.folder.parent,
            keep=options.keep,
            keep_best=options.keep_best,
            hash_seed=options.hash_seed,
            keep_every=options.keep_every,
            start=options.origin,
            exports=options.exports,
        )
        self._saved = self._newest_saved()
        stored = self._stored()
        self._further = (parse_interval(options.keep_every or stored.keep_every), options.export_every)
        self._pacing = Pacing(page, stored.history.continued(options.launch), options.mtbf_s)
        self._record.history = self._pacing.updated
        self._due = self._due_after(self._saved)
        self._requests = SaveRequests(self._record.folder)
        self._times_s: dict[Place, float | None] = {}
        self._last_reason = ""
        self._was_full = False
        self._overwrites = 0
        self._released_s = 0.0
        self._losses: dict[int, float | None] = {}
        """The step that is being saved, with its validation loss once that has been seen."""
        self._duty = SaveDuty.NONE
        self._gate = ReplicaGate()

    def stop(self) -> None:
        """Make run() write the newest state and return (any thread)."""
        self._stopping.set()
        if (watcher := self._watcher) is not None:
            watcher.close()

    def run(self) -> bool:
        """Run until stop() or until the snapshot manager is gone. Returns whether the newest state is on disk."""
        self._page.beat_ns = time.monotonic_ns()  # the thread may first run after a step has become due
        beats = threading.Thread(target=self._beat, name="saver-beat", daemon=True)
        beats.start()
        try:
            self._clear_leftovers()
            self._publish_saved_time()
            since, changed_s = 0, time.monotonic()
            while not self._stopping.is_set() and self._page.trainer <= self._options.trainer:
                quiet = time.monotonic() - changed_s > QUIET_S
                try:
                    self._need_client()
                    self._watcher = self._watcher or self._connect()
                    if self._stopping.is_set():  # stop() may have come before this connection.
                        break
                    version, buffers = self._watcher.watch(since, self.rest_s if quiet else WATCH_S)
                except PeerLost:
                    if not self._reconnect():
                        return False
                    since = 0
                    continue
                if version != since:
                    since, changed_s = version, time.monotonic()
                self._schedule(buffers)
                if self._turn(buffers):
                    since = 0  # changes during the save have not been seen
                if self._options.mtbf_s and self._leads and not self._pacing.has_begun and holdings(buffers):
                    self._pacing.has_begun = True
                    self.remember()
            self._pacing.has_ended = self._last() and not self._newest_is_damaged()
            if self._leads and self._pacing.has_begun:
                self.remember()
            return self._pacing.has_ended
        finally:
            self._page.due = NO_STEP
            self._ended.set()
            beats.join()

    def finish_exports(self) -> str:
        """After run(), wait for the model folders, and prune what was retained for them. Returns what is missing."""
        if self.exporter is None:
            return ""
        missing = self.exporter.finish()
        if self.exporter.has_written and (steps := self._store.steps()):
            self._tidy(max(steps))
        return missing

    def _schedule(self, buffers: tuple[BufferInfo, ...]) -> None:
        """Update the due step. If a write may outlast the grace period, the first is early, in order to measure it."""
        newest = self._newest_of(buffers)
        self._due.observe(newest, time.monotonic())
        if self.claim is not None:
            self._requests.note(self.claim.save_requests, self._due, newest)
        duty = self._page.duty
        if duty is SaveDuty.HANDED_OVER and duty is not self._duty:
            self._due.bring_forward(newest)
        self._duty = duty
        if newest > max(self._saved, 0) and not self._page.write_s and not self._page.failed:
            share = max(buffer.nbytes for buffer in buffers if buffer.slot in self._slots)
            if allowance_s(share * len(self._slots)) > self._options.grace_s / 2:
                self._due.bring_forward(newest - 1)  # The snapshot that exists will do.

    def _under(self, buffers: Iterable[BufferInfo], partition: int | None = None) -> tuple[BufferInfo, ...]:
        """Return the complete snapshots of a partition (default: the newest), and select its ranks for saving."""
        ranks = range(self._options.world_size)
        complete = [one for one in buffers if one.whole and one.slot != PARITY_SLOT]  # parity has no partition
        number = max((buffer.partition for buffer in complete), default=0) if partition is None else partition
        found = tuple(buffer for buffer in complete if buffer.partition == number)
        if found and number not in self._divided:
            with contextlib.suppress(SnapshotError):  # overwritten meanwhile: retried on the next poll
                self._divided[number] = ranks_of(self._need_client(), found[0]) or ranks
        self._slots = self._divided.get(number, ranks)
        return found

    def _turn(self, buffers: tuple[BufferInfo, ...]) -> bool:
        """Save the due step if it is available. Returns whether a save was attempted, which takes time."""
        buffers = self._under(buffers)
        self._page.due = self._due.step
        step = pick(buffers, self._slots, self._due.step)
        if step is not None:
            self._save(step, buffers)
        return step is not None

    # ---- the manager ----------------------------------------------------------------------------------

    def _need_client(self) -> ManagerClient:
        if self._client is not None and self._client.is_lost:
            self._client.close()
            self._client = None
        if self._client is None:
            self._client = self._connect()
        return self._client

    def _reconnect(self) -> bool:
        """Wait for the agent to restart the snapshot manager. Returns False if it does not come back."""
        deadline = time.monotonic() + RECONNECT_S
        while not self._stopping.wait(RETRY_S) and time.monotonic() < deadline:
            for client in filter(None, (self._client, self._watcher)):
                client.close()
            self._client = self._watcher = None
            with contextlib.suppress(PeerLost):
                self._need_client()
                return True
        return self._stopping.is_set()

    def _beat(self) -> None:
        while not self._ended.is_set():
            self._page.beat_ns = time.monotonic_ns()
            self._collect_loss()
            self._ended.wait(BEAT_S)

    def _collect_loss(self) -> None:
        """The page holds only the recent validation losses, which a long write would outlast (any thread)."""
        losses = self._losses
        for step in losses:
            if (loss := self._page.validation(step, self._options.trainer)) is not None:
                losses[step] = loss

    # ---- one checkpoint -------------------------------------------------------------------------------

    def _last(self) -> bool:
        """Save the newest complete state when the job stops, finishes or fails. Returns whether it is on disk.

        A job that has allocated its buffers but completed no step has nothing to lose, and also counts as saved.
        """
        self._page.due = NO_STEP
        try:
            there = self._need_client().list()
        except PeerLost as error:
            log.warning("cannot write the final checkpoint: %s", error)
            return False
        step, buffers = None, tuple[BufferInfo, ...]()
        self._saved = self._newest_saved()  # a written checkpoint may have been removed since
        safe = all(buffer.step <= max(self._saved, 0) + 1 for buffer in there)
        for partition in sorted({buffer.partition for buffer in there if buffer.slot in self._slots}, reverse=True):
            if step is None:  # right after repartitioning, only the previous partition is complete
                buffers = self._under(there, partition)
                step = pick_last(buffers, self._slots, self._saved)
                safe |= bool(common([holdings(buffers)], self._slots))  # otherwise a rank has lost trained steps
        if step is None:
            return bool(there) and safe
        newest = step
        while step is not None and not self._save(step, buffers, last=True):
            buffers = tuple(buffer for buffer in buffers if buffer.step < step)  # damaged: fall back to an earlier step
            step = pick_last(buffers, self._slots, self._saved)
        return step == newest

    def _newest_is_damaged(self) -> bool:
        """Whether a snapshot that is newer than every checkpoint was found corrupt, so that an older step was saved."""
        try:
            buffers = self._need_client().list()
        except PeerLost:
            return False
        damaged = [buffer.step for buffer in buffers if buffer.state == "CORRUPT" and buffer.slot in self._slots]
        return max(damaged, default=NO_STEP) > max(self._newest_saved(), 0)

    def _save(self, step: int, buffers: tuple[BufferInfo, ...], *, last: bool = False) -> bool:
        """Write one step, then prune. Returns whether the checkpoint was written."""
        started = time.monotonic()
        try:
            taken = take(self._need_client(), step, buffers, self._slots)
        except SnapshotIncomplete as error:
            log.info("step %d is not available: %s", step, error)  # overwritten meanwhile: poll again
            self._stopping.wait(RETRY_S)
            return False
        except (SnapshotError, PeerLost) as error:
            return self._failed(step, error)
        try:
            with Reading(self._need_client(), taken, self._advanced) as reading:
                self._begin_write(step, is_in_place=reading.is_in_place)
                checkpoint = self._write(step, taken, reading, last=last)
        except HoldfastError as error:
            return self._failed(step, error)
        finally:
            self._page.reading = NO_STEP
        self._written(step, checkpoint, started=started)
        return True

    def _begin_write(self, step: int, *, is_in_place: bool) -> None:
        self._losses = {step: None}
        self._pacing.write_begins(step)
        self._collect_loss()
        self._advanced()
        self._page.reading = step
        if not is_in_place:
            self._release()

    def _advanced(self) -> None:
        """Report to the ranks that the write has made progress (any thread)."""
        self._page.busy_ns = time.monotonic_ns() + self._overwrites * PATIENCE_NS

    def _release(self) -> None:
        """Let the ranks overwrite the step."""
        if self._page.reading != NO_STEP:
            self._page.due = self._page.reading = NO_STEP
            self._released_s = time.monotonic()

    def _written(self, step: int, checkpoint: Checkpoint, *, started: float) -> None:
        self._overwrites = 0
        self._saved = max(self._saved, step)
        newest = max(self._saved, self._newest())
        self._due = self._due_after(newest)
        self._last_reason, self._page.failed = "", False
        self._page.write_s = time.monotonic() - started
        path, nbytes = checkpoint.root, sum(facts.nbytes for facts in checkpoint.files.values())
        seconds = {
            "seconds": round(time.monotonic() - started, 3),
            "copy_seconds": round(self._released_s - started, 3),
        }
        self._report({"event": "checkpoint_written", "step": step, "path": str(path), "bytes": nbytes, **seconds})
        self._requests.written(step, path, is_last=self._stopping.is_set())
        if self.exporter is not None and isinstance(path, Path):
            self.exporter.add(step, path, start=self._options.start, every=self._due.every)
        self._tidy(step)
        if self._options.every == AUTO and not self._stopping.is_set() and self._page.duty.trains:
            self._pacing.write_ended(self._stopping.wait)
            self._due = self._due_after(newest)
            chosen = {"seconds": self._pacing.interval().total_seconds(), **self._pacing.reasons()}
            self._report({"event": "checkpoint_interval", **{name: round(value, 3) for name, value in chosen.items()}})

    def _due_after(self, saved: int) -> DueStep:
        every = self._options.every
        return DueStep(self._pacing.interval() if isinstance(every, str) else every, saved, self._further)

    def _write(self, step: int, taken: list[Taken], reading: Reading, *, last: bool) -> Checkpoint:
        composed = compose(taken, job=self._options.job, time_s=time.time())
        details = partial(self._details, composed, step, last=last)
        try:
            self._gate.admit(composed, last=last)
            self._prepare_folder()
            try:
                return self._store.save(step, composed.parts, reading, details)
            except StorageError as error:
                if not self._made_room(error):
                    raise
            return self._store.save(step, composed.parts, reading, details)
        finally:
            composed.parts.clear()  # views of memory that is about to be freed

    def _details(self, composed: Composed, step: int, *, last: bool) -> Details:
        """Return what the commit needs. Call it once all tensors are written, because it may wait for a validation."""
        self._release()
        return composed.rated(self._metric(composed, step, last=last))

    def _metric(self, composed: Composed, step: int, *, last: bool) -> float | None:
        """Return the checkpoint's metric: the validation loss if the job validates, otherwise the step's loss."""
        if not composed.validates:
            return composed.loss
        if not composed.validation_due:
            return None
        deadline = time.monotonic() + (0.0 if last else VALIDATION_S)
        page, trainer = self._page, self._options.trainer
        while page.validation(step, trainer) is None and time.monotonic() < deadline:
            if page.validated_after(step, trainer) or self._stopping.wait(RETRY_S):
                break
        self._collect_loss()
        return self._losses[step]

    def _newest(self) -> int:
        try:
            return self._newest_of(self._need_client().list())
        except PeerLost:
            return NO_STEP

    def _newest_of(self, buffers: Iterable[BufferInfo]) -> int:
        return max((buffer.step for buffer in buffers if buffer.slot in self._slots), default=NO_STEP)

    def _failed(self, step: int, error: HoldfastError) -> bool:
        """Report a failure and schedule the next checkpoint. An incomplete step is only logged. Returns False."""
        if isinstance(error, SnapshotIncomplete):
            log.info("step %d is incomplete: %s", step, error)
            self._due.step = step + 1
            self._overwrites += isinstance(error, Overwritten)
            return False
        self._page.due, self._page.failed = NO_STEP, True
        self._due = self._due_after(max(step, self._newest()))
        reason = str(error)
        first = reason.partition("[")[0] != self._last_reason
        self._last_reason = reason.partition("[")[0]
        storage = isinstance(error, StorageError) or is_disk_full(error)
        if is_disk_full(error) and len(self._store.steps()) == 1:
            reason += "; the only checkpoint is not removed to make room, so the disk must hold two"
        self._report({"event": "checkpoint_failed", "step": step, "reason": reason, "first": first, "storage": storage})
        self._requests.failed(reason)
        return False

    # ---- the folder -----------------------------------------------------------------------------------

    def _newest_saved(self) -> int:
        return max([self._options.start, *self._store.steps()])

    def _stored(self) -> Experiment:
        """If the record cannot be read now, the first checkpoint after each of its milestones is retained instead."""
        with contextlib.suppress(CheckpointError), within(BRIEF_S):
            return stored_in(self._record.folder) or Experiment(id="")
        return Experiment(id="")

    def _milestones(self, experiment: Experiment, found: list[Candidate]) -> set[int]:
        if not (every := parse_interval(experiment.keep_every)):
            return set()
        paths = {candidate.step: self._options.folder / candidate.name for candidate in found}
        if not isinstance(every, int):
            self._times_s = {path: self._times_s.get(path) or _recorded(path, "time") for path in paths.values()}
        return milestones({step: self._times_s.get(path) for step, path in paths.items()}, every)

    def _publish_saved_time(self) -> None:
        """Read when an earlier job wrote the newest checkpoint. The page notes the time of each later one."""
        steps = self._page.checkpoints(self._options.trainer)
        if steps and not self._page.saved_time:
            with contextlib.suppress(CheckpointError), within(BRIEF_S):
                time_s = _recorded(stored_at(self._options.folder / name_of(max(steps))), "time") or 0.0
                self._page.saved_time = time_s if 0 < time_s < 2 * time.time() else 0.0

    def _candidates(self, experiment: Experiment) -> list[Candidate]:
        there = committed_steps(self._options.folder)
        rates = experiment.keep_best > 0
        return [Candidate(path.name, step, metric_of(path) if rates else None) for step, path in there.items()]

    def _experiment(self) -> Experiment:
        """Call before the folder is changed. Raises CheckpointError, also if another job owns it."""
        if self.claim is not None:
            self.claim.check()
        experiment = self._record.update()
        if self.claim is not None and self._record.known is not None:
            self.claim.experiment = experiment.id
        return experiment

    def remember(self) -> None:
        """Store the experiment's record. The pruning after the next checkpoint reports a failure."""
        with contextlib.suppress(CheckpointError), within(BRIEF_S):
            self._experiment()

    def _prepare_folder(self) -> None:
        """Before each checkpoint, recreate the folder if it was moved away, and prune early if space is short."""
        with contextlib.suppress(OSError):  # the write reports the error
            self._store.create()
        if self.claim is not None:
            self.claim.check()
        self.remember()
        if self._store.needs_room(was_full=self._was_full):
            self._prune_early()

    def _made_room(self, error: HoldfastError) -> bool:
        """After a failed write: whether the disk was full and has more room now. Free space does not show a quota."""
        if not is_disk_full(error):
            return False
        self._was_full = True
        has_yielded = self.exporter is not None and self.exporter.yield_space()
        return (self._store.needs_room(was_full=True) and self._prune_early()) or has_yielded

    def _prune_early(self) -> bool:
        """Remove the checkpoints that the next commit would. Returns whether any was removed."""
        folder = self._options.folder
        before = len(committed_steps(folder))
        try:
            experiment = self._experiment()
            found = self._candidates(experiment)
            names = plan_early_prune(found, keep_last=experiment.keep or KEEP, keep_best=experiment.keep_best)
            if self._prune(experiment, found, names):  # a full disk may have left "latest" at one of them
                write_latest(folder, found[-1].name, self._disk)
        except CheckpointError as error:
            log.warning("could not make room for a checkpoint: %s", error)
        return len(committed_steps(folder)) < before

    def _prune(self, experiment: Experiment, found: list[Candidate], unwanted: list[str]) -> bool:
        """Remove those of the unwanted checkpoints that no user may want. Returns whether there were any."""
        kept_through = experiment.kept_through.get(str(self._options.trainer), NO_STEP)
        retained = self._milestones(experiment, found)
        older = [candidate for candidate in found if candidate.name in unwanted and candidate.step not in retained]
        names = [candidate.name for candidate in older if candidate.step > kept_through]
        for name, reason in spared(self._options.folder, names).items():
            log.info("%s stays: %s", name, reason)
            names.remove(name)
        prune(self._options.folder, names, self._disk)
        return bool(names)

    def _tidy(self, step: int) -> None:
        """Update "latest" and prune old checkpoints. A failure here costs disk space, not a checkpoint."""
        folder = self._options.folder
        try:
            experiment = self._experiment()
            # Other hosts may have committed later steps while this one was frozen.
            steps = self._store.steps()
            write_latest(folder, steps[max(steps)].name if steps else name_of(step), self._disk)
            found = self._candidates(experiment)
            needed = () if self.exporter is None else self.exporter.needed(folder)
            keep = experiment.keep or KEEP
            unwanted = plan_prune(found, keep_last=keep, keep_best=experiment.keep_best, protected=needed)
            self._prune(experiment, found, unwanted)
            self._store.remove_abandoned(step)
        except CheckpointError as error:
            self._report({"event": "checkpoint_untidy", "step": step, "reason": str(error)})

    def _clear_leftovers(self) -> None:
        """Remove partial checkpoints left by killed savers. A folder that another process has locked is skipped."""
        self._store.remove_interrupted(interrupted(self._options.folder))
        if self._saved > 0:
            self.remember()


def interrupted(folder: Place) -> Iterator[str]:
    """Yield the folder names of uncommitted checkpoints, even one in progress. Unless iterated, it lists nothing."""
    found = []
    with contextlib.suppress(OSError), within(BRIEF_S):
        found = leftovers(folder)
    yield from (path.name for path in found if path.name.startswith(".step-"))


def metric_of(path: Place) -> float | None:
    """Return the metric recorded in a checkpoint, or None if it has none."""
    return _recorded(path, "metric")


def _recorded(path: Place, name: str) -> float | None:
    file = path / "state" / "trainer.json"
    value = None
    unrated = contextlib.suppress(FileNotFoundError, ValueError, AttributeError, RecursionError)
    # An outage raises, or the best checkpoint would be pruned as one without a metric.
    with if_readable(file, f"reading a checkpoint's {name}"), unrated:
        value = json.loads(read_range(file, 0, _METRIC_BYTES_MAX)).get(name)
    return float(value) if isinstance(value, (int, float)) and not isinstance(value, bool) else None
