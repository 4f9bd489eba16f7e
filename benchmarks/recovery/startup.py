"""Measure recoveries of scripts with a slow start, with and without warm standbys, against torchrun.

    trainer    transformers' Trainer fine-tunes distilbert/distilgpt2; Holdfast runs the same script with --protect
    compiled   a DDP loop with torch.compile; all systems share a compilation cache that is filled beforehand

Each job has two ranks, of which a seeded one is killed at a seeded time. The figure is the time from SIGKILL to the end
of the next new step, less one step. Steps that run twice count against every system, including the one that Holdfast
recomputes to verify the recovery. torchrun resumes from a checkpoint that is written every 5 steps.

Goal: with warm standbys, at most a tenth of torchrun's time.
"""

from __future__ import annotations

import argparse
import os
import random
import subprocess
import sys
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from holdfast.benchmarks.harness.environments import CACHE, require
from holdfast.benchmarks.harness.launch import HOLDFAST_RUN, TORCHRUN_ENVIRONMENT, job_command
from holdfast.benchmarks.recovery.protect import RANKS, RESTARTING, WARM_RUN, kill_one
from holdfast.benchmarks.testing.report import BenchmarkReport, add_output_options, format_spread, spread
from holdfast.proto import env

KILL_AFTER = 5
"""The last step before the kill, counted from 0. torchrun's checkpoint is then complete, and one step old."""


@dataclass(frozen=True)
class Side:
    """One way to run a script."""

    title: str
    launcher: tuple[str, ...]
    environment: dict[str, str] = field(default_factory=dict)


SIDES = {
    "torchrun": Side("torchrun", RESTARTING),
    "holdfast": Side("Holdfast", HOLDFAST_RUN),
    "warm": Side("Holdfast, --warm-standbys", WARM_RUN),
    "passive": Side("Holdfast, --warm-standbys, HOLDFAST_VERIFY=passive", WARM_RUN, {env.VERIFY: "passive"}),
    "keep": Side("Holdfast, --keep-ranks", (*HOLDFAST_RUN, "--keep-ranks")),
    "both": Side("Holdfast, --keep-ranks --warm-standbys", (*WARM_RUN, "--keep-ranks")),
}
CONTESTS = ("trainer", "compiled")


def start(contest: str, side: Side, folder: Path, *more: str) -> subprocess.Popen[bytes]:
    """Start a contest's script. Its output goes to the file `log` in `folder`."""
    ours = side.launcher != RESTARTING
    if contest == "trainer":
        module, options, arguments = "hf_trainer", ["--protect"] * ours, ["--every", "0" if ours else "5"]
    else:
        module, options = "ddp_loop", []
        arguments = ["--compile", "--preset", "demo", "--steps", "10000", "--keeper", "protect" if ours else "dcp"]
    arguments = ["--dir", str(folder), *arguments, *more]
    command = job_command(
        f"benchmarks.baselines.{module}", *arguments, ranks=RANKS, options=options, launcher=side.launcher
    )
    shared = {"OMP_NUM_THREADS": "1", "TORCHINDUCTOR_CACHE_DIR": str(CACHE / "inductor"), "HF_HUB_OFFLINE": "1"}
    environment = {**os.environ, **TORCHRUN_ENVIRONMENT, **shared, **side.environment}
    with (folder / "log").open("wb") as log:
        return subprocess.Popen(command, cwd=folder, stdout=log, stderr=log, env=environment)


def prepare(contest: str) -> None:
    """Download the model, or fill the compilation cache."""
    if contest == "trainer":
        require("transformers", "the contest `trainer`")
        from transformers import AutoModelForCausalLM, AutoTokenizer

        for kind in (AutoTokenizer, AutoModelForCausalLM):
            kind.from_pretrained("distilbert/distilgpt2")
        return
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as folder:
        if start(contest, SIDES["torchrun"], Path(folder), "--steps", "2").wait():
            raise RuntimeError(Path(folder, "log").read_text(errors="replace")[-2000:])


def measure(contest: str, side: Side, seed: int, after: int) -> dict[str, float]:
    """Run one job with one kill."""
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-", ignore_cleanup_errors=True) as name:
        folder = Path(name)
        try:
            found = kill_one(folder, start(contest, side, folder), random.Random(seed), after)
        except RuntimeError as error:
            raise RuntimeError(f"{(folder / 'log').read_text(errors='replace')[-2000:]}\n{error}") from None
        for line in (folder / "log").read_text(errors="replace").splitlines():
            if line.startswith(("[holdfast] recovered", "[holdfast] warm")):
                print(f"  {line}", file=sys.stderr)
    return found


def summary(contest: str, found: dict[str, list[dict[str, float]]]) -> dict[str, Any]:
    """The result line of a contest.

    Every system is credited with the same step, the fastest system's. Its own would favour warm standbys, whose
    preparation slows the steps before the kill when cores are scarce.
    """
    step_s = min(one["step_s"] for results in found.values() for one in results)
    lost = {name: spread([one["recovery_s"] - step_s for one in results]) for name, results in found.items()}
    base = lost.get("torchrun")
    ratios = {name: round(one["median"] / base["median"], 3) for name, one in lost.items() if base}
    return {"benchmark": "startup", "contest": contest, "lost_s": lost, "ratio": ratios, "rounds": found}


def main(argv: list[str] | None = None) -> int:
    """Run the rounds and print the ratios."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=CONTESTS, default=CONTESTS)
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=list(SIDES))
    parser.add_argument("--kill-after", type=int, default=KILL_AFTER, metavar="STEP", help="1 is an early kill")
    parser.add_argument("--prepared", action="store_true", help="the model and the compilation cache are in place")
    add_output_options(parser)
    arguments = parser.parse_args(argv)
    for contest in () if arguments.prepared else arguments.only:
        prepare(contest)
    report, rows = BenchmarkReport.from_options(arguments, "Recovery of scripts with a slow start"), []
    for contest in arguments.only:
        found: dict[str, list[dict[str, float]]] = {name: [] for name in arguments.sides}
        for number in range(arguments.rounds):
            for name, results in found.items():
                results.append(measure(contest, SIDES[name], number, arguments.kill_after))
                print(f"{contest}, round {number + 1}, {name}: {results[-1]}", file=sys.stderr, flush=True)
        report.line(line := summary(contest, found))
        lost, ratios = line["lost_s"], line["ratio"]
        for name, results in found.items():
            twice = max(one["steps_twice"] for one in results)
            cells = (format_spread(lost[name], " s"), ratios.get(name, ""), twice)
            rows.append([contest, SIDES[name].title, *map(str, cells)])
    columns = ["script", "system", "SIGKILL to the next new step, less one step", "ratio", "steps done twice, at most"]
    report.table(columns, rows, "The goal for the ratio with warm standbys is 0.1.")
    report.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
