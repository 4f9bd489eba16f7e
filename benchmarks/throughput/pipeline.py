"""A Trainer under the recommended command takes turns with one job that runs each of torch's pipelining schedules.

A turn has one measured step for each side, after one that is not, because a process that has waited is slow at first.
All sides have the same weights, data, microbatches and fused AdamW, and compute the norm of the gradients. A side fails
if its first norm differs from the others'. A Trainer on CPUs makes glibc retain freed memory, which `--allocator
retained` does for all sides. torch's stages are balanced by their matrix products. A number after a schedule's name is
its chunks per rank. `step` is the median step relative to that of torch's best schedule, with the 10th and 90th
percentiles of the rounds' ratios.
"""

import argparse
import contextlib
import json
import math
import random
import statistics
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from holdfast.benchmarks.harness.environments import model_folder, require
from holdfast.benchmarks.harness.launch import ALLOCATORS, HOLDFAST_RUN, RECOMMENDED, TORCHRUN, job_command
from holdfast.benchmarks.harness.lockstep import Job, cpu_s
from holdfast.benchmarks.harness.rows import Line, option, row
from holdfast.benchmarks.harness.timing import ratio
from holdfast.benchmarks.throughput.step_cost import MODEL, has_standby
from holdfast.launcher.cli.values import at_least

SCRIPT = "benchmarks.baselines.pipeline_turns"
DECODER = {"kind": "decoder", "microbatches": 4, "microbatch_size": 2, "tokens": 128, "checkpointing": False}
SMOLLM2 = {"kind": "pretrained", "microbatches": 4, "microbatch_size": 1, "tokens": 64, "warm_steps": 18, "rounds": 7}
MODELS: dict[str, dict[str, Any]] = {
    "decoder": {**DECODER, "blocks": 8, "width": 256, "warm_steps": 40, "rounds": 40},
    "wide": {**DECODER, "blocks": 12, "width": 512, "warm_steps": 18, "rounds": 12},
    "smollm2": {**SMOLLM2, "checkpointing": False},
    "smollm2-checkpointed": {**SMOLLM2, "checkpointing": True},
}
LAYERS_PER_STAGE = 4
PLAIN = "schedule=1f1b,interleave=1"


class Turn(NamedTuple):
    step_s: float
    main_threads_s: float
    background_s: float
    """The CPU time of the work that the step left to other threads and processes, such as a snapshot."""
    sleeps: int
    first_norm: float


def torch_schedules(looped_chunks: Sequence[int]) -> dict[str, tuple[str, int]]:
    """Return the name and the chunks per rank of each schedule, by its label."""
    looped = ("Interleaved1F1B", "LoopedBFS", "InterleavedZeroBubble")
    return {
        **{name: (name, 1) for name in ("1F1B", "GPipe")},
        **{f"{name} {chunks}": (name, chunks) for name in looped for chunks in looped_chunks},
        **{name: (name, 2) for name in ("ZBVZeroBubble", "DualPipeV")},
    }


def trainer_arguments(text: str) -> dict[str, int | str]:
    """Parse NAME=VALUE,... Raises ValueError."""
    pairs = (pair.split("=") for pair in text.split(",") if pair)
    return {name: int(value) if value.isdigit() else value for name, value in pairs}


def _total(job: Job, name: str) -> float:
    return sum(report[name] for report in job.reports())


def _turn(job: Job, others: Sequence[Any], ranks: int) -> tuple[str, Turn]:
    """Run one step. The CPU time of the `others` during it, divided by the ranks, is subtracted."""
    main_threads_s = _total(job, "cpu_s")
    sleeps = _total(job, "sleeps")
    others_s = cpu_s(others)
    step_s = job.run(1) - (cpu_s(others) - others_s) / ranks
    report = job.reports()[0]
    return report["side"], Turn(
        step_s=step_s,
        main_threads_s=_total(job, "cpu_s") - main_threads_s,
        background_s=job.rest() if report["side"].startswith("Trainer") else 0.0,
        sleeps=round(_total(job, "sleeps") - sleeps),
        first_norm=report["first_norm"],
    )


