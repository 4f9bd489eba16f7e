"""One launch of baselines/llama.py, whose steps the benchmark releases, times and interrupts."""

import mmap
import shlex
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import psutil

from holdfast.benchmarks.harness.launch import job_command
from holdfast.benchmarks.harness.lockstep import DEADLINE_S, Job
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import PAGE_BYTES, LeasePage, Word

from . import figures
from .figures import Report

SCRIPT: Final = "benchmarks.baselines.llama"
NO_DOWNLOADS: Final = {"USE_HUB_KERNELS": "0"}
"""On a GPU, transformers would download compiled kernels."""
LEAD_STEPS: Final = 2
"""A job that trains until some event is allowed this many further steps, so that it never waits at its gate."""


class GpuJob(Job):
    """A job of one rank. Methods raise RuntimeError, with the job's output, if it ends or stalls."""

    ending_s = 0.0  # Holdfast would write a last checkpoint.

    def __init__(self, launcher: Sequence[str], *arguments: object, env: dict[str, str]) -> None:
        self.history: list[Report] = []
        """The reports of all processes, in their order."""
        self.snapshots: list[int] = []
        """The steps whose snapshots were seen to be complete."""
        self._pages: dict[int, LeasePage | None] = {}
        super().__init__(job_command(SCRIPT, *arguments, ranks=1, launcher=launcher), 1, env=NO_DOWNLOADS | env)
        self.begin(1)  # The script reports only after a step.

    def start(self, command: Sequence[object], env: Mapping[str, str] | None = None) -> psutil.Popen:
        """A launcher that is killed leaves its temporary files, so those go into the job's folder."""
        return super().start(command, {**(env or {}), "TMPDIR": str(self.folder)})

    def output(self) -> str:
        """The job's command, and the end of its output."""
        return f"{shlex.join(self.launchers[0].args)}\n...{super().output()}"

    @property
    def peak_bytes(self) -> int:
        """The most device memory that the current process has had allocated."""
        return self.history[-1]["peak_bytes"]

    def turn(self, steps: int) -> dict[int, float]:
        """Run these steps, and wait until the job is idle. Returns the durations of all but the first."""
        self._collect()
        first = len(self.history)
        self.advance(steps)
        return figures.durations(self.history[first:])

    def train_until(self, is_over: Callable[[], object]) -> dict[int, float]:
        """Like turn(), until `is_over` is true after a step. Up to LEAD_STEPS more follow."""
        self._collect()
        first = len(self.history)
        deadline_s = time.monotonic() + DEADLINE_S
        while len(self.history) == first or not is_over():
            if self.launchers[0].poll() is not None or time.monotonic() > deadline_s:
                raise RuntimeError(f"{self.output()}\nthe job ended or stalled before step {self.step}")
            if (target := self.history[-1]["step"] + LEAD_STEPS) > self.step:
                self._send(target)
            self._poll()
        self.advance(0)
        return figures.durations(self.history[first:])

    def recover(self, after_s: float) -> tuple[dict[str, float], list[Report]]:
        """Kill the rank this long into a step. Returns the parts of the time to its end, and the new reports."""
        first = len(self.history)
        victim = psutil.Process(self.history[-1]["pid"])
        with ThreadPoolExecutor(1) as thread:
            exiting = thread.submit(_exit_time_s, victim)
            killed_s = self.kill(0, after_s)
            if self.history[-1]["pid"] == victim.pid:  # A very short step has ended before the signal arrived.
                self.run(1)
        reports = [report for report in self.history[first:] if report["pid"] != victim.pid]
        return figures.recovery_parts(killed_s, exiting.result(), reports), reports

    def _record(self, report: dict[str, Any]) -> None:
        super()._record(report)
        self.history.append(report)
        if (pid := report["pid"]) not in self._pages:
            self._pages[pid] = _lease_page(pid)
        page = self._pages[pid]
        step = page.get(Word.SNAPSHOT_STEP) - 1 if page else NO_STEP
        if step > max(self.snapshots, default=0):
            self.snapshots.append(step)


def _lease_page(pid: int) -> LeasePage | None:
    """The page on which a rank of Holdfast shows its progress. Other ranks have none."""
    for path in Path(f"/proc/{pid}/fd").glob("*"):
        if "holdfast-lease" in str(path.resolve()):
            with path.open("rb") as file:
                return LeasePage(memoryview(mmap.mmap(file.fileno(), PAGE_BYTES, access=mmap.ACCESS_READ)))
    return None


def _exit_time_s(process: psutil.Process) -> float:
    process.wait(DEADLINE_S)
    return time.monotonic()
