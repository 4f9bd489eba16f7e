"""Real jobs whose replicas come to differ. The oracle is a plain loop that computes both replicas."""

import sys
from pathlib import Path

import pytest
import torch

from holdfast.ckpt.tensors import load
from holdfast.launcher.records.files import RunRecords
from holdfast.launcher.records.summary import summarize

from support import jobs
from support.scripts import replicas as script

LONG = pytest.mark.long


def run(folder, *arguments, options=(), faults=()):
    options = (
        "--checkpoint-dir",
        str(folder / "saved"),
        "--checkpoint-every",
        "10",
        "--checkpoint-keep",
        "9",
        *options,
    )
    return jobs.job(folder, 2, Path(script.__file__), *arguments, options=options, faults=list(faults))


def same(found, expected):
    return all(torch.equal(found[name], weight) for name, weight in expected.items())


def assert_checkpoints_have_the_first_replica(folder, history):
    saved = {int(path.name.removeprefix("step-")): load(path) for path in (folder / "saved").glob("step-*")}
    assert [step for step in saved if not same(saved[step], history[step][0])] == []
    return sorted(saved)


def assert_final_weights(folder, history):
    assert [same(torch.load(folder / f"rank-{rank}.pt"), history[script.STEPS][rank]) for rank in (0, 1)] == [True] * 2


@pytest.mark.parametrize(
    ("arguments", "options"),
    [
        ((), ()),
        pytest.param((), ("--snapshot-every", "auto"), marks=LONG),
        pytest.param((), ("--snapshot-every", "3"), marks=LONG),
        pytest.param(("--buffers",), (), marks=LONG),
        pytest.param(("--mesh",), (), marks=LONG),
    ],
)
def test_a_flipped_bit_is_reported_once_and_neither_a_checkpoint_nor_a_recovery_mixes_the_replicas(
    tmp_path, arguments, options
):
    ended = run(
        tmp_path, "flip", "--awaits-checkpoint", *arguments, options=options, faults=["rank=0,step=21,at=commit"]
    )
    assert ended.code == 0, ended.err
    history = script.plain("flip")
    steps = assert_checkpoints_have_the_first_replica(tmp_path, history)
    assert len(steps) > 1
    assert steps[-1] == script.STEPS
    assert_final_weights(tmp_path, history)
    assert ended.err.count("warning: the replicas differ") == 1, ended.err
    assert summarize(RunRecords([tmp_path / "events.jsonl"]).refresh(), 0).exactness.endswith("replicas differ")


@LONG
@pytest.mark.parametrize("every", ["1", "auto"])
def test_a_difference_that_is_found_in_the_last_step_still_leaves_its_checkpoint(tmp_path, every):
    ended = run(tmp_path, "flip", options=("--checkpoint-every", "1000", "--snapshot-every", every))
    assert ended.code == 0, ended.err
    assert assert_checkpoints_have_the_first_replica(tmp_path, script.plain("flip")) == [script.STEPS]


@pytest.mark.parametrize(
    ("arguments", "every"),
    [
        ((), "auto"),
        pytest.param((), "1", marks=LONG),
        pytest.param(("--buffers",), "5", marks=LONG),
        pytest.param(("--mesh",), "1", marks=LONG),
    ],
)
def test_under_an_audit_the_job_goes_back_to_equal_replicas(tmp_path, arguments, every):
    ended = run(tmp_path, "flip once", *arguments, options=("--audit-every", "4", "--snapshot-every", every))
    assert ended.code == 0, ended.err
    history = script.plain()
    assert_final_weights(tmp_path, history)
    assert_checkpoints_have_the_first_replica(tmp_path, history)
    assert [event["action"] for event in ended.events if event["event"] == "replicas_differ"] == ["redone"], ended.err


