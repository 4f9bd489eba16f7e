"""Finds the record files of a run and reads them incrementally.

    events.jsonl                events; the leading coordinator appends to it
    events.d/steps-N.bin        commits (proto/lease.py) of incarnation N of rank 0; its agent appends to it
    events.d/losses-R-N.bin     the same of rank R, if it may have a loss that rank 0 lacks
    events.d/scalars-N.bin      the scalars (proto/scalars.py) of that incarnation of rank 0
    events.d/host-N.json        a HostState; the host's agent replaces it
    events.d/host-N.stack       a request for the stacks of that host's ranks; the host's agent removes it

Every file has one writer, so the folder may be on a network file system. A partial line or commit is left for the next
read. Hosts without a shared file system each have a part of the records, and the parts are merged by time.
"""

import contextlib
import heapq
import os
import secrets
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, TextIO

import numpy as np

from holdfast.ckpt.universal.own_files import head_of, own_place
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.limits import RECORD_BYTES, TEXT_BYTES
from holdfast.proto.inputs.records import json_of, load_record
from holdfast.proto.inputs.text import read_text
from holdfast.proto.inputs.values import parse_path
from holdfast.proto.units import format_size

from .. import job_registry as registry
from ..event_log import records_folder
from .losses import awaited, mapped, with_losses
from .model import HostState, RunModel
from .steps import SCALAR, STEP, Commits, Scalars

EVENTS: Final = "events.jsonl"
LOGS: Final = "holdfast-logs"
"""The run folder that all launches of an experiment share, in the experiment's folder."""
LOGS_MARK: Final = ".holdfast-logs"
"""The first file in that folder, by which other hosts and launches tell it from a folder of the user."""
RUNS: Final = Path("holdfast-runs")
PORTION: Final = 1 << 16
"""Number of commits held in memory at a time."""
LAST_TIME: Final = 1e11
"""Upper bound on a plausible timestamp, in seconds since the epoch."""
_TEXT: Final[dict[str, Any]] = {"encoding": "utf-8", "errors": "backslashreplace"}
RUN_HELP: Final = "experiment, run folder, event record or job name (default: the running job, or the newest run)"


