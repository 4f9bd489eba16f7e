"""Measure what `--snapshot-every auto` costs in a step without a snapshot, by the clock.

    holdfast bench commit                 about two minutes

This times run.commit() under DDP with 200 and with 2,000 parameters, in two jobs that take turns. `--only step` is a
short form of `holdfast bench step_cost`.

Goal: at most 0.3 ms with 2,000 parameters.
"""

from __future__ import annotations

import argparse
import contextlib
import sys
from typing import Any

from holdfast.benchmarks.harness.launch import HOLDFAST_RUN, job_command
from holdfast.benchmarks.harness.lockstep import Job
from holdfast.benchmarks.testing.report import BenchmarkReport, add_output_options, spread
from holdfast.benchmarks.throughput.step_cost import Settings, measure

SCRIPT = "benchmarks.throughput.commit_rank"
PROTECTED = (*HOLDFAST_RUN, "--standbys", "0", "--snapshot-every", "auto", "--mtbf", "999d")
WARM_STEPS = 136
"""The start-up checks and the trial of records have ended by then."""
BLOCK_STEPS = 16
"""The first commit of a block follows a pause, after which the reports that go by the clock are due."""


def started(launcher: tuple[str, ...], *arguments: object) -> contextlib.closing[Job]:
    return contextlib.closing(Job(job_command(SCRIPT, *arguments, ranks=2, launcher=(*launcher, "--standalone")), 2))


def commits() -> dict[str, Any]:
    with started(PROTECTED, 200) as small, started(PROTECTED, 2000) as large:
        jobs = {"200": small, "2000": large}
        for steps in (WARM_STEPS, *[BLOCK_STEPS] * 3):
            for job in jobs.values():
                job.advance(steps)
        times = {name: [r["commit_ms"] for r in job.history if r["step"] > WARM_STEPS] for name, job in jobs.items()}
    return {"commit_ms": {name: spread(values, 2) for name, values in times.items()}}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", nargs="+", choices=("commit", "step"), default=("commit",))
    parser.add_argument("--rounds", type=int, choices=range(2, 10_000), metavar="N", default=70, help="of `step` (70)")
    parser.add_argument("--width", type=int, default=192, help="of the model in `step`, which sets its time (192)")
    add_output_options(parser)
    arguments = parser.parse_args()
    report = BenchmarkReport.from_options(arguments, "A step without a snapshot")
    for contest in arguments.only:
        found = commits() if contest == "commit" else measure(Settings(width=arguments.width, rounds=arguments.rounds))
        report.line({"benchmark": "commit", "contest": contest, **found})
    report.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
