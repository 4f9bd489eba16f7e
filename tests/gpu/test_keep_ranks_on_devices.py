"""Recoveries with a backend whose aborted collectives end without an error, and leave garbage."""

import signal
from functools import cache
from unittest.mock import Mock

import pytest
import torch

from holdfast.proto import env
from holdfast.proto.messages.rank import Form
from holdfast.runtime.protect.restart import keeper as keeping

from support.gpus import gpus_of_host
from support.jobs import DEADLINE_S
from support.loopback import LoopbackJob
from support.protect_jobs import RANKS, SCRIPTS, assert_only_lost_ranks_were_replaced, different, left_in, run
from support.waiting import wait_for

pytestmark = pytest.mark.skipif(torch.cuda.device_count() < RANKS, reason=f"needs {RANKS} GPUs")

AUTO = ("--snapshot-every", "auto", "--mtbf", "999d")
ARGUMENTS = ("--steps", "12", "--device", "cuda", "--backend", "nccl")


def job(folder, kind, *options):
    return run(folder, *options, script="guarded.py", arguments=(*ARGUMENTS, *kind))


def job_with_parity(folder, kind, *options):
    """One rank on each host."""
    with LoopbackJob(folder, RANKS) as hosts:
        for host in range(RANKS):
            command = (*options, str(SCRIPTS / "guarded.py"), "--out", str(folder / "out"), *ARGUMENTS, *kind)
            hosts.start(host, *command, variables=gpus_of_host(host, RANKS))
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
    faults = "rank=0,step=4,at=backward;rank=2,step=9,at=optimizer"
    broken = start(tmp_path, kind, "--keep-ranks", "--faults", faults, *options)
    assert_only_lost_ranks_were_replaced(broken, 2)
    assert all(one["exact"] for one in broken.of("recovery"))
    assert different(unbroken(kind), broken.states) == []


@pytest.mark.slow("a job with a kill")
@pytest.mark.long
def test_survivors_save_the_last_step_while_their_devices_wait_for_the_lost_rank(tmp_path, unbroken):
    broken = job(tmp_path, ("--meet", "12"), *AUTO, "--faults", "rank=1,step=12,at=backward")
    assert different(unbroken(()), broken.states) == []
    assert [one["resume_step"] for one in broken.of("recovery")] == [11], broken.output
    assert "model inputs" in broken.of("recovery")[0]["equal"], broken.output


@pytest.mark.slow("a job with a kill")
@pytest.mark.parametrize("options", [(), pytest.param(("--keep-ranks",), marks=pytest.mark.long)])
def test_a_warm_standbys_memory_neither_starves_its_rank_nor_delays_the_recovery(
    tmp_path, unbroken, monkeypatch, options, mock
):
    """Each process holds 128 MiB after its setup, and has cached as much. One step needs 192 MiB more."""
    expected = unbroken(())
    monkeypatch.setenv("CUDA_MOCK_CONTEXT_MIB", "1")
    monkeypatch.setenv("CUDA_MOCK_MIB", "568")
    kind = ("--hold", str(128 << 20), "--await-standbys")
    broken = job(tmp_path, kind, "--warm-standbys", "--faults", "rank=1,step=9,at=backward", *options)
    assert "out of memory" not in broken.output
    assert "still in use" not in broken.output
    assert [one["source"] for one in broken.of("rank_started")[RANKS:]] == ["warm"] * (1 if options else RANKS)
    assert different(expected, broken.states) == []


def test_a_kept_rank_restores_the_non_persistent_buffers_that_ddp_broadcasts(monkeypatch):
    monkeypatch.setenv(env.KEEP_RANKS, "1")
    monkeypatch.setattr(keeping.ProcessGroups, "installed", keeping.ProcessGroups(None))
    monkeypatch.setattr(keeping, "TCPStore", lambda *_, **__: torch.distributed.HashStore())
    monkeypatch.setattr(keeping.RankKeeper, "give_up", Mock(side_effect=SystemExit))
    wrapper = torch.nn.Module()
    wrapper.broadcast_buffers = True
    wrapper.register_buffer("cache", torch.zeros(2, device="cuda"), persistent=False)
    keeper = keeping.RankKeeper(Mock(trainer=1, identity=Mock(world_size=2)))
    keeper.attach(Mock(param_groups=[], replicated=[wrapper]), Mock(), Mock(), Mock(), [], traced=False)
    keeper.loop_begins()
    wrapper.cache.add_(1)
    with pytest.raises(SystemExit):  # In the first step, the script itself may have filled it.
        keeper.leave_step("")
    keeper.leave_step("")
    keeper.connect(Form(2, (), 6, spans=(0, 1), store="localhost:1"), wrapper.cache.device)
    assert wrapper.cache.tolist() == [0, 0]
    wrapper.cache = wrapper.cache.clone()
    with pytest.raises(SystemExit):
        keeper.leave_step("")


@pytest.mark.slow("three hosts, and an unbroken run")
@pytest.mark.long
def test_a_lost_host_is_decoded_from_parity_after_the_others_have_aborted(tmp_path, unbroken):
    arguments = ("--out", str(tmp_path / "out"), *ARGUMENTS, "--sharded", "--until", str(tmp_path / "resume"))
    with LoopbackJob(tmp_path, RANKS) as hosts:
        for host in range(RANKS):
            hosts.start(
                host, "--keep-ranks", str(SCRIPTS / "guarded.py"), *arguments, variables=gpus_of_host(host, RANKS)
            )
        wait_for(lambda: hosts.events("protected"), DEADLINE_S, "parity")
        hosts.send(hosts.processes(2, "host"), signal.SIGKILL)
        (tmp_path / "resume").touch()
        assert hosts.wait([0, 1], DEADLINE_S) == [0, 0], hosts.output()
    assert "parity" in hosts.events("recovery")[0]["sources"]
    assert different(unbroken(("--sharded",)), left_in(tmp_path / "out", RANKS, "", []).states) == []
