"""Recoveries with a backend whose aborted collectives end without an error, and leave garbage."""

from functools import cache

import pytest
import torch

from holdfast.runtime.protect.restart.interrupted_step import BroadcastBuffers

from support import simulated_nvml
from support.jobs import DEADLINE_S
from support.loopback import LoopbackJob
from support.protect_jobs import RANKS, SCRIPTS, assert_only_lost_ranks_were_replaced, different, left_in, run

pytestmark = pytest.mark.usefixtures("sim")

AUTO = ("--snapshot-every", "auto", "--mtbf", "999d")
ARGUMENTS = ("--steps", "12", "--device", "sim", "--backend", "simccl")


def job(folder, kind, *options):
    return run(folder, *options, script="guarded.py", arguments=(*ARGUMENTS, *kind))


def job_with_parity(folder, kind, *options):
    """One rank on each host."""
    with LoopbackJob(folder, RANKS) as hosts:
        for host in range(RANKS):
            hosts.start(host, *options, str(SCRIPTS / "guarded.py"), "--out", str(folder / "out"), *ARGUMENTS, *kind)
        assert hosts.wait(range(RANKS), DEADLINE_S) == [0] * RANKS, hosts.output()
    assert hosts.events("protected")
    events = [one for name in ("rank_started", "rank_lost", "recovery") for one in hosts.events(name)]
    return left_in(folder / "out", RANKS, hosts.output(), events)


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory):
    return cache(lambda kind: job(tmp_path_factory.mktemp("unbroken"), kind).states)


@pytest.mark.slow("two jobs, one of them with kills")
@pytest.mark.parametrize(
    ("start", "kind", "options"),
    [
        (job_with_parity, (), ()),
        pytest.param(job_with_parity, ("--sharded",), (), marks=pytest.mark.long),
        pytest.param(job, (), (), marks=pytest.mark.long),
        pytest.param(job, ("--sharded",), (), marks=pytest.mark.long),
        pytest.param(job, (), AUTO, marks=pytest.mark.long),
    ],
)
def test_no_result_of_an_aborted_collective_reaches_the_state(tmp_path, unbroken, start, kind, options):
    faults = "rank=0,step=4,at=backward;rank=2,step=7,at=optimizer;rank=1,step=10,at=loading"
    broken = start(tmp_path, kind, "--keep-ranks", "--faults", faults, *options)
    assert_only_lost_ranks_were_replaced(broken, 3)
    assert all(one["exact"] for one in broken.of("recovery"))
    assert different(unbroken(kind), broken.states) == []


@pytest.mark.slow("a job with a kill")
@pytest.mark.long
def test_survivors_save_the_last_step_while_their_devices_wait_for_the_lost_rank(tmp_path, unbroken):
    broken = job(tmp_path, ("--meet", "12"), *AUTO, "--faults", "rank=1,step=12,at=backward")
    assert different(unbroken(()), broken.states) == []
    assert [one["resume_step"] for one in broken.of("recovery")] == [11], broken.output


@pytest.mark.slow("a job with a kill")
@pytest.mark.parametrize("options", [(), pytest.param(("--keep-ranks",), marks=pytest.mark.long)])
def test_a_warm_standbys_memory_neither_starves_its_rank_nor_delays_the_recovery(
    tmp_path, unbroken, monkeypatch, options
):
    """Each process holds 16 MiB after its setup, and has cached as much. One step needs 24 MiB more."""
    expected = unbroken(())
    simulated_nvml.install(tmp_path / "nvml", monkeypatch, capacity=71 << 20)
    kind = ("--hold", str(16 << 20), "--await-standbys")
    broken = job(tmp_path, kind, "--warm-standbys", "--faults", "rank=1,step=9,at=backward", *options)
    assert "out of memory" not in broken.output
    assert "still in use" not in broken.output
    assert [one["source"] for one in broken.of("rank_started")[RANKS:]] == ["warm"] * (1 if options else RANKS)
    assert different(expected, broken.states) == []


def test_a_buffer_that_training_modifies_or_replaces_is_noticed():
    wrapper = torch.nn.Module()
    wrapper.broadcast_buffers = True
    wrapper.register_buffer("cache", torch.zeros(2, device="sim"), persistent=False)
    buffers = BroadcastBuffers([wrapper])
    wrapper.cache.add_(1)
    assert (buffers.are_modified(), buffers.are_replaced()) == (True, False)
    buffers.restore()
    wrapper.cache = wrapper.cache.clone()
    assert (buffers.are_modified(), buffers.are_replaced()) == (False, True)
