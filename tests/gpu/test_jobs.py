"""Whole jobs on the accelerator end with the bits of their uninterrupted runs, whatever fails."""

import itertools
import signal
from pathlib import Path

import pytest
import torch

import holdfast.examples
from holdfast.launcher.coordinator_client import ControlClient

from support import gpu_jobs, jobs
from support.cuda_mock.controls import IS_MOCKED
from support.gpu_jobs import AUTO, SCRIPT, assert_same, events, run
from support.gpus import gpu_of, gpus_of_host, has_gpus
from support.hosts import wait_for
from support.loopback import LoopbackJob
from support.scenarios import Scenarios, Scripted
from support.variants import long_except

TOKEN = "5ec2e7" * 6  # a secret of this form is the token itself, which ControlClient needs
# Ranks, the launcher's options and the script's.
KINDS = {
    "trainer": (4, ("--zero", "1"), ("trainer", "--stages", "2")),
    "ddp": (2, (), ("ddp",)),
    "fsdp": (2, (), ("fsdp",)),
}
WIDE = ("--width", "256", "--steps", "7")
SECOND_BACKEND = ("--backend", "nccl2") if hasattr(torch.distributed, "ProcessGroupNCCL2") else ()
"""Empty with a release of torch that has one backend for NCCL."""
WEIGHT_BYTES = 256 * 256 * 4
uninterrupted = gpu_jobs.uninterrupted
pytestmark = pytest.mark.slow("real jobs with several failures")


SCENARIOS = {
    "trainer": {
        "full-queue": Scripted(arguments=("link:0:3", "late_kill:1:20"), recoveries=2),
        "gone": Scripted(faults=("rank=3,step=24,at=backward,kind=gone",)),
    },
}


@pytest.fixture(scope="module")
def scenario(pytestconfig, tmp_path_factory):
    def job(kind, faults):
        ranks, options, arguments = KINDS[kind]
        if "gone" in faults:
            options += ("--min-ranks", "3")
        variables = {"CUDA_MOCK_QUEUE": "40", "TORCH_NCCL_HEARTBEAT_TIMEOUT_SEC": "1"} if IS_MOCKED else {}
        return gpu_jobs.run_scenario(tmp_path_factory.mktemp(kind), ranks, options, arguments, faults, **variables)

    if not IS_MOCKED:
        SCENARIOS["trainer"].pop("full-queue", None)
    return Scenarios(pytestconfig, SCENARIOS, job)


def lost_ranks(ended):
    return events(ended, "rank_lost", "rank")


def in_each_step(ended, rank, counter):
    return [after[counter] - before[counter] for before, after in itertools.pairwise(ended.told(rank)["steps"])]


@pytest.mark.parametrize(
    ("kind", "more"),
    [
        ("trainer", ()),
        ("ddp", ("--workers", "1")),
        ("fsdp", SECOND_BACKEND),
        pytest.param("ddp", SECOND_BACKEND, marks=pytest.mark.long),
        pytest.param("fsdp", ("--workers", "1"), marks=pytest.mark.long),
    ],
    ids=str,
)
def test_kills_in_forward_backward_collective_and_optimizer(kind, more, uninterrupted, tmp_path):
    """The first kill comes when a process's start-up checks, which wait for the device, are over."""
    count, options, arguments = KINDS[kind]
    points = ("exchange", "forward", "backward", "optimizer")
    ranks = [(1 + index) % count for index in range(len(points))]
    faults = [f"rank={ranks[index]},step={22 + 2 * index},at={point}" for index, point in enumerate(points)]
    ended = run(tmp_path, count, options, (*arguments, *more), faults)
    assert lost_ranks(ended) == ranks, ended.err
    assert [ended.told(rank)["contexts"] for rank in range(count)] == [[gpu_of(rank)] for rank in range(count)]
    assert_same(ended, uninterrupted(kind))


@pytest.mark.parametrize("kind", long_except(KINDS, "fsdp"))
def test_a_resume_from_disk(kind, uninterrupted, tmp_path):
    ranks, options, arguments = KINDS[kind]
    options += ("--checkpoint-dir", str(tmp_path / "saved"), "--resume", "latest")
    run(tmp_path / "first", ranks, options, (*arguments, "--steps", "18"))
    ended = run(tmp_path / "second", ranks, options, arguments)
    assert events(ended, "formed", "resume_step") == [18]
    assert_same(ended, uninterrupted(kind))


@pytest.mark.parametrize(("kind", "allowed"), [("ddp", 1), ("fsdp", 0)])
def test_a_step_without_a_snapshot_adds_no_context_and_no_launch_with_the_gil(
    kind, allowed, uninterrupted, tmp_path, mock
):
    ended = run(tmp_path, 2, AUTO, (kind,))
    plain = uninterrupted(kind)
    for rank in range(2):
        assert ended.told(rank)["contexts"] == plain.told(rank)["contexts"] == [rank]
        for counter, most in (("with_gil", 0), ("synchronizations", allowed)):
            ours, theirs = (in_each_step(job, rank, counter)[18:] for job in (ended, plain))
            assert max(ours) <= min(theirs) + most, (counter, ours, theirs)
    assert_same(ended, plain)


def test_a_survivor_saves_the_last_step_while_its_gpu_waits_for_the_lost_rank(uninterrupted, tmp_path):
    ended = run(tmp_path, 2, AUTO, ("ddp", "--fail", "late_kill:1:23"), CUDA_MOCK_LAZY_LOADING="1")
    assert events(ended, "recovery", "resume_step") == [23], ended.err
    assert_same(ended, uninterrupted("ddp"))


