"""Runs the first steps of the user's job on this host, isolated from the real job, and undoes what they save."""

import os
import shutil
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.faults import ScriptedFault
from holdfast.proto.inputs.terminal import printable
from holdfast.proto.trace import TraceRequest

from ..records.files import EVENTS
from .leftovers import Leftovers
from .record import Run
from .runner import RUN_COMMAND, Deadlines, run_job

ISOLATED: Final = (
    "--standalone",
    "--local-addr=127.0.0.1",
    "--checkpoint-dir=none",
    "--allow-inexact=all",  # The trial itself shows what differs.
    "--redirects=0",
    "--tee=0",
    *(f"--{name}=" for name in ("resume", "export-dir", "job-id", "metrics", "coordinator-bind", "rdzv-endpoint")),
    *(f"--preemption-{name}=" for name in ("file", "command")),
)
"""Overrides that keep a trial away from the checkpoints, ports and rendezvous of a real job that may be running."""
CHECKPOINTS: Final = "checkpoints"
"""A folder in each run's that is deleted after the run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FirstSteps:
    """The user's job. Each run has a name, and gets a folder of that name in `folder`."""

    options: Sequence[str]
    program: Sequence[str]
    """The options of `holdfast run`, and the script with its arguments."""
    request: TraceRequest
    deadlines: Deadlines
    folder: Path
    leftovers: Leftovers

    def holdfast_command(self, name: str, *options: str, faults: Sequence[ScriptedFault] = ()) -> list[str]:
        """The command of a run under Holdfast. If an option appears twice, the last value applies."""
        folder = self.folder / name
        own = [f"--log-dir={folder}", f"--events={folder / EVENTS}", f"--faults={';'.join(map(str, faults))}"]
        return [*RUN_COMMAND, *self.options, *ISOLATED, *own, *options, *self.program]

    def run(self, name: str, command: Sequence[str], variables: Mapping[str, str] | None = None) -> Run:
        """Run a command to its end."""
        folder = self.folder / name
        environment = {**os.environ, env.REPORT: "0", **(variables or {})}
        try:
            return run_job(command, replace(self.request, folder=str(folder)), environment, self.deadlines)
        finally:  # The next run, and the real job, must neither refuse nor load what this one has saved.
            self.leftovers.undo(folder)
            shutil.rmtree(folder / CHECKPOINTS, ignore_errors=True)

    def run_unbroken(self, name: str, *options: str, deadline_option: str) -> Run:
        """Run the job without faults. Raises ConfigError unless it trains."""
        run = self.run(name, self.holdfast_command(name, *options))
        if run.exit_code:
            raise ConfigError(f"the job fails without any kill or other fault (exit code {run.exit_code}){quoted(run)}")
        late = f" within {self.deadlines.first_step_s:g} s (see {deadline_option})" if run.exit_code is None else ""
        if not run.protects:
            raise ConfigError(
                f"the script protected nothing{late}: it must use holdfast.protect(), a framework's entry point or "
                f"holdfast.Trainer, or be started with --experiment or --protect (docs/guides/protect.md){quoted(run)}"
            )
        if not run.commits:
            advice = "loop over run.batches() or run.steps(), or call run.commit()"
            raise ConfigError(f"the script committed no step{late}: {advice}{quoted(run)}")
        if late:
            raise ConfigError(f"the job made no further step{late}{quoted(run)}")
        return run


def quoted(run: Run) -> str:
    """Print the end of a run's log, and return a suffix for the error message that refers to it."""
    for line in run.log_tail.splitlines():
        print(f"  | {printable(line)}", file=sys.stderr)
    return ": the end of its log is above" if run.log_tail else ""
