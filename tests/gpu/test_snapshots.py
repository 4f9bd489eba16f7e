"""Snapshots of device memory neither delay training's own reads, nor copy frozen weights again, nor get skipped."""

import numpy as np
import pytest
import torch
from torch.overrides import TorchFunctionMode

from holdfast.runtime.base.device import backend
from holdfast.runtime.base.snapshot import replica_check
from holdfast.runtime.base.state.owner import Entry

from support import jobs
from support.launches import Launches
from support.loss_terms import Net, one_step, samples
from support.snapshot_rank import Rank
from support.waiting import wait_for

MIB = 1 << 20


@pytest.mark.parametrize("shapes", [[(70 * MIB,)], [(1, 2, 35 * MIB)], [(7 * MIB,)] * 10])
def test_a_read_waits_for_at_most_one_piece_of_a_snapshot(mock, shapes):
    weights = [torch.full(shape, 7, dtype=torch.uint8, device="cuda") for shape in shapes]
    device, loss = backend.device_of(weights), torch.ones((), device="cuda")
    copies, before = [backend.pinned_like(weight).zero_() for weight in weights], mock.bytes_waited_for()

    class Reading:
        """A destination in host memory. It is filled after the device's copies are queued, and before they end."""

        def copy_(self, source):
            with torch.cuda.stream(torch.cuda.default_stream()):
                loss.item()

    torch.cuda.synchronize()
    with mock.lag(60_000):
        device.copy_to_host([*copies, Reading()], [*weights, torch.ones(1)], device.mark())
    assert 0 < mock.bytes_waited_for() - before <= 32 * MIB
    assert all(copy.min() == copy.max() == 7 for copy in copies)


class Backlog(TorchFunctionMode):
    """Records after each call how many bytes are queued for the host, and have not arrived in the zeroed `copies`."""

    def __init__(self, mock, copies):
        super().__init__()
        self.mock = mock
        self.arrays = [copy.numpy() for copy in copies]
        self.before = mock.bytes_to_host()
        self.most_bytes = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        arrived = sum(map(np.count_nonzero, self.arrays))
        self.most_bytes = max(self.most_bytes, self.mock.bytes_to_host() - self.before - arrived)
        return result


@pytest.mark.parametrize(("tensors", "devices"), [(1, 1), (128, 1), (2, 2)])
def test_a_synchronization_waits_for_only_a_few_pieces_of_a_snapshot(mock, monkeypatch, tensors, devices):
    """Several GPUs have that many queued at the same time, so their copies overlap."""
    piece_bytes = 1024
    monkeypatch.setattr(backend, "PIECE_BYTES", piece_bytes)
    size = 32 * piece_bytes // tensors
    weights = [torch.ones(size, dtype=torch.uint8, device=f"cuda:{number % devices}") for number in range(tensors)]
    device = backend.device_of(weights)
    copies = [backend.pinned_like(weight).zero_() for weight in weights]
    with mock.lag(60_000):
        for weight in weights:
            weight.mul_(7)
        with Backlog(mock, copies) as backlog:
            device.copy_to_host(copies, weights, device.mark())
    assert backlog.most_bytes == devices * backend.QUEUED_PIECES * piece_bytes
    assert all(copy.min() == copy.max() == 7 for copy in copies)


@pytest.mark.parametrize(("queues", "has_kernels"), [("8", True), ("1", False)])
def test_a_copy_launches_no_kernel_into_a_queue_that_it_shares_with_training(monkeypatch, queues, has_kernels):
    monkeypatch.setenv("CUDA_DEVICE_MAX_CONNECTIONS", queues)
    monkeypatch.setattr(backend, "PIECE_BYTES", 1024)
    weight = torch.arange(5000.0, device="cuda")
    device, copy = backend.device_of([weight]), backend.pinned_like(weight)
    with Launches() as launches:
        device.copy_to_host([copy], [weight], device.mark())
    assert bool(set(launches.operators) - {"aten::copy_"}) == has_kernels
    assert copy.tolist() == weight.tolist()


def on_gpu(host, weight, **options):
    return Rank(host, weight, device=backend.device_of([weight]), **options)


def assert_stored(host, step, weight):
    other = Rank(host, torch.zeros(weight.shape, dtype=weight.dtype))
    other.restore(step)
    assert torch.equal(other.tensors["frozen"], weight.cpu())


def copied_in_a_step(mock, rank):
    before = mock.bytes_to_host()
    rank.train()
    return mock.bytes_to_host() - before


