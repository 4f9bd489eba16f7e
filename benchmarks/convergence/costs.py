"""Measure what a step and a recovery cost in each mode, by the clock, in real jobs of six ranks that take turns.

The ranks share this machine's cores and communicate over loopback, so the machine must otherwise be idle.
"""

import json
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from holdfast.benchmarks.convergence.campaign import fingerprint
from holdfast.benchmarks.convergence.settings import STAGES, Settings
from holdfast.benchmarks.harness.launch import job_command
from holdfast.benchmarks.harness.lockstep import Job
from holdfast.benchmarks.harness.timing import alternating_turns
from holdfast.benchmarks.testing.report import spread

CHECKPOINT_EVERY: Final = 100
SIDES: Final[Mapping[str, tuple[object, ...]]] = {
    "neighbours": ("--recovery", "neighbours"),
    "neighbours+": ("--recovery", "neighbours+"),
    "stale": ("--recovery", "stale", "--stale-every", 50),
    "exact": ("--recovery", "exact", "--snapshot-every", 1),
    "checkpoints": ("--recovery", "neighbours", "--checkpoint-dir", "saved", "--checkpoint-every", CHECKPOINT_EVERY),
}
"""The first side stores nothing, so it is the baseline. The last returns to a checkpoint if it loses its last stage."""
WARM_UP: Final = 5
TURNS: Final = 5
"""Together, the turns of a side last as long as the interval of the checkpoints."""
KILLS: Final = 3


def measure(settings: Settings) -> list[dict[str, Any]]:
    """Return one result line per side. Raises RuntimeError if a job fails."""
    steps = CHECKPOINT_EVERY // TURNS
    sizes = asdict(settings) | {"text": str(Path(settings.text).resolve()), "iterations": 2 * CHECKPOINT_EVERY}
    script = ("benchmarks.convergence.job", "--settings", json.dumps(sizes), "--rebuild", "best", "--turns")
    recoveries: dict[str, list[float]] = {side: [] for side in SIDES}
    with ExitStack() as stack:
        jobs = {
            side: stack.enter_context(Job(job_command(*script, ranks=STAGES, options=options), STAGES))
            for side, options in SIDES.items()
        }
        for job in jobs.values():
            job.advance(WARM_UP)
        turns = alternating_turns(jobs, TURNS, lambda side: fmean(jobs[side].advance(steps)))
        step_s = {side: fmean(seconds) for side, seconds in turns.items()}
        for _ in range(KILLS):
            for side, job in jobs.items():
                recoveries[side].append(_recover(job, step_s[side], rolls_back=side == "checkpoints"))
    return [
        {
            "fingerprint": fingerprint(settings),
            "kind": "costs",
            "side": side,
            "step_s": round(step_s[side], 4),
            "step_ratio": round(step_s[side] / step_s["neighbours"], 3),
            "turn_ratios": spread(ours / base for ours, base in zip(turns[side], turns["neighbours"], strict=True)),
            "recovery_steps": spread((seconds / step_s["neighbours"] for seconds in recoveries[side]), 1),
        }
        for side in SIDES
    ]


def _recover(job: Job, step_s: float, *, rolls_back: bool) -> float:
    """Kill a rank. Returns the seconds until the next new step is complete, without those of the computed steps."""
    killed_s = job.kill(STAGES - 1 if rolls_back else 2)
    ended_s: float = max(report["time_s"] for report in job.reports())
    job.rest()
    return ended_s - killed_s - step_s * (job.step - CHECKPOINT_EVERY if rolls_back else 1)


def main(path: Path, settings: Settings) -> None:
    """Measure the costs, and replace the file's lines with them."""
    text = "".join(json.dumps(line) + "\n" for line in measure(settings))
    path.write_text(text)
    print(text, end="", flush=True)
