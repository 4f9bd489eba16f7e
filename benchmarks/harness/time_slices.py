"""Lets jobs with long steps take turns many times within a step, so that the machine's changing speed cancels.

All jobs but one are stopped with SIGSTOP. Each job has its own clock, which runs only in its slices. To time steps,
only the ranks are stopped, or the daemons' timers would fire more often for each step. To time an entire job, all its
processes are, because the launcher's and the daemons' work belongs to its start and its recoveries.
"""

import contextlib
import itertools
import os
import signal
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import psutil

from holdfast.benchmarks.harness.lockstep import DEADLINE_S, Job, cpu_s
from holdfast.benchmarks.harness.logged import LoggedJob
from holdfast.benchmarks.harness.slow_storage import POLL_S, SlowStorage, written_bytes

SLICE_S = 0.1
"""Well below the time after which Holdfast replaces a stopped rank."""

JOB_SLICE_S = 0.25
"""Long enough that listing a job's processes takes a small part of it."""


class Slice(NamedTuple):
    began_s: float
    seconds: float
    taken_s: float
    """The time that other jobs' daemons have taken from each rank."""


def own_clock_s(slices: Sequence[Slice], now_s: float) -> float:
    """Convert a reading of the monotonic clock to the time that a job has had until then."""
    return sum(
        (seconds - taken_s) * min(1.0, (now_s - began_s) / seconds)
        for began_s, seconds, taken_s in slices
        if began_s < now_s
    )


def run_sliced(jobs: Mapping[str, Job], steps: int) -> dict[str, list[float]]:
    """Run that many steps of each job, and return each step's seconds. Raises RuntimeError if a job stalls."""
    ranks = {name: [report["pid"] for report in job.reports()] for name, job in jobs.items()}
    daemons = {name: [p for p in job.processes() if p.pid not in ranks[name]] for name, job in jobs.items()}
    slices: dict[str, list[Slice]] = {name: [] for name in jobs}
    deadline_s = time.monotonic() + DEADLINE_S * (1 + steps / 10)
    with contextlib.ExitStack() as stack:
        for name, job in jobs.items():
            stack.callback(_signal, ranks[name], signal.SIGCONT)
            _signal(ranks[name], signal.SIGSTOP)
            job.begin(steps)
        while any([job.is_training() for job in jobs.values()]):  # A list, so that all receive their reports.
            if time.monotonic() > deadline_s:
                raise RuntimeError("\n".join([*(job.output() for job in jobs.values()), "a job has stalled"]))
            for name in jobs:
                others = [process for other in jobs if other != name for process in daemons[other]]
                used_s = cpu_s(others)
                began_s = time.monotonic()
                _signal(ranks[name], signal.SIGCONT)
                time.sleep(SLICE_S)
                _signal(ranks[name], signal.SIGSTOP)
                seconds = time.monotonic() - began_s
                slices[name].append(Slice(began_s, seconds, (cpu_s(others) - used_s) / len(ranks[name])))
    return {name: _step_seconds(job, slices[name], steps) for name, job in jobs.items()}


def _step_seconds(job: Job, slices: Sequence[Slice], steps: int) -> list[float]:
    ends = [own_clock_s(slices, job.end_s(step)) for step in range(job.step - steps + 1, job.step + 1)]
    return [end - start for start, end in itertools.pairwise([0.0, *ends])]


def _signal(pids: Sequence[int], number: int) -> None:
    for pid in pids:
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            raise RuntimeError(f"rank process {pid} has ended during the measurement") from None


class SlicedJob(LoggedJob):
    """A job that runs only in its slices, from its launch to its exit."""

    def __init__(
        self, command: Sequence[object], env: Mapping[str, str] | None = None, storage: SlowStorage | None = None
    ) -> None:
        super().__init__()
        self._storage = storage
        self._command = command
        self._env = env
        self._stopped: list[psutil.Process] = []
        self._writers: set[int] = set()
        self._slices: list[Slice] = []

    def clock_s(self, monotonic_ns: int | None = None) -> float:
        """The time that the job has had until that moment, or until now."""
        return own_clock_s(self._slices, time.monotonic() if monotonic_ns is None else monotonic_ns / 1e9)

    def is_running(self) -> bool:
        """Raises RuntimeError, with the job's output, if it has failed."""
        code = self.launchers[0].poll() if self.launchers else None
        if code:
            raise RuntimeError(f"{self.output()}\nthe job has exited with code {code}")
        return code is None

    def run_slice(self) -> None:
        """The launcher stops first and continues last, so that it never finds a stopped rank."""
        began_s = time.monotonic()
        launcher = self.launchers[0] if self.launchers else self.start(self._command, self._env)
        _signal_live([process for process in self._stopped[::-1] if process.pid not in self._writers], signal.SIGCONT)
        if self._storage is None:
            time.sleep(JOB_SLICE_S)
        else:
            self._throttle(self._storage, began_s)
        self._stopped = [launcher, *launcher.children(recursive=True)]
        _signal_live(self._stopped, signal.SIGSTOP)
        self._slices.append(Slice(began_s, time.monotonic() - began_s, 0.0))

    def _throttle(self, storage: SlowStorage, began_s: float) -> None:
        """Until the end of the slice, stop the processes that wait for the storage, and continue the others.

        The launcher waits with them, because it would replace a process that it keeps finding stopped.
        """
        earlier_s = self.clock_s()
        while (elapsed_s := time.monotonic() - began_s) < JOB_SLICE_S:
            before = self._writers
            self._writers = storage.waiting(written_bytes(self._stopped), earlier_s + elapsed_s)
            if self._writers:
                self._writers.add(self.launchers[0].pid)
            stopping = [process for process in self._stopped if process.pid in self._writers - before]
            continuing = [process for process in self._stopped if process.pid in before - self._writers]
            _signal_live(stopping, signal.SIGSTOP)
            _signal_live(continuing[::-1], signal.SIGCONT)
            time.sleep(POLL_S)


def _signal_live(processes: Sequence[psutil.Process], number: int) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)
