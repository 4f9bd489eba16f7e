"""The event log: JSON lines that the coordinator appends, and reads back when it is restarted."""

import contextlib
import json
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from holdfast.proto.inputs.records import json_of, record_lines
from holdfast.proto.inputs.typed import as_type
from holdfast.proto.log import without_secrets
from holdfast.proto.slow_storage import QUEUED_BYTES_MAX

from .appended_file import AppendedFile

FLUSH_S: Final = 2.0
_GENERATIONS: Final = "generations.jsonl"
_LATE: Final = "late-events.jsonl"


class EventLog:
    """Append-only JSON lines without secrets. No method waits long for storage that has paused.

    `local` is a folder on this host that one writer at a time uses. It gets a copy of the events that a restarted
    coordinator needs, and of those that wait for the storage, which the next writer adds if this one could not.
    """

    def __init__(self, path: Path | None, local: Path | None = None, *, stays_open: bool = True) -> None:
        self._file = None if path is None else AppendedFile(path, "the event log", stays_open=stays_open)
        self._local = local
        if self._file is not None and local is not None and (late := _late_lines(local)):
            self._file.append_missing(late)

    def write(self, event: dict[str, object]) -> None:
        """Append one event, stamped with wall clock and monotonic time."""
        if self._file is None:
            return
        stamped = {"time": round(time.time(), 6), "monotonic_ns": time.monotonic_ns(), **without_secrets(event)}
        line = json.dumps(stamped, separators=(",", ":")).encode() + b"\n"
        if self._local is not None and event.get("event") in ("fence", "formed"):
            _append_or_remove(self._local / _GENERATIONS, line)
        if self._file.append(line) and self._file.queue.is_behind and self._local is not None:
            _append_or_remove(self._local / _LATE, line)

    def flush(self) -> None:
        """Wait briefly for the events that are queued."""
        if self._file is not None:
            self._file.queue.flush(FLUSH_S)


def _append_or_remove(path: Path, line: bytes) -> None:
    """A copy that cannot take the line is removed, so that it is never out of date."""
    with contextlib.suppress(OSError):
        with path.open("ab") as file:
            file.write(line)
        if path.stat().st_size <= 2 * QUEUED_BYTES_MAX:
            return
    with contextlib.suppress(OSError):
        path.unlink()


def _lines_with(path: Path, *words: bytes) -> Iterator[bytes]:
    """The complete lines that have one of the words. A file that cannot be read has none."""
    with contextlib.suppress(OSError, ValueError):
        yield from (line for line in record_lines(path) if line.endswith(b"\n") and any(map(line.__contains__, words)))


def _late_lines(local: Path) -> list[bytes]:
    return list(_lines_with(local / _LATE, b'"event"'))


def add_late_events(path: Path, local: Path) -> None:
    """Write the events that were still queued when the last writer with this `local` folder ended."""
    if _late_lines(local):
        EventLog(path, local)


def generation_lines(path: Path, local: Path | None) -> list[str]:
    """The lines from which a restarted coordinator learns the last generation: its own copy, or else the log's."""

    def lines_in(file: Path) -> list[str]:
        return [line.decode(errors="replace") for line in _lines_with(file, b'"fence"', b'"formed"')]

    if local is not None and has_formed(lines := lines_in(local / _GENERATIONS)):
        return lines
    return lines_in(path)


def last_generation(lines: Iterable[str]) -> tuple[int, dict[int, int]]:
    """Return the number and the members of the last generation in a log, or (0, {}) if there is none.

    A partial last line, left by a coordinator that was killed while writing, is skipped. If a fence follows the last
    formed generation, there are no members.
    """
    generation, members = 0, dict[int, int]()
    for event in _parsed(lines):
        with contextlib.suppress(KeyError, ValueError):
            if event.get("event") in ("fence", "formed"):
                ranks = as_type(event["members"], dict[str, int]) if event["event"] == "formed" else {}
                numbered = {int(rank): incarnation for rank, incarnation in ranks.items()}
                generation = as_type(event["generation"], int)
                members = numbered
    return generation, members


def has_formed(lines: Iterable[str]) -> bool:
    """Whether any generation has formed, according to a log."""
    return any(event.get("event") == "formed" for event in _parsed(lines))


def _parsed(lines: Iterable[str]) -> Iterator[dict[str, Any]]:
    for line in lines:
        with contextlib.suppress(ValueError):
            yield as_type(json_of(line), dict)


def records_folder(events: Path) -> Path:
    """The folder of steps and host states that belongs to an event log, such as events.d or events.1.d."""
    return events.with_name(events.name.replace(".jsonl", "") + ".d")


def _owner(path: Path) -> object:
    """The job that a log names first, or None. The saver may write before the coordinator."""
    with contextlib.suppress(ValueError):
        return as_type(json_of(next(_lines_with(path, b'"job":'), b"")), dict).get("job")
    return None


def is_log_of(path: Path, job: str) -> bool:
    """False if another job has claimed the log since, and with it the run's folder."""
    return _owner(path) in (job, None)


def claim(path: Path, job: str, *, fresh: bool) -> None:
    """Make `path` the event log of `job`. A log of another job, or with `fresh` any log, is renamed and kept."""
    beside = records_folder(path)
    if not beside.exists() and (not path.is_file() or not path.stat().st_size):
        return
    if not path.exists():
        path.touch()  # a host that never led has steps, but no events
    if not fresh and _owner(path) == job:
        return  # hosts on a shared file system write to one log
    number = 1
    while (older := path.with_name(f"{path.name}.{number}")).exists() or records_folder(older).exists():
        number += 1
    path.rename(older)
    if beside.exists():
        # Imported late, because the coordinator must start in milliseconds.
        from holdfast.ckpt.universal.disk import Unsynced
        from holdfast.ckpt.universal.folder_moves import publish

        publish(beside, records_folder(older), Unsynced())
