"""Checkpoints and run folders that earlier releases wrote still open with the values that those jobs had.

Each folder in stored/ was written by the commit that it is named after, running stored/train.py with one injected kill.
a6affdf6-loop comes from stored/loop.py instead, 526d1601-divided from stored/divided.py, e2393a22-towers from
stored/towers.py, and e2393a22-protect from stored/frameworks.py, stored/preempted.py and stored/stream.py.
tests/interop/test_stream_anchors.py resumes the last. e9cb65c7-protect comes from stored/frameworks.py and
stored/attributes.py, and e9cb65c7-experts from stored/experts.py. `soup` is a greedy soup of two equal checkpoints.
`bucket` holds the objects that it wrote to S3. 19e7d9b2-protect comes from stored/frameworks.py, and 19e7d9b2-stages
from stored/stages.py. 1f8f99f6-experiment comes from stored/experiment.py, and its page lacks plotly.js.
6bae4c50-experiment comes from stored/steered.py, whose text is part of its identity, and has no page. Only the host
name and absolute paths in the event records were replaced. Never regenerate them; add a folder instead.
"""

import csv
import json
import shutil

import pytest

from holdfast.ckpt.tensors import load

from compatibility.commands import call
from compatibility.stored_jobs import PROTECTED, STORED, assert_continues, expected, resume
from support import warm
from support.object_store import copy_folder, s3  # noqa: F401

COMMITS = ("b113258", "39506fa", "a6affdf6", "526d1601", "e2393a22", "e9cb65c7", "19e7d9b2", "6bae4c50")
IN_OTHER_JOBS = ("526d1601", "e2393a22", "e9cb65c7")
"""Other tests in CI resume checkpoints of these releases."""
RELEASES = [STORED / name for name in COMMITS]
DIVIDED = [STORED / "526d1601-divided" / kind for kind in ("zero3", "slices", "parts")]
CHECKPOINTS = [
    path for release in RELEASES for path in sorted(release.iterdir()) if path.is_dir() and path.name != "run"
] + [job / "step-00000004" for job in DIVIDED]
CHECKPOINTS += sorted(STORED.glob("*-protect/*/step-*"))
EXPERTS = STORED / "e9cb65c7-experts"
STAGES = STORED / "19e7d9b2-stages"
ROLLED_BACK = STORED / "6bae4c50-experiment"
CHECKPOINTS += [EXPERTS / "step-00000004", STAGES / "step-00000004"]
each_release = pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)


def assert_intact(checkpoint, release):
    code, output = call("ckpt", "verify", checkpoint, "--json")
    assert (code, json.loads(output)["proven"]) == (0, True)
    weights = {key: tensor.flatten().tolist() for key, tensor in load(checkpoint).items()}
    by_step = expected(release)["weights"]
    assert weights == by_step[min(by_step, key=int)]


@pytest.mark.parametrize("checkpoint", CHECKPOINTS, ids=lambda path: f"{path.parent.name}-{path.name}")
def test_a_stored_checkpoint_verifies_and_has_the_weights_of_its_job(checkpoint):
    assert_intact(checkpoint, checkpoint.parent)


def test_a_stored_checkpoint_in_object_storage_verifies_and_has_the_weights_of_its_job(s3):  # noqa: F811
    release = STORED / "a6affdf6"
    assert_intact(str(copy_folder(release / "bucket", s3.root / "job")), release)


@pytest.mark.job
@pytest.mark.parametrize(
    "commit", [pytest.param(name, marks=pytest.mark.long) if name in IN_OTHER_JOBS else name for name in COMMITS]
)
def test_a_job_resumes_from_a_stored_checkpoint_as_the_old_release_continued(commit, tmp_path):
    release = STORED / commit
    resume(release / "checkpoints" / "step-00000004", tmp_path, "--checkpoint-dir", "new", STORED / "train.py", "6")
    ranks = [json.loads((tmp_path / f"expected-{rank}.json").read_text()) for rank in (0, 1)]
    then = expected(release)
    # Another processor may round differently. Losing the moments or the scheduler changes the second digit.
    assert ranks[0]["losses"] == pytest.approx({step: then["losses"][step] for step in "56"}, rel=1e-5)
    for name, values in then["weights"]["6"].items():
        assert (ranks[0]["weights"] | ranks[1]["weights"])[name] == pytest.approx(values, abs=1e-6)


