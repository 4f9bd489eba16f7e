"""Runs the first steps of the user's job once, under torchrun or Holdfast, and collects the ranks' records."""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from subprocess import Popen, TimeoutExpired
from typing import Final

import psutil

from holdfast.proto import env
from holdfast.proto.faults import FaultKind, ScriptedFault
from holdfast.proto.probe import HELD, RELEASED, ProbeRequest

from ..chaos.history import read_records
from ..check.command import RUN_COMMAND, complete_lines, log_tail, started
from ..check.leftovers import Leftovers
from ..check.runs import ISOLATED
from ..event_lines import events_in
from .figures import Run, checkpoint_step

POLL_S: Final = 0.1
RESTARTS: Final = 3
"""Also without a fault, because a job that cannot restart prepares no replacements."""
TORCHRUN: Final = (sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1")


@dataclass(frozen=True, slots=True, kw_only=True)
class PricedJob:
    """The user's job. Each run gets a folder of its own in `folder`."""

    options: Sequence[str]
    program: Sequence[str]
    """The options of `holdfast run`, and the script with its arguments."""
    torchrun_options: Sequence[str]
    layout_options: Sequence[str]
    """The options that change how a Trainer computes."""
    is_module: bool
    is_automatic: bool
    """Whether it has --snapshot-every auto."""
    steps: int
    deadline_s: float
    folder: Path
    leftovers: Leftovers

    def under_holdfast(self, name: str, recovery: str, fault: ScriptedFault | None = None) -> Run:
        """Run the job. If an option appears twice, the last value applies."""
        folder = self.folder / name
        own = [*_isolated(folder), f"--recovery={recovery}"]
        if fault is not None and fault.kind is FaultKind.LOSE:  # An exact recovery has no other source then.
            own.append(f"--checkpoint-every={checkpoint_step(fault.step)}")
        own += [f"--checkpoint-dir={folder / 'checkpoints'}", f"--faults={fault or ''}"]
        own += [f"--max-restarts={RESTARTS}", "--export-dir="]
        request = ProbeRequest(folder=str(folder / "probe"), steps=self.steps, holds=fault is None)
        return self._run([*RUN_COMMAND, *self.options, *own, *self.program], request, {})

    def under_torchrun(self, updates: int) -> Run:
        """Run the job without protection. An unmodified script ends after `updates`, which is 0 for any other."""
        module = ["-m"] if self.is_module else []
        probe = ["-m", "holdfast.launcher.pricing.plain_script"] if updates else []
        command = [*TORCHRUN, *self.torchrun_options, *probe, *module, *self.program]
        steps = updates or self.steps
        request = ProbeRequest(folder=str(self.folder / "torchrun" / "probe"), steps=steps, holds=True)
        return self._run(command, request, {env.HEURISTICS: "off"})

    def unprotected(self) -> Run:
        """Run a Trainer, which needs `holdfast run` for its ranks to meet, without snapshots and replacements."""
        folder = self.folder / "unprotected"
        own = [*_isolated(folder), *self.torchrun_options, *self.layout_options, "--snapshots=off", "--standbys=0"]
        own += ["-m"] if self.is_module else []
        request = ProbeRequest(folder=str(folder / "probe"), steps=self.steps, holds=True)
        return self._run([*RUN_COMMAND, *own, *self.program], request, {env.HEURISTICS: "off"})

    def _run(self, command: Sequence[str], request: ProbeRequest, variables: Mapping[str, str]) -> Run:
        """An exception such as KeyboardInterrupt stops the job before it propagates."""
        probes = Path(request.folder)
        probes.mkdir(parents=True)
        folder = probes.parent
        log = folder / "log.txt"
        began_s = time.monotonic()
        try:
            with started(command, log, {**os.environ, **variables, env.PROBE: request.encode()}) as process:
                code, memory_bytes = self._wait(process, probes)
            ended_s = time.monotonic()
        finally:
            self.leftovers.undo(folder)
            shutil.rmtree(folder / "checkpoints", ignore_errors=True)
        records = read_records(probes)
        shutil.rmtree(probes)
        return Run(
            exit_code=code,
            began_s=began_s,
            ended_s=ended_s,
            memory_bytes=memory_bytes,
            records=records,
            events=events_in("".join(complete_lines(folder / "events.jsonl"))),
            log_tail=log_tail(log),
        )

    def _wait(self, process: Popen[bytes], probes: Path) -> tuple[int | None, int]:
        """Return the exit code, or None if no step came in time, and the memory after the last step."""
        memory_bytes = recorded_bytes = 0
        deadline_s = time.monotonic() + self.deadline_s
        while True:
            with contextlib.suppress(TimeoutExpired):
                return process.wait(POLL_S), memory_bytes
            if not memory_bytes and (probes / HELD).exists():
                memory_bytes = _memory_bytes(process.pid)
                (probes / RELEASED).touch()
            if time.monotonic() > deadline_s:
                before = recorded_bytes
                recorded_bytes = sum(path.stat().st_size for path in probes.iterdir())
                if recorded_bytes == before:
                    return None, memory_bytes
                deadline_s = time.monotonic() + self.deadline_s


def _isolated(folder: Path) -> list[str]:
    return [*ISOLATED, f"--log-dir={folder}", f"--events={folder / 'events.jsonl'}"]


def _memory_bytes(pid: int) -> int:
    """The proportional set size of a process and its descendants, which counts shared memory once."""
    total = 0
    root = psutil.Process(pid)
    for process in (root, *root.children(recursive=True)):
        with contextlib.suppress(psutil.Error):
            total += process.memory_full_info().pss
    return total
