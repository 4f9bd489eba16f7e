"""Measure a step of transformers' Trainer with the recommended command, relative to torchrun's, by the clock.

    short       a deep, narrow Llama whose step of about 0.1 s is bound by the host
    emulated    a step of about 0.1 s that mostly sleeps, as a host does that waits for its GPU
    ddp, fsdp2  SmolLM2-135M; three jobs do not fit in 23 GB, so the two of torchrun get launches of their own

In each launch, Holdfast's job and two of torchrun stay alive together, and take turns of about 0.1 s: a short step in a
shuffled order, or a time slice of a long one. The second torchrun job shows what the instrument reports when there is
no difference. The 95% intervals resample both the launches and blocks of their steps. Snapshots count, and the
interval of `auto` takes the wait for a turn as part of a step.

Holdfast's daemons also run during the other jobs' turns. Their CPU time then, divided by the ranks, is subtracted from
those turns, and torchrun's likewise. The emulated workload has idle cores, and gets no such correction.

With `--allocator retained`, glibc returns no memory to the kernel on either side, like a GPU's caching allocator.
Goals: at most 1.02 for `short`, and 1.01 for SmolLM2 with retained memory.

`--start` instead measures the time from the launch to the end of the first step, whose goal is 1.2, and to that of the
tenth, whose goal is 1.15. The sides are launched in turn, each alone on the machine.
"""

import argparse
import contextlib
import itertools
import random
import statistics
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import psutil

from holdfast.benchmarks.harness.environments import model_folder, require
from holdfast.benchmarks.harness.launch import ALLOCATORS, HF_TRAINER, HOLDFAST_RUN, RECOMMENDED, TORCHRUN, job_command
from holdfast.benchmarks.harness.lockstep import Job, cpu_s
from holdfast.benchmarks.harness.logged import LoggedJob
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.harness.time_slices import run_sliced

SIDES = {"holdfast": (*HOLDFAST_RUN, *RECOMMENDED), "torchrun": TORCHRUN, "again": TORCHRUN}
WORKLOADS = {"short": (136, 5), "emulated": (136, 5), "ddp": (18, 1), "fsdp2": (18, 1)}
"""The steps that Holdfast's start-up checks take, and the steps of a round."""
BLOCKS = 8
LARGE = ("ddp", "fsdp2")
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
RANKS = 2
Round = Mapping[str, float]
"""The seconds of the same steps on each side."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    workload: str = "short"
    allocator: str = "default"
    launches: int = 1
    rounds: int
    width: int = 32

    @property
    def steps(self) -> int:
        """The steps that are measured in a launch."""
        return self.rounds * WORKLOADS[self.workload][1]


def ratio(launches: Sequence[Sequence[Round]], side: str, baselines: Sequence[str]) -> dict[str, float]:
    """Return the side's total time over the baselines' mean, with its bootstrap interval."""

    def of(rounds: Sequence[Round]) -> float:
        return sum(times[side] for times in rounds) * len(baselines) / sum(t[b] for t in rounds for b in baselines)

    def resampled(items: Sequence[Any]) -> list[Any]:
        return chance.choices(items, k=len(items))

    chance = random.Random(0)
    draws = sorted(of([times for rounds in resampled(launches) for times in resampled(rounds)]) for _ in range(1000))
    return {
        "mean": round(of([*itertools.chain(*launches)]), 3),
        "low": round(draws[25], 3),
        "high": round(draws[975], 3),
    }


def start_job(settings: Settings, side: str, warm_steps: int) -> Job:
    """Launch a job, which waits after these steps."""
    model = model_folder(MODEL) if settings.workload in LARGE else "none"
    script = [HF_TRAINER, settings.workload, "--model", model, "--width", settings.width]
    command = job_command(*script, "--warm-steps", warm_steps, ranks=RANKS, launcher=(*SIDES[side], "--standalone"))
    return Job(command, RANKS, env=ALLOCATORS[settings.allocator])


def start_times(settings: Settings, side: str) -> dict[str, float]:
    """The seconds from the launch to the end of the first step and of the tenth."""
    with start_job(settings, side, 1) as job:
        began_s = time.monotonic()
        job.run(9)
        return {"first": job.end_s(0) - began_s, "tenth": job.end_s(9) - began_s}


def measure_start(settings: Settings) -> dict[str, Any]:
    """Launch both sides in alternating order."""
    orders = itertools.islice(itertools.cycle(itertools.permutations(["holdfast", "torchrun"])), settings.launches)
    pairs = [{side: start_times(settings, side) for side in order} for order in orders]
    result: dict[str, Any] = {}
    for step in ("first", "tenth"):
        ratios = [round(pair["holdfast"][step] / pair["torchrun"][step], 2) for pair in pairs]
        result[f"{step}_step_s"] = round(statistics.median(pair["torchrun"][step] for pair in pairs), 1)
        result[f"{step}_step_ratio"] = {"median": statistics.median(ratios), "min": min(ratios), "max": max(ratios)}
    return result


def launch(settings: Settings, sides: Sequence[str], chance: random.Random) -> tuple[list[Round], Round]:
    """Start these sides. Returns their rounds, and the page faults of each side's ranks in a step."""
    warm_steps, _ = WORKLOADS[settings.workload]
    steps = settings.steps
    with contextlib.ExitStack() as stack:
        jobs = {}
        for side in sides:
            warm = warm_steps if side == "holdfast" else warm_steps // 4
            jobs[side] = stack.enter_context(start_job(settings, side, warm))
            jobs[side].advance(1)
        if "holdfast" in jobs:
            jobs["holdfast"].wait(lambda: has_standby(jobs["holdfast"]))
            jobs["holdfast"].rest()
        before = {side: _faults(job) for side, job in jobs.items()}
        if settings.workload in LARGE:
            rounds = _sliced_rounds(jobs, steps)
        else:
            rounds = _rounds_of_turns(jobs, steps, chance, cores_are_busy=settings.workload != "emulated")
        return blocks(rounds), {side: (_faults(job) - before[side]) / steps for side, job in jobs.items()}


