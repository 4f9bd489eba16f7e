"""Elastic jobs on several hosts: stop notices, protected scripts, growth. `make test` runs one of each."""

import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.launcher.records.files import open_run

from long.host_losses import SCRIPT, come_back, compare, count, is_protected, leader, steps_of
from support import jobs
from support.hosts import HostJob, Hosts, start_job, wait_for
from support.jobs import DEADLINE_S
from support.protect_jobs import SCRIPTS, different, left_in, run

STEPS, GRACE_S = 120, 40.0
OPTIONS = (
    "--host-lease",
    "15",
    "--lease-min",
    "10",
    "--checkpoint-grace",
    str(GRACE_S),
    "--rdzv-conf",
    "last_call_timeout=120",
)

pytestmark = [
    pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}"),
    pytest.mark.slow("three hosts start"),
]


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    with Hosts(3) as hosts:
        yield hosts


@pytest.fixture
def four() -> Iterator[Hosts]:
    with Hosts(4) as hosts:
        yield hosts


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> jobs.Ended:
    return jobs.reference(tmp_path_factory.mktemp("alone"), SCRIPT, "--steps", str(STEPS))


def saving(hosts: Hosts) -> tuple[str, ...]:
    return ("--checkpoint-dir", str(hosts.folder / "saved"), "--checkpoint-every", "1000")


def begin(hosts: Hosts, *options: str) -> HostJob:
    """The job does not finish before the file `hurry` exists."""
    steps = ["--steps", str(STEPS), "--step-seconds", "0.2", "--hurry", str(hosts.folder / "hurry")]
    job = start_job(hosts, SCRIPTS / "heldjob.py", steps, nnodes="1:3", options=[*OPTIONS, *saving(hosts), *options])
    wait_for(lambda: is_protected(job) and steps_of(job) >= 3, DEADLINE_S, "training under parity")
    return job


def events(job: HostJob, kind: str) -> list[dict[str, Any]]:
    return [event for event in job.events() if event["event"] == kind]


def test_hosts_with_a_stop_notice_hand_over_one_after_the_other_and_no_step_is_lost(
    hosts: Hosts, alone: jobs.Ended
) -> None:
    """Send SIGTERM to the coordinator's host first, then create a notice file on another host."""
    job = begin(hosts, "--preemption-file", "preempted")
    job.processes[0].send_signal(signal.SIGTERM)
    ended = job.wait(GRACE_S, only={0})
    assert ended.code == 75, ended.err
    assert count(job, "placement") > 1, ended.err
    assert is_protected(job), ended.err
    reached = max(map(int, re.findall(r"step (\d+)", ended.outs[0])))
    assert next(one for one in events(job, "formed") if len(one["members"]) == 2)["resume_step"] >= reached
    (job.folder / "host1" / "preempted").touch()
    assert job.wait(GRACE_S, only={1}).code == 75, job.tails()
    (covering,) = committed_steps(hosts.folder / "saved")  # One host has no parity.
    assert covering >= next(one for one in events(job, "formed") if len(one["members"]) == 1)["resume_step"]
    (hosts.folder / "hurry").touch()
    ended = job.wait(DEADLINE_S, only={2})
    assert ended.code == 0, ended.err
    assert compare(ended, alone) == []
    assert [one["state"] for one in events(job, "stop_notice")] == ["heard", "draining", "released"] * 2
    assert (count(job, "host_lost"), count(job, "recovery")) == (0, 0), ended.err
    assert list(committed_steps(hosts.folder / "saved")) == [covering, STEPS]


@pytest.mark.parametrize(
    "late", [False, pytest.param(True, marks=pytest.mark.long)], ids=["at once", "during a handover"]
)
def test_sigterm_to_all_hosts_saves_the_last_step_without_waiting_for_the_grace(hosts: Hosts, late: bool) -> None:
    job = begin(hosts, "--checkpoint-grace", str(10 * DEADLINE_S))
    step = steps_of(job)
    for index, process in job.processes.items():
        process.send_signal(signal.SIGTERM)
        if late and not index:
            wait_for(lambda: count(job, "rank_retired"), DEADLINE_S, "the handover")
    ended = job.wait(DEADLINE_S)
    assert set(ended.codes.values()) == {75}, ended.err
    assert max(committed_steps(hosts.folder / "saved")) >= (step if late else steps_of(job))


