"""Real jobs: a recovery is called verified when the final weights are equal, and NOT exact when they are not."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.launcher.cli import main

from support import jobs, warm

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


@pytest.mark.parametrize("every", [pytest.param("1", marks=pytest.mark.long), "5"])
def test_a_generator_that_is_not_protected_is_found_by_recomputing(tmp_path, every):
    _, (first, _), output = run(tmp_path / "broken", "forgotten", "--faults", KILLS, every=every)
    step = first["resume_step"] + 1
    assert (first["outcome"], first["exact"], first["differs"]["step"]) == ("differs", False, step), output
    assert f"done, NOT exact since step {step}" in output
    page = report_of(tmp_path / "broken")
    assert f"NOT exact since step {step}" in page
    assert f"step {step}, rank {first['differs']['rank']}: optimizer state, weights; likely cause" in page


def recover_with_own_state(folder, every, *arguments):
    """Return the recovery and the output."""
    options = ("--snapshot-every", every, "--mtbf", "999d")
    ended = jobs.job(folder, 2, HELPERS / "scripts" / "own_state.py", *arguments, options=options)
    assert ended.code == 0, ended.err
    (recovery,) = (event for event in ended.events if event["event"] == "recovery")
    return recovery, ended.err


def test_data_that_starts_again_is_found_in_the_interrupted_step(tmp_path):
    recovery, output = recover_with_own_state(tmp_path, "auto", "protect", "schedule")
    assert (recovery["resume_step"], recovery["differs"]["parts"]) == (21, ["model inputs"]), output
    assert "done, NOT exact since step 22" in output


def test_other_indices_name_the_sampler_although_nothing_else_differs(tmp_path):
    ended = jobs.job(tmp_path, 1, HELPERS / "scripts" / "unseeded_order.py", options=("--faults", "rank=0,step=25"))
    assert ended.code == 0, ended.err
    (recovery,) = (event for event in ended.events if event["event"] == "recovery")
    assert recovery["differs"]["parts"] == ["indices from ByProcess"], ended.err
    assert "likely cause: ByProcess returned other indices" in ended.err


def test_a_trainer_reports_a_repeated_step_with_another_loss(tmp_path):
    recovery, output = recover_with_own_state(tmp_path, "8", "trainer")
    assert (recovery["resume_step"], recovery["outcome"]) == (16, "differs"), output
    assert (recovery["differs"]["step"], recovery["differs"]["parts"]) == (18, ["loss"])
    assert "done, NOT exact since step 18" in output


@pytest.mark.parametrize(
    ("every", "outcome"), [("auto", "restored"), pytest.param("8", "verified", marks=pytest.mark.long)]
)
def test_state_that_the_script_restores_itself_is_cleared_by_the_comparison(tmp_path, every, outcome):
    recovery, output = recover_with_own_state(tmp_path, every, "protect", "data", "schedule")
    assert "not included in any snapshot: StepLR\n" in output
    assert output.count("the position of the iterator batches") == 1
    assert recovery["outcome"] == outcome, output
    assert "NOT exact" not in output


def test_equal_steps_do_not_clear_an_average_or_a_schedule_that_has_no_effect_yet(tmp_path):
    recovery, output = recover_with_own_state(tmp_path, "8", "protect", "data", "average")
    assert (recovery["outcome"], recovery["verified_steps"]) == ("differs", [17, 18, 19, 20]), output
    assert recovery["inexact"]["0"]["how"] == "not included in any snapshot: StepLR; the module average (AveragedModel)"
    assert "done, NOT exact since step 17" in output
