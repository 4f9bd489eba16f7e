"""protect() scripts lose hosts: all ranks restart on the survivors and end bit-identical to the uninterrupted run."""

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.launcher.records.files import open_run

from long.host_losses import count, is_protected, options_of
from support.hosts import HostJob, Hosts, start_job, wait_for
from support.jobs import DEADLINE_S
from support.protect_jobs import (
    SCRIPTS,
    STEPS,
    Ended,
    different,
    left_in,
    run,
    unbroken_run,
)

RANKS = 3

pytestmark = pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}")


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    """Each host resolves its own name to 127.0.1.1, as on Debian. By default gloo would advertise that address."""
    with Hosts(RANKS, names="loopback") as hosts:
        yield hosts


def begin(hosts: Hosts, *arguments: str, options: tuple[str, ...] = ()) -> HostJob:
    """Start one rank per host, and return once parity covers the loss of a host. Steps are slow until end()."""
    steps = ["--steps", str(STEPS), "--until", str(hosts.folder / "hurry")]
    chosen = [*options_of("2+1", "spread"), *options]
    job = start_job(hosts, SCRIPTS / "ddpjob.py", [*steps, *arguments], options=chosen)
    wait_for(lambda: is_protected(job), DEADLINE_S, "parity")
    return job


def end(job: HostJob, lost: int) -> Ended:
    """Let the job finish on the remaining hosts."""
    (job.hosts.folder / "hurry").touch()
    ended = job.wait(DEADLINE_S, only=set(range(RANKS)) - {lost})
    assert ended.code == 0, ended.err
    assert "Traceback" not in ended.err
    return left_in(job.folder / "out", RANKS, ended.err, ended.events)


def same(one: Ended, other: Ended) -> bool:
    return different(one.states, other.states) == [] and one.seen == other.seen


@pytest.mark.long
@pytest.mark.slow("three hosts start, then all ranks do twice, and an unbroken run")
def test_a_rank_and_then_a_host_lost_leave_no_trace_in_replicated_state(
    hosts: Hosts, tmp_path_factory: pytest.TempPathFactory
) -> None:
    job = begin(hosts, options=("--faults", "rank=0,step=4,at=backward,kind=kill"))
    wait_for(lambda: count(job, "recovery") == 1, DEADLINE_S, "the recovery of rank 0")
    hosts[1].kill()
    wait_for(lambda: count(job, "recovery") == 2, DEADLINE_S, "the recovery of rank 1")
    ended = end(job, 1)
    assert same(ended, unbroken_run(tmp_path_factory)), ended.output
    assert all(event["exact"] for event in ended.of("recovery"))
    assert ended.places == [[0, 2, 0, 2], [1, 2, 0, 2], [0, 1, 1, 2]]


@pytest.mark.long
@pytest.mark.slow("two hosts start, then all ranks do twice, and an unbroken run")
@pytest.mark.parametrize("kind", [(), ("--sharded",)], ids=["DDP", "FSDP2"])
def test_automatic_snapshots_cover_a_rank_and_then_a_host(tmp_path: Path, kind: tuple[str, ...]) -> None:
    with Hosts(2, names="loopback") as hosts:
        arguments = ["--steps", str(STEPS), "--until", str(hosts.folder / "hurry"), *kind]
        options = [*options_of("1+1", "spread"), "--snapshot-every", "auto", "--faults", "rank=1,step=21,at=backward"]
        job = start_job(hosts, SCRIPTS / "ddpjob.py", arguments, nproc=2, options=options)
        wait_for(
            lambda: 27 in open_run(str(job.folder)).model.steps.recent["step"] if count(job, "recovery") else False,
            DEADLINE_S,
            "step 27",
        )
        hosts[1].kill()
        (hosts.folder / "hurry").touch()
        result = job.wait(DEADLINE_S, only={0})
        assert result.code == 0, result.err
        ended = left_in(job.folder / "out", 4, result.err, result.events)
    assert same(ended, run(tmp_path, ranks=4, arguments=kind)), ended.output
    first, second = (event["resume_step"] for event in ended.of("recovery"))
    assert first == (16 if kind else 21), ended.output
    assert second >= 16, ended.output


@pytest.mark.slow("three hosts start, then all ranks, and an unbroken run")
def test_sharded_state_survives_the_host_of_the_coordinator_and_of_the_store(hosts: Hosts, tmp_path: Path) -> None:
    job = begin(hosts, "--sharded")
    hosts[0].kill()
    wait_for(lambda: count(job, "recovery") == 1, DEADLINE_S, "the recovery of rank 0")
    ended = end(job, 0)
    assert same(ended, run(tmp_path, arguments=("--sharded",))), ended.output
    (recovery,) = ended.of("recovery")
    assert "parity" in recovery["sources"]
    assert [event["generation"] for event in ended.of("formed")] == [1, 2], "all start once"
    model = open_run(str(job.folder)).model  # each host has a part of the records
    assert (model.outcome(model.end), model.steps.recent["step"][-1]) == ("finished", STEPS)
    assert [one.kind for one in model.outages] == ["host lost"]
    assert [hosts for _, hosts in model.tolerance][:2] == [1, 0]


@pytest.mark.slow("three hosts start, then all ranks, and an unbroken run")
@pytest.mark.long
@pytest.mark.parametrize("kind", ["PowerSGD", "tensor"])
def test_parity_covers_state_of_a_rank_that_grows_or_is_large(hosts: Hosts, tmp_path: Path, kind: str) -> None:
    job = begin(hosts, "--own-state", kind)
    wait_for(lambda: 12 in open_run(str(job.folder)).model.steps.recent["step"], DEADLINE_S, "step 12")
    hosts[1].kill()
    wait_for(lambda: count(job, "recovery") == 1, DEADLINE_S, "the recovery of rank 1")
    ended = end(job, 1)
    assert same(ended, run(tmp_path, arguments=("--own-state", kind))), ended.output
    (recovery,) = ended.of("recovery")
    assert recovery["resume_step"] > 3, "the hook's state is complete after step 3"
    assert recovery["outcome"] != "differs"


@pytest.mark.slow("three hosts start, then all ranks, and two runs on one host")
@pytest.mark.long
def test_shards_of_columns_survive_a_host_and_resume_from_a_checkpoint(hosts: Hosts, tmp_path: Path) -> None:
    arguments, saved = ("--sharded", "--columns", "--width", "24"), hosts.folder / "saved"
    job = begin(hosts, *arguments, options=("--checkpoint-dir", str(saved), "--checkpoint-every", "25"))
    hosts[1].kill()
    wait_for(lambda: count(job, "recovery") == 1, DEADLINE_S, "the recovery of rank 1")
    ended = end(job, 1)
    assert "parity" in ended.of("recovery")[0]["sources"]
    assert same(ended, run(tmp_path, arguments=arguments)), ended.output
    (tmp_path / "resumed").mkdir()
    resumed = run(tmp_path / "resumed", "--resume", str(min(saved.glob("step-*"))), arguments=arguments)
    assert different(resumed.states, ended.states) == []


def test_more_lost_hosts_than_parity_tolerates_end_the_job_with_one_line(hosts: Hosts) -> None:
    job = begin(hosts, "--sharded")
    for pid in [*hosts[1].pids(), *hosts[2].pids()]:  # neither may take part in the recovery from the other
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGSTOP)
    hosts[1].kill()
    hosts[2].kill()
    ended = job.wait(DEADLINE_S, only={0})
    assert (ended.code, ["is lost" in line for line in ended.errors]) == (1, [True]), ended.err
    assert "Traceback" not in ended.err
