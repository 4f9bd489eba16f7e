"""Measure recoveries of SmolLM2 under transformers' Trainer with FSDP2, against torchrun with its own checkpoint.

The systems take turns. In each turn, a job of two ranks has a seeded rank killed at several seeded times. The figure is
the time from SIGKILL until all ranks have begun a forward pass again. Before each kill the job waits for its
standbys. Before the first kill the weight file is evicted from the page cache, so that mincore()
shows how much of it all recoveries and standbys have read since. The peak memory of the recovered ranks is compared
with that of the unbroken job's.

Goals: a quarter of torchrun's time, and one step with warm standbys; under 1% of the file; 1.1 of the peak memory.
"""

from __future__ import annotations

import argparse
import ctypes
import mmap
import os
import random
import shutil
import tempfile
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from holdfast.benchmarks.harness.environments import model_folder, require
from holdfast.benchmarks.harness.lockstep import cpu_s
from holdfast.benchmarks.harness.logged import LoggedJob
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.recovery.faults import Figures, in_turns, median_step_s, until_resumed
from holdfast.benchmarks.recovery.lost_rank import LAUNCHERS, hf_trainer


def evict(path: Path) -> None:
    """Drop a file from the page cache, except for pages that a process has mapped."""
    with path.open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def cached_fraction(path: Path) -> float:
    """The part of a file that is in the page cache."""
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapped:
        pages = ctypes.create_string_buffer(-(-len(mapped) // mmap.PAGESIZE))
        address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapped)))
        if ctypes.CDLL(None).mincore(address, ctypes.c_size_t(len(mapped)), pages):
            raise OSError("mincore() has failed")
    return sum(page & 1 for page in pages.raw) / len(pages)


def settle(job: LoggedJob) -> None:
    """Pause until the standbys are ready, which they would be hours after a real failure. Then begin a step."""

    def is_idle() -> bool:
        processes = job.launchers[0].children(recursive=True)
        used_s = cpu_s(processes)
        time.sleep(0.5)
        return 0 <= cpu_s(processes) - used_s < 0.05

    (job.folder / "pause").touch()
    job.wait(is_idle)
    (job.folder / "pause").unlink()
    job.train(1)


def peak_bytes(job: LoggedJob) -> int:
    return sum(job.steps(rank)[-1]["peak_bytes"] for rank in range(2))


def trial(name: str, model: str, arguments: argparse.Namespace, job: LoggedJob, chance: random.Random) -> list[Figures]:
    """Run one system's job with its kills."""
    script = ("sharded", "--model", model, "--tokens", arguments.tokens, "--samples", 256)
    side = replace(hf_trainer(name, *script), clock=until_resumed)
    side.start(job, "--standalone")
    job.train(3)
    settle(job)
    job.train(2)
    step_s = median_step_s(job.steps()[-3:])
    unbroken_bytes = peak_bytes(job)
    weights = Path(model, "model.safetensors")
    evict(weights)
    kills = arguments.kills
    if name == "torchrun":
        kills = arguments.torchrun_kills or kills
    recoveries = []
    for number in range(kills):
        settle(job)
        while "--warm-standbys" in side.launcher and len(job.events("warm_standbys")) <= number:
            settle(job)  # They begin a few steps after a recovery.
        time.sleep(chance.uniform(0.1, 0.7) * step_s)  # A later survivor could begin the next pass by itself.
        figures = side.fail(job, chance.randrange(side.ranks))
        figures["read"] = cached_fraction(weights)
        if name != "torchrun":  # Its first step verifies the recovery.
            job.train(1)
        recoveries.append({**figures, "step_s": step_s, "peak": peak_bytes(job) / unbroken_bytes})
    job.train(3)  # The last processes have then used all of their snapshot buffers.
    recoveries[-1]["peak"] = peak_bytes(job) / unbroken_bytes
    return recoveries


@row(
    option("--rounds", type=int, default=2),
    option("--kills", type=int, default=5, help="in each round"),
    option("--torchrun-kills", type=int, help="fewer than --kills shorten the slowest turns"),
    option("--sides", nargs="+", choices=LAUNCHERS, default=["torchrun", "holdfast", "warm"]),
    option("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct"),
    option("--tokens", type=int, default=32, help="in each rank's batch"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    require("transformers", "this benchmark")
    source = model_folder(arguments.model)
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as model:
        for name in ("config.json", "model.safetensors"):
            shutil.copyfile(Path(source, name), Path(model, name))
        yield from in_turns(
            {name: partial(trial, name, model, arguments) for name in arguments.sides}, arguments.rounds
        )


if __name__ == "__main__":
    exec_row("sharded")
