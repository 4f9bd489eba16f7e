"""Starts one traced `holdfast run` in its own folder, waits for it, and reads its output."""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from subprocess import Popen, TimeoutExpired
from typing import Any, Final

from holdfast.proto import env
from holdfast.proto.faults import ScriptedFault
from holdfast.proto.trace import TraceRecord

from ..options import MANAGED_BUDGET
from .command import RUN_COMMAND, complete_lines, log_tail, started
from .leftovers import Leftovers

POLL_S: Final = 0.5
ISOLATED: Final = (
    "--standalone",
    "--local-addr=127.0.0.1",
    "--checkpoint-dir=none",
    "--redirects=0",
    "--tee=0",
    *(f"--{name}=" for name in ("resume", "export-dir", "job-id", "metrics", "coordinator-bind", "rdzv-endpoint")),
    *(f"--preemption-{name}=" for name in ("file", "command")),
)
"""Overrides that keep the check away from the checkpoints, ports and rendezvous of a real job that may be running."""


@dataclass(frozen=True, slots=True)
class TracedRun:
    """The output of a finished run."""

    exit_code: int | None
    """None if it was stopped because it committed no step in time."""
    protects: bool
    """Whether any rank called protect() or created a Trainer."""
    trace: list[TraceRecord]
    events: list[dict[str, Any]]
    log_tail: str


@dataclass(frozen=True, slots=True)
class TracedJob:
    """The user's command line, split into launcher options and the script with its arguments."""

    options: Sequence[str]
    program: Sequence[str]
    steps: int
    start_deadline_s: float
    leftovers: Leftovers
    drills: bool = False

    def command(self, folder: Path, kills: Sequence[ScriptedFault]) -> list[str]:
        """Return the command of one run. If an option appears twice, the last value applies."""
        own = [*ISOLATED, f"--log-dir={folder}", f"--events={folder / 'events.jsonl'}"]
        # A run that recovers from the script's own failure would not be uninterrupted.
        restarts = MANAGED_BUDGET if kills or self.drills else 0
        own += [f"--max-restarts={restarts}", f"--faults={';'.join(map(str, kills))}"]
        if self.drills:
            own.append("--drill")
        return [*RUN_COMMAND, *self.options, *own, *self.program]

    def run(self, folder: Path, kills: Sequence[ScriptedFault] = ()) -> TracedRun:
        """Run the job to completion. An exception such as KeyboardInterrupt stops the job before it propagates."""
        traces, log = folder / "trace", folder / "log.txt"
        traces.mkdir(parents=True)
        environment = {**os.environ, env.TRACE: f"{self.steps}:{traces}", env.REPORT: "0"}
        try:
            with started(self.command(folder, kills), log, environment) as process:
                code = self._wait(process, traces)
        finally:  # The next run, and the real job, must neither refuse nor load what this one has saved.
            self.leftovers.undo(folder)
        files = sorted(traces.iterdir())
        trace = [TraceRecord.decode(line) for path in files for line in complete_lines(path)]
        events = [json.loads(line) for line in complete_lines(folder / "events.jsonl") if line.endswith("}\n")]
        return TracedRun(code, bool(files), trace, events, log_tail(log))

    def _wait(self, process: Popen[bytes], traces: Path) -> int | None:
        """Return the exit code, or None if no step is committed in time: tracing never stops such a script."""
        deadline = time.monotonic() + self.start_deadline_s
        while not any(path.stat().st_size for path in traces.iterdir()):
            with contextlib.suppress(TimeoutExpired):
                return process.wait(POLL_S)
            if time.monotonic() > deadline:
                return None
        return process.wait()
