"""Measure the time from SIGKILL of one rank to the next committed step, against torchrun with DCP checkpoints.

The two systems take turns. Each round trains the same model on 4 ranks and kills a seeded rank at a seeded time. For
torchrun the clock stops when the restarted rank 0 completes any step, so the steps that it loses are listed but not
counted against it.

Goals: at most 1/40 of torchrun's time, and at most 0.15 s plus one step.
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
from pathlib import Path

from holdfast.benchmarks.harness.launch import TORCHRUN, TORCHRUN_ENVIRONMENT, await_line, job_command
from holdfast.benchmarks.testing.report import BenchmarkReport, add_output_options, lines, spread

RANKS, STEPS = 4, 36


def holdfast(folder: Path, preset: str, chance: random.Random) -> dict[str, float]:
    """Run one job and kill one rank. Returns the recovery time, its phases, and the median step time."""
    events = folder / "events.jsonl"
    arguments = ["--preset", preset, "--steps", STEPS, "--step-log", folder / "steps.jsonl"]
    options = ["--standbys", 1, "--checkpoint-dir", "none", "--events", events]
    command = job_command("examples.pretrain", *arguments, ranks=RANKS, options=options)
    process = subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        steps = folder / "steps.jsonl"
        await_line(steps, lambda line: line["step"] >= 12, process)
        started = [event for event in lines(events) if event["event"] == "rank_started"]
        victim = chance.choice([event for event in started if event["incarnation"] == 0])
        time.sleep(chance.uniform(0.0, 0.4))
        kill_ns = time.monotonic_ns()
        os.kill(victim["pid"], signal.SIGKILL)
        recovery = await_line(events, lambda line: line["event"] == "recovery", process)
        committed_ns = recovery["causes"][0]["detected_ns"] + recovery["total_ms"] * 1e6
    finally:
        process.terminate()
        process.wait()
    seconds = [line["seconds"] for line in lines(steps) if 3 < line["step"] <= 12]
    spans = {name: recovery[f"{name}_ms"] for name in ("detect", "reform", "restore", "resume")}
    return {"recovery_s": (committed_ns - kill_ns) / 1e9, "step_s": statistics.median(seconds), **spans}


def torchrun(folder: Path, preset: str, chance: random.Random) -> dict[str, float]:
    """Run the same job under torchrun, with a DCP checkpoint every 5 steps."""
    arguments = ["--dir", folder, "--preset", preset, "--steps", STEPS, "--every", 5]
    launcher = [*TORCHRUN, "--standalone", "--max-restarts", "3"]
    command = job_command("benchmarks.baselines.torchrun_dcp", *arguments, ranks=RANKS, launcher=launcher)
    environment = {**os.environ, **TORCHRUN_ENVIRONMENT}
    process = subprocess.Popen(
        command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env=environment, start_new_session=True
    )
    try:
        log = folder / "steps-0.jsonl"
        await_line(log, lambda line: line["step"] >= 12, process)
        victim = chance.randrange(RANKS)
        pid = lines(folder / f"steps-{victim}.jsonl")[-1]["pid"]
        old = lines(log)[-1]["pid"]
        time.sleep(chance.uniform(0.0, 0.4))
        before, kill_ns = lines(log)[-1]["step"], time.monotonic_ns()
        os.kill(pid, signal.SIGKILL)
        first = await_line(log, lambda line: line["pid"] != old, process)
    finally:
        process.terminate()
        process.wait()
    return {"recovery_s": (first["ns"] - kill_ns) / 1e9, "steps_lost": before - first["step"] + 1}


def main(argv: list[str] | None = None) -> int:
    """Run the rounds and print the ratio."""
    parser = argparse.ArgumentParser(
        prog="holdfast bench recovery", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--preset", default="demo")
    parser.add_argument("--seed", type=int, default=0)
    add_output_options(parser)
    arguments = parser.parse_args(argv)
    report = BenchmarkReport.from_options(arguments, "Loss of a rank to the next committed step")
    chance = random.Random(arguments.seed)
    ours: list[dict[str, float]] = []
    theirs: list[dict[str, float]] = []
    for number in range(arguments.rounds):
        for run, results in ((holdfast, ours), (torchrun, theirs)):
            folder = Path(tempfile.mkdtemp(prefix="holdfast-bench-"))
            try:
                results.append(run(folder, arguments.preset, chance))
            finally:
                shutil.rmtree(folder, ignore_errors=True)
            print(f"round {number + 1} {run.__name__}: {results[-1]}", file=sys.stderr, flush=True)
    mine, peers = [r["recovery_s"] for r in ours], [r["recovery_s"] for r in theirs]
    line = {
        "benchmark": "recovery",
        "rounds": arguments.rounds,
        "preset": arguments.preset,
        "holdfast_s": spread(mine),
        "torchrun_dcp_s": spread(peers),
        "ratio": round(statistics.median(mine) / statistics.median(peers), 4),
        "ratio_spread": spread([a / b for a, b in zip(mine, peers, strict=True)], 4),
        "goal_ratio": 0.025,
        "step_s": spread([r["step_s"] for r in ours]),
        "holdfast_beyond_one_step_s": spread([r["recovery_s"] - r["step_s"] for r in ours]),
        "goal_beyond_one_step_s": 0.15,
        "spans_ms": {name: spread([r[name] for r in ours]) for name in ("detect", "reform", "restore", "resume")},
        "steps_lost_torchrun": [r["steps_lost"] for r in theirs],
    }
    report.line(line)
    report.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