def test_a_trainer_aborts_with_a_full_launch_queue_and_outlives_torchs_monitor(uninterrupted, scenario, mock):
    episode, ended = scenario("trainer", "full-queue")
    assert episode.of("rank_lost", "rank") == [1], ended.err
    assert len(episode.of("recovery")) == 2, ended.err
    assert_same(ended, uninterrupted("trainer"))


def test_a_link_error_restarts_a_protected_job_before_it_counts_as_hung(uninterrupted, tmp_path, mock):
    ended = run(tmp_path, 2, ("--lease-device", "40"), ("ddp", "--fail", "link:1:20"))
    assert (events(ended, "rank_lost", "reason"), events(ended, "hang", "step")) == (["SIGABRT"], []), ended.err
    assert_same(ended, uninterrupted("ddp"))


@pytest.mark.parametrize("kind", long_except(KINDS, "trainer", "fsdp"))
def test_a_lost_host(kind, uninterrupted, tmp_path, monkeypatch):
    monkeypatch.setenv("HOLDFAST_TOKEN", TOKEN)
    monkeypatch.setenv("CUDA_MOCK_NETWORK", "1")
    ranks, options, arguments = KINDS[kind]
    hurry = tmp_path / "hurry"
    command = ("--nproc-per-node", str(ranks // 2), *options, str(SCRIPT), *arguments, "--slow-until", str(hurry))
    command += ("--out", str(tmp_path / "out"))
    # A host whose ranks have GPUs of their own takes further ranks only onto free GPUs.
    spares = [2] if has_gpus(ranks // 2) and not has_gpus(ranks) else []
    with LoopbackJob(tmp_path, 2) as job:
        for host in range(2):
            job.start(host, *command, variables=gpus_of_host(host, 2, ranks // 2))
        wait_for(lambda: job.events("protected"), jobs.DEADLINE_S, "the first parity")
        with ControlClient(job.events("coordinator_started")[0]["address"], TOKEN) as client:
            wait_for(
                lambda: client.status(10.0)["redundancy"]["protected_step"] >= 2,
                jobs.DEADLINE_S,
                "the parity of step 2",
            )
        job.send(job.processes(1, "host"), signal.SIGKILL)
        hurry.touch()
        for spare in spares:
            job.start(spare, "--spare", "--node-rank", "1", *command, variables=gpus_of_host(1, 2, ranks // 2))
        assert set(job.wait([0, *spares], jobs.DEADLINE_S)) == {0}, job.output()
        assert job.events("host_lost"), job.output()
        assert job.events("recovery")[0]["resume_step"] >= 1
    assert_same(jobs.Ended(0, "", "", [], tmp_path), uninterrupted(kind))


def test_layers_move_between_devices_when_a_rank_is_lost_for_good(uninterrupted, scenario):
    _, ended = scenario("trainer", "gone")
    assert not (ended.folder / "out" / "rank-3.json").exists()
    assert_same(ended, uninterrupted("trainer"))


@pytest.mark.parametrize(
    ("transport", "zero"), [pytest.param("nccl", "0", marks=pytest.mark.long), ("nccl", "1"), ("sockets", "1")]
)
def test_no_tensor_crosses_host_memory_between_ranks(transport, zero, uninterrupted, tmp_path, mock):
    """Without snapshots a step copies only token ids and a few scalars, which are less than one activation."""
    options = ("--snapshots", "off", "--transport", transport, "--zero", zero)
    faults = ["rank=1,step=5,at=backward"] if zero == "0" else []  # its replica sends it the state
    ended = run(tmp_path, 4, options, (*KINDS["trainer"][2], *WIDE), faults)
    most = max(copied for rank in range(4) for copied in in_each_step(ended, rank, "copied"))
    activation_bytes = 2 * 4 * 256 * 4
    assert most > WEIGHT_BYTES if transport == "sockets" else most < activation_bytes
    assert_same(ended, uninterrupted("trainer", *WIDE))


def test_a_cpu_job_has_the_same_bits_over_gloo_as_on_one_rank(uninterrupted, tmp_path):
    faults = ["rank=1,step=3,at=backward", "rank=2,step=6,at=gather"]
    ended = run(tmp_path, 4, ("--zero", "1", "--transport", "gloo"), (*KINDS["trainer"][2], "--device", "cpu"), faults)
    assert lost_ranks(ended) == [1, 2], ended.err
    assert_same(ended, uninterrupted("trainer", "--device", "cpu"))


def test_attention_is_deterministic_across_a_kill(tmp_path):
    """On CUDA its backward is deterministic only with deterministic algorithms, which a Trainer turns on."""
    if IS_MOCKED:
        pytest.skip("the mock GPUs compute with the CPU's kernels")
    script = Path(holdfast.examples.__file__).with_name("byte_decoder.py")
    states = []
    for name, faults in (("uninterrupted", []), ("killed", ["rank=1,step=5,at=backward"])):
        arguments = ("--preset", "demo", "--steps", "10", "--bf16", "--out", str(tmp_path / name / "out"))
        ended = jobs.job(tmp_path / name, 2, script, *arguments, faults=faults)
        assert ended.code == 0, ended.err
        states.append(ended)
    assert_same(*states)