class RunRecords:
    """Follows the records of one run, and keeps `model` up to date."""

    def __init__(self, events: Sequence[Path]) -> None:
        self.events = list(events)
        self.model = RunModel()
        self._read: dict[Path, int] = {}  # bytes read from each event record
        self._steps: dict[Path, int] = {}  # commits read from each step record
        self._scalars: dict[Path, int] = {}

    def refresh(self) -> RunModel:
        """Read new records and return the model. Raises ConfigError if a file cannot be read."""
        try:
            scalars = {path: path.stat().st_size // SCALAR.itemsize for path in self.files("scalars-*.bin")}
            there = {path: path.stat().st_size // STEP.itemsize for path in self.files("steps-*.bin")}
            if there and self._read:  # A reader that follows the job gets another chance.
                last = next(reversed(there))
                there[last] -= self.awaited_steps()
            # commits first, so that their generation's events are already written
            for commits in _portions(self._steps, there):
                self.model.add_commits(valid := self._completed(commits))
                self.model.damaged += len(commits) - len(valid)
            for portion in _portions(self._scalars, scalars, SCALAR):
                self.model.steps.add_scalars(portion[portion["step"] > 0])
            for event in self.new_events():
                self.model.add_event(event)
            for path in self.files("host-*.json"):
                # A network file system may show it missing while it is replaced; a power cut may leave it empty.
                with contextlib.suppress(OSError, ValueError):
                    state = load_record(path, HostState)
                    if 0 < state.time < LAST_TIME:
                        self.model.add_state(state)
        except OSError as error:
            raise ConfigError(f"cannot read {error.filename}: {error.strerror}") from None
        return self.model

    def new_events(self) -> Iterator[dict[str, Any]]:
        """Yield the events that have not been read yet, ordered by time. Raises OSError."""
        yield from heapq.merge(*map(self._events, self.events), key=lambda event: event["time"])

    def commits(self, read: dict[Path, int]) -> Iterator[Commits]:
        """Yield the model's commits in batches, and advance `read` (file -> commits read). Pass {} to get all."""
        return map(self._completed, _portions(read, self._steps))

    def scalars(self, steps: range = range(1, 1 << 62), read: dict[Path, int] | None = None) -> Iterator[Scalars]:
        """Like commits(), for the model's scalars that belong to these steps. Raises OSError."""
        for portion in _portions({} if read is None else read, self._scalars, SCALAR):
            yield portion[(portion["step"] >= steps.start) & (portion["step"] < steps.stop)]

    def _completed(self, commits: Commits) -> Commits:
        return with_losses(_valid(commits), self.files("losses-*.bin"))

    def awaited_steps(self) -> int:
        """Count the newest commits whose loss another host has yet to record. Raises OSError."""
        others = self.files("losses-*.bin")
        steps = self.files("steps-*.bin") if others else []
        return awaited(mapped(steps[-1]), others, time.time()) if steps else 0

    def ask_for_stacks(self, host: int) -> None:
        """Ask a host's agent to include its ranks' stacks in its next reports. Raises OSError."""
        for path in self.files(f"host-{host}.json"):
            path.with_suffix(".stack").touch()

    def files(self, pattern: str) -> list[Path]:
        """Return the record files with matching names, from all hosts, ordered by name."""
        found = (path for events in self.events for path in records_folder(events).glob(pattern) if path.is_file())
        return sorted(found, key=lambda path: path.name)

    def _events(self, path: Path) -> Iterator[dict[str, Any]]:
        if not path.is_file():
            return
        with path.open("rb") as file:
            file.seek(self._read.setdefault(path, 0))
            while line := file.readline(TEXT_BYTES):
                if len(line) == TEXT_BYTES:
                    raise ConfigError(
                        f"{path} has a line above the limit of {format_size(TEXT_BYTES)}: it is not an event record"
                    )
                if not line.endswith(b"\n"):
                    return
                self._read[path] += len(line)
                if event := _event(line):
                    yield event
                elif line.strip():
                    self.model.damaged += 1


def _portions(read: dict[Path, int], until: dict[Path, int], form: np.dtype[Any] = STEP) -> Iterator[Commits]:
    for path, count in until.items():
        for first in range(read.get(path, 0), count, PORTION):
            read[path] = min(count, first + PORTION)
            yield np.fromfile(path, form, read[path] - first, offset=first * form.itemsize)


def _valid(commits: Commits) -> Commits:
    """Drop entries that cannot be commits, such as the zeros that a power cut leaves."""
    valid = (commits["seconds"] > 0) & (commits["seconds"] < commits["time"]) & (commits["time"] < LAST_TIME)
    return commits if valid.all() else commits[valid]


def _event(line: bytes) -> dict[str, Any]:
    """Parse one event. Returns an empty dict if the line is not an event."""
    try:
        event: dict[str, Any] = json_of(line.decode("utf-8-sig"))
        return event if 0 < event["time"] < LAST_TIME else {}
    except ValueError, TypeError, KeyError:
        return {}


def open_run(name: str | None) -> RunRecords:
    """Find and read the run that `name` refers to (see RUN_HELP). Raises ConfigError unless exactly one matches."""
    records = RunRecords(_find(name))
    model = records.refresh()
    if model.end < model.start:
        if records.events[0].is_file():  # The reader's error names the cause, such as another encoding.
            read_text(records.events[0], "the run has no records in", limit_bytes=RECORD_BYTES)
        raise ConfigError(f"{records.events[0]} has no records of a run; pass the folder that `holdfast run` wrote")
    return records


def _find(name: str | None) -> list[Path]:
    if name is not None and (path := parse_path(name)).exists():
        return _within(path)
    running = [job for job in registry.list_jobs() if name in (None, job.job)]
    if len(running) > 1:
        raise ConfigError(f"several jobs are running: {', '.join(job.job for job in running)}; name one")
    if running and not running[0].events:
        raise ConfigError(f"{running[0].job} keeps no records: it was started with --events none")
    if running:
        return [Path(running[0].events)]
    past = [path for path in RUNS.glob(f"*/{EVENTS}") if name in (None, path.parent.name)]
    if not past:
        what = f"no run {name!r}: no such file or running job" if name else "no job is running"
        raise ConfigError(f"{what}, and {RUNS}/ has no matching run; pass a run folder or an experiment")
    return [max(past, key=lambda path: path.stat().st_mtime)]


def logs_of(experiment: Path) -> Path:
    """The run folder of an experiment, which has a numbered name if the user has taken LOGS."""

    def is_own(folder: Path) -> bool:
        has_events = (head_of(folder / EVENTS, 64) or b"").startswith(b'{"time":')
        return has_events or (folder.is_dir() and LOGS_MARK in (os.listdir(folder) or [LOGS_MARK]))

    with contextlib.suppress(OSError):  # Its reader or writer reports that.
        return own_place(experiment / LOGS, is_own)
    return experiment / LOGS


def _within(path: Path) -> list[Path]:
    if not path.is_dir():
        return [path]
    found = list(logs_of(path).glob(EVENTS)) or list(path.glob(EVENTS)) or sorted(path.glob(f"*/{EVENTS}"))
    if not found:
        raise ConfigError(f"no {EVENTS} in {path} or its subfolders; pass a run folder or the --events file")
    if len(found) > 1:
        parts = [RunRecords([events]).refresh() for events in found]
        if sum(part.from_start for part in parts) > 1 or len({part.job for part in parts} - {""}) > 1:
            raise ConfigError(f"{path} contains several runs; pass one, such as {found[-1].parent}")
    return found


@contextlib.contextmanager
def replacing(path: Path, mode: int = 0o666) -> Iterator[TextIO]:
    """Open a temporary text file that replaces `path` on success and is removed on failure. Raises OSError."""
    if path.exists() and not path.is_file():  # a pipe or a device is written to, not replaced
        with path.open("w", **_TEXT) as file:
            yield file
        return
    path = path.resolve()
    aside = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    try:
        with open(aside, "x", **_TEXT, opener=lambda name, flags: os.open(name, flags, mode)) as file:
            yield file
        aside.replace(path)
    finally:
        aside.unlink(missing_ok=True)