def _sliced_rounds(jobs: Mapping[str, Job], steps: int) -> list[Round]:
    seconds = run_sliced(jobs, steps)
    return [{side: seconds[side][step] for side in jobs} for step in range(steps)]


def _rounds_of_turns(
    jobs: Mapping[str, Job], steps: int, chance: random.Random, *, cores_are_busy: bool
) -> list[Round]:
    processes = {side: job.processes() if cores_are_busy else [] for side, job in jobs.items()}

    def turn_s(side: str) -> float:
        others = [process for name in jobs if name != side for process in processes[name]]
        used_s = cpu_s(others)
        return jobs[side].run(1) - (cpu_s(others) - used_s) / RANKS

    return [{side: turn_s(side) for side in chance.sample(list(jobs), len(jobs))} for _ in range(steps)]


def blocks(rounds: Sequence[Round]) -> list[Round]:
    """Add up consecutive rounds, whose errors are not independent, into at most BLOCKS."""
    bounds = sorted({len(rounds) * number // BLOCKS for number in range(BLOCKS + 1)})
    parts = [rounds[start:stop] for start, stop in itertools.pairwise(bounds)]
    return [{side: sum(times[side] for times in part) for side in rounds[0]} for part in parts]


def has_standby(job: LoggedJob) -> bool:
    """The fork server's imports belong to the start, also where they are postponed."""
    with contextlib.suppress(psutil.NoSuchProcess):
        return any("holdfast standby" in " ".join(process.cmdline()) for process in job.processes())
    return False


def _faults(job: Job) -> int:
    return sum(report["faults"] for report in job.reports())


def measure(settings: Settings) -> dict[str, Any]:
    """Run all launches of one workload."""
    chance = random.Random(0)
    groups = [("holdfast", "torchrun"), ("torchrun", "again")] if settings.workload in LARGE else [tuple(SIDES)]
    results = [launch(settings, sides, chance) for _ in range(settings.launches) for sides in groups]
    launches = [rounds for rounds, faults in results if "holdfast" in faults]
    controls = [rounds for rounds, faults in results if "again" in faults]
    return {
        "step_s": round(
            statistics.fmean(sum(times["torchrun"] for times in rounds) for rounds in launches) / settings.steps, 3
        ),
        "ratio": ratio(launches, "holdfast", groups[0][1:]),
        "each_launch": [ratio([rounds], "holdfast", groups[0][1:])["mean"] for rounds in launches],
        "torchrun_against_itself": ratio(controls, "again", ["torchrun"]),
        "page_faults": {side: [round(counts[side]) for _, counts in results if side in counts] for side in SIDES},
    }


@row(
    option("--only", nargs="+", choices=WORKLOADS, default=list(WORKLOADS)),
    option("--allocator", nargs="+", choices=ALLOCATORS, default=list(ALLOCATORS)),
    option("--launches", type=int, choices=range(1, 100), metavar="N", default=3),
    option("--rounds", type=int, choices=range(2, 10_000), metavar="N", default=100, help="in each launch"),
    option("--start", action="store_true", help="measure the time from the launch to the first steps"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    require("transformers", "this benchmark")
    for workload, allocator in itertools.product(arguments.only, arguments.allocator):
        settings = Settings(
            workload=workload, allocator=allocator, launches=arguments.launches, rounds=arguments.rounds
        )
        result = measure_start(settings) if arguments.start else measure(settings)
        yield {**vars(settings), **result}


if __name__ == "__main__":
    exec_row("step_cost")
