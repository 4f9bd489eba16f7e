"""Measure what `--snapshot-every auto` costs in a step without a snapshot, by the clock.

    holdfast bench step_cost commit                 about two minutes

This times run.commit() under DDP with 200 and with 2,000 parameters, in two jobs that take turns. `--only step` is a
short form of `holdfast bench step_cost`.

Goal: at most 0.3 ms with 2,000 parameters.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from typing import Any

from holdfast.benchmarks.harness.launch import HOLDFAST_RUN, job_command
from holdfast.benchmarks.harness.lockstep import Job
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.testing.report import spread
from holdfast.benchmarks.throughput.step_cost import Settings, measure

SCRIPT = "benchmarks.throughput.real_size_rank"
PROTECTED = (*HOLDFAST_RUN, "--standbys", "0", "--snapshot-every", "auto", "--mtbf", "999d")
WARM_STEPS = 136
"""The start-up checks and the trial of records have ended by then."""
BLOCK_STEPS = 16
"""The first commit of a block follows a pause, after which the reports that go by the clock are due."""


def started(parameters: int) -> Job:
    script = (SCRIPT, "commit", "--layers", parameters // 2)
    return Job(job_command(*script, ranks=2, launcher=(*PROTECTED, "--standalone")), 2)


def commits() -> dict[str, Any]:
    with started(200) as small, started(2000) as large:
        jobs = {"200": small, "2000": large}
        for steps in (WARM_STEPS, *[BLOCK_STEPS] * 3):
            for job in jobs.values():
                job.advance(steps)
        times = {name: [r["commit_ms"] for r in job.history if r["step"] > WARM_STEPS] for name, job in jobs.items()}
    return {"commit_ms": {name: spread(values, 2) for name, values in times.items()}}


@row(
    option("--only", nargs="+", choices=("commit", "step"), default=("commit",)),
    option("--rounds", type=int, choices=range(2, 10_000), metavar="N", default=70, help="of `step` (70)"),
    option("--width", type=int, default=192, help="of the model in `step`, which sets its time (192)"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    if "commit" in arguments.only:
        yield {"contest": "commit", **commits()}
    if "step" in arguments.only:
        yield {"contest": "step", **measure(Settings(width=arguments.width, rounds=arguments.rounds))}


if __name__ == "__main__":
    exec_row("commit")
