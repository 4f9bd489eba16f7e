"""Copies data from this host's lease pages into the run's folder, and writes the report at the end.

    rank 0's ring of commits ──▶ steps-N.bin         every rank's state ──▶ host-N.json         (records/files.py)
    rank 0's ring of values ───▶ values-N.bin        rank 0's program ────▶ command.json    (records/replay_record.py)
    rank 0's ring of scalars ──▶ scalars-N.bin
    a last stage's commits ────▶ losses-R-N.bin                                         (records/losses.py)

The recorder has its own thread and mappings, and takes no lock. Neither a rank nor the agent's loop ever waits for it,
so a full disk costs only records. While the storage pauses, it keeps emptying the rings, and queues their entries.
"""

import json
import mmap
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Final

from holdfast.proto import env
from holdfast.proto.lease import COMMIT, PAGE_BYTES, RING, SCALAR, SCALAR_RING, VALUES, LeasePage, Word
from holdfast.proto.log import job_log, without_secrets
from holdfast.proto.slow_storage import StorageQueue, paused_s

from ...event_log import is_log_of, records_folder
from ...records.experiment import joined
from ...records.files import RunRecords, replacing
from ...records.model import HostState, RankState
from ...records.replay_record import COMMAND, RecordedCommand, numerics_name
from ...records.summary import counted, number, summarize
from ..forkserver.program_path import source_of
from ..ranks.spawner import Program
from ..ranks.watcher import Slot, SlotState

STEPS_S: Final = 0.1
"""The shortest interval at which the ring is emptied: enough for 2,500 steps a second."""
STATE_S: Final = 0.5
YOUNG_S: Final = 60.0
YOUNG_PAUSE_S: Final = 1.0
"""The longest interval in a job's first YOUNG_S, unless its steps are longer."""
LONGEST_PAUSE_S: Final = 3.0
USUAL_ENTRIES: Final = RING // 8
"""How far the ring may fill in an interval. The rest is for steps that become faster."""
STATES_PER_S: Final = 32
"""The limit on state writes of all hosts together, which may share one file server."""
CLOSE_S: Final = 10.0
LAST_LOSS_S: Final = 0.5
"""How long the report waits for the last losses from another host."""
SLOW_S: Final = 5.0
"""A pause of the storage is reported after this long."""


def next_pause_s(pause_s: float, *, commits: int, step_s: float, age_s: float) -> float:
    """Return the interval after one of `pause_s` in which the ring got that many commits. The last took `step_s`."""
    most_s = YOUNG_PAUSE_S if age_s < YOUNG_S else LONGEST_PAUSE_S
    by_rate = pause_s * min(2.0, USUAL_ENTRIES / commits) if commits else pause_s
    return min(LONGEST_PAUSE_S, max(STEPS_S, step_s, min(most_s, by_rate) if step_s else 0.0))


@dataclass(slots=True)
class _Followed:
    """One process. Its page stays readable after the slot has passed to the next process."""

    slot: Slot
    pid: int
    incarnation: int
    page: LeasePage
    logs: tuple[str, ...]
    program: Program
    taken: int = 0
    values_taken: int = 0
    scalars_taken: int = 0
    described: int = 0  # the newest trainer whose numerics identity is on disk
    layers: tuple[int, ...] = ()  # those of the previous process, until this one reports its own

    @property
    def is_recorded(self) -> bool:
        return self.slot.rank == 0 or bool(self.page.get(Word.HAS_LOSS))

    def state(self) -> RankState:
        slot, page = self.slot, self.page
        phase = page.phase.name.lower() if slot.handle is not None else "ended"
        if page.get(Word.LAST_LAYER):
            self.layers = page.get(Word.FIRST_LAYER) - 1, page.get(Word.LAST_LAYER) - 1
        return RankState(
            slot.rank,
            self.pid,
            self.incarnation,
            phase if slot.state is SlotState.RUNNING else slot.state.value,
            step=page.get(Word.STEP) - 1,
            snapshot_step=page.get(Word.SNAPSHOT_STEP) - 1,
            lease_age_s=max(0, time.monotonic_ns() - page.get(Word.PROGRESS_NS)) / 1e9,
            until=page.get(Word.UNTIL),
            layers=self.layers,
            logs=self.logs,
            stack=page.stack,
        )


@dataclass(frozen=True, slots=True)
class _Entries:
    """What has been taken from the rings of one process."""

    source: _Followed
    commits: bytes
    values: bytes
    scalars: bytes


