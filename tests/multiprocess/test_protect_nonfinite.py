"""A protect() job whose state becomes non-finite: the step is redone, and then passed, skipped or refused."""

import json
import math
import os
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.ckpt.cli.app import main as ckpt
from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.ckpt.tensors import load
from holdfast.proto.rank_options import RankOptions

from support import warm
from support.protect_jobs import DEADLINE_S, SCRIPTS, Ended, different, left_in, run


def job(folder: Path, *options: str, arguments: tuple[str, ...]) -> Ended:
    folder.mkdir()
    return run(folder, *options, ranks=2, arguments=("--end", "12", *arguments))


@pytest.mark.slow("two jobs with eight restarts")
@pytest.mark.parametrize(
    "variant",
    [
        (),
        *(
            pytest.param(one, marks=pytest.mark.long)
            for one in [("--sharded",), ("--every", "3"), ("--accumulate", "2")]
        ),
    ],
    ids=lambda variant: "".join(variant),
)
def test_transient_faults_leave_no_trace_and_a_bad_batch_is_skipped(tmp_path: Path, variant: tuple[str, ...]) -> None:
    arguments = ("--bad", "8", "--skip", *variant)
    faults = "rank=0,step=2,kind=nan;rank=1,step=6,at=exchange,kind=flip;rank=0,step=9,at=commit,kind=kill"
    saves = tmp_path / "saves"
    disk = ("--checkpoint-dir", str(saves), "--checkpoint-every", "1", "--checkpoint-keep", "12")
    unbroken = job(tmp_path / "unbroken", *disk, arguments=arguments)
    broken = job(tmp_path / "broken", "--max-restarts", "1", "--faults", faults, arguments=arguments)

    assert max(committed_steps(saves)) == 12
    assert all(weight.isfinite().all() for saved in saves.glob("step-*") for weight in load(saved).values())
    assert different(unbroken.states, broken.states) == []
    assert all(weight.isfinite().all() for weight in broken.states[0]["model"].values())
    assert sum(map(math.isnan, broken.seen[1]["losses"])) == 1
    assert all(recovery["exact"] for recovery in broken.of("recovery"))
    assert "NOT exact" not in broken.output
    nan, flip, bad = broken.of("step_redone")
    assert [one["action"] for one in (nan, flip, bad)] == ["continued", "continued", "skipped"]
    assert (nan["cause"], nan["tensor"], nan.get("since", 2) <= 2 <= nan["step"]) == ("transient", "0.weight", True)
    # The flip makes an element between 1 and 2 a NaN, and a smaller one huge but finite.
    assert (flip["step"], flip["tensor"]) == (6, "0.weight" if "--accumulate" in variant else "exp_avg_sq of 0.weight")
    assert (bad["step"], bad["cause"], bad["epoch"], bad["batch"]) == (8, "data", 0, 7)
    assert (flip.get("rank"), bad.get("rank")) == ((None, None) if "--sharded" in variant else (1, 1))


@pytest.mark.parametrize("bad", [6, pytest.param(8, marks=pytest.mark.long)])
def test_a_bad_batch_stops_the_job_with_the_last_finite_state_on_disk(tmp_path: Path, bad: int) -> None:
    events, saves = tmp_path / "events.jsonl", tmp_path / "saves"
    command = [
        sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", "2", "--events", str(events),
        "--checkpoint-dir", str(saves), "--checkpoint-every", "1", "--checkpoint-keep", "1",
        str(SCRIPTS / "ddpjob.py"), "--steps", "8", "--bad", str(bad), "--out", str(tmp_path / "out"),
    ]  # fmt: skip
    process = warm.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=tmp_path)
    try:
        output, _ = process.communicate(timeout=DEADLINE_S)
    finally:
        process.terminate()

    assert process.returncode == 1, output
    assert f"step {bad} (epoch 0, batch {bad - 1}, rank 1) made 0.weight non-finite; a retry did the same" in output
    assert "Traceback" not in output
    (redone,) = (one for one in map(json.loads, events.read_text().splitlines()) if one["event"] == "step_redone")
    assert (redone["step"], redone["cause"], redone["action"]) == (bad, "data", "stopped")
    assert list(committed_steps(saves)) == [bad - 1]
    assert all(weight.isfinite().all() for weight in load(saves).values())


def ended(*arguments: object, **environment: str) -> tuple[int, str]:
    """The exit code and the output of Python with these arguments."""
    command, pipes = [sys.executable, *map(str, arguments)], {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    process = warm.Popen(command, text=True, env=os.environ | environment, **pipes)
    try:
        output, _ = process.communicate(timeout=DEADLINE_S)
    finally:
        process.terminate()
    return process.returncode, output


def alone(folder: Path | str, mode: str, **environment: str) -> tuple[int, str]:
    return ended(SCRIPTS / "nonfinite.py", folder, mode, **environment)


def test_a_plain_process_fails_with_a_finite_checkpoint_and_can_skip_the_step_from_there(tmp_path: Path) -> None:
    code, output = alone(tmp_path, "stop")
    assert (code, "finished" in output) == (1, False), output
    assert "step 4 (epoch 0, batch 3) made 0.weight non-finite" in output
    assert load(tmp_path)["0.weight"].isfinite().all()
    code, output = alone(tmp_path, "skip")
    assert (code, "finished True" in output) == (0, True), output


@pytest.mark.parametrize("mode", ["break", pytest.param("stop", marks=pytest.mark.long)])
def test_a_process_without_snapshots_does_not_exit_with_0(mode: str) -> None:
    # Not a fork of the warm image, which exits without running the C library's exit handlers.
    command = [sys.executable, str(SCRIPTS / "nonfinite.py"), "", mode]
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S)
    assert done.returncode == 1, done.stderr
    assert done.stderr.count("made 0.weight non-finite") == 1


def test_a_checkpoint_with_nans_is_not_resumed_and_does_not_displace_a_finite_one(tmp_path: Path) -> None:
    alone(tmp_path, "stop")
    assert alone(tmp_path, "stop", HOLDFAST_CHECK_FINITE="off")[0] == 0
    code, output = alone(tmp_path, "stop")
    assert (code, "step-00000006: its weights contain NaNs" in output) == (1, True), output
    assert ckpt(["prune", str(tmp_path), "--keep-last", "1"]) == 0
    assert list(committed_steps(tmp_path)) == [3, 6]


@pytest.mark.long
@pytest.mark.slow("torchrun starts all ranks twice")
def test_under_torchrun_a_skip_gives_the_same_bits_and_a_restart_passes_a_transient_fault(tmp_path: Path) -> None:
    arguments = ("--bad", "8", "--skip")
    managed = job(tmp_path / "managed", arguments=arguments)
    code, output = ended(
        "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", 2, "--max-restarts", 1,
        SCRIPTS / "ddpjob.py", "--end", 12, "--out", tmp_path, *arguments,
        **RankOptions(faults="rank=1,step=6,at=exchange,kind=flip").environment(),
        TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1",
    )  # fmt: skip
    assert code == 0, output
    assert "step 6 (epoch 0, batch 5) made exp_avg_sq of 0.weight non-finite" in output
    assert different(managed.states, left_in(tmp_path, 2, output, []).states) == []