WEIGHTS = {
    "dense": lambda: torch.randn(6, 1 << 16, device="cuda"),
    "transposed": lambda: torch.randn(1 << 16, 6, device="cuda").t(),
    "unaligned": lambda: torch.randn(8, 99_999, device="cuda").bfloat16()[1:],
}
WRITES = [
    lambda data: data[0, 0].add_(1),
    lambda data: data[-1, -1].add_(1),
    lambda data: data[2, :4].neg_(),  # A sum of the bits would miss this one and the following ones.
    lambda data: data.copy_(data.roll(1, 0)),
    lambda data: data.copy_(data.roll(2, 1)),
]


@pytest.mark.parametrize("layout", WEIGHTS)
def test_a_frozen_weight_leaves_the_gpu_only_after_a_write(mock, host, layout, monkeypatch):
    monkeypatch.setattr(backend, "PIECE_BYTES", MIB)
    rank = on_gpu(host, weight := WEIGHTS[layout]())
    rank.train(2)
    for write in WRITES:
        assert copied_in_a_step(mock, rank) < 1000
        assert_stored(host, rank.step, weight)
        write(weight.data)
        for _ in range(2):
            rank.train()
            assert_stored(host, rank.step, weight)


def test_a_frozen_weight_that_spans_several_page_locked_parts_is_snapshotted(host, monkeypatch):
    monkeypatch.setattr(backend, "LOCK_BYTES", MIB // 4)
    rank = on_gpu(host, weight := WEIGHTS["dense"]())
    rank.train(2)
    wait_for(lambda: all(buffer.is_prepared for buffer in rank.snapshots.arenas._buffers.values()), 60)
    weight.data.neg_()
    rank.train(2)
    assert rank.snapshots.skipped == 0
    assert_stored(host, rank.step, weight)


def test_a_trainer_copies_frozen_weights_once_for_each_buffer_and_restores_a_later_change(mock, host):
    model = Net("one term")
    model.classes = torch.nn.Linear(4, MIB // 8).requires_grad_(False)
    job = one_step(model, samples()[:4], 1, manager_socket=host.manager_socket)
    job.train(2)
    job.leave()
    before = mock.bytes_to_host()
    job.train(3)
    job.leave()
    assert mock.bytes_to_host() - before < MIB / 16
    job.engines[0].model.module.classes.weight.data.neg_()
    job.train(5, ["rank=0,step=5,at=forward"])
    job.leave()
    assert job.recover().step == 4
    assert torch.equal(job.engines[0].model.module.classes.weight.cpu(), -model.classes.weight)


def test_a_write_that_is_undone_after_the_copy_does_not_stay_in_the_snapshots(host, monkeypatch):
    rank = on_gpu(host, weight := WEIGHTS["dense"]())
    copy = rank.device.copy_to_host

    def while_modified(targets, sources, mark):
        weight.data.neg_()
        copy(targets, sources, rank.device.mark())
        weight.data.neg_()
        torch.cuda.synchronize()

    with monkeypatch.context() as patch:
        patch.setattr(rank.device, "copy_to_host", while_modified)
        rank.train()
    assert rank.snapshots.skipped == 1
    for _ in range(3):
        rank.train()
        assert_stored(host, rank.step, weight)


def test_frozen_weights_are_copied_if_the_gpu_has_no_memory_for_their_checksum(mock, host, monkeypatch):
    rank = on_gpu(host, weight := WEIGHTS["dense"]())
    rank.train(3)
    weight.data.neg_()
    torch.accelerator.empty_cache()
    monkeypatch.setenv("CUDA_MOCK_MIB", "0")
    rank.train()
    assert_stored(host, rank.step, weight)


SLOW_KERNELS = """
import torch, holdfast
from support.cuda_mock import controls
model = torch.nn.Linear(2, 2).to("cuda")
optimizer = torch.optim.SGD(model.parameters())
run = holdfast.protect(model, optimizer)
for step in run.steps(22):
    if step == 18:  # Earlier steps read checksums, so the host cannot run ahead.
        before = run._implementation._snapshots.skipped
    if step >= 18:
        controls.keep_busy(0.6)
    model(torch.ones(2, device="cuda")).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
print("skipped", run._implementation._snapshots.skipped - before)
"""


def test_a_host_that_runs_ahead_of_its_gpu_skips_no_snapshot(tmp_path):
    (script := tmp_path / "slow.py").write_text(SLOW_KERNELS)
    ended = jobs.job(tmp_path, 1, script)
    assert "skipped 0" in ended.out, ended.err


def test_replicas_get_the_same_checksum_if_the_gpu_has_no_memory_for_it(monkeypatch):
    entries = [Entry("w", "weight", torch.randn(300, 700, device="cuda").t())]
    expected = replica_check.replica_checksum(entries)

    def without_room(tensors, device, original=replica_check.checksums):
        if device.type != "cpu":
            raise torch.OutOfMemoryError
        return original(tensors, device)

    monkeypatch.setattr(replica_check, "checksums", without_room)
    assert replica_check.replica_checksum(entries) == expected
