"""Real jobs: a recovery is verified when the final weights are equal, and stops the job when they would not be."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.launcher.cli import main

from support import jobs, right_jobs, warm

HELPERS = Path(__file__).resolve().parents[1] / "support"
KILLS = "rank=1,step=9,at=commit,kind=kill;rank=0,step=14,at=commit,kind=kill"


def run(folder, kind, *options, every="1"):
    """Return the final weights of both ranks, the recoveries and the output."""
    folder.mkdir()
    command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", "2", "--events", "events"]
    command += [*options, str(HELPERS / "scripts" / "hidden_state.py"), "--kind", kind, "--steps", "20", "--out", "out"]
    command += ["--every", every]
    process = warm.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=folder
    )
    try:
        output, _ = process.communicate(timeout=240)
    finally:
        process.terminate()
    assert process.returncode == 0, output
    events = map(json.loads, (folder / "events").read_text().splitlines())
    weights = [path.read_text() for path in sorted((folder / "out").iterdir())]
    return weights, [event for event in events if event["event"] == "recovery"], output


def report_of(folder):
    assert main(["report", str(folder / "events"), "--out", str(folder / "page.html")]) == 0
    return (folder / "page.html").read_text()


@pytest.mark.parametrize("kind", ["PowerSGD", pytest.param("local SGD", marks=pytest.mark.long)])
def test_state_with_a_standard_interface_comes_back_and_each_recovery_is_verified(tmp_path, kind):
    unbroken, _, _ = run(tmp_path / "unbroken", kind)
    broken, recoveries, output = run(tmp_path / "broken", kind, "--faults", KILLS)
    assert broken == unbroken, output
    assert (unbroken[0] != unbroken[1]) == (kind == "local SGD")
    assert [event["outcome"] for event in recoveries] == ["verified", "verified"], output
    assert "exact" not in output
    assert "2 verified" in report_of(tmp_path / "broken")


@pytest.mark.long
def test_a_generator_that_was_not_passed_comes_back_as_a_variable(tmp_path):
    unbroken, _, _ = run(tmp_path / "unbroken", "forgotten", every="5")
    broken, recoveries, output = run(tmp_path / "broken", "forgotten", "--faults", KILLS, every="5")
    assert broken == unbroken, output
    assert [event["outcome"] for event in recoveries] == ["verified", "verified"], output


def launch(folder, every, *arguments, options=()):
    options = ("--snapshot-every", every, "--checkpoint-dir", "saved", "--resume", "latest", *options)
    return jobs.job(folder, 2, HELPERS / "scripts" / "own_state.py", *arguments, options=options)


def assert_stopped(ended, *, checkpoint, step, part, option):
    assert ended.code == 1, ended.err
    (error,) = ended.errors
    assert f"from step {checkpoint}: step {step} differs from its first computation" in error
    assert f": {part}); likely cause" in error
    assert f"--allow-inexact {option}" in error
    assert max(path.name for path in (ended.folder / "saved").glob("step-*")) == f"step-{checkpoint:08}"


def test_data_that_starts_again_stops_each_launch_before_it_saves_until_the_user_allows_it(tmp_path):
    for _ in range(2):
        ended = launch(tmp_path, "auto", "protect", "data", options=("--mtbf", "999d"))
        assert_stopped(ended, checkpoint=21, step=22, part="model inputs", option="data")
        assert list(tmp_path.glob("saved-*")) == []
    assert launch(tmp_path, "auto", "protect", "data", options=("--allow-inexact", "data")).code == 0
    assert (tmp_path / "saved-30").exists()


@pytest.mark.parametrize(
    ("lost", "part"), [("loss", "gradients"), pytest.param("rates", "learning rates", marks=pytest.mark.long)]
)
def test_a_later_step_that_differs_stops_the_job_before_its_update_although_other_data_is_allowed(tmp_path, lost, part):
    ended = launch(tmp_path, "8", "protect", lost, options=("--allow-inexact", "data"))
    assert_stopped(ended, checkpoint=16, step=20, part=part, option="all")
    assert sorted(path.name for path in tmp_path.glob("saved-*")) == ["saved-17", "saved-18", "saved-19"]


def test_an_allowed_difference_is_reported(tmp_path):
    ended = launch(tmp_path, "8", "protect", "loss", options=("--allow-inexact", "all"))
    assert ended.code == 0, ended.err
    (recovery,) = (event for event in ended.events if event["event"] == "recovery")
    assert (recovery["outcome"], recovery["exact"], recovery["differs"]["step"]) == ("differs", False, 20), ended.err
    assert "done, NOT exact since step 20" in ended.err
    assert main(["report", str(tmp_path / "events.jsonl"), "--out", str(tmp_path / "page.html")]) == 0
    assert "optimizer state, weights; likely cause" in (tmp_path / "page.html").read_text()


def test_a_trainer_stops_at_a_repeated_step_with_another_loss(tmp_path):
    assert_stopped(launch(tmp_path, "8", "trainer", "loss"), checkpoint=16, step=20, part="loss", option="all")


NOISES = ("none", "unseeded", "augmentation", "order", "threads", "kernels", "clock")


@pytest.mark.parametrize(
    ("noise", "every", "kills"),
    [
        ("order", "1", 2),
        *(pytest.param(noise, every, 10, marks=pytest.mark.long) for noise in NOISES for every in ("1", "3", "auto")),
    ],
)
def test_noise_stops_no_job(tmp_path, noise, every, kills):
    right_jobs.assert_no_stop(tmp_path, noise, every=every, kills=kills, ranks=1 if every == "1" else 2)
