"""Starts a job, waits for it, stops it, and reads its record.

    FOLDER/log.txt         the output of the command
    FOLDER/trace/          the ranks' trace (proto/trace.py)
    FOLDER/events.jsonl    the event record, if the command has --log-dir=FOLDER

Invariant: an exception such as KeyboardInterrupt stops the job before it propagates.
"""

import contextlib
import json
import math
import signal
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from subprocess import DEVNULL, STDOUT, Popen, TimeoutExpired
from typing import Any, Final

import psutil

from holdfast.proto import env
from holdfast.proto.trace import HELD, RELEASED, TRACE_FOLDER, TraceRecord, TraceRequest

from ..event_lines import events_in
from ..records.files import EVENTS
from .record import Run

RUN_COMMAND: Final = (sys.executable, "-m", "holdfast.launcher.cli", "run")
LOG: Final = "log.txt"
POLL_S: Final = 0.1
STOP_S: Final = 30.0
TAIL_LINES: Final = 25
TAIL_BYTES: Final = 1 << 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Deadlines:
    """When a job is stopped. A script that commits no step is never ended by its recorder."""

    first_step_s: float = math.inf
    next_step_s: float = math.inf
    end_s: float = math.inf
    stop_s: float = STOP_S
    """From SIGTERM to SIGKILL."""


def run_job(command: Sequence[str], request: TraceRequest, environment: Mapping[str, str], deadlines: Deadlines) -> Run:
    """Run a command to its end or to a deadline, with its output in the request's folder."""
    folder = Path(request.folder)
    environment = {**environment, **recording(request)}
    began_s = time.monotonic()
    with started(command, folder / LOG, environment, deadlines.stop_s) as process:
        code, memory_bytes = _wait(process, folder, deadlines)
    return replace(
        read_run(folder),
        exit_code=code,
        began_s=began_s,
        ended_s=time.monotonic(),
        memory_bytes=memory_bytes,
        log_tail=log_tail(folder / LOG),
    )


def recording(request: TraceRequest) -> dict[str, str]:
    """Create the folder of a trace, and return the variables that make ranks write it."""
    Path(request.folder, TRACE_FOLDER).mkdir(parents=True, exist_ok=True)
    return {env.TRACE: request.encode()}


@contextlib.contextmanager
def started(
    command: Sequence[str], log: Path, environment: Mapping[str, str], stop_s: float = STOP_S
) -> Iterator[Popen[bytes]]:
    """Start a command with its output in `log`, and stop it when the block ends."""
    with log.open("wb") as output:
        process = Popen(command, env=environment, stdin=DEVNULL, stdout=output, stderr=STDOUT, start_new_session=True)
    try:
        yield process
    finally:
        _stop(process, stop_s)


def _stop(process: Popen[bytes], stop_s: float) -> None:
    """Send SIGTERM to the agent, then kill it after `stop_s` or on a second Ctrl-C. Its ranks exit with it."""
    try:
        process.send_signal(signal.SIGTERM)
        with contextlib.suppress(TimeoutExpired):
            process.wait(stop_s)
    finally:
        process.kill()
        process.wait()


def _wait(process: Popen[bytes], folder: Path, deadlines: Deadlines) -> tuple[int | None, int]:
    """Return the exit code, or None at a deadline, and the memory after the last step."""
    memory_bytes = recorded_bytes = 0
    end_s = time.monotonic() + deadlines.end_s
    step_due_s = time.monotonic() + deadlines.first_step_s
    while time.monotonic() < end_s:
        with contextlib.suppress(TimeoutExpired):
            return process.wait(POLL_S), memory_bytes
        if not memory_bytes and (folder / HELD).exists():
            memory_bytes = _memory_bytes(process.pid)
            (folder / RELEASED).touch()
        if time.monotonic() > step_due_s:
            earlier_bytes = recorded_bytes
            recorded_bytes = sum(path.stat().st_size for path in (folder / TRACE_FOLDER).iterdir())
            if recorded_bytes == earlier_bytes:
                break
            step_due_s = time.monotonic() + deadlines.next_step_s
    return None, memory_bytes


def _memory_bytes(pid: int) -> int:
    """The proportional set size of a process and its descendants, which counts shared memory once."""
    total = 0
    root = psutil.Process(pid)
    for process in (root, *root.children(recursive=True)):
        with contextlib.suppress(psutil.Error):
            total += process.memory_full_info().pss
    return total


def read_run(folder: Path, event_records: Iterable[Path] | None = None) -> Run:
    """Read the record of a job that may still be running. By default, its events are in `folder` too."""
    files = list(folder.glob(f"{TRACE_FOLDER}/*.jsonl"))
    lines = (line for path in files for line in complete_lines(path))
    trace = []
    for line in lines:
        with contextlib.suppress(json.JSONDecodeError):  # A full disk tears lines.
            trace.append(TraceRecord.decode(line))
    trace.sort(key=lambda record: record.time_s)
    events = read_events([folder / EVENTS] if event_records is None else event_records)
    return Run(trace=trace, events=events, protects=bool(files))


def read_events(event_records: Iterable[Path]) -> list[dict[str, Any]]:
    """The events in these files, ordered by the machine's monotonic clock."""
    events = [event for path in event_records for event in events_in("".join(complete_lines(path)))]
    return sorted(events, key=lambda event: int(event["monotonic_ns"]))


def complete_lines(path: Path) -> Iterator[str]:
    """Yield the complete lines. A process that is killed while it writes leaves a partial last line."""
    with contextlib.suppress(FileNotFoundError), path.open(encoding="utf-8", errors="replace") as file:
        yield from (line for line in file if line.endswith("\n"))


def log_tail(log: Path) -> str:
    """The last lines of a log that are not blank."""
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - TAIL_BYTES))
        lines = file.read().decode(errors="replace").splitlines()
    return "\n".join([line for line in lines if line.strip()][-TAIL_LINES:])


@contextlib.contextmanager
def interruptible() -> Iterator[None]:
    """Make the first SIGTERM or SIGHUP act like Ctrl-C, so that a job ends with this process. Respects nohup.

    Later ones do nothing, so that the cleanup can finish.
    """
    numbers = [number for number in (signal.SIGTERM, signal.SIGHUP) if signal.getsignal(number) is signal.SIG_DFL]

    def interrupt(*_: object) -> None:
        for number in numbers:
            signal.signal(number, signal.SIG_IGN)
        raise KeyboardInterrupt

    before = {number: signal.signal(number, interrupt) for number in numbers}
    before[signal.SIGINT] = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