@pytest.mark.job
@pytest.mark.parametrize("job", DIVIDED, ids=lambda path: path.name)
def test_ranks_that_divide_a_model_resume_from_a_stored_checkpoint_as_the_old_release_continued(job, tmp_path):
    resume(job / "step-00000004", tmp_path, "--log-dir", "run", STORED / "divided.py", job.name, "6")
    events = map(json.loads, (tmp_path / "run" / "events.jsonl").read_text().splitlines())
    assert [event["resume_step"] for event in events if event["event"] == "formed"] == [4]
    first, second = (json.loads((tmp_path / f"weights-{rank}.json").read_text()) for rank in (0, 1))
    then = expected(job)["weights"]["6"]
    assert first | second == {name: pytest.approx(values, abs=1e-6) for name, values in then.items()}


@pytest.mark.job
def test_a_model_resumes_although_the_old_release_kept_its_unused_blocks_in_another_layer(tmp_path):
    job = STORED / "e2393a22-towers"
    resume(job / "step-00000004", tmp_path, "--log-dir", "run", STORED / "towers.py", "6")
    events = map(json.loads, (tmp_path / "run" / "events.jsonl").read_text().splitlines())
    assert [event["resume_step"] for event in events if event["event"] == "formed"] == [4]
    weights = json.loads((tmp_path / "weights.json").read_text())
    assert weights == {name: pytest.approx(values, abs=1e-6) for name, values in expected(job).items()}


