"""Whole jobs on the accelerator end with the bits of their uninterrupted runs, whatever fails."""

import itertools
import signal
from functools import cache
from pathlib import Path

import pytest
import torch

import holdfast.examples
from holdfast.launcher.coordinator_client import ControlClient

from support import jobs
from support.hosts import wait_for
from support.loopback import LoopbackJob
from support.variants import long_except

TOKEN = "5ec2e7" * 6  # a secret of this form is the token itself, which ControlClient needs
SCRIPT = Path(jobs.__file__).parent / "scripts" / "gpujob.py"
# Ranks, the launcher's options and the script's.
KINDS = {
    "trainer": (4, ("--zero", "1"), ("trainer", "--stages", "2")),
    "ddp": (2, (), ("ddp",)),
    "fsdp": (2, (), ("fsdp",)),
}
WEIGHT_BYTES = 256 * 256 * 4
pytestmark = pytest.mark.slow("real jobs with several failures")


def run(folder, ranks, options, arguments, faults=()):
    if torch.accelerator.device_count() < ranks:
        pytest.skip(f"needs {ranks} GPUs")
    ended = jobs.job(folder, ranks, SCRIPT, *arguments, "--out", str(folder / "out"), options=options, faults=faults)
    assert ended.code == 0, ended.err
    return ended


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    """The final state of each kind of job. The Trainer's is computed by one rank, without any communication."""

    @cache
    def state(kind, *more):
        layout = (1, (), ("trainer", *more)) if kind == "trainer" else KINDS[kind]
        return run(tmp_path_factory.mktemp(kind), *layout).state()

    return state


def assert_same(state, expected):
    assert state.keys() == expected.keys()
    assert [name for name in state if not torch.equal(state[name], expected[name])] == []
    assert all(tensor.isfinite().all() for tensor in state.values())


def lost_ranks(ended):
    return [event["rank"] for event in ended.events if event["event"] == "rank_lost"]


@pytest.mark.parametrize("kind", KINDS)
def test_kills_in_forward_backward_collective_and_optimizer(kind, uninterrupted, tmp_path):
    points = ("forward", "backward", "exchange", "optimizer")
    ranks = [(1 + index) % KINDS[kind][0] for index in range(len(points))]
    faults = [f"rank={ranks[index]},step={2 + 2 * index},at={point}" for index, point in enumerate(points)]
    ended = run(tmp_path, *KINDS[kind], faults)
    assert lost_ranks(ended) == ranks, ended.err
    assert_same(ended.state(), uninterrupted(kind))


@pytest.mark.parametrize("kind", long_except(KINDS, "trainer", "ddp"))
def test_a_hung_kernel(kind, uninterrupted, tmp_path, sim):
    ranks, options, arguments = KINDS[kind]
    ended = run(tmp_path, ranks, (*options, "--lease-device", "3"), (*arguments, "--hang", "1:4"))
    assert "GPU hung" in ended.err
    assert kind != "trainer" or lost_ranks(ended) == [1], ended.err
    assert_same(ended.state(), uninterrupted(kind))


@pytest.mark.parametrize("kind", long_except(KINDS, "trainer", "fsdp"))
def test_a_lost_host(kind, uninterrupted, tmp_path, sim, monkeypatch):
    monkeypatch.setenv("HOLDFAST_TOKEN", TOKEN)
    ranks, options, arguments = KINDS[kind]
    hurry = tmp_path / "hurry"
    command = ("--nproc-per-node", str(ranks // 2), *options, str(SCRIPT), *arguments, "--slow-until", str(hurry))
    with LoopbackJob(tmp_path, 2) as job:
        for host in range(2):
            job.start(host, *command, "--out", str(tmp_path / "out"))
        wait_for(lambda: job.events("protected"), jobs.DEADLINE_S, "the first parity")
        with ControlClient(job.events("coordinator_started")[0]["address"], TOKEN) as client:
            wait_for(
                lambda: client.status(10.0)["redundancy"]["protected_step"] >= 2,
                jobs.DEADLINE_S,
                "the parity of step 2",
            )
        job.send(job.processes(1, "host"), signal.SIGKILL)
        hurry.touch()
        assert job.wait([0], jobs.DEADLINE_S) == [0], job.output()
        assert job.events("host_lost"), job.output()
        assert job.events("recovery")[0]["resume_step"] >= 1
    assert_same(jobs.Ended(0, "", "", [], tmp_path).state(), uninterrupted(kind))


def test_layers_move_between_devices_when_a_rank_is_lost_for_good(uninterrupted, tmp_path):
    ended = run(
        tmp_path, 4, ("--zero", "1", "--min-ranks", "3"), KINDS["trainer"][2], ["rank=3,step=4,at=backward,kind=gone"]
    )
    assert not (tmp_path / "out" / "rank-3.json").exists()
    assert_same(ended.state(), uninterrupted("trainer"))


@pytest.mark.parametrize(
    ("transport", "zero"), [pytest.param("nccl", "0", marks=pytest.mark.long), ("nccl", "1"), ("sockets", "1")]
)
def test_no_tensor_crosses_host_memory_between_ranks(transport, zero, uninterrupted, tmp_path, sim):
    """Without snapshots a step copies only token ids and a few scalars, which are less than one activation."""
    options = ("--snapshots", "off", "--transport", transport, "--zero", zero)
    faults = ["rank=1,step=5,at=backward"] if zero == "0" else []  # its replica sends it the state
    ended = run(tmp_path, 4, options, KINDS["trainer"][2], faults)
    most = max(int(after - before) for rank in range(4) for before, after in itertools.pairwise(ended.told(rank)))
    activation_bytes = 2 * 4 * 256 * 4
    assert most > WEIGHT_BYTES if transport == "sockets" else most < activation_bytes
    assert_same(ended.state(), uninterrupted("trainer"))


def test_a_cpu_job_has_the_same_bits_over_gloo_as_on_one_rank(uninterrupted, tmp_path):
    faults = ["rank=1,step=3,at=backward", "rank=2,step=6,at=gather"]
    ended = run(tmp_path, 4, ("--zero", "1", "--transport", "gloo"), (*KINDS["trainer"][2], "--device", "cpu"), faults)
    assert lost_ranks(ended) == [1, 2], ended.err
    assert_same(ended.state(), uninterrupted("trainer", "--device", "cpu"))


def test_attention_is_deterministic_across_a_kill(tmp_path, device_type):
    """On CUDA its backward is deterministic only with deterministic algorithms, which a Trainer turns on."""
    if device_type == "sim":
        pytest.skip("the simulated GPU computes with the CPU's kernels")
    script = Path(holdfast.examples.__file__).with_name("pretrain.py")
    states = []
    for name, faults in (("uninterrupted", []), ("killed", ["rank=1,step=5,at=backward"])):
        arguments = ("--preset", "demo", "--steps", "10", "--bf16", "--out", str(tmp_path / name / "out"))
        ended = jobs.job(tmp_path / name, 2, script, *arguments, faults=faults)
        assert ended.code == 0, ended.err
        states.append(ended.state())
    assert_same(*states)
