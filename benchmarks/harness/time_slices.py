"""Lets jobs with long steps take turns many times within a step, so that the machine's changing speed cancels.

All jobs but one are stopped with SIGSTOP. Each job has its own clock, which runs only in its slices. Only the ranks
are stopped, or the daemons' timers would fire more often for each step.
"""

import contextlib
import itertools
import os
import signal
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from holdfast.benchmarks.harness.lockstep import DEADLINE_S, Job, cpu_s

SLICE_S = 0.1
"""Well below the time after which Holdfast replaces a stopped rank."""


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
