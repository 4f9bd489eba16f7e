"""The harness and the tables of `holdfast bench real_size`. Nothing is timed here."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from holdfast.benchmarks import compare
from holdfast.benchmarks.__main__ import main as run_row
from holdfast.benchmarks.harness.lockstep import Job
from holdfast.benchmarks.testing.report import lines, spread
from holdfast.benchmarks.throughput import real_size

MB = 1 << 20
RANK = f"""
import mmap, os, sys
from holdfast.benchmarks.harness.lockstep import Gate
os.environ["RANK"] = "0"
shared = mmap.mmap(-1, {64 * MB})
for _ in range(64):
    shared.write(b"1" * {MB})
gate, done = Gate(), 0
while gate.wait(done, done / 2):
    done += 1
    if done == 2:
        temporary = b"1" * {128 * MB}
    if done == 3:
        del temporary
    if done == 4:
        sys.exit("out of luck")
"""


def figures(step_s: float, peak_gb: float, *losses: float) -> dict[str, Any]:
    return {"step_s": spread([step_s]), "step_ratio": spread([step_s / 2]), "peak_gb": peak_gb, "losses": losses}


def test_a_job_runs_only_the_steps_it_is_given_and_its_peak_counts_shared_and_freed_memory() -> None:
    with Job([sys.executable, "-c", RANK], ranks=1) as job:
        assert len(job.advance(1)) == 1
        before = job.peak_bytes()
        job.advance(1)
        job.advance(1)
        assert job.losses() == [0.5, 1.0, 1.5]
        assert 64 * MB < before < 128 * MB < job.peak_bytes() - 64 * MB
        with pytest.raises(RuntimeError, match="out of luck"):
            job.advance(1)


def test_a_side_that_trains_another_model_gets_no_figures() -> None:
    found = {"peer": figures(2, 4, 3.0, 2.0), "same": figures(1, 5, 3.0, 2.00001), "other": figures(1, 4, 3.0, 2.1)}
    assert real_size.rows("title", real_size.with_equal_losses(found)) == [
        ["title", "peer", "2.00", "", "4.0", ""],
        ["", "same", "1.00", "0.50", "5.0", "1.25"],
        ["", "other", "rejected: its losses are (3.0, 2.1), the baseline's (3.0, 2.0)", "", "", ""],
    ]


def test_growth_is_relative_to_the_growth_of_the_state() -> None:
    sizes = [{**figures(1, 2), "state_gb": 1, "recovery_s": 1}, {**figures(2, 3), "state_gb": 2, "recovery_s": 4}]
    assert [row[-1] for row in real_size.growth_rows({"side": sizes})] == ["", "1.00, 2.00, 0.75"]


def test_publishing_one_contest_keeps_the_rows_of_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for folder in ("benchmarks/results", "tests", "docs"):
        (tmp_path / folder).mkdir(parents=True)
    page = tmp_path / "benchmarks" / "results" / "README.md"
    page.write_text("before\n<!-- bench real_size -->\n<!-- /bench real_size -->\nafter")
    monkeypatch.chdir(tmp_path)
    for name, side in (("replicas_2", "stale"), ("replicas_32", "other"), ("replicas_2", "fresh")):
        monkeypatch.setattr(sys, "argv", ["real_size.py", "--only", name, "--publish"])
        monkeypatch.setattr(real_size, "against", lambda *_, side=side: {side: figures(1, 1)})
        assert run_row("real_size", *sys.argv[1:]) == 0
    assert [word in page.read_text() for word in ("before", "stale", "other", "fresh", "after")] == [1, 0, 1, 1, 1]


def test_compare_runs_only_the_real_size_contests_that_are_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setattr(real_size, "against", lambda *_: {"side": "not run: no memory"})
    monkeypatch.setattr(compare, "run", pytest.fail)
    assert run_row("compare", "--only", "replicas_2") == 1
    assert [line["contest"] for line in lines(tmp_path / "holdfast-runs/real_size.jsonl")[1:]] == ["replicas_2"]
