"""Starts and stops a `holdfast run` for one of the tools, and reads what it has written."""

from __future__ import annotations

import contextlib
import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from subprocess import DEVNULL, STDOUT, Popen, TimeoutExpired
from typing import Final

RUN_COMMAND: Final = (sys.executable, "-m", "holdfast.launcher.cli", "run")
STOP_S: Final = 30.0
TAIL_LINES: Final = 25
TAIL_BYTES: Final = 1 << 16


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
