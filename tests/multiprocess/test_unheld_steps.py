"""Where records cost more than they save, steps pass without them. Recoveries compare, and a stop loses no step."""

import sys

import pytest
import torch

from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.ckpt.tensors import load

from support import jobs
from support.protect_jobs import SCRIPTS


@pytest.mark.parametrize("signals", ["all", pytest.param("agent", marks=pytest.mark.long)])
def test_a_kill_repeats_compared_steps_and_a_stop_between_two_commits_saves_the_last_step(tmp_path, signals):
    script = SCRIPTS / "unheld.py"
    options = ("--snapshot-every", "auto", "--mtbf", "999d", "--checkpoint-dir", "run", "--checkpoint-grace", "200")
    ended = jobs.job(tmp_path, 2, script, signals, options=options, faults=["rank=1,step=103,at=user"])
    assert ended.code == 75, ended.err
    (recovery,) = (event for event in ended.events if event["event"] == "recovery")
    assert 64 <= recovery["resume_step"] < 102, ended.err
    assert recovery["outcome"] == "verified", ended.err
    assert "replicas no longer save the last step" in ended.err
    ((step, path),) = committed_steps(tmp_path / "run").items()
    assert step == 622, ended.err
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    assert jobs.execute(tmp_path, [*torchrun, str(script), "plain"]).code == 0
    assert load(path)["weight"].equal(torch.load(tmp_path / "weight.pt"))


def test_a_rank_that_stops_late_is_replaced_and_a_change_between_two_snapshots_comes_back(tmp_path):
    script = SCRIPTS / "late_change.py"
    options = ("--snapshot-every", "auto", "--mtbf", "999d", "--checkpoint-dir", "run", "--checkpoint-grace", "200")
    ended = jobs.job(tmp_path, 2, script, "protected", options=options, faults=["rank=1,step=301,kind=stop"])
    assert ended.code == 0, ended.err
    assert "replicas no longer save the last step" in ended.err
    (recovery,) = (event for event in ended.events if event["event"] == "recovery")
    assert 192 <= recovery["resume_step"] < 300, ended.err
    assert (recovery["exact"], "lost" in recovery) == (True, False), ended.err
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    assert ended.out == jobs.execute(tmp_path, [*torchrun, str(script), "plain"]).out != ""
    assert str(load(committed_steps(tmp_path / "run")[400])["weight"].tolist()) in ended.out
    assert "step 400 is saved with what the next has done" in ended.err


@pytest.mark.long
def test_a_loop_that_is_left_after_its_update_is_saved_when_the_next_training_begins(tmp_path):
    options = ("--snapshot-every", "1000", "--checkpoint-dir", "run")
    ended = jobs.job(tmp_path, 1, SCRIPTS / "left_folds.py", options=options)
    assert ended.code == 0, ended.err
    folders = [tmp_path / "run", tmp_path / "run/trainer-2"]
    assert [str(load(committed_steps(folder)[5])["weight"].tolist()) for folder in folders] == ended.out.splitlines()


@pytest.mark.long
def test_a_loop_with_a_break_keeps_each_step_ready_and_continues_exactly(tmp_path):
    script = SCRIPTS / "breaks_early.py"

    def launch(folder, last, faults=()):
        options = ("--snapshot-every", "auto", "--mtbf", "999d", "--checkpoint-dir", folder, "--resume", "latest")
        ended = jobs.job(tmp_path, 2, script, str(last), options=options, faults=list(faults))
        assert ("replicas no longer save the last step" in ended.err) == (last != 310 or bool(faults)), ended.err
        assert ended.code == 0, ended.err
        assert max(committed_steps(tmp_path / folder)) == last
        return ended.out

    assert launch("twice", 300) != launch("twice", 310) == launch("once", 310, ["rank=1,step=200,at=user"])
