"""A loop of the user's own with DDP: from SIGKILL to the next new step, and what healthy steps cost.

    python benchmarks/recovery/protect.py [--rounds 5] [--preset small] [--markdown FILE] [--lm-resiliency FOLDER]

Each round runs the same script (ddp_loop.py) on two ranks under `holdfast run` with protect(), under torchrun with
checkpoints of torch's own (DCP) every 5 steps, and under torchrun with lm-resiliency's copies in memory every 10, its
default, if `pip install --no-deps --target FOLDER lm-resiliency==0.2.0` has put it there (beside torch, torch would
import it for the others too). Each time one seeded rank is killed at a seeded moment; taken are the time until a step
is done that had not been done before, and the steps that were done twice. torchrun is given what makes its restarts
work. Then the cost: one job takes a snapshot before one step of each pair. Prints one JSON line.

Goals: <= 1.0 s beyond the script's own start and the step that is redone (`beyond_s`); <= 1/5 of torchrun's; healthy
steps take <= 1 + 1.5 x (time to copy the state / step time) + 0.01 of others.
"""

from __future__ import annotations

import argparse
import json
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

from holdfast.benchmarks.baselines.ddp_loop import kept_before
from holdfast.benchmarks.harness.report import Report, add_markdown, shown
from holdfast.benchmarks.recovery.rank_failure import DEADLINE_S, await_line, lines, spread

HERE = Path(__file__).resolve().parent


RANKS, STEPS, KILL_AFTER, WARM = 2, 60, 17, 20
OURS = ["holdfast.launcher.cli", "run"]
TORCHRUN = ["torch.distributed.run", "--standalone", "--max-restarts", "3"]
CONTESTANTS = {
    "holdfast": ("`holdfast run`, `protect()`", OURS, ("--keeper", "protect")),
    "torchrun_dcp": ("torchrun, DCP every 5 steps", TORCHRUN, ("--keeper", "dcp", "--every", "5")),
}


def lm_resiliency(packages: Path) -> tuple[str, list[str], tuple[str, ...]]:
    """One more contestant, from the folder that it is installed in."""
    more = ("--keeper", "lm_resiliency", "--every", "10", "--packages", str(packages.resolve()))
    return "torchrun, lm-resiliency every 10 steps", TORCHRUN, more


def job(folder: Path, launcher: list[str], preset: str, *more: str, steps: int = STEPS) -> subprocess.Popen[bytes]:
    """One run of the script."""
    command = [sys.executable, "-m", *launcher, "--nproc-per-node", str(RANKS), str(HERE / "ddp_loop.py")]
    command += ["--dir", str(folder), "--preset", preset, "--steps", str(steps), *more]
    environment = {**os.environ, "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1", "OMP_NUM_THREADS": "1"}
    return subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=environment)


def kill_one(folder: Path, process: subprocess.Popen[bytes], chance: random.Random) -> dict[str, float]:
    """Seconds from SIGKILL until a new step is done; those that neither the script's start nor a step explains."""
    log = folder / "steps-0.jsonl"
    try:
        await_line(log, lambda line: line["step"] >= KILL_AFTER, process)
        time.sleep(chance.uniform(0.0, 0.3))
        victim, old = lines(folder / f"steps-{chance.randrange(RANKS)}.jsonl")[-1]["pid"], lines(log)[-1]["pid"]
        killed_ns = time.monotonic_ns()
        os.kill(victim, signal.SIGKILL)
        again = await_line(log, lambda line: line["pid"] != old, process)
        done = {line["step"]: line["ns"] for line in lines(log) if line["pid"] == old}
        before, step_s = max(done), statistics.median(b - a for a, b in pairwise(done.values())) / 1e9
        new = await_line(log, lambda line: line["pid"] != old and line["step"] > before, process)
    finally:
        process.terminate()
        process.wait()
    return {
        "recovery_s": round((new["ns"] - killed_ns) / 1e9, 3),
        "beyond_s": round((again["ns"] - killed_ns) / 1e9 - again["start_s"] - step_s, 3),
        "steps_twice": before - again["step"] + 1,
    }


def overhead(folder: Path, preset: str, pairs: int) -> dict[str, Any]:
    """A step beside a snapshot over its neighbour without: the median and its 95 % interval; and what a copy costs."""
    import torch

    steps = WARM + 2 * pairs
    process = job(folder, OURS, preset, "--pairs", steps=steps)
    try:
        output, _ = process.communicate(timeout=4 * DEADLINE_S)
    finally:
        process.terminate()
        process.wait()
    state = json.loads(output.splitlines()[-1])["state_bytes"]
    times = {b["step"]: (b["ns"] - a["ns"]) / 1e9 for a, b in pairwise(lines(folder / "steps-0.jsonl"))}
    on = kept_before(steps)
    both = [(times[at + 1 - on[at]], times[at + on[at]]) for at in range(WARM, steps, 2)]
    ratios = sorted(kept / bare for kept, bare in both)
    edge = max(0, int(pairs / 2 - 0.98 * pairs**0.5))  # order statistics that bound a median with 95 % confidence
    source, copies = torch.ones(state // 4), []
    target = torch.empty_like(source)
    for _ in range(12):
        began = time.perf_counter()
        target.copy_(source)
        copies.append(time.perf_counter() - began)
    step_s, copy_s = statistics.median(bare for _, bare in both), statistics.median(copies[2:])
    goal = 1 + 1.5 * copy_s / step_s + 0.01
    ratio = spread(ratios[edge : pairs - edge])
    return {"step_s": round(step_s, 4), "copy_s": round(copy_s, 4), "ratio": ratio, "goal": round(goal, 3)}


def main(argv: list[str] | None = None) -> int:
    """Run the rounds and print the ratios."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--preset", default="small")
    parser.add_argument("--pairs", type=int, default=200, help="of healthy steps")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--lm-resiliency", type=Path, metavar="FOLDER", help="where pip has put it (default: left out)")
    add_markdown(parser)
    arguments = parser.parse_args(argv)
    report = Report(arguments.markdown, "A loop of the user's own")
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
    folder = Path(tempfile.mkdtemp(prefix="holdfast-bench-"))
    try:
        cost = overhead(folder, arguments.preset, arguments.pairs)
    finally:
        shutil.rmtree(folder, ignore_errors=True)
    seconds = {name: [one["recovery_s"] for one in each] for name, each in found.items()}
    ours = statistics.median(seconds["holdfast"])
    line: dict[str, Any] = {
        "benchmark": "protect",
        "preset": arguments.preset,
        **{f"{name}_s": spread(each) for name, each in seconds.items()},
        "beyond_s": spread([one["beyond_s"] for one in found["holdfast"]]),
        "ratio": {name: round(ours / statistics.median(seconds[name]), 4) for name in seconds if name != "holdfast"},
        "steps_twice": {name: [one["steps_twice"] for one in each] for name, each in found.items()},
        "healthy_step": cost,
    }
    report.line(line)
    rows = [
        [title, shown(line[f"{name}_s"], " s"), f"{max(one['steps_twice'] for one in found[name]):g}"]
        for name, (title, _, _) in contestants.items()
    ]
    healthy = f"A healthy step with a snapshot of each: {shown(cost['ratio'])} of one without (goal {cost['goal']})."
    healthy += " Its range is the 95 % confidence interval of the median."
    report.table(["", "SIGKILL to the next new step", "steps done twice, at most"], rows, healthy)
    report.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
