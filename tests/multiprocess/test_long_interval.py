"""Automatic snapshots at their longest interval keep the guarantees of a snapshot of every step."""

import itertools
import random
import sys
import time

import pytest

from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.ckpt.tensors import load

from long.host_losses import count, is_protected, options_of
from support import jobs
from support.hosts import Hosts, start_job, wait_for
from support.jobs import DEADLINE_S
from support.protect_jobs import SCRIPTS, different, left_in, run

needs_hosts = pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}")


def under_torchrun(folder, ranks, *arguments):
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(ranks)]
    script = [str(SCRIPTS / "held.py"), "--plain", "--out", "out", *arguments]
    ended = jobs.execute(folder, [*command, *script])
    assert ended.code == 0, ended.err
    return left_in(folder / "out", ranks, "", [])


def assert_same(ended, expected):
    assert different(expected.states, ended.states) == [], ended.output
    assert ended.seen == expected.seen
    assert "NOT exact" not in ended.output


def begun(job, rank=0):
    path = job.folder / "out" / f"begun{rank}"
    return list(map(int, path.read_text().split())) if path.exists() else []


@pytest.mark.slow("four restarts")
@pytest.mark.parametrize("extras", [("--extras",), pytest.param((), marks=pytest.mark.long)], ids=["extras", "plain"])
def test_kills_a_bad_batch_moved_weights_and_a_break_lose_no_step(tmp_path, extras):
    arguments = (*extras, "--steps", "100", "--bad", "32", "--perturb", "45", "--leave", "69")
    faults = "rank=1,step=25,at=forward;rank=0,step=55,at=backward"
    options = ("--faults", faults, "--checkpoint-dir", "saved")
    ended = run(tmp_path, *options, script="held.py", ranks=2, arguments=arguments)
    expected = under_torchrun(tmp_path / "plain", 2, *arguments)
    assert_same(ended, expected)
    assert [event["resume_step"] for event in ended.of("recovery") if "SIGKILL" in str(event)] == [25, 55], ended.output
    assert "since the last snapshot, because" not in ended.output, ended.output
    assert list(committed_steps(tmp_path / "saved")) == [70], ended.output
    assert any(weight.equal(expected.states[0][0]["2.bias"]) for weight in load(tmp_path / "saved").values())


def test_a_trainer_repeats_its_steps_with_the_values_that_the_loop_has_set_for_them(tmp_path):
    ended = jobs.job(tmp_path, 2, SCRIPTS / "annealed.py", faults=["rank=1,step=35,at=exchange"])
    assert (ended.code, "equal: True" in ended.out, "NOT exact" in ended.err) == (0, True, False), ended.err


@needs_hosts
@pytest.mark.slow("two hosts start, and restart once")
def test_another_host_saves_a_shard_of_a_lost_rank_and_its_own_for_a_stopped_host(tmp_path):
    with Hosts(2) as hosts:
        arguments = ["--steps", "999", "--shards", "2", "--until", str(hosts.folder / "hurry")]
        saved = hosts.folder / "saved"
        options = [*options_of("1+1", "wait", 20, 20), "--checkpoint-dir", str(saved)]
        options += ["--faults", "rank=3,step=14,at=forward"]
        job = start_job(hosts, SCRIPTS / "held.py", arguments, nproc=2, options=options)
        wait_for(lambda: 28 in begun(job), DEADLINE_S, "step 28")
        job.processes[1].terminate()
        ended = job.wait(DEADLINE_S, only={1})
        assert ended.code == 75, ended.err
        assert next(event["resume_step"] for event in ended.events if event["event"] == "recovery") == 14, ended.err
        step = max(committed_steps(saved))
        assert step >= 28, ended.err
        weights = load(saved)
    assert different(under_torchrun(tmp_path, 4, "--steps", str(step), "--shards", "2").states[0][0], weights) == []


@needs_hosts
@pytest.mark.long
@pytest.mark.slow("twenty hosts are replaced")
def test_of_twenty_lost_hosts_at_least_17_repeat_at_most_two_steps(tmp_path):
    chance = random.Random(0)
    repeated = []
    for ranks, layout in ((1, ()), (2, ("--shards", "2"))):
        with Hosts(3) as hosts:
            arguments = ["--steps", "600", *layout]
            options = [*options_of("2+1", "wait", 20, 20), "--rdzv-file", str(hosts.folder / "meet")]
            slow = ["--until", str(hosts.folder / "hurry")]
            job = start_job(hosts, SCRIPTS / "held.py", [*arguments, *slow], nproc=ranks, options=options)
            for number in range(10):
                lose_a_host(job, chance, number)
            (hosts.folder / "hurry").touch()
            result = job.wait(DEADLINE_S)
            assert result.code == 0, result.err
            ended = left_in(job.folder / "out", 3 * ranks, result.err, result.events)
            repeated += [before + 1 - after for before, after in itertools.pairwise(begun(job)) if after <= before]
        assert_same(ended, under_torchrun(tmp_path / str(ranks), 3 * ranks, *arguments))
    print("steps repeated, with the interrupted one:", repeated)
    assert sum(steps > 2 for steps in repeated) <= 3, repeated


def lose_a_host(job, chance, number):
    wait_for(lambda: is_protected(job), DEADLINE_S, "parity")
    step = begun(job)[-1] + 6
    wait_for(lambda: begun(job)[-1] >= step, DEADLINE_S, f"step {step}")
    time.sleep(chance.uniform(0, 0.6))
    job.restart(chance.randrange(3))
    wait_for(lambda: count(job, "recovery") > number, DEADLINE_S, f"recovery {number + 1}")
