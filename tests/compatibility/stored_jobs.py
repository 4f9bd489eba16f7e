"""Resumes the jobs in stored/."""

import json
import sys
import uuid
from pathlib import Path

import pytest

from compatibility.commands import clean_environment
from support import warm

STORED = Path(__file__).parent / "stored"
PROTECTED = STORED / "e2393a22-protect"


def expected(release):
    return json.loads((release / "expected.json").read_text())


def resume(checkpoint, folder, *arguments, ranks=2, exit_code=0):
    options = ["--nproc-per-node", str(ranks), "--job-id", f"stored-{uuid.uuid4().hex}", "--no-keep-global-batch"]
    argv = [sys.executable, "-m", "holdfast.launcher.cli", "run", *options, "--resume", checkpoint, *arguments]
    with warm.Popen(argv, cwd=folder, env=clean_environment()) as job:
        try:
            assert job.wait(300) == exit_code
        finally:
            job.kill()


def assert_continues(job, folder, *arguments):
    """Resume a stored job on one rank, which must run just the later steps, with the old release's weights."""
    (checkpoint,) = job.glob("step-*")
    resume(checkpoint, folder, *arguments, ranks=1)
    _, *later = expected(job)["weights"].items()
    assert expected(folder)["weights"] == {
        step: {name: pytest.approx(values, abs=1e-6) for name, values in weights.items()} for step, weights in later
    }
