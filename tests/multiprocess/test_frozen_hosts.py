"""Hosts, agents and daemons are stopped and woken. Each job ends bit-identical to the uninterrupted run."""

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from holdfast.ckpt.ipc.launch import SAVER, SNAPSHOT_MANAGER
from holdfast.ckpt.universal.retention import read_latest

from long.host_losses import SCRIPT, compare, count, is_protected, options_of
from support.hosts import Hosts, start_job, wait_for
from support.jobs import DEADLINE_S, reference
from support.protect_jobs import SCRIPTS, STEPS, different, left_in, run

HOSTS = 3
TRAINER_STEPS = 60
LOOP = "ddpjob.py"

pytestmark = [
    pytest.mark.long,
    pytest.mark.slow("three hosts start, and a lease expires"),
    pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}"),
]


def send(number: signal.Signals, pids: list[int]) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def command_of(pid: int) -> str:
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_text()
    return ""


class Running:
    """A job on three hosts that trains slowly until `finish`."""

    def __init__(self, hosts: Hosts, api: str, unbroken: Any) -> None:
        self.api = api
        self.unbroken = unbroken
        self.saved = hosts.folder / "saved"
        self.hurry = hosts.folder / "hurry"
        self.steps = TRAINER_STEPS if api == "Trainer" else STEPS
        script = SCRIPT.with_name("heldjob.py") if api == "Trainer" else SCRIPTS / LOOP
        pace = ["--step-seconds", "0.2", "--hurry"] if api == "Trainer" else ["--until"]
        options = [*options_of("2+1", "spread", 10.0), "--rdzv-file", str(hosts.folder / "rendezvous")]
        options += ["--checkpoint-dir", str(self.saved), "--checkpoint-every", "5"]
        self.job = start_job(hosts, script, ["--steps", str(self.steps), *pace, str(self.hurry)], options=options)

    def await_event(self, event: str, times: int = 1) -> None:
        wait_for(lambda: count(self.job, event) >= times, DEADLINE_S, event)

    def host(self, role: str) -> int:
        leader = next(int(event["on"]) for event in self.job.events() if event["event"] == "coordinator_started")
        return leader if role == "leader" else (leader + 1) % HOSTS

    def finish(self, only: set[int] | None = None) -> None:
        self.hurry.touch()
        ended = self.job.wait(DEADLINE_S, only)
        assert ended.code == 0, ended.err
        if self.api == "Trainer":
            assert compare(ended, self.unbroken) == []
        else:
            left = left_in(self.job.folder / "out", HOSTS, ended.err, ended.events)
            assert different(left.states, self.unbroken.states) == []
        assert read_latest(self.saved).name == f"step-{self.steps:08}"


@pytest.fixture(scope="module", params=["Trainer", "protect"])
def api(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> tuple[str, Any]:
    folder = tmp_path_factory.mktemp("unbroken")
    if request.param == "protect":
        return request.param, run(folder, script=LOOP)
    return request.param, reference(folder, SCRIPT, "--steps", str(TRAINER_STEPS))


@pytest.fixture
def running(api: tuple[str, Any]) -> Iterator[Running]:
    with Hosts(HOSTS) as hosts:
        made = Running(hosts, *api)
        try:
            wait_for(lambda: is_protected(made.job), DEADLINE_S, "parity")
            yield made
        finally:
            print(made.job.tails())
            made.job.kill()


@pytest.mark.parametrize(("role", "part"), [("leader", "host"), ("leader", "agent"), ("follower", "agent")])
def test_a_frozen_host_or_agent_is_replaced_and_wakes_as_a_spare(running: Running, role: str, part: str) -> None:
    job = running.job
    index = running.host(role)
    pids = job.hosts[index].pids() if part == "host" else [job.processes[index].pid]
    joined = count(job, "host_joined")
    send(signal.SIGSTOP, pids)
    running.await_event("recovery")
    send(signal.SIGCONT, pids)
    running.await_event("host_joined", joined + 1)
    running.finish()
    assert count(job, "host_lost") == 1


def test_a_leader_that_wakes_after_the_job_has_finished_exits_and_changes_nothing(running: Running) -> None:
    index = running.host("leader")
    pids = running.job.hosts[index].pids()
    send(signal.SIGSTOP, pids)
    running.finish(set(range(HOSTS)) - {index})
    send(signal.SIGCONT, pids)
    running.finish()
    assert count(running.job, "host_lost") == 1


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_stopped_daemons_are_replaced_and_no_host_is_lost(running: Running, role: str) -> None:
    there = running.job.hosts[running.host(role)].pids()
    names = ("launcher.coordinator", SNAPSHOT_MANAGER, "ckpt.parity", SAVER, "holdfast zygote")
    pids = [next(pid for pid in there if name in command_of(pid)) for name in names]
    send(signal.SIGSTOP, pids)
    wait_for(lambda: not any(map(command_of, pids)), DEADLINE_S, "the end of the stopped daemons")
    running.finish()
    assert count(running.job, "host_lost") == 0
