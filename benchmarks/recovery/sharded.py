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
import contextlib
import ctypes
import math
import mmap
import os
import random
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import psutil

from holdfast.benchmarks.harness.environments import require
from holdfast.benchmarks.harness.launch import HOLDFAST_RUN, TORCHRUN, TORCHRUN_ENVIRONMENT, job_command
from holdfast.benchmarks.testing.report import BenchmarkReport, add_output_options, format_spread, lines, spread

RANKS = 2
DEADLINE_S = 900.0
BUSY_PERCENT = 10
PROTECTED = (*HOLDFAST_RUN, "--protect", "--max-restarts", "100", "--events", "events.jsonl")
SIDES = {
    "torchrun": ("torchrun, the Trainer's checkpoint", (*TORCHRUN, "--standalone", "--max-restarts", "100")),
    "holdfast": ("`--protect`", PROTECTED),
    "warm": ("`--protect --warm-standbys`", (*PROTECTED, "--warm-standbys")),
    "keep": ("`--protect --keep-ranks`", (*PROTECTED, "--keep-ranks")),
    "both": ("`--protect --keep-ranks --warm-standbys`", (*PROTECTED, "--keep-ranks", "--warm-standbys")),
}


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


class Job:
    """One system's job."""

    def __init__(self, side: str, folder: Path, model: Path, tokens: int) -> None:
        self._folder = folder
        self._weights = model / "model.safetensors"
        arguments = ["--dir", folder, "--model", model, "--tokens", tokens, *["--saves"] * (side == "torchrun")]
        command = job_command("benchmarks.baselines.hf_fsdp", *arguments, ranks=RANKS, launcher=SIDES[side][1])
        environment = {**os.environ, **TORCHRUN_ENVIRONMENT, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
        self._is_warm = "--warm-standbys" in command
        self._is_protected = "--protect" in command
        self._kills = 0
        with (folder / "log").open("wb") as log:
            self._process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log, env=environment)

    def passes(self, rank: int, since_ns: int = 0) -> list[dict[str, Any]]:
        return [line for line in lines(self._folder / f"passes-{rank}.jsonl") if line["ns"] > since_ns]

    def wait(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while not condition():
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError((self._folder / "log").read_text(errors="replace")[-4000:])
            time.sleep(0.05)

    def train(self, steps: int) -> None:
        """Wait until this many more steps have begun."""
        now_ns = time.monotonic_ns()
        self.wait(lambda: len(self.passes(0, now_ns)) >= steps)

    def settle(self) -> None:
        """Pause until the standbys are ready, which they would be hours after a real failure."""

        def is_idle() -> bool:
            processes = psutil.Process(self._process.pid).children(recursive=True)
            try:
                before = sum(sum(process.cpu_times()[:2]) for process in processes)
                time.sleep(0.5)
                return sum(sum(process.cpu_times()[:2]) for process in processes) - before < BUSY_PERCENT / 200
            except psutil.NoSuchProcess:
                return False

        (self._folder / "pause").touch()
        self.wait(is_idle)
        (self._folder / "pause").unlink()

    def kill(self, chance: random.Random, step_s: float) -> dict[str, float]:
        """Kill a rank within a step, and measure the recovery."""
        self.settle()
        self.train(1)
        while self._is_warm and self._preparations() <= self._kills:  # They begin a few steps after a recovery.
            self.settle()
            self.train(1)
        self._kills += 1
        time.sleep(chance.uniform(0.1, 0.7) * step_s)  # A later survivor could begin the next pass by itself.
        victim = self.passes(chance.randrange(RANKS))[-1]["pid"]
        killed_ns = time.monotonic_ns()
        os.kill(victim, signal.SIGKILL)
        self.wait(lambda: all(self.passes(rank, killed_ns) for rank in range(RANKS)))
        resumed_ns = max(self.passes(rank, killed_ns)[0]["ns"] for rank in range(RANKS))
        read = cached_fraction(self._weights)
        if self._is_protected:  # Its first step verifies the recovery.
            self.train(1)
        return {"recovery_s": (resumed_ns - killed_ns) / 1e9, "read": read, "peak_bytes": self.peak_bytes()}

    def _preparations(self) -> int:
        return sum(event["event"] == "warm_standbys" for event in lines(self._folder / "events.jsonl"))

    def peak_bytes(self) -> int:
        return sum(self.passes(rank)[-1]["peak_bytes"] for rank in range(RANKS))

    def close(self) -> None:
        """End the job without its final checkpoint."""
        agent = psutil.Process(self._process.pid)
        processes = [agent, *agent.children(recursive=True)]
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(processes, 10)


def turn(side: str, model: Path, arguments: argparse.Namespace, chance: random.Random) -> list[dict[str, float]]:
    """Run one job with its kills."""
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-", ignore_cleanup_errors=True) as folder:
        with contextlib.closing(Job(side, Path(folder), model, arguments.tokens)) as job:
            job.train(3)
            job.settle()
            began_ns = time.monotonic_ns()
            job.train(3)
            step_s = statistics.mean(b["ns"] - a["ns"] for a, b in pairwise(job.passes(0, began_ns))) / 1e9
            unbroken_bytes = job.peak_bytes()
            evict(model / "model.safetensors")
            found = []
            for _ in range(arguments.torchrun_kills or arguments.kills if side == "torchrun" else arguments.kills):
                result = job.kill(chance, step_s)
                found.append({**result, "step_s": step_s, "peak": result["peak_bytes"] / unbroken_bytes})
                print(f"{side}: {found[-1]}", file=sys.stderr, flush=True)
            job.train(3)  # The last processes have then used all of their snapshot buffers.
            found[-1]["peak"] = job.peak_bytes() / unbroken_bytes
        for line in Path(folder, "log").read_text(errors="replace").splitlines():
            if line.startswith("[holdfast]"):
                print(f"  {line[:200]}", file=sys.stderr)
    return found


def main(argv: list[str] | None = None) -> int:
    """Run the rounds and print the ratios."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--kills", type=int, default=5, help="in each round")
    parser.add_argument("--torchrun-kills", type=int, help="fewer than --kills shorten the slowest turns")
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=["torchrun", "holdfast", "warm"])
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--tokens", type=int, default=32, help="in each rank's batch")
    add_output_options(parser)
    arguments = parser.parse_args(argv)
    require("transformers", "this benchmark")
    from transformers.utils import cached_file

    found: dict[str, list[dict[str, float]]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as model:
        for name in ("config.json", "model.safetensors"):
            shutil.copyfile(cached_file(arguments.model, name), Path(model, name))
        for number in range(arguments.rounds):
            for side in arguments.sides:
                found[side] += turn(side, Path(model), arguments, random.Random(number))
    report = BenchmarkReport.from_options(arguments, "Recovery of transformers with FSDP2")
    figures = {
        side: {key: spread([result[key] for result in results]) for key in ("recovery_s", "step_s", "read", "peak")}
        for side, results in found.items()
    }
    report.line({"benchmark": "sharded", "kills": arguments.rounds * arguments.kills, "sides": figures})
    report.table(["", "SIGKILL to the next forward pass", "of torchrun's", "steps", "file read", "peak"], rows(figures))
    report.close()
    return 0


def rows(figures: dict[str, dict[str, dict[str, float]]]) -> list[list[str]]:
    """The table's rows. All systems are credited with the same step, the fastest one's."""
    step_s = min(side["step_s"]["median"] for side in figures.values())
    base_s = figures["torchrun"]["recovery_s"]["median"] if "torchrun" in figures else math.nan
    return [
        [
            SIDES[name][0],
            format_spread(side["recovery_s"], " s"),
            f"{side['recovery_s']['median'] / base_s:.2f}",
            f"{side['recovery_s']['median'] / step_s:.2f}",
            f"{side['read']['max']:.1%}",
            f"{side['peak']['max']:.2f}",
        ]
        for name, side in figures.items()
    ]


if __name__ == "__main__":
    sys.exit(main())