@pytest.mark.long
@pytest.mark.parametrize(("sharded", "gone", "notice"), [(True, 0, False), (False, 1, False), (True, 1, True)])
def test_a_protected_script_shrinks_and_grows_as_it_would_through_checkpoints(
    hosts: Hosts, tmp_path: Path, sharded: bool, gone: int, notice: bool
) -> None:
    """Three ranks, two, then three. The reference is three such jobs, each resumed from the previous checkpoint."""
    script = ("--steps", "300", *(["--sharded"] if sharded else []))
    slow = [*script, "--until", str(hosts.folder / "hurry")]
    options = [*OPTIONS, "--checkpoint-dir", str(hosts.folder / "saved"), "--checkpoint-every", "10"]
    job = start_job(hosts, SCRIPTS / "ddpjob.py", slow, nnodes="2:3", options=options, env={"HOLDFAST_TOKEN": "test"})
    wait_for(lambda: is_protected(job), DEADLINE_S, "parity")
    if notice:
        job.processes[gone].send_signal(signal.SIGTERM)
        assert job.wait(GRACE_S, only={gone}).code == 75, job.tails()
    hosts[gone].kill()
    wait_for(lambda: count(job, "placement") == 2 and is_protected(job), DEADLINE_S, "parity of two ranks")
    shrunk = events(job, "formed")[-1]["resume_step"]
    wait_for(lambda: max(committed_steps(hosts.folder / "saved"), default=0) > shrunk, DEADLINE_S, "their checkpoint")
    come_back(job, gone, leader(job, (gone,)))
    wait_for(lambda: count(job, "placement") == 3 and is_protected(job), DEADLINE_S, "parity of three ranks")
    (hosts.folder / "hurry").touch()
    ended = job.wait(DEADLINE_S)
    assert ended.code == 0, ended.err
    assert [len(one["members"]) for one in events(job, "formed")] == [3, 2, 3]
    changes = events(job, "recovery") + events(job, "repartition")
    assert [(one["exact"], "disk" in one["sources"]) for one in changes] == [(False, False)] * 2
    assert f"done, NOT exact since step {shrunk + 1}" in ended.err
    disk = ("--checkpoint-dir", str(tmp_path / "saved"), "--checkpoint-every", "1000", "--resume", "latest")
    for ranks, end in ((3, shrunk), (2, events(job, "formed")[-1]["resume_step"]), (3, 300)):
        expected = run(tmp_path, *disk, ranks=ranks, arguments=(*script, "--end", str(end)))
    found = left_in(job.folder / "out", 3, ended.err, ended.events)
    assert different(found.states, expected.states) == []
    assert found.seen == expected.seen


def test_a_protected_script_continues_without_a_device_and_survives_a_kill_afterwards(tmp_path: Path) -> None:
    faults = ["rank=2,step=10,at=backward,kind=gone", "rank=0,step=30,at=backward,kind=kill"]
    ended = jobs.job(tmp_path, 3, SCRIPTS / "ddpjob.py", "--out", "out", faults=faults, options=("--min-ranks", "2"))
    assert ended.code == 0, ended.err
    assert [len(one["members"]) for one in ended.events if one["event"] == "formed"] == [3, 2, 2], ended.err
    assert [one["exact"] for one in ended.events if one["event"] == "recovery"] == [False, True], ended.err
    assert "done, NOT exact" in ended.err


# ---- more ranks than the job started with ---------------------------------------------------------------------------


def on_one(hosts: Hosts, script: Path, arguments: list[str], *options: str) -> HostJob:
    """A job that may grow to all hosts and starts training on the first."""
    given = [*OPTIONS, "--rdzv-conf", "last_call_timeout=1", *options]
    job = start_job(hosts, script, arguments, nnodes=f"1:{len(hosts)}", options=given, on=(0,))
    wait_for(lambda: count(job, "formed"), DEADLINE_S, "the first generation")
    return job


def on_two(hosts: Hosts, script: Path, arguments: list[str], *options: str) -> HostJob:
    """A job that may grow to all hosts and starts training on the first two."""
    given = [*OPTIONS, "--rdzv-conf", "last_call_timeout=1", *saving(hosts), *options]
    job = start_job(
        hosts, script, arguments, nnodes=f"2:{len(hosts)}", options=given, on=(0, 1), env={"HOLDFAST_TOKEN": "test"}
    )
    settles(job, 2)
    return job


def settles(job: HostJob, ranks: int) -> int:
    """Wait until `ranks` ranks train under parity, and return the step at which their generation began."""

    def stands() -> bool:
        assert not {1, 2} & {process.poll() for process in job.processes.values()}, job.tails()
        sizes = {one["generation"]: len(one["members"]) for one in events(job, "formed")}
        return [sizes.get(one["placement"]) for one in events(job, "protected")][-1:] == [ranks]

    wait_for(stands, DEADLINE_S, f"parity of {ranks} ranks")
    return int(events(job, "formed")[-1]["resume_step"])


