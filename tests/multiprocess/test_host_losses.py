"""Emulated hosts are killed, cut off and brought back. Each job ends bit-identical to the uninterrupted run."""

import contextlib
import json
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from long.host_losses import SCRIPT, compare, count, is_protected, options_of, steps_of
from support.hosts import HostJob, Hosts, HostsEnded, start_job, wait_for
from support.jobs import Ended, reference
from support.loopback import LoopbackJob

START_S, END_S = 240.0, 240.0
STEPS = 40
HELD = SCRIPT.with_name("heldjob.py")
LEASE_S = 5.0
"""The host lease of the tests that wait for it to expire. In the others, a starved host must not be declared lost."""
TOKEN = "0123456789abcdef" * 2
ASK = r"""
import json, re, sys
from holdfast.ckpt.memory.client import ManagerClient
name, job = re.search(r"@((\S+)-smp-\S+)", open("/proc/net/unix").read()).groups()
print(json.dumps(ManagerClient(name, job=job, token=sys.argv[1], role="admin").stats()))
"""


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """The reference: the same job as one process without faults."""
    return reference(tmp_path_factory.mktemp("unbroken"), SCRIPT, "--steps", str(STEPS))


@pytest.fixture
def run() -> Iterator[Any]:
    """Start a job with one rank per host and wait for complete parity. Kill its remaining processes afterwards."""
    if reason := Hosts.available():
        pytest.skip(f"no namespaces: {reason}")
    opened: list[tuple[Hosts, HostJob]] = []

    def begin(
        code: str, size: int, *, policy: str = "spread", on: range | None = None, lease_s: float = 30.0
    ) -> HostJob:
        hosts = Hosts(size).__enter__()
        arguments = ["--steps", str(STEPS), "--step-seconds", "0.2", "--hurry", str(hosts.folder / "hurry")]
        nnodes = len(on) if on is not None else size
        job = start_job(
            hosts,
            HELD,
            arguments,
            options=options_of(code, policy, lease_s),
            on=on,
            nnodes=nnodes,
            env={"HOLDFAST_TOKEN": TOKEN},
        )
        opened.append((hosts, job))
        wait_for(lambda: is_protected(job) and steps_of(job) > 4, START_S, "parity")
        return job

    yield begin
    for hosts, job in opened:
        job.kill()
        hosts.close()


def lose(job: HostJob, *indices: int) -> None:
    """Kill these hosts. All are stopped first, so that none takes part in the recovery from another."""
    for pid in [pid for index in indices for pid in job.hosts[index].pids()]:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGSTOP)
    for index in indices:
        job.hosts[index].kill()


def manager_stats(host):
    """The query runs on the host, because its sockets are not visible elsewhere."""
    return json.loads(host.run(host.python(ASK, TOKEN), deadline_s=END_S))


def finish(job: HostJob, only: set[int] | None = None) -> HostsEnded:
    """Let the job run its last steps, and wait for it."""
    (job.hosts.folder / "hurry").touch()
    return job.wait(END_S, only)


@pytest.mark.smoke
def test_a_lost_host_is_rebuilt_from_parity_and_its_rank_resumes_elsewhere(unbroken: Any, tmp_path: Path) -> None:
    """Its hosts are on the loopback interface, so that it needs no root."""
    hurry = tmp_path / "hurry"
    arguments = ["--steps", str(STEPS), "--step-seconds", "0.2", "--hurry", str(hurry), "--out", str(tmp_path / "out")]

    def has_parity() -> bool:
        planned = [event["placement"] for event in job.events("placement")]
        return max(planned, default=None) in [event["placement"] for event in job.events("protected")]

    with LoopbackJob(tmp_path, 3) as job:
        for host in range(3):
            options = options_of("2+1", "spread", lease_s=30.0)
            job.start(host, *options, str(HELD), *arguments, variables={"HOLDFAST_TOKEN": TOKEN})
        wait_for(lambda: has_parity() and re.search(r"hostjob: rank.* 5\b", job.output()), START_S, job.output)
        job.send(job.processes(1, "host"), signal.SIGKILL)
        wait_for(lambda: job.events("recovery") and has_parity(), END_S, job.output)
        hurry.touch()
        assert job.wait([0, 2], END_S) == [0, 0], job.output()
    assert compare(Ended(0, "", job.output(), job.log(), tmp_path), unbroken) == []
    recovery = job.events("recovery")[0]
    assert recovery["exact"]
    assert "parity" in recovery["sources"]
    assert has_parity(), "redundancy must be complete again on the hosts that are left"


def test_the_host_of_the_coordinator_may_be_lost_too(run: Any, unbroken: Any) -> None:
    job = run("1+1", 2)
    lose(job, 0)
    ended = finish(job, only={1})
    assert ended.code == 0, ended.err
    assert compare(ended, unbroken) == []
    assert [event["on"] for event in ended.events if event["event"] == "coordinator_took_over"] == [1]


