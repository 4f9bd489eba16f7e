"""`holdfast bench script` and `holdfast chaos --reference` on a right job, and on jobs with a planted mistake."""

import json
import sys

import pytest

from holdfast.launcher import cli

from support import jobs, manual, warm
from support.scripts import planted

HOLDFAST = (sys.executable, "-m", "holdfast.launcher.cli")
LONG = pytest.mark.long


def words_of(options, job):
    return ["bench", "script", "--json", "result.json", "--out", "out", *options.split(), "--", *job]


def with_result(ended):
    assert ended.code in (0, 1), ended.err
    return ended, json.loads((ended.folder / "result.json").read_text())


def bench(folder, options, *job):
    return with_result(jobs.execute(folder, [*HOLDFAST, *words_of(options, job)], deadline_s=4 * jobs.DEADLINE_S))


@pytest.fixture
def warm_bench(tmp_path, monkeypatch, capsys):
    """Run the command in this process, and its jobs as forks of a warm process."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setattr("holdfast.launcher.trial.runner.Popen", warm.Popen)

    def run(options, *job):
        code = cli.main(words_of(options, job))
        return with_result(jobs.Ended(code, *capsys.readouterr(), [], tmp_path))

    return run


@pytest.mark.slow("runs three jobs")
@pytest.mark.parametrize(
    "mistake", [mistake if mistake == "no loss" else pytest.param(mistake, marks=LONG) for mistake in planted.MISTAKES]
)
def test_a_mistake_fails_the_benchmark(warm_bench, tmp_path, mistake):
    (tmp_path / "own.pt").write_text("the real job's")
    ended, result = warm_bench("--steps 20", "--experiment", "real", planted.__file__, mistake, "0")
    assert not (tmp_path / "real").exists()
    assert (ended.code, result["passed"], result["steps"]) == (1, False, 20), ended.out
    assert "FAILED: exact, kill: " in ended.out
    assert result["has_baseline_bits"] == {"exact": mistake != "loader"}
    assert (tmp_path / "own.pt").read_text() == "the real job's"
    assert "What failures cost" in (tmp_path / "out" / "bench.html").read_text()
    assert not list((tmp_path / "out").glob("*/checkpoints"))


@LONG
@pytest.mark.parametrize("mistake", ["none", *planted.MISTAKES])
def test_chaos_fails_exactly_the_jobs_with_a_mistake(tmp_path, mistake):
    job = ["--", *HOLDFAST, "run", "--experiment", "real", planted.__file__, mistake, "0.2"]
    assert jobs.execute(tmp_path, [*HOLDFAST, "chaos", "--count", "0", "--json", "clean.json", *job]).code == 0
    options = ["--every", "2s", "--count", "1", "--reference", "clean.json", "--json", "killed.json"]
    ended = jobs.execute(tmp_path, [*HOLDFAST, "chaos", *options, *job])
    report = json.loads((tmp_path / "killed.json").read_text())
    assert [fault["fired"] for fault in report["faults"]] == [True]
    assert not (tmp_path / "real").exists()
    assert (ended.code, report["exit_code"]) == (0 if mistake == "none" else 3, 0), ended.err
    if mistake == "none":
        assert (report["steps_compared"], report["tensors_compared"]) == (30, 3)


@LONG
def test_a_reference_with_nothing_to_compare_fails_chaos(tmp_path):
    (tmp_path / "empty.json").write_text(json.dumps({"history": {"losses": {}, "ledgers": []}}))
    job = ["--", *HOLDFAST, "run", planted.__file__, "none", "0.05"]
    ended = jobs.execute(tmp_path, [*HOLDFAST, "chaos", "--count", "0", "--reference", "empty.json", *job])
    assert ended.code == 3
    assert "nothing could be compared" in ended.err


@LONG
def test_a_right_job_keeps_its_bits_through_every_kind_of_fault(tmp_path):
    ended, result = bench(tmp_path, "--steps 20 --kinds all", planted.__file__, "none", "0")
    assert ended.code == 0, ended.out
    assert all(failure["is_identical"] and failure["lost_s"] > 0 for failure in result["failures"])


@LONG
def test_a_lost_stage_is_priced_under_each_mode(tmp_path):
    (tmp_path / "pipeline.py").write_text(manual.scripts(manual.QUICKSTART)["pipeline.py"])
    options = "--steps 30 --recovery exact,neighbours --kinds lose --rank 1"
    ended, result = bench(tmp_path, options, "--nproc-per-node", "4", "pipeline.py")
    assert ended.code == 0, ended.out
    exact, rebuilt = result["failures"]
    assert exact["is_identical"]
    assert (rebuilt["is_identical"], rebuilt["repeated_steps"]) == (False, 0)
    assert rebuilt["loss_rise"] > 0
