"""In these rows of lost_time, the systems take turns, and each job has a seeded rank killed at a seeded time."""

from __future__ import annotations

import argparse
import random
import subprocess
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from holdfast.benchmarks.harness.environments import CACHE, environment, require
from holdfast.benchmarks.harness.launch import DECODER, HF_TRAINER, HOLDFAST, HOLDFAST_RUN, TORCHRUN, script_path
from holdfast.benchmarks.harness.logged import LoggedJob
from holdfast.benchmarks.harness.rows import Line, option, row
from holdfast.benchmarks.recovery.faults import (
    Figures,
    Side,
    in_turns,
    median_step_s,
    until_committed,
    until_new_step,
    until_resumed,
)
from holdfast.launcher.cli.values import at_least
from holdfast.proto import env

RECORDED_RUN = (*HOLDFAST_RUN, "--max-restarts", "100", "--events", "events.jsonl")
LAUNCHERS = {
    "torchrun": (*TORCHRUN, "--max-restarts", "100"),
    "holdfast": RECORDED_RUN,
    "warm": (*RECORDED_RUN, "--warm-standbys"),
    "passive": ("env", f"{env.VERIFY}=passive", *RECORDED_RUN, "--warm-standbys"),
    "keep": (*RECORDED_RUN, "--keep-ranks"),
    "both": (*RECORDED_RUN, "--keep-ranks", "--warm-standbys"),
}
DDP_STEPS = 18
"""The steps of a DDP loop before its kill."""
STARTUP_MODEL = "distilbert/distilgpt2"
SEED = option("--seed", type=int, default=0)


def pipeline(name: str, preset: str, ranks: int = 4) -> Side:
    """A pipeline under one of the LAUNCHERS: a Trainer, or torch's pipelining with DCP."""
    side = Side(launcher=LAUNCHERS[name], script=(DECODER, "trainer", preset), clock=until_committed, ranks=ranks)
    if name == "torchrun":
        return replace(side, script=(DECODER, "pipelining", preset), clock=until_resumed)
    return side


def ddp(name: str, preset: str, *options: object) -> Side:
    """A DDP loop under one of the LAUNCHERS, with protect() or with DCP."""
    script = (DECODER, "dcp" if name == "torchrun" else "protect", preset, *options)
    return Side(launcher=LAUNCHERS[name], script=script, clock=until_new_step, healthy_steps=DDP_STEPS)


def lm_resiliency(preset: str, packages: Path) -> Side:
    """The DDP loop under lm-resiliency, which is installed in `packages`."""
    return replace(ddp("torchrun", preset), script=(DECODER, "lm_resiliency", preset, "--packages", packages.resolve()))


def hf_trainer(name: str, *arguments: object) -> Side:
    """transformers' Trainer under one of the LAUNCHERS, with --protect or with its own checkpoints."""
    script = (HF_TRAINER, *arguments)
    side = Side(launcher=LAUNCHERS[name], script=script, clock=until_new_step, env={"HF_HUB_OFFLINE": "1"})
    if name == "torchrun":
        return replace(side, script=(*script, "--saves"))
    return replace(side, launcher=(*side.launcher, "--protect"))


def torchft(arguments: list[str], job: LoggedJob, chance: random.Random) -> list[Figures]:
    """Kill the replica that does not host the lighthouse, and time until the other one commits a step alone."""
    for replica in range(2):
        job.start([environment("torchft"), script_path(DECODER), "torchft", *arguments, "--replica", replica])
    last = job.await_step(lambda step: step["replicas"] == 2)["step"] + DDP_STEPS
    job.await_step(lambda step: step["replicas"] == 2 and step["step"] >= last)
    time.sleep(chance.uniform(0.0, 0.3))
    killed_ns = time.monotonic_ns()
    job.launchers[1].kill()
    alone = job.await_step(lambda step: step["replicas"] == 1 and step["ns"] > killed_ns)
    return [{"recovery_s": (alone["ns"] - killed_ns) / 1e9, "step_s": median_step_s(job.steps())}]


