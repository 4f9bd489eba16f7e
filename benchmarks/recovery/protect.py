"""Measure the recovery time of a DDP loop under protect().

Each round runs baselines/ddp_loop.py on two ranks: under `holdfast run` with protect(), and under torchrun with a DCP
checkpoint every 5 steps. With --lm-resiliency FOLDER it also runs under torchrun with lm-resiliency's in-memory copies
every 10 steps, its default. Install it with `pip install --no-deps --target FOLDER lm-resiliency==0.2.0`.

In each job a seeded rank is killed at a seeded time. The benchmark records the time until the first new step completes,
and how many steps ran twice. `holdfast bench overhead` measures the cost of a step without failures.

Goals: at most 1.0 s beyond the script's setup and the redone step (`beyond_s`); at most 1/5 of torchrun's time.
"""

from __future__ import annotations

import argparse
import os
import random
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Any

from holdfast.benchmarks.harness.launch import (
    HOLDFAST,
    HOLDFAST_RUN,
    TORCHRUN,
    TORCHRUN_ENVIRONMENT,
    await_line,
    job_command,
)
from holdfast.benchmarks.testing.report import BenchmarkReport, add_output_options, format_spread, lines, spread

RANKS, STEPS, KILL_AFTER = 2, 60, 17
RESTARTING = (*TORCHRUN, "--standalone", "--max-restarts", "3")
WARM_RUN = (*HOLDFAST_RUN, "--warm-standbys", "--events", "events.jsonl")
CONTESTANTS = {
    "holdfast": ("`holdfast run`, `protect()`", HOLDFAST_RUN, ("--keeper", "protect")),
    "torchrun_dcp": ("torchrun, DCP every 5 steps", RESTARTING, ("--keeper", "dcp", "--every", "5")),
}


def lm_resiliency(packages: Path) -> tuple[str, tuple[str, ...], tuple[str, ...]]:
    """Return an entry like those of CONTESTANTS for lm-resiliency, which is installed in `packages`."""
    more = ("--keeper", "lm_resiliency", "--every", "10", "--packages", str(packages.resolve()))
    return "torchrun, lm-resiliency every 10 steps", RESTARTING, more


def job(
    folder: Path, launcher: tuple[str, ...], preset: str, *more: str, steps: int = STEPS, **variables: str
) -> subprocess.Popen[bytes]:
    """Start the DDP loop."""
    arguments = ["--dir", folder, "--preset", preset, "--steps", steps, *more]
    command = job_command("benchmarks.baselines.ddp_loop", *arguments, ranks=RANKS, launcher=launcher)
    environment = {**os.environ, **TORCHRUN_ENVIRONMENT, "OMP_NUM_THREADS": "1", **variables}
    return subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=environment)


def kill_one(
    folder: Path, process: subprocess.Popen[bytes], chance: random.Random, after: int = KILL_AFTER
) -> dict[str, float]:
    """Kill one rank, and measure the time until a new step completes. Terminates the job afterwards.

    The kill follows the step `after`. If the job has warm standbys, it also waits until they are ready.
    """
    log = folder / "steps-0.jsonl"
    try:
        if "--warm-standbys" in process.args:
            await_line(folder / "events.jsonl", lambda line: line["event"] == "warm_standbys", process)
            after = max(after, len(lines(log)) + 1)
        await_line(log, lambda line: line["step"] >= after, process)
        time.sleep(chance.uniform(0.0, max(0.3, _step_s(lines(log)))))
        log = folder / f"steps-{chance.randrange(RANKS)}.jsonl"
        victim, killed_ns = lines(log)[-1]["pid"], time.monotonic_ns()
        os.kill(victim, signal.SIGKILL)
        again = await_line(log, lambda line: line["pid"] != victim, process)
        step_s = _step_s([line for line in lines(log) if line["pid"] == victim])
        # A survivor may complete a step just after the kill. That step is not new when it is computed again.
        earlier = [line for one in folder.glob("steps-*.jsonl") for line in lines(one)]
        before = max(line["step"] for line in earlier if line["ns"] < max(killed_ns, again["ns"] - step_s * 0.5e9))
        new = await_line(log, lambda line: line["pid"] != victim and line["step"] > before, process)
    finally:
        process.terminate()
        process.wait()
    return {
        "recovery_s": round((new["ns"] - killed_ns) / 1e9, 3),
        "beyond_s": round((again["ns"] - killed_ns) / 1e9 - again.get("start_s", 0) - step_s, 3),
        "step_s": round(step_s, 3),
        "steps_twice": before - again["step"] + 1,
    }


def _step_s(steps: list[dict[str, Any]]) -> float:
    return statistics.median(b["ns"] - a["ns"] for a, b in pairwise(steps)) / 1e9


def main(argv: list[str] | None = None) -> int:
    """Run the rounds and print the ratios."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--preset", default="small")
    parser.add_argument(
        "--pairs", type=int, metavar="N", help="also run `holdfast bench overhead --only ddp --steps N`"
    )
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--lm-resiliency", type=Path, metavar="FOLDER", help="also measure lm-resiliency from FOLDER")
    add_output_options(parser)
    arguments = parser.parse_args(argv)
    report = BenchmarkReport.from_options(arguments, "A DDP loop under protect()")
    chance, found = random.Random(arguments.seed), dict[str, list[dict[str, float]]]()
    contestants = dict(CONTESTANTS)
    if arguments.lm_resiliency:
        contestants["lm_resiliency"] = lm_resiliency(arguments.lm_resiliency)
    for number in range(arguments.rounds):
        for name, (_, launcher, more) in contestants.items():
            folder = Path(tempfile.mkdtemp(prefix="holdfast-bench-"))
            try:
                result = kill_one(folder, job(folder, launcher, arguments.preset, *more), chance)
            finally:
                shutil.rmtree(folder, ignore_errors=True)
            found.setdefault(name, []).append(result)
            print(f"round {number + 1} {name}: {result}", file=sys.stderr, flush=True)
    seconds = {name: [one["recovery_s"] for one in each] for name, each in found.items()}
    ours = statistics.median(seconds["holdfast"])
    line: dict[str, Any] = {
        "benchmark": "protect",
        "preset": arguments.preset,
        **{f"{name}_s": spread(each) for name, each in seconds.items()},
        "beyond_s": spread([one["beyond_s"] for one in found["holdfast"]]),
        "ratio": {name: round(ours / statistics.median(seconds[name]), 4) for name in seconds if name != "holdfast"},
        "steps_twice": {name: [one["steps_twice"] for one in each] for name, each in found.items()},
    }
    report.line(line)
    rows = [
        [title, format_spread(line[f"{name}_s"], " s"), f"{max(one['steps_twice'] for one in found[name]):g}"]
        for name, (title, _, _) in contestants.items()
    ]
    report.table(["", "SIGKILL to the next new step", "steps done twice, at most"], rows)
    report.close()
    overhead = ["overhead", "--only", "ddp", "--preset", arguments.preset, "--steps", str(arguments.pairs)]
    return subprocess.call([*HOLDFAST, "bench", *overhead]) if arguments.pairs else 0


if __name__ == "__main__":
    sys.exit(main())
