"""Starts one traced `holdfast run` in a folder of its own, waits for it, and reads what it leaves."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from subprocess import DEVNULL, STDOUT, Popen, TimeoutExpired
from typing import Any, Final

from holdfast.proto import env
from holdfast.proto.faults import ScriptedFault
from holdfast.proto.trace import TraceRecord

from ..options import MANAGED_BUDGET

POLL_S: Final = 0.5
STOP_S: Final = 30.0
TAIL_LINES: Final = 25
TAIL_BYTES: Final = 1 << 16
ISOLATED: Final = (
    "--standalone",
    "--local-addr=127.0.0.1",
    "--checkpoint-dir=none",
    "--redirects=0",
    "--tee=0",
    *(f"--{name}=" for name in ("resume", "job-id", "metrics", "coordinator-bind", "rdzv-endpoint")),
    *(f"--preemption-{name}=" for name in ("file", "command")),
)
"""Overrides of the user's options: the real job may be running, with its checkpoints, ports and rendezvous."""


@dataclass(frozen=True, slots=True)
class TracedRun:
    """What a run has left."""

    exit_code: int | None
    """None if it was stopped because it committed no step in time."""
    protects: bool
    """Whether any rank called protect() or made a Trainer."""
    trace: list[TraceRecord]
    events: list[dict[str, Any]]
    log_tail: str


@dataclass(frozen=True, slots=True)
class TracedJob:
    """The user's command line, split where the script is named."""

    options: Sequence[str]
    program: Sequence[str]
    steps: int
    start_deadline_s: float

    def command(self, folder: Path, kills: Sequence[ScriptedFault]) -> list[str]:
        """The command of one run. Of an option that is given twice, the last value counts."""
        own = [*ISOLATED, f"--log-dir={folder}", f"--events={folder / 'events.jsonl'}"]
        # A run that recovers from a failure of the script's own is not an unbroken one.
        own += [f"--max-restarts={MANAGED_BUDGET if kills else 0}", f"--faults={';'.join(map(str, kills))}"]
        return [sys.executable, "-m", "holdfast.launcher.cli", "run", *self.options, *own, *self.program]

    def run(self, folder: Path, kills: Sequence[ScriptedFault] = ()) -> TracedRun:
        """Run the job to its end. An exception, such as KeyboardInterrupt, stops the job before it is passed on."""
        traces, log = folder / "trace", folder / "log.txt"
        traces.mkdir(parents=True)
        environment = {**os.environ, env.TRACE: f"{self.steps}:{traces}", env.REPORT: "0"}
        with log.open("wb") as output:
            process = Popen(
                self.command(folder, kills),
                env=environment,
                stdin=DEVNULL,
                stdout=output,
                stderr=STDOUT,
                start_new_session=True,
            )
        try:
            code = self._wait(process, traces)
        finally:
            _stop(process)
        files = sorted(traces.iterdir())
        trace = [TraceRecord.decode(line) for path in files for line in _complete_lines(path)]
        events = [json.loads(line) for line in _complete_lines(folder / "events.jsonl") if line.endswith("}\n")]
        return TracedRun(code, bool(files), trace, events, _tail(log))

    def _wait(self, process: Popen[bytes], traces: Path) -> int | None:
        """A script that commits nothing is never ended by its trace, and might train for a month."""
        deadline = time.monotonic() + self.start_deadline_s
        while not any(path.stat().st_size for path in traces.iterdir()):
            with contextlib.suppress(TimeoutExpired):
                return process.wait(POLL_S)
            if time.monotonic() > deadline:
                return None
        return process.wait()


def _stop(process: Popen[bytes]) -> None:
    """Ask the agent to end its job, and kill it after a while or at a second Ctrl-C: its ranks then end too."""
    try:
        process.send_signal(signal.SIGTERM)
        with contextlib.suppress(TimeoutExpired):
            process.wait(STOP_S)
    finally:
        process.kill()
        process.wait()


def _complete_lines(path: Path) -> Iterator[str]:
    """A process that is ended while it writes leaves a partial last line."""
    with contextlib.suppress(FileNotFoundError), path.open(encoding="utf-8", errors="replace") as file:
        yield from (line for line in file if line.endswith("\n"))


def _tail(log: Path) -> str:
    with log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - TAIL_BYTES))
        lines = file.read().decode(errors="replace").splitlines()
    return "\n".join([line for line in lines if line.strip()][-TAIL_LINES:])