def saved_after(job: HostJob, step: int) -> int:
    """Wait for a checkpoint of a later step, and return that step."""
    wait_for(lambda: max(committed_steps(job.hosts.folder / "saved"), default=0) > step, DEADLINE_S, "a checkpoint")
    return max(committed_steps(job.hosts.folder / "saved"))


@pytest.mark.long
@pytest.mark.parametrize("by_file", [False, True], ids=["c10d, pipeline", "file, replicas with ZeRO-1"])
def test_a_trainer_grows_from_two_hosts_to_four_loses_the_first_and_matches_one_rank(
    four: Hosts, tmp_path: Path, by_file: bool
) -> None:
    steps = ("--steps", "300")
    slow = [*steps, "--step-seconds", "0.4", "--hurry", str(four.folder / "hurry"), "--replicas", str(1 + by_file)]
    options = ["--rdzv-file", str(four.folder / "rendezvous"), "--zero", "1"] if by_file else []
    job = on_two(four, SCRIPT, slow, "--checkpoint-every", "10", "--checkpoint-keep", "99", *options)
    job.start(2)
    job.start(3)
    saved = saved_after(job, settles(job, 4))
    assert count(job, "recovery") == 0
    four[0].kill()
    settles(job, 3)
    (four.folder / "hurry").touch()
    ended = job.wait(DEADLINE_S, only={1, 2, 3})
    assert ended.code == 0, ended.err
    assert "4 ranks continue" in ended.err
    assert count(job, "coordinator_took_over") == 1
    assert [(one["exact"], "disk" in one["sources"]) for one in events(job, "recovery")] == [(True, False)]
    assert sorted(open_run(str(job.folder)).model.ranks) == [0, 1, 2, 3], "what top and the report show"
    expected = jobs.reference(tmp_path / "alone", SCRIPT, *steps)
    assert compare(ended, expected) == []
    resume = ("--resume", str(committed_steps(four.folder / "saved")[saved]))
    resumed = jobs.job(tmp_path / "resumed", 1, SCRIPT, *steps, "--out", "out", options=resume)
    assert resumed.told()[0]["step"] == saved + 1
    assert compare(resumed, expected) == []


def restart_coordinator(job: HostJob) -> None:
    """Kill the first host's coordinator, and wait until there is a leader again."""
    before = count(job, "coordinator_took_over")
    pid = (events(job, "coordinator_started") + events(job, "coordinator_restarted"))[-1]["pid"]
    assert pid in job.hosts[0].pids()
    os.kill(pid, signal.SIGKILL)
    wait_for(lambda: count(job, "coordinator_took_over") > before, DEADLINE_S, "an election")


@pytest.mark.parametrize(
    "by_file", [pytest.param(False, marks=pytest.mark.long), True], ids=["c10d", "file, coordinators killed"]
)
def test_a_trainer_grows_from_one_host_to_three_loses_the_first_and_matches_one_rank(
    hosts: Hosts, alone: jobs.Ended, by_file: bool
) -> None:
    slow = ["--steps", str(STEPS), "--step-seconds", "1", "--hurry", str(hosts.folder / "hurry")]
    options = ["--rdzv-file", str(hosts.folder / "rendezvous")] if by_file else []
    job = on_one(hosts, SCRIPTS / "heldjob.py", slow, *saving(hosts), "--checkpoint-every", "5", *options)
    saved_after(job, 0)
    for index in (1, 2):
        if by_file:
            restart_coordinator(job)
        job.start(index)
        saved_after(job, settles(job, index + 1))
    assert count(job, "recovery") == 0
    hosts[0].kill()
    settles(job, 2)
    (hosts.folder / "hurry").touch()
    ended = job.wait(DEADLINE_S, only={1, 2})
    assert ended.code == 0, ended.err
    assert [(one["exact"], "disk" in one["sources"]) for one in events(job, "recovery")] == [(True, False)]
    assert compare(ended, alone) == []


@pytest.mark.long
def test_a_job_that_is_still_alone_saves_when_it_is_stopped_without_a_checkpoint_folder(hosts: Hosts) -> None:
    job = on_one(hosts, SCRIPT, ["--steps", "600", "--step-seconds", "0.2"])
    wait_for(lambda: steps_of(job) >= 3, DEADLINE_S, "training")
    job.processes[0].send_signal(signal.SIGTERM)
    ended = job.wait(GRACE_S / 2)
    assert ended.code == 75, ended.err
    (folder,) = (job.folder / "host0" / "holdfast-runs").iterdir()
    assert max(committed_steps(folder)) >= steps_of(job)


