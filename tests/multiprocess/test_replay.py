"""`holdfast replay` on real jobs: one process reproduces the recorded bits, and finds non-finite tensors."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.launcher import cli

from support import warm
from support.jobs import DEADLINE_S, Ended, execute, job

SCRIPT = Path(__file__).resolve().parents[1] / "support" / "scripts" / "replayed.py"
GRID = json.dumps({"stages": 2, "replicas": 2, "split": [3, 5], "zero": 1, "accumulate": 2, "loss_scale": "dynamic"})
IN_ORDER = json.dumps({"shuffle": False})
SAVING = ("--checkpoint-dir", "ckpt", "--checkpoint-every", "2", "--checkpoint-keep", "3")
SAME = "the loss and the gradient norm are bit-identical to the record in"


def replay(run: Path, step: int, *arguments: str) -> Ended:
    command = [sys.executable, "-m", "holdfast.launcher.cli", "replay", str(run), "--step", str(step), *arguments]
    return execute(run.parent / "elsewhere", command)


def files(folder: Path) -> dict[Path, int]:
    return {path: path.stat().st_mtime_ns for path in (folder, *folder.rglob("*"))}


def assert_reproduces(run: Ended, step: int, *arguments: str) -> Ended:
    """The replay prints the values that the job's script printed, and changes none of the job's files."""
    before, replayed = files(run.folder), replay(run.folder, step, *arguments)
    assert replayed.code == 0, replayed.out + replayed.err
    loss, norm = map(re.escape, re.findall(rf"script: {step} (\S+) (\S+)", run.out)[-1])
    assert re.search(rf"loss +{loss} +recorded {loss}\n +gradient norm +{norm} +recorded {norm}\n", replayed.out)
    assert re.search(rf"{SAME} (\d+) of \1 steps\n", replayed.out), replayed.out
    assert files(run.folder) == before
    return replayed


@pytest.fixture(scope="module")
def grid(tmp_path_factory: pytest.TempPathFactory) -> Ended:
    faults = ["rank=0,step=6,at=backward:0,kind=kill"]
    folder = tmp_path_factory.mktemp("grid") / "run"
    ended = job(folder, 4, SCRIPT, GRID, faults=faults, options=SAVING, env={"AWAIT_SAVED": str(folder / "ckpt")})
    assert ended.code == 0, ended.err
    assert ended.started()[0] == 2, ended.err
    return ended


@pytest.fixture
def copy(grid: Ended, tmp_path: Path) -> Path:
    return Path(shutil.copytree(grid.folder, tmp_path / "run", symlinks=True))


@pytest.mark.slow("the first test also starts the job of four ranks that the others share")
def test_the_step_of_a_kill_in_a_two_by_two_job_is_reproduced_from_a_checkpoint(grid: Ended) -> None:
    newest = max(step for path in (grid.folder / "ckpt").glob("step-*") if (step := int(path.name[5:])) < 8)
    replayed = assert_reproduces(grid, 8)
    assert f"step {newest + 1} starts from the checkpoint" in replayed.out
    assert "no non-finite tensor" in replayed.out
    assert "8 of 8 steps" in assert_reproduces(grid, 8, "--checkpoint", "none").out
    assert_reproduces(grid, 6)


@pytest.mark.long
def test_a_changed_script_is_named_as_a_cause_of_a_difference(grid: Ended, tmp_path: Path) -> None:
    (changed := tmp_path / "changed.py").write_text(SCRIPT.read_text().replace("clip_norm=0.5", "clip_norm=0.4"))
    replayed = replay(grid.folder, 3, "--checkpoint", "none", "--", str(changed), GRID)
    assert replayed.code == 1
    assert re.search("DIFFERENT: step [23] is the first that differs from the record: loss", replayed.out)
    assert "changed.py has changed since the run" in replayed.out


def test_a_run_of_an_older_release_needs_the_script_and_has_only_losses(
    copy: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for pattern in ("command.json", "numerics-*", "values-*"):
        for path in (copy / "events.d").glob(pattern):
            path.unlink()
    assert cli.main(["replay", str(copy), "--step", "7"]) == 2
    assert "no record of its command" in capsys.readouterr().err
    replayed = replay(copy, 7, "--", str(SCRIPT), GRID)
    assert replayed.code == 0, replayed.out + replayed.err
    assert "the loss is bit-identical" in replayed.out, replayed.out + replayed.err
    assert re.search("gradient norm .* not recorded", replayed.out)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--step 9", "choose from 1 to 8"),
        ("--step 0", "--step"),
        ("--step 3 --trainer 2", "the run had 1 Trainer"),
        ("--step 3 --checkpoint missing", "--checkpoint missing"),
        ("--step 3 --checkpoint ckpt/step-00000008", "pass one before step 3"),
        ("--step 3 -- missing.py", "cannot find missing.py"),
    ],
)
def test_a_request_that_cannot_be_met_gets_one_line(
    grid: Ended, arguments: str, message: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(grid.folder)
    assert cli.main(["replay", ".", *arguments.split()]) == 2
    assert message in capsys.readouterr().err.splitlines()[-1]


@pytest.mark.long
def test_the_step_at_which_a_job_stopped_names_the_tensor_and_breaks_there(tmp_path: Path) -> None:
    run = job(tmp_path / "run", 2, SCRIPT, IN_ORDER, "model", "negative")
    assert run.code == 1, run.err
    before = files(run.folder)
    command = [sys.executable, "-m", "holdfast.launcher.cli", "replay", str(run.folder), "--step", "5"]
    pipe = subprocess.PIPE
    process = warm.Popen([*command, "--break-on-nonfinite"], stdin=pipe, stdout=pipe, text=True, env=dict(os.environ))
    out = process.communicate("p tensor.isnan().nonzero().tolist()\ncontinue\n", timeout=DEADLINE_S)[0]
    assert "first non-finite tensor: the output of layer 0 (root, Root), in the forward pass" in out
    assert "microbatch 2, samples [72, 73, 74, 75]" in out
    assert "(Pdb) [[3, 3]]" in out
    assert process.returncode == 0
    assert "the job stops" in out
    assert "step-00000004" in out, "the job saved the state before that step"
    assert "not compared: the run has no record" in out
    assert files(run.folder) == before


def test_a_gradient_that_is_not_finite_is_traced_to_its_operation(tmp_path: Path) -> None:
    options = json.dumps({"shuffle": False, "skip_nonfinite": True, "checkpoint_activations": True})
    run = job(tmp_path / "run", 1, SCRIPT, options, "zero")
    out = assert_reproduces(run, 5).out
    assert "first non-finite tensor: a gradient from SqrtBackward0 in layer 0 (Root), in the backward pass" in out
    assert "first NaN: a gradient from MulBackward0" in out
    assert "samples [72, 73, 74, 75]" in out
    assert "(update skipped)" in out


@pytest.mark.long
@pytest.mark.parametrize(
    ("ranks", "options", "variants", "launcher", "arguments"),
    [
        (4, {"swap": True}, "", SAVING, ()),
        (4, {}, "", ("--recovery", "neighbours+"), ()),
        (2, {"interleave": 2}, "stream", SAVING, ()),
        (2, {"replicas": 2}, "model unseeded", (), ()),
        (2, {}, "twice", SAVING, ("--trainer", "2")),
    ],
)
def test_other_kinds_of_jobs_are_reproduced(
    tmp_path: Path, ranks: int, options: object, variants: str, launcher: tuple[str, ...], arguments: tuple[str, ...]
) -> None:
    run = job(tmp_path / "run", ranks, SCRIPT, json.dumps(options), *variants.split(), options=launcher)
    assert run.code == 0, run.err
    if "twice" in variants:  # the code between the trainers runs, but not the code after the second
        assert "the run had 2 Trainers" in replay(run.folder, 7).err
    assert_reproduces(run, 7, *arguments)


@pytest.mark.long
def test_the_script_runs_under_pdb_and_its_own_breakpoint_works(grid: Ended) -> None:
    command = [sys.executable, "-m", "pdb", "-m", "holdfast", "replay", str(grid.folder), "--step", "7"]
    command += ["--", str(SCRIPT), GRID, "breakpoint"]
    ended = subprocess.run(command, input="c\np x.shape\nc\n", capture_output=True, text=True, timeout=DEADLINE_S)
    assert ended.returncode == 0, ended.stderr
    assert "torch.Size([4, 8])" in ended.stdout, ended.stderr
    assert SAME in ended.stdout, ended.stderr


@pytest.mark.long
def test_a_job_that_used_protect_is_refused(tmp_path: Path) -> None:
    (script := tmp_path / "own.py").write_text(
        "import holdfast, torch\nfor _ in holdfast.protect(torch.nn.Linear(2, 2)).steps(3):\n    pass\n"
    )
    run = job(tmp_path / "run", 1, script)
    assert run.code == 0, run.err
    replayed = replay(run.folder, 2)
    assert replayed.code == 2
    assert "this job used protect()" in replayed.errors[0]