@LONG
@pytest.mark.parametrize("arguments", [(), ("--second-training",)])
def test_an_audit_accepts_replicas_that_the_script_lets_differ(tmp_path, arguments):
    ended = run(tmp_path, "local", *arguments, options=("--audit-every", "4"))
    assert ended.code == 0, ended.err
    assert_final_weights(tmp_path, script.plain("local"))
    assert ended.err.count("warning: the replicas differ") == 1, ended.err


def test_a_kill_does_not_hide_a_flipped_bit_from_the_audit(tmp_path):
    options = ("--audit-every", "20", "--snapshot-every", "auto", "--checkpoint-every", "1000")
    ended = run(tmp_path, "flip once", options=options, faults=["rank=0,step=9,at=backward"])
    assert ended.code == 0, ended.err
    assert_final_weights(tmp_path, script.plain())


@LONG
@pytest.mark.parametrize("step", [script.FAULT_STEP, script.FAULT_STEP + 1, script.FAULT_STEP + 2])
def test_a_kill_right_after_a_flip_resumes_both_replicas_or_their_last_equal_state(tmp_path, step):
    ended = run(tmp_path, "flip", options=("--checkpoint-every", "1000"), faults=[f"rank=0,step={step},at=commit"])
    assert ended.code == 0, ended.err
    assert_final_weights(tmp_path, script.plain("flip"))


@LONG
@pytest.mark.parametrize("step", [script.FAULT_STEP + 1, script.FAULT_STEP + 2, 14])
def test_the_checkpoint_of_a_failure_is_no_mixture(tmp_path, step):
    options = ("--checkpoint-every", "1000", "--max-restarts", "0")
    ended = run(tmp_path, "flip", options=options, faults=[f"rank=0,step={step},at=commit"])
    assert ended.code == 1, ended.err
    assert max(assert_checkpoints_have_the_first_replica(tmp_path, script.plain("flip"))) >= script.FAULT_STEP - 1


@LONG
def test_a_rank_that_skips_a_batch_alone_gets_a_warning_and_a_checkpoint(tmp_path):
    ended = run(
        tmp_path, "skip backward", "--buffers", options=("--checkpoint-every", "5"), faults=["rank=0,step=20,at=commit"]
    )
    assert "a rank has skipped a batch alone" in ended.err, ended.err
    assert max(int(path.name[5:]) for path in (tmp_path / "saved").glob("step-*")) > script.FAULT_STEP


@LONG
def test_local_sgd_that_sends_messages_is_saved_and_recovered(tmp_path):
    ended = run(tmp_path, "local", "--sends", "--awaits-checkpoint", faults=["rank=0,step=21,at=commit"])
    assert ended.code == 0, ended.err
    assert_final_weights(tmp_path, script.plain("local"))
    assert len(assert_checkpoints_have_the_first_replica(tmp_path, script.plain("local"))) > 1


@LONG
@pytest.mark.parametrize("kind", ["local", "flip"])
def test_replicas_are_compared_under_torchrun_too(tmp_path, kind):
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr", "127.0.0.1"]
    command += ["--nproc-per-node", "2", script.__file__, kind, "--checkpoint-dir", "saved", "--awaits-checkpoint"]
    ended = jobs.execute(tmp_path, command)
    assert ended.code == 0, ended.err
    steps = assert_checkpoints_have_the_first_replica(tmp_path, script.plain(kind))
    assert len(steps) > 1
    assert steps[-1] == script.STEPS
    assert ended.err.count("the replicas differ") == 1, ended.err


@LONG
@pytest.mark.parametrize("every", ["1", "auto"])
def test_the_checkpoint_of_a_stop_is_no_mixture(tmp_path, every):
    options = ("--checkpoint-every", "1000", "--snapshot-every", every, "--standbys", "0")
    ended = run(tmp_path, "flip", "--stop-at", "10", options=options)
    assert "replicas differ" in ended.err, ended.err
    assert assert_checkpoints_have_the_first_replica(tmp_path, script.plain("flip"))