@pytest.mark.long
def test_two_hosts_lost_at_once_and_then_a_third_after_parity_was_rebuilt(run: Any, unbroken: Any) -> None:
    job = run("2+2", 4)
    lose(job, 0, 3)
    wait_for(lambda: count(job, "recovery") == 1 and is_protected(job), END_S, "parity on two hosts")
    lose(job, 1)
    ended = finish(job, only={2})
    assert ended.code == 0, ended.err
    assert compare(ended, unbroken) == []


@pytest.mark.long
def test_a_host_lost_during_the_recovery_from_another(run: Any, unbroken: Any) -> None:
    job = run("2+2", 4)
    lose(job, 3)
    wait_for(lambda: count(job, "host_lost") == 1, END_S, "detection")
    lose(job, 2)
    ended = finish(job, only={0, 1})
    assert ended.code == 0, ended.err
    assert compare(ended, unbroken) == []


def test_more_losses_than_parity_tolerates_end_in_one_clear_line(run: Any) -> None:
    job = run("2+1", 3)
    lose(job, 1, 2)
    ended = finish(job, only={0})
    assert ended.code == 1
    reasons = [event["reason"] for event in ended.events if event["event"] == "host_lost"]
    assert ["silent" in reason for reason in reasons] == [False, False], "no lease had to expire"
    lines = [line for line in ended.errs[0].splitlines() if "holdfast: error:" in line]
    assert len(lines) == 1, ended.errs[0]
    assert "the state of rank" in lines[0]
    assert "is lost" in lines[0]
    assert "rs:2+1" in lines[0]


def test_a_host_that_is_cut_off_stops_its_own_ranks_and_serves_as_a_spare_when_it_is_back(
    run: Any, unbroken: Any
) -> None:
    job = run("2+1", 3, lease_s=LEASE_S)
    job.hosts[2].cut()
    wait_for(lambda: "killing this host's ranks" in (job.folder / "host2" / "run.err").read_text(), END_S, "the fence")
    assert "no coordinator has answered" in (job.folder / "host2" / "run.err").read_text()
    wait_for(lambda: count(job, "recovery") == 1, END_S, "the others going on")
    joined = count(job, "host_joined")
    job.hosts[2].join()
    wait_for(lambda: count(job, "host_joined") > joined, END_S, "its return")
    ended = finish(job)
    assert ended.codes == {0: 0, 1: 0, 2: 0}, ended.err
    assert compare(ended, unbroken) == []
    lost = [event for event in ended.events if event["event"] == "host_lost"]
    assert len(lost) == 1
    assert "silent" in lost[0]["reason"]


@pytest.mark.long
@pytest.mark.slow("waits for a host's lease")
def test_a_majority_that_loses_the_coordinator_in_a_partition_continues_without_it(run: Any, unbroken: Any) -> None:
    job = run("2+1", 3, lease_s=LEASE_S)
    job.hosts.partition({0}, {1, 2})
    wait_for(lambda: count(job, "recovery") == 1, END_S, "the majority going on")
    assert "killing this host's ranks" in (job.folder / "host0" / "run.err").read_text()
    ended = finish(job, only={1, 2})
    assert ended.code == 0, ended.err
    assert compare(ended, unbroken) == []
    formed = [event for event in ended.events if event["event"] == "formed"]
    assert [event["on"] for event in formed] == [0, 1], "the minority must not have formed a generation"


@pytest.mark.long
@pytest.mark.slow("waits for a host's lease")
def test_a_host_that_loses_power_is_declared_lost_after_its_lease(run: Any, unbroken: Any) -> None:
    job = run("2+1", 3, lease_s=LEASE_S)
    job.hosts[1].power_off()
    ended = finish(job, only={0, 2})
    assert ended.code == 0, ended.err
    assert compare(ended, unbroken) == []


@pytest.mark.slow("four hosts start, one is lost and another one starts all ranks again")
def test_a_spare_takes_the_ranks_of_a_lost_host(run: Any, unbroken: Any) -> None:
    job = run("2+1", 4, on=range(3))
    spare = job.start(3)
    wait_for(lambda: "ready to take ranks" in spare.err.read_text(), START_S, "the spare")
    wait_for(lambda: manager_stats(job.hosts[3])["prepared_bytes"], START_S, "its memory")
    lose(job, 1)
    wait_for(lambda: count(job, "recovery") and is_protected(job), END_S, "parity on the spare")
    stats = manager_stats(job.hosts[3])
    assert (stats["awaited_bytes"], stats["prepared_bytes"]) == (0, 0), "it had all that it needed, and kept no more"
    ended = finish(job, only={0, 2, 3})
    assert ended.code == 0, ended.err
    assert compare(ended, unbroken) == []
    assert [event["host"] for event in ended.events if event["event"] == "rank_moved"] == [3]


@pytest.mark.long
def test_ranks_wait_for_a_host_that_comes_back_when_that_is_asked_for(run: Any, unbroken: Any) -> None:
    job = run("2+1", 3, policy="wait")
    lose(job, 2)
    wait_for(lambda: count(job, "host_lost") == 1, END_S, "detection")
    job.restart(2)
    ended = finish(job)
    assert ended.code == 0, ended.err
    assert compare(ended, unbroken) == []
    assert [event["host"] for event in ended.events if event["event"] == "rank_moved"] == [3]
