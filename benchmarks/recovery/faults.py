"""How the benchmarks of recovery launch a job, kill a part of it, time its recovery and compare the systems."""

import os
import random
import signal
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

from holdfast.benchmarks.harness.launch import TORCHRUN_ENVIRONMENT, job_command
from holdfast.benchmarks.harness.logged import Entry, LoggedJob
from holdfast.benchmarks.harness.publish import reason
from holdfast.benchmarks.harness.rows import Line
from holdfast.benchmarks.testing.report import spread

Figures = dict[str, float]
"""The measurements of one recovery."""
Trial = Callable[[LoggedJob, random.Random], list[Figures]]
"""Starts one system in an empty job, and measures its recoveries."""


@dataclass(frozen=True)
class Fault:
    """A kill, with what the job had logged before it."""

    rank: int
    last_step: Entry
    step_s: float
    recoveries: int
    killed_ns: int

    def seconds_until(self, monotonic_ns: float) -> float:
        return (monotonic_ns - self.killed_ns) / 1e9

    def precedes(self, step: Entry) -> bool:
        """Whether another process than the victim logged this step after the kill."""
        return step["ns"] > self.killed_ns and step["pid"] != self.last_step["pid"]


def until_committed(job: LoggedJob, fault: Fault) -> Figures:
    """Time a Trainer's recovery to its next committed step, with the phases that its event reports."""
    event = job.wait(lambda: job.events("recovery")[fault.recoveries :])[0]
    committed_ns = event["causes"][0]["detected_ns"] + event["total_ms"] * 1e6
    phases = {name: event[name] for name in ("detect_ms", "reform_ms", "restore_ms", "resume_ms")}
    return {"recovery_s": fault.seconds_until(committed_ns), **phases}


def until_resumed(job: LoggedJob, fault: Fault) -> Figures:
    """Time a recovery until every rank has logged any step. Lost steps are listed, but their time does not count."""
    first = [job.await_step(fault.precedes, rank) for rank in _logging_ranks(job)]
    return {
        "recovery_s": fault.seconds_until(max(step["ns"] for step in first)),
        "steps_twice": fault.last_step["step"] - first[fault.rank]["step"] + 1,
    }


def until_new_step(job: LoggedJob, fault: Fault) -> Figures:
    """Time a recovery to the end of the first step that no rank had completed."""
    first = job.await_step(fault.precedes, fault.rank)
    # A survivor may complete a step just after the kill. That step is not new when it is computed again.
    limit_ns = max(fault.killed_ns, first["ns"] - fault.step_s * 0.5e9)
    completed = max(step["step"] for rank in _logging_ranks(job) for step in job.steps(rank) if step["ns"] < limit_ns)
    new = job.await_step(lambda step: fault.precedes(step) and step["step"] > completed, fault.rank)
    return {
        "recovery_s": fault.seconds_until(new["ns"]),
        "beyond_s": fault.seconds_until(first["ns"]) - first.get("setup_s", 0) - fault.step_s,
        "steps_twice": completed - first["step"] + 1,
    }


def _logging_ranks(job: LoggedJob) -> range:
    return range(len(list(job.folder.glob("steps-*.jsonl"))))


def median_step_s(steps: Sequence[Entry]) -> float:
    return statistics.median(later["ns"] - earlier["ns"] for earlier, later in pairwise(steps)) / 1e9


@dataclass(frozen=True, kw_only=True)
class Side:
    """One system of a row: how it is launched, and which moment ends its recovery."""

    launcher: Sequence[str]
    script: Sequence[object]
    """A module below `holdfast`, and its arguments."""
    clock: Callable[[LoggedJob, Fault], Figures]
    ranks: int = 2
    env: Mapping[str, str] = field(default_factory=dict)
    healthy_steps: int = 12

    def start(self, job: LoggedJob, *options: object, prefix: Sequence[str] = ()) -> None:
        """Start one launcher with these further options. `prefix` enters an emulated host."""
        command = job_command(*self.script, ranks=self.ranks, options=options, launcher=self.launcher)
        job.start([*prefix, *command], {**TORCHRUN_ENVIRONMENT, **self.env})

    def fail(self, job: LoggedJob, rank: int, kill_host: Callable[[], None] | None = None) -> Figures:
        """Kill a rank, or else call `kill_host`, which must end that rank's process too. Measures the recovery."""
        step_s = median_step_s(job.steps())
        fault = Fault(rank, job.steps(rank)[-1], step_s, len(job.events("recovery")), time.monotonic_ns())
        if kill_host:
            kill_host()
        else:
            os.kill(fault.last_step["pid"], signal.SIGKILL)
        return {**self.clock(job, fault), "step_s": step_s}

    def lose_rank(self, job: LoggedJob, chance: random.Random) -> list[Figures]:
        """The usual Trial: kill a seeded rank at a seeded time, when any warm standbys are ready."""
        self.start(job, "--standalone")
        job.train(self.healthy_steps)
        if "--warm-standbys" in self.launcher:
            job.wait(lambda: job.events("warm_standbys"))
            job.train(2)
        time.sleep(chance.uniform(0.0, max(0.3, median_step_s(job.steps()))))
        return [self.fail(job, chance.randrange(self.ranks))]


def in_turns(trials: Mapping[str, Trial], rounds: int, seed: int = 0) -> Iterator[Line]:
    """Run each system's trial in each round, and yield a line for each system. One that fails gets no further turn."""
    results: dict[str, list[Figures]] = {name: [] for name in trials}
    for number in range(rounds):
        names = list(results)
        if number % 2:
            names.reverse()
        for name in names:
            try:
                with LoggedJob() as job:
                    results[name] += trials[name](job, random.Random(seed + number))
                print(f"round {number + 1} of {rounds}, {name}: {results[name][-1]}", file=sys.stderr, flush=True)
            except RuntimeError as error:
                del results[name]
                yield {"system": name, "failed": reason(error)}
    yield from summarize(results)


def summarize(results: Mapping[str, Sequence[Figures]]) -> Iterator[Line]:
    """Yield the spread of each system's figures, and the ratios of its median times to those of the first system.

    `lost_s` is the recovery less one step, that of the fastest system. A system's own would favour warm standbys,
    whose preparation slows the steps before the kill when cores are scarce.
    """
    baseline: Line = {}
    for name, recoveries in results.items():
        line: Line = {"system": name}
        for key in recoveries[0] | recoveries[-1]:
            line[key] = spread(figures[key] for figures in recoveries if key in figures)
        step_s = min(figures["step_s"] for system in results.values() for figures in system if "step_s" in figures)
        line["lost_s"] = spread(figures["recovery_s"] - step_s for figures in recoveries if "recovery_s" in figures)
        baseline = baseline or line
        times = [key for key in line if key.endswith("_s") and key in baseline and baseline[key]["median"] > 0]
        ratios = {key: round(line[key]["median"] / baseline[key]["median"], 4) for key in times}
        yield {**line, "baseline": baseline["system"], "ratio": ratios}
