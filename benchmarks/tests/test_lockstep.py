"""The jobs whose steps a benchmark releases. Nothing is timed here."""

import sys

import pytest

from holdfast.benchmarks.harness.lockstep import Job

RANK = """
import os, sys
from holdfast.benchmarks.harness.lockstep import Gate
os.environ["RANK"] = "0"
gate, done = Gate(), 0
while gate.wait(done, done / 2):
    done += 1
    if done == 4:
        sys.exit("out of luck")
"""


def test_a_job_runs_only_the_steps_it_is_given_and_its_end_is_an_error() -> None:
    with Job([sys.executable, "-c", RANK], ranks=1) as job:
        assert len(job.advance(1)) == 1
        assert len(job.advance(2)) == 2
        assert [(report["step"], report["loss"]) for report in job.reports()] == [(3, 1.5)]
        with pytest.raises(RuntimeError, match="out of luck"):
            job.advance(1)