def take_turns(settings: Mapping[str, Any], arguments: argparse.Namespace, ranks: int) -> dict[str, list[Turn]]:
    """Launch all sides, and return the turns of each."""
    schedules = torch_schedules(arguments.chunks)
    variants = [{}, *arguments.trainer]
    turns = defaultdict(list)
    with contextlib.ExitStack() as stack:

        def start(launcher: Sequence[str], **more: object) -> Job:
            command = job_command(SCRIPT, json.dumps({**settings, **more}), ranks=ranks, launcher=launcher)
            job = stack.enter_context(Job(command, ranks, env=ALLOCATORS[arguments.allocator]))
            job.reports()
            return job

        jobs = []
        for variant in variants:
            side = f"Trainer({', '.join(f'{name}={value}' for name, value in variant.items())})"
            jobs.append(start((*HOLDFAST_RUN, *RECOMMENDED, "--standalone"), side=side, trainer=variant))
            jobs[-1].wait(lambda: has_standby(jobs[-1]))
            jobs[-1].rest()
        jobs.append(start((*TORCHRUN, "--standalone"), schedules=schedules))
        processes = {job: [] if settings["kind"] == "emulated" else job.processes() for job in jobs}
        chance = random.Random(0)
        for _ in range(arguments.rounds or settings["rounds"]):
            for job in chance.sample(jobs, len(jobs)):
                others = [process for other, tree in processes.items() if other is not job for process in tree]
                job.run(1)
                for _ in schedules if job is jobs[-1] else range(1):
                    side, turn = _turn(job, others, ranks)
                    turns[side].append(turn)
    return dict(turns)


def compared(turns: Mapping[str, Sequence[Turn]]) -> Iterator[Line]:
    """Yield a line for each side, the fastest first."""
    steps_s = {side: [turn.step_s for turn in own] for side, own in turns.items()}
    ranking = sorted(turns, key=lambda side: statistics.median(steps_s[side]))
    best = next(side for side in ranking if not side.startswith("Trainer"))
    for side in ranking:
        yield {
            "side": side,
            "step_s": round(statistics.median(steps_s[side]), 4),
            "step": ratio(steps_s[side], steps_s[best]),
            "failed": not math.isclose(turns[side][0].first_norm, turns["1F1B"][0].first_norm, rel_tol=1e-3),
        }


SHARED = (
    option("--rounds", type=at_least(1), help="steps of each side (default: set by the model)"),
    option("--allocator", choices=ALLOCATORS, default="default", help="see step_cost"),
)
VARIANTS = {"nargs": "*", "type": trainer_arguments, "metavar": "NAME=VALUE,...", "help": "further Trainers"}
CHUNKS = {"nargs": "+", "type": at_least(2), "help": "chunks per rank of torch's looped schedules"}


@row(
    option("--model", nargs="+", choices=MODELS, default=["decoder"]),
    option("--trainer", default=[], **VARIANTS),
    option("--chunks", default=[2], **CHUNKS),
    *SHARED,
)
def real(arguments: argparse.Namespace) -> Iterator[Line]:
    """Measure the step of a pipeline on two CPU ranks. Goal: at most 0.95 of torch's best.

    `main_threads` is the CPU time of the ranks' main threads, relative to that of torch's 1F1B. `background_s` is the
    mean CPU time of what a Trainer's step leaves to other threads and processes; the next turn waits for that work. The
    CPU time of the other jobs during a turn, divided by the ranks, is subtracted from it.
    """
    for model in arguments.model:
        settings = MODELS[model]
        if settings["kind"] == "pretrained":
            require("transformers", model)
            settings = {**settings, "folder": model_folder(MODEL)}
        turns = take_turns(settings, arguments, ranks=2)
        main_threads_s = {side: [turn.main_threads_s for turn in own] for side, own in turns.items()}
        for line in compared(turns):
            yield {
                "model": model,
                **line,
                "main_threads": ratio(main_threads_s[line["side"]], main_threads_s["1F1B"])["ratio"],
                "background_s": round(statistics.fmean(turn.background_s for turn in turns[line["side"]]), 4),
            }


@row(
    option("--stages", nargs="+", type=at_least(2), default=[4, 8]),
    option("--sleep-ms", type=at_least(1), default=10, help="of a layer's forward pass, and each half of its backward"),
    option("--trainer", default=[trainer_arguments(PLAIN)], **VARIANTS),
    option("--chunks", default=[2, 4], **CHUNKS),
    *SHARED,
)
def idle(arguments: argparse.Namespace) -> Iterator[Line]:
    """Measure the idle time of a pipeline of emulated devices, with four layers and two microbatches for each stage.

    `idle` is the share of the median step in which a rank's layers have no work. A side also fails unless each layer
    sleeps three times for each microbatch. Goals: at most half of the idle time of a Trainer with 1F1B and without
    interleaving, and no more than that of torch's best schedule.
    """
    for stages in arguments.stages:
        sleep_s = arguments.sleep_ms / 1000
        settings = {**DECODER, "kind": "emulated", "sleep_s": sleep_s, "warm_steps": 9, "rounds": 3}
        settings |= {"blocks": LAYERS_PER_STAGE * stages, "microbatches": 2 * stages}
        sleeps = 3 * settings["blocks"] * settings["microbatches"]
        turns = take_turns(settings, arguments, ranks=stages)
        for line in compared(turns):
            line["failed"] |= any(turn.sleeps != sleeps for turn in turns[line["side"]])
            idle_s = line["step_s"] - sleeps * sleep_s / stages
            yield {"stages": stages, **line, "idle_s": round(idle_s, 4), "idle": round(idle_s / line["step_s"], 4)}