@pytest.mark.job
@pytest.mark.parametrize("ranks", [2, pytest.param(3, marks=pytest.mark.long)])
def test_a_protected_loop_resumes_from_a_stored_checkpoint_at_the_same_sample(ranks, tmp_path):
    """The old release had two ranks, and went on to read the rest of the second epoch in steps 9 to 11."""
    release = STORED / "a6affdf6-loop"
    resume(release / "step-00000009", tmp_path, STORED / "loop.py", str(9 + 6 // ranks), ranks=ranks)

    def in_order(folder, count):
        each = [json.loads((folder / f"samples-{rank}.json").read_text()) for rank in range(count)]
        steps = [step for step in each[0] if int(step) >= 9]
        return [one[step][at] for step in steps for at in range(4) for one in each]

    assert in_order(tmp_path, ranks) == in_order(release, 2) != []


@pytest.mark.job
@pytest.mark.slow("the job imports the framework")
@pytest.mark.parametrize("framework", ["transformers", "lightning"])
@pytest.mark.parametrize("release", ["e2393a22", "e9cb65c7", "19e7d9b2"])
def test_a_framework_resumes_with_the_attributes_and_flags_that_the_old_release_stored(
    release, framework, tmp_path, monkeypatch
):
    monkeypatch.setenv(warm.MODULES, warm.TRANSFORMERS if framework == "transformers" else warm.LIGHTNING)
    job = STORED / f"{release}-protect" / framework
    assert_continues(job, tmp_path, "--protect", STORED / "frameworks.py", framework)


@pytest.mark.job
@pytest.mark.slow("the stored claim is from another machine, so the job waits until it is stale")
def test_a_job_continues_in_a_folder_with_a_claim_a_drill_and_the_attributes_of_a_dataset(tmp_path):
    job = shutil.copytree(STORED / "e9cb65c7-protect" / "attributes", tmp_path / "saved")
    assert_continues(job, tmp_path, "--checkpoint-dir", job, "--resume", "latest", STORED / "attributes.py")


@pytest.mark.job
def test_a_scripts_two_stages_resume_as_one_with_their_experiment_record_and_skipped_steps(tmp_path):
    """The checkpoint has the skip of step 2, and the request to skip step 6."""
    job = shutil.copytree(STAGES, tmp_path / "saved")
    options = ("--checkpoint-dir", job, "--resume", "latest", "--skip-bad-steps", "1")
    assert_continues(job, tmp_path, *options, STORED / "stages.py")


@pytest.mark.job
@pytest.mark.slow("the job imports transformers")
def test_the_expert_slices_of_two_ranks_resume_on_one_as_the_old_release_continued(tmp_path, monkeypatch):
    monkeypatch.setenv(warm.MODULES, warm.TRANSFORMERS)
    assert_continues(EXPERTS, tmp_path, STORED / "experts.py")


@pytest.mark.job
@pytest.mark.slow("the job imports the framework")
def test_a_trainer_that_was_preempted_under_the_old_release_continues(tmp_path, monkeypatch):
    """That release has stored the decision to stop. The expected weights are those of a run under plain Python."""
    monkeypatch.setenv(warm.MODULES, warm.TRANSFORMERS)
    assert_continues(PROTECTED / "preempted", tmp_path, "--protect", STORED / "preempted.py")


@pytest.mark.job
def test_a_stored_experiment_continues_in_another_place_and_keeps_its_model_folders(tmp_path):
    stored = STORED / "1f8f99f6-experiment"
    shutil.copytree(stored, tmp_path, dirs_exist_ok=True)
    resume("latest", tmp_path, "--experiment", "run", "--export-dir", "models", STORED / "experiment.py", "8", ranks=1)
    then = expected(stored)["weights"]
    assert expected(tmp_path)["weights"] == {
        step: {name: pytest.approx(values, abs=1e-6) for name, values in then[step].items()} for step in "678"
    }
    for step in (1, 4, 5, 8):
        weights = load(tmp_path / "models" / f"step-{step:08}")
        assert weights["bias"].tolist() == pytest.approx(then[str(step)]["bias"], abs=1e-6)
    code, output = call("report", tmp_path / "run", "--json")
    assert (code, json.loads(output)["checkpoints"]) == (0, 4)


@pytest.mark.job
def test_a_rolled_back_experiment_continues_with_its_scripts_variables_and_skipped_step(tmp_path):
    """The old release has trained six steps, and rolled back to step 4 with --skip-steps 6:6."""
    shutil.copytree(ROLLED_BACK / "run", tmp_path / "run")
    resume("latest", tmp_path, "--experiment", "run", STORED / "steered.py", "--steps", "8", ranks=1)
    then = expected(ROLLED_BACK)
    weights = [json.loads(line) for line in (tmp_path / "weights.jsonl").read_text().splitlines()]
    assert weights == [[step, pytest.approx(then["weights"][str(step)], abs=1e-6)] for step in (5, 6, 7, 8)]
    variables = json.loads((tmp_path / "variables.json").read_text())
    assert variables == {name: pytest.approx(value, abs=1e-6) for name, value in then["variables"].items()}
    code, output = call("report", tmp_path / "run", "--json")
    assert code == 0
    assert [entry["step"] for entry in json.loads(output)["story"] if entry["kind"] == "rollback"] == [4]


@pytest.mark.job
def test_a_stored_rollback_is_undone_and_the_finished_experiment_refuses_only_what_has_changed(tmp_path, capfd):
    run = shutil.copytree(ROLLED_BACK / "run", tmp_path / "run")
    assert call("ckpt", "rollback", run, "--undo")[0] == 0
    assert call("ckpt", "verify", run / "step-00000006")[0] == 0
    script = (STORED / "steered.py", "--steps", "6", "--pause", "0.5", "--decay", "0.1")
    resume("latest", tmp_path, "--experiment", "run", *script, ranks=1, exit_code=2)
    assert "holds a finished training that differs from this one in --decay. " in capfd.readouterr().err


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


@pytest.mark.parametrize("release", RELEASES[1:], ids=lambda path: path.name)  # the first release kept none
def test_stored_step_records_have_the_losses_of_their_job(release, tmp_path):
    assert call("export", release / "run", "--csv", tmp_path / "steps.csv")[0] == 0
    losses = {row["step"]: float(row["loss"]) for row in csv.DictReader((tmp_path / "steps.csv").read_text().split())}
    assert losses == {step: expected(release)["losses"][step] for step in "1234"}