@row(option("--rounds", type=at_least(1), default=5), option("--preset", default="demo"), SEED)
def recovery(arguments: argparse.Namespace) -> Iterator[Line]:
    """Measure the time from SIGKILL to the next committed step of 4 pipeline stages, against torchrun with DCP.

    For torchrun the clock stops when the restarted ranks complete any step, so the steps that it loses are listed but
    not counted against it. Goals: at most 1/40 of torchrun's time, and at most 0.15 s plus one step.
    """
    trials = {name: pipeline(name, arguments.preset).lose_rank for name in ("torchrun", "holdfast")}
    return in_turns(trials, arguments.rounds, arguments.seed)


@row(
    option("--rounds", type=at_least(1), default=5),
    option("--preset", default="small"),
    option("--pairs", type=int, metavar="N", help="also run `holdfast bench step_cost overhead --only ddp --steps N`"),
    option("--lm-resiliency", type=Path, metavar="FOLDER", help="also measure lm-resiliency from FOLDER"),
    SEED,
)
def protect(arguments: argparse.Namespace) -> Iterator[Line]:
    """Measure the time from SIGKILL to the next new step of a DDP loop on two ranks under protect().

    torchrun has a DCP checkpoint every 5 steps, or lm-resiliency's in-memory copies every 10 steps, its default.
    Install that with `pip install --no-deps --target FOLDER lm-resiliency==0.2.0`.

    Goals: at most 1.0 s beyond the script's setup and the redone step (`beyond_s`); at most 1/5 of torchrun's time.
    """
    trials = {name: ddp(name, arguments.preset).lose_rank for name in ("torchrun", "holdfast")}
    if arguments.lm_resiliency:
        trials["lm_resiliency"] = lm_resiliency(arguments.preset, arguments.lm_resiliency).lose_rank
    yield from in_turns(trials, arguments.rounds, arguments.seed)
    overhead = ["overhead", "--only", "ddp", "--preset", arguments.preset, "--steps", str(arguments.pairs)]
    if arguments.pairs and subprocess.call([*HOLDFAST, "bench", "step_cost", *overhead]):
        yield {"failed": "the overhead was not measured"}


def _slow_starter(contest: str, name: str, healthy_steps: int) -> Side:
    if contest == "trainer":
        return replace(hf_trainer(name, "text", "--model", STARTUP_MODEL), healthy_steps=healthy_steps)
    cache = {"TORCHINDUCTOR_CACHE_DIR": str(CACHE / "inductor")}
    return replace(ddp(name, "demo", "--compile"), env=cache, healthy_steps=healthy_steps)


def _prepare(contest: str) -> None:
    """Download the model, or fill the compilation cache."""
    if contest == "trainer":
        require("transformers", "the contest `trainer`")
        from transformers import AutoModelForCausalLM, AutoTokenizer

        AutoTokenizer.from_pretrained(STARTUP_MODEL)
        AutoModelForCausalLM.from_pretrained(STARTUP_MODEL)
        return
    with LoggedJob() as job:
        _slow_starter(contest, "torchrun", 2).start(job, "--standalone")
        job.train(2)


@row(
    option("--rounds", type=at_least(1), default=3),
    option("--only", nargs="+", choices=("trainer", "compiled"), default=("trainer", "compiled")),
    option("--sides", nargs="+", choices=LAUNCHERS, default=list(LAUNCHERS)),
    option("--kill-after", type=at_least(1), default=5, metavar="STEP", help="counted from 0; 1 is an early kill"),
    option("--prepared", action="store_true", help="the model and the compilation cache are in place"),
)
def startup(arguments: argparse.Namespace) -> Iterator[Line]:
    """Measure recoveries of two ranks with a slow start, with and without warm standbys, against torchrun.

        trainer    transformers' Trainer fine-tunes distilbert/distilgpt2; Holdfast runs the same script with --protect
        compiled   a DDP loop with torch.compile; all systems share a compilation cache that is filled beforehand

    `lost_s` is the time from SIGKILL to the end of the next new step, less one step. Steps that run twice count against
    every system, including the one that Holdfast recomputes to verify the recovery. torchrun writes a checkpoint every
    5 steps, which is one step old at the default kill. Goal: with warm standbys, at most a tenth of torchrun's time.
    """
    for contest in arguments.only:
        if not arguments.prepared:
            _prepare(contest)
        trials = {name: _slow_starter(contest, name, arguments.kill_after + 1).lose_rank for name in arguments.sides}
        for line in in_turns(trials, arguments.rounds):
            yield {"contest": contest, **line}
