"""The systems whose recovery from a killed rank is timed. A job has a seeded rank killed at a seeded time."""

import random
import time
from dataclasses import replace
from pathlib import Path

from holdfast.benchmarks.harness.environments import environment
from holdfast.benchmarks.harness.launch import DECODER, HOLDFAST_RUN, TORCHRUN, script_path
from holdfast.benchmarks.harness.logged import LoggedJob
from holdfast.benchmarks.recovery.faults import (
    Figures,
    Side,
    median_step_s,
    until_committed,
    until_new_step,
    until_resumed,
)
from holdfast.proto import env

RECORDED_RUN = (*HOLDFAST_RUN, "--max-restarts", "100", "--events", "events.jsonl")
LAUNCHERS = {
    "torchrun": (*TORCHRUN, "--max-restarts", "100"),
    "holdfast": RECORDED_RUN,
    "warm": (*RECORDED_RUN, "--warm-standbys"),
    "passive": ("env", f"{env.VERIFY}=passive", *RECORDED_RUN, "--warm-standbys"),
}
DDP_STEPS = 18
"""The steps of a DDP loop before its kill."""


def pipeline(name: str, preset: str, ranks: int = 4) -> Side:
    """A pipeline under one of the LAUNCHERS: a Trainer, or torch's pipelining with DCP."""
    side = Side(launcher=LAUNCHERS[name], script=(DECODER, "trainer", preset), clock=until_committed, ranks=ranks)
    if name == "torchrun":
        return replace(side, script=(DECODER, "pipelining", preset), clock=until_resumed)
    return side


def ddp(name: str, preset: str) -> Side:
    """A DDP loop under one of the LAUNCHERS, with protect() or with DCP."""
    script = (DECODER, "dcp" if name == "torchrun" else "protect", preset)
    return Side(launcher=LAUNCHERS[name], script=script, clock=until_new_step, healthy_steps=DDP_STEPS)


def lm_resiliency(preset: str, packages: Path) -> Side:
    """The DDP loop under lm-resiliency, which is installed in `packages`."""
    return replace(ddp("torchrun", preset), script=(DECODER, "lm_resiliency", preset, "--packages", packages.resolve()))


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