class Recorder:
    """Records one host. `index` returns the host's number, or -1 while it has none."""

    def __init__(self, events: Path, job: str, name: str, index: Callable[[], int], hosts: int) -> None:
        self._events, self._folder = events, records_folder(events)
        self._job, self._name, self._index = job, name, index
        self._every_s = max(STATE_S, hosts / STATES_PER_S)
        self._new: deque[_Followed] = deque()
        self._ranks: dict[int, _Followed] = {}
        self._state_due = 0.0
        self._began_s = time.monotonic()
        self._pause_s = STEPS_S
        self._outcome = ""
        self._stop_time: float | None = None
        self._leads = self._warned = self._wants_stacks = False
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="holdfast-recorder", daemon=True)
        self._writes = StorageQueue()
        self._has_reported_pause = False
        if events.is_file() or not events.exists():  # no records are written beside a device or a pipe
            self._thread.start()

    def follow(self, slot: Slot, program: Program) -> None:
        """Start recording the process that has taken the slot (any thread; no file I/O)."""
        if not self._thread.is_alive():
            return
        try:
            page = LeasePage(memoryview(mmap.mmap(slot.page.fd, PAGE_BYTES)))
        except OSError as error:
            self._warn(error)
            return
        logs = tuple(os.path.abspath(log) for log in (program.stdout, program.stderr) if log and log != os.devnull)
        self._new.append(_Followed(slot, slot.proc.pid, slot.incarnation, page, logs, program))

    def stopping(self) -> None:
        """Record that this host received a stop signal (any thread; no file I/O)."""
        self._stop_time, self._state_due = self._stop_time or time.time(), 0.0

    def close(self, outcome: str, *, leads: bool, deadline: float | None) -> None:
        """Write the last records and the report, within CLOSE_S and half the time to `deadline` (monotonic).

        `leads` is whether this host's coordinator was the leader. That host and the host of rank 0 write the report.
        """
        self._outcome, self._leads = outcome, leads
        self._closing.set()
        if self._thread.is_alive():
            self._thread.join(CLOSE_S if deadline is None else min(CLOSE_S, max(0.1, deadline - time.monotonic()) / 2))
        if self._thread.is_alive():
            job_log.warning(f"no time for a report; write it with: holdfast report {self._events}")

    def _run(self) -> None:
        closing = False
        while not closing:
            closing = self._closing.wait(min(STATE_S, self._pause_s) if self._wants_stacks else self._pause_s)
            entries = self._take_entries()
            self._adapt_pause(entries)
            if closing:
                self._writes.flush()
            with_state = closing or (time.monotonic() >= self._state_due and not self._writes.is_behind)
            if entries or with_state:
                write = partial(self._write, entries, with_state=with_state)
                if not self._writes.submit(write, sum(len(one.commits + one.values + one.scalars) for one in entries)):
                    self._warn("its storage has paused for too long")
            self._report_pause()
        self._writes.flush()
        if (self._leads or 0 in self._ranks) and os.environ.get(env.REPORT) != "0":
            try:
                self._write_report()
            except Exception as error:  # a failed report must not change the job's outcome
                job_log.warning(f"no report: {type(error).__name__}: {error}")

    def _adapt_pause(self, entries: list[_Entries]) -> None:
        step_s = min((one.page.step_ns for one in self._ranks.values()), default=0) / 1e9
        if not any(one.is_recorded for one in self._ranks.values()):  # This host has no ring to empty.
            step_s = max(step_s, STATE_S)
        commits = sum(len(taken.commits) for taken in entries) // COMMIT.size
        scalars = sum(len(taken.scalars) for taken in entries) // SCALAR.size
        commits = max(commits, scalars * RING // SCALAR_RING)  # whichever ring fills faster
        age_s = time.monotonic() - self._began_s
        self._pause_s = next_pause_s(self._pause_s, commits=commits, step_s=step_s, age_s=age_s)

    def _warn(self, error: OSError | str) -> None:
        if not self._warned:
            job_log.warning(f"the step record cannot be written: {error}; training continues")
        self._warned = True

    def _report_pause(self) -> None:
        """Only the host of rank 0 reports it, because hosts share the storage, and often their output."""
        if paused_s() > SLOW_S and 0 in self._ranks and not self._has_reported_pause:
            self._has_reported_pause = True
            job_log.warning("the job's storage is slow; training continues, and its files are written late")

    def _take_entries(self) -> list[_Entries]:
        sources = list(self._ranks.values())
        while self._new:
            new = self._new.popleft()
            new.layers = self._ranks.get(new.slot.rank, new).layers
            self._ranks = self._ranks | {new.slot.rank: new}  # A late write may be reading the old one.
            sources.append(new)
        entries = []
        for source in (one for one in sources if one.is_recorded):
            source.scalars_taken, scalars = source.page.scalars(source.scalars_taken)  # First: they follow a commit.
            source.taken, commits = source.page.commits(source.taken)
            source.values_taken, values = source.page.values(source.values_taken)
            if commits or values or scalars or source.page.numerics[0] > source.described:
                entries.append(_Entries(source, commits, values, scalars))
        return entries

    def _write(self, entries: list[_Entries], *, with_state: bool) -> None:
        try:
            for one in entries:
                if rank := one.source.slot.rank:
                    self._append(f"losses-{rank}-{one.source.incarnation:08}.bin", one.commits, COMMIT.size)
                    continue
                self._append(f"steps-{one.source.incarnation:08}.bin", one.commits, COMMIT.size)
                self._append(f"values-{one.source.incarnation:08}.bin", one.values, VALUES.size)
                self._append(f"scalars-{one.source.incarnation:08}.bin", one.scalars, SCALAR.size)
                self._describe(one.source)
            if with_state:
                self._write_state()
        except OSError as error:
            self._warn(error)

    def _append(self, name: str, entries: bytes, entry_bytes: int) -> None:
        if entries:
            self._folder.mkdir(exist_ok=True)
            with (self._folder / name).open("ab") as file:
                if torn := file.tell() % entry_bytes:  # the disk filled up in the middle of a record
                    file.truncate(file.tell() - torn)
                file.write(entries)

    def _describe(self, source: _Followed) -> None:
        """Record how a Trainer was started. The first record stays, because the script may have been edited since."""
        trainer, numerics = source.page.numerics
        if trainer <= source.described:
            return
        texts = {numerics_name(trainer): numerics}
        if source.program.python is not None:
            argv, is_module = source.program.python
            script = source_of(argv[0], is_module=is_module)
            texts[COMMAND] = RecordedCommand.of(argv, is_module, script, source.program.environment).encode()
        self._folder.mkdir(exist_ok=True)
        for name, text in texts.items():
            if not (self._folder / name).exists():
                with replacing(self._folder / name, 0o600 if name == COMMAND else 0o666) as file:
                    file.write(text)
        source.described = trainer

    def _write_state(self) -> None:
        self._state_due = time.monotonic() + self._every_s
        if (index := self._index()) < 0 or (self._outcome and not is_log_of(self._events, self._job)):
            return
        self._folder.mkdir(exist_ok=True)
        path = self._folder / f"host-{index}.json"
        every_s = max(self._every_s, self._pause_s)
        ranks = tuple(one.state() for one in self._ranks.values())
        state = HostState(self._job, index, self._name, time.time(), every_s, self._outcome, ranks, self._stop_time)
        with replacing(path) as file:
            file.write(json.dumps(without_secrets(asdict(state))))
        self._wants_stacks = wanted = path.with_suffix(".stack").exists()
        if wanted:
            path.with_suffix(".stack").unlink()
        for one in self._ranks.values():
            one.page.set(Word.STACK_ASKED, time.monotonic_ns() if wanted else 0)

    def _write_report(self) -> None:
        if not is_log_of(self._events, self._job):
            job_log.warning(f"no report: another job has taken over {self._events}; give each job its own --log-dir")
            return
        records = RunRecords([self._events])
        deadline = time.monotonic() + LAST_LOSS_S
        while records.awaited_steps() and time.monotonic() < deadline:  # Another host's file gives no event.
            time.sleep(STEPS_S)
        model = records.refresh()
        if not model.generation and not model.steps.count:
            return  # the job never trained, or is a plain script that ran as under torchrun
        from ...observe.report import report_path, write_report  # imported late to keep start-up fast

        now = time.time()
        model = joined(records, now)
        path = report_path(self._events, model)
        write_report([model], path, now)
        summary = summarize(model, now)
        recoveries = counted(summary.recoveries, "recovery")
        figures = f"goodput {number(summary.goodput, '.1%')}, {recoveries}"
        if len(model.launches) > 1:
            figures = f"{len(model.launches)} launches, {figures}"
        if self._outcome == "failed":
            figures = f"FAILED, {figures}"
        elif summary.exact and any(one.page.get(Word.UNPROTECTED) for one in self._ranks.values()):
            figures += ", some state was not protected"
        else:
            figures += f", {summary.exactness}"
        figures += "".join(f", {phrase}" for phrase in (summary.redone, summary.audit) if phrase)
        job_log.info(f"report: {path} ({figures})")
