"""Restarts of a script on GPUs: a save just in time, warm standbys, and a lost host."""

import signal

import pytest

from support.gpus import gpus_of_host, has_gpus
from support.jobs import DEADLINE_S
from support.loopback import LoopbackJob
from support.protect_jobs import RANKS, SCRIPTS, different, left_in, run
from support.scenarios import once_in_a_run
from support.waiting import wait_for

AUTO = ("--snapshot-every", "auto", "--mtbf", "999d")
ARGUMENTS = ("--steps", "12", "--device", "cuda", "--backend", "nccl")


def job(folder, kind, *options):
    return run(folder, *options, script="fault_points.py", arguments=(*ARGUMENTS, *kind))


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory):
    return lambda kind: once_in_a_run(tmp_path_factory, (__name__, kind), lambda folder: job(folder, kind).states)


@pytest.mark.slow("a job with a kill")
@pytest.mark.long
def test_survivors_save_the_last_step_while_their_devices_wait_for_the_lost_rank(tmp_path, unbroken):
    broken = job(tmp_path, ("--meet", "12"), *AUTO, "--faults", "rank=1,step=12,at=backward")
    assert different(unbroken(()), broken.states) == []
    assert [one["resume_step"] for one in broken.of("recovery")] == [11], broken.output
    assert "model inputs" in broken.of("recovery")[0]["equal"], broken.output


@pytest.mark.slow("a job with a kill")
def test_a_warm_standbys_memory_neither_starves_its_rank_nor_delays_the_recovery(tmp_path, unbroken, monkeypatch, mock):
    """Each process holds 128 MiB after its setup, and has cached as much. One step needs 192 MiB more."""
    expected = unbroken(())
    monkeypatch.setenv("CUDA_MOCK_CONTEXT_MIB", "1")
    monkeypatch.setenv("CUDA_MOCK_MIB", "568")
    kind = ("--hold", str(128 << 20), "--await-standbys")
    broken = job(tmp_path, kind, "--warm-standbys", "--faults", "rank=1,step=9,at=backward")
    assert "out of memory" not in broken.output
    assert "still in use" not in broken.output
    assert [one["source"] for one in broken.of("rank_started")[RANKS:]] == ["warm"] * RANKS
    assert different(expected, broken.states) == []


@pytest.mark.slow("three hosts, and an unbroken run")
@pytest.mark.long
def test_a_lost_host_is_decoded_from_parity(tmp_path, unbroken):
    arguments = ("--out", str(tmp_path / "out"), *ARGUMENTS, "--sharded", "--until", str(tmp_path / "resume"))
    command = (str(SCRIPTS / "fault_points.py"), *arguments)
    spares = [] if has_gpus(RANKS) else [RANKS]  # Otherwise no host has a free GPU for the lost rank.
    with LoopbackJob(tmp_path, RANKS) as hosts:
        for host in range(RANKS):
            hosts.start(host, *command, variables=gpus_of_host(host, RANKS))
        wait_for(lambda: hosts.events("protected"), DEADLINE_S, "parity")
        hosts.send(hosts.processes(2, "host"), signal.SIGKILL)
        (tmp_path / "resume").touch()
        for spare in spares:
            hosts.start(spare, "--spare", "--node-rank", "2", *command, variables=gpus_of_host(2, RANKS))
        assert set(hosts.wait([0, 1, *spares], DEADLINE_S)) == {0}, hosts.output()
    assert "parity" in hosts.events("recovery")[0]["sources"]
    assert different(unbroken(("--sharded",)), left_in(tmp_path / "out", RANKS, "", []).states) == []