def test_a_plain_script_on_one_host_starts_again_with_a_second_as_under_torchrun(hosts: Hosts, tmp_path: Path) -> None:
    script = tmp_path / "plain.py"
    script.write_text(
        "import os, signal\nprint('of', n := os.environ['WORLD_SIZE'], flush=True)\nn == '2' or signal.pause()"
    )
    options = ["--rdzv-conf", "last_call_timeout=5"]
    job = start_job(hosts, script, nnodes="1:2", options=options, on=(0,))
    wait_for(lambda: "of 1" in job.tails(), DEADLINE_S, "the first start")
    job.start(1)
    ended = job.wait(DEADLINE_S)
    assert (ended.code, ended.outs) == (0, {0: "of 1\nof 2\n", 1: "of 2\n"}), ended.err


@pytest.mark.long
def test_a_new_rank_continues_with_the_next_trainer_and_is_replaced_there(hosts: Hosts, tmp_path: Path) -> None:
    script, first = SCRIPTS / "twice.py", ("--first", "200")
    fault = ("--faults", "rank=2,step=2,at=applied,kind=kill")
    # If it becomes a replica, part of its first state is on another host: its replacement needs the checkpoint.
    saved = ("--saved", str(hosts.folder / "saved" / "step-00000200" / "COMMIT"))
    job = on_two(hosts, script, [*first, *saved, "--hurry", str(hosts.folder / "hurry")], *fault)
    (job.folder / "host2").mkdir()
    come_back(job, 2, leader(job, ()))  # by --join
    settles(job, 3)
    (hosts.folder / "hurry").touch()
    ended = job.wait(DEADLINE_S)
    assert ended.code == 0, ended.err
    assert [one["rank"] for one in events(job, "caught_up")] == [2]
    expected = jobs.reference(tmp_path, script, *first)
    assert ended.told(0) == ended.told(2) == expected.told()
    wanted = expected.state()
    for key, tensor in ended.state_by_rank().items():
        # As in a job of fixed size, a replacement lacks what other hosts trained with the first trainer.
        assert key.startswith("rank-2.safetensors first") or tensor.equal(wanted[key.partition(" ")[2]]), key


@pytest.mark.long
def test_a_protected_script_grows_from_one_host_as_it_would_through_a_checkpoint(hosts: Hosts, tmp_path: Path) -> None:
    script = ("--steps", "300")
    slow = [*script, "--until", str(hosts.folder / "hurry")]
    job = on_one(hosts, SCRIPTS / "ddpjob.py", slow, *saving(hosts), "--checkpoint-every", "10")
    saved_after(job, 0)
    job.start(1)
    grown = settles(job, 2)
    (hosts.folder / "hurry").touch()
    ended = job.wait(DEADLINE_S)
    assert ended.code == 0, ended.err
    disk = ("--checkpoint-dir", str(tmp_path / "saved"), "--checkpoint-every", "1000", "--resume", "latest")
    for ranks, end in ((1, grown), (2, 300)):
        expected = run(tmp_path, *disk, ranks=ranks, arguments=(*script, "--end", str(end)))
    assert different(left_in(job.folder / "out", 2, ended.err, ended.events).states, expected.states) == []


@pytest.mark.long
@pytest.mark.parametrize("sharded", [False, True])
def test_a_protected_script_outgrows_its_start_as_it_would_through_checkpoints(
    hosts: Hosts, tmp_path: Path, sharded: bool
) -> None:
    """Two ranks, then three, then two again without the first host."""
    script = ("--steps", "300", *(["--sharded"] if sharded else []))
    slow = [*script, "--until", str(hosts.folder / "hurry")]
    job = on_two(hosts, SCRIPTS / "ddpjob.py", slow, "--checkpoint-every", "10")
    job.start(2)
    saved_after(job, grown := settles(job, 3))
    hosts[0].kill()
    shrunk = settles(job, 2)
    (hosts.folder / "hurry").touch()
    ended = job.wait(DEADLINE_S, only={1, 2})
    assert ended.code == 0, ended.err
    changes = events(job, "repartition") + events(job, "recovery")
    assert [(one["exact"], "disk" in one["sources"]) for one in changes] == [(False, False)] * 2
    assert f"done, NOT exact since step {grown + 1}" in ended.err
    disk = ("--checkpoint-dir", str(tmp_path / "saved"), "--checkpoint-every", "1000", "--resume", "latest")
    for ranks, end in ((2, grown), (3, shrunk), (2, 300)):
        expected = run(tmp_path, *disk, ranks=ranks, arguments=(*script, "--end", str(end)))
    found = left_in(job.folder / "out", 2, ended.err, ended.events)
    assert different(found.states, expected.states) == []
    assert found.seen == expected.seen
