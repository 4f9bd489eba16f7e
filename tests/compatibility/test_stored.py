"""Checkpoints and run folders that earlier releases wrote still open with the values that those jobs had.

Each folder in stored/ was written by the commit that it is named after, running stored/train.py with one injected kill.
Only the host name and absolute paths in the event records were replaced. Never regenerate them; add a folder instead.
"""

import csv
import json
import subprocess
import uuid
from pathlib import Path

import pytest

from holdfast.ckpt.tensors import load

from compatibility.surface import COMMAND, call, clean_environment

STORED = Path(__file__).parent / "stored"
each_release = pytest.mark.parametrize("release", [STORED / "b113258", STORED / "39506fa"], ids=lambda path: path.name)


def expected(release):
    return json.loads((release / "expected.json").read_text())


@each_release
@pytest.mark.parametrize("name", ["checkpoints", "archive"])
def test_a_stored_checkpoint_verifies_and_has_the_weights_of_its_job(release, name):
    code, output = call("ckpt", "verify", release / name, "--json")
    assert (code, json.loads(output)["proven"]) == (0, True)
    weights = {key: tensor.flatten().tolist() for key, tensor in load(release / name).items()}
    assert weights == expected(release)["weights"]["4"]


@each_release
@pytest.mark.job
def test_a_job_resumes_from_a_stored_checkpoint_as_the_old_release_continued(release, tmp_path):
    options = ["--nproc-per-node", "2", "--standbys", "0", "--job-id", f"stored-{uuid.uuid4().hex}"]
    options += ["--checkpoint-dir", "new", "--resume", release / "checkpoints" / "step-00000004"]
    argv = [*COMMAND, "run", *options, STORED / "train.py", "6"]
    subprocess.run(argv, cwd=tmp_path, env=clean_environment(), check=True, timeout=300)
    ranks = [json.loads((tmp_path / f"expected-{rank}.json").read_text()) for rank in (0, 1)]
    then = expected(release)
    # Another processor may round differently. Losing the moments or the scheduler changes the second digit.
    assert ranks[0]["losses"] == pytest.approx({step: then["losses"][step] for step in "56"}, rel=1e-5)
    for name, values in then["weights"]["6"].items():
        assert (ranks[0]["weights"] | ranks[1]["weights"])[name] == pytest.approx(values, abs=1e-6)


@each_release
def test_a_stored_run_folder_reports_its_recovery(release, tmp_path):
    code, output = call("report", release / "run", "--json")
    summary = json.loads(output)
    assert (code, summary["job"], summary["ranks"]) == (0, f"stored-{release.name}", 2)
    assert (summary["recoveries"], summary["checkpoints"], summary["exact"]) == (1, 1, True)
    events = map(json.loads, (release / "run" / "events.jsonl").read_text().splitlines())
    restore_ms = next(event["restore_ms"] for event in events if event["event"] == "recovery")
    assert summary["spans_s"]["restore"]["worst"] == pytest.approx(restore_ms / 1000)
    assert call("report", release / "run", "--out", tmp_path / "report.html")[0] == 0
    assert f"stored-{release.name}" in (tmp_path / "report.html").read_text(encoding="utf-8")


def test_stored_step_records_have_the_losses_of_their_job(tmp_path):
    release = STORED / "39506fa"  # the first that kept them
    assert call("export", release / "run", "--csv", tmp_path / "steps.csv")[0] == 0
    losses = {row["step"]: float(row["loss"]) for row in csv.DictReader((tmp_path / "steps.csv").read_text().split())}
    assert losses == {step: expected(release)["losses"][step] for step in "1234"}
