"""The device layer: ordered copies, page-locking, placement of restored tensors, gradient norms and layer times."""

import math
import mmap
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch

from holdfast.runtime.base.device import backend
from holdfast.runtime.base.device.placement import on_devices, with_devices
from holdfast.runtime.base.rank.layer_timer import LayerTimer
from holdfast.runtime.trainer.parallel.grad_norm import MATRIX_ELEMENTS, block_norms
from holdfast.runtime.trainer.parallel.zero1_ranges import grain_of

from support.launches import Launches


def test_a_snapshot_copy_waits_for_the_update_on_every_device(mock):
    weights = [torch.zeros(4, device=f"cuda:{index}") for index in (2, 1)]
    device, copies = backend.device_of(weights), [backend.pinned_like(weight) for weight in weights]
    assert device.devices == (torch.device("cuda:2"), torch.device("cuda:1"))
    for weight in weights:
        weight.tolist()
    with mock.lag(60_000), ThreadPoolExecutor(1) as thread:
        for weight in weights:
            weight.add_(1)
        thread.submit(device.copy_to_host, copies, weights, device.mark()).result()
        found = [copy.tolist() for copy in copies]
    assert found == [[1.0] * 4] * 2


def test_a_copy_leaves_the_current_device_and_stream_alone(mock):
    weight, copy = torch.ones(4, device="cuda:3"), torch.zeros(4)
    before = torch.accelerator.current_device_index(), torch.accelerator.current_stream(3)
    device = backend.device_of([weight])
    device.copy_to_host([copy], [weight], device.mark())
    assert (torch.accelerator.current_device_index(), torch.accelerator.current_stream(3)) == before
    assert copy.tolist() == [1.0] * 4


def test_a_copy_into_several_page_locked_parts_is_divided_at_their_ends(monkeypatch):
    monkeypatch.setattr(backend, "LOCK_BYTES", mmap.PAGESIZE)
    weight = torch.arange(3000.0, device="cuda").view(30, 100).t()
    device, memory = backend.device_of([weight]), memoryview(mmap.mmap(-1, 4 * mmap.PAGESIZE))
    copy = torch.frombuffer(memory, dtype=torch.float32, count=3000, offset=64).view(100, 30)
    for part in backend.lock_parts(memory)[:2]:
        device.lock(part)
    device.copy_to_host([copy], [weight], device.mark())
    for part in backend.lock_parts(memory):
        device.unlock(part)
    assert copy.tolist() == weight.tolist()


def test_a_refused_page_lock_is_a_warning_and_is_not_undone(caplog):
    weight, memory = torch.ones(4, device="cuda"), memoryview(mmap.mmap(-1, mmap.PAGESIZE))
    first, second = backend.device_of([weight]), backend.device_of([weight])
    arena = torch.frombuffer(memory, dtype=torch.float32)
    first.lock(memory)
    second.lock(memory)
    assert "is not page-locked" in caplog.text
    assert (weight + 1).tolist() == [2.0] * 4
    second.unlock(memory)
    assert arena.is_pinned()
    first.unlock(memory)
    assert not arena.is_pinned()


@pytest.mark.parametrize(("text", "node"), [("1\n", 1), ("-1\n", None), (None, None)])
def test_the_numa_node_of_a_gpu_comes_from_sysfs(tmp_path, monkeypatch, text, node):
    gpu = SimpleNamespace(pci_domain_id=0, pci_bus_id=0x9B, pci_device_id=0)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: gpu, raising=False)
    monkeypatch.setattr(backend, "PCI_DEVICES", tmp_path)
    if text:
        (tmp_path / "0000:9b:00.0").mkdir()
        (tmp_path / "0000:9b:00.0" / "numa_node").write_text(text)
    assert backend.numa_node(torch.device("cuda:0")) == node


def test_tensors_return_to_the_corresponding_devices_of_a_restarted_rank(mock):
    def user(first, second, other):
        shared = torch.ones(1, device=first)
        return [shared, shared, torch.ones(1, device=second), torch.ones(1, device=other), torch.ones(1)]

    def restored(metadata, *devices):
        return on_devices(metadata, [torch.device(name) for name in devices])["user"]

    saved = with_devices({"user": user("cuda:0", "cuda:1", "cuda:2")}, [torch.device("cuda:0"), torch.device("cuda:1")])
    saved["user"] = user("cpu", "cpu", "cpu")
    found = restored(saved, "cuda:3", "cuda:0")
    assert [str(tensor.device) for tensor in found] == ["cuda:3", "cuda:3", "cuda:0", "cuda:2", "cpu"]
    assert found[0] is found[1]
    assert restored(saved, "cpu")[0].device.type == "cpu"
    assert restored({"user": saved["user"]}, "cuda:3") is saved["user"]  # as an earlier release wrote it


def test_gradient_norms_reduce_one_shape_however_the_gradient_is_sharded(monkeypatch):
    elements, shapes, norm = 300_001, set(), torch.linalg.vector_norm
    monkeypatch.setattr(torch.linalg, "vector_norm", lambda x, dim: shapes.add((x.shape, x.dtype)) or norm(x, dim=dim))
    gradient = (torch.randn(elements) * 5000).half().to("cuda")  # its norms overflow float16
    cut = 3 * grain_of(elements)
    whole = block_norms([(gradient, elements)]).squared()
    shards = block_norms([(shard, elements) for shard in (gradient[:cut], gradient[:0], gradient[cut:])]).squared()
    assert math.fsum(whole[0]) == math.fsum(part for shard in shards for part in shard)
    assert math.fsum(whole[0]) == pytest.approx(gradient.cpu().double().square().sum().item(), rel=1e-5)
    assert [dtype for _, dtype in shapes] == [torch.float32]


def test_gradient_norms_keep_their_order_across_sizes_and_matrices():
    sizes = [4, 900, *[16] * 300, 100]
    found = block_norms(
        [(torch.full((size,), float(n), device="cuda"), size) for n, size in enumerate(sizes)]
    ).squared()
    assert [math.fsum(parts) for parts in found] == [size * n * n for n, size in enumerate(sizes)]


@pytest.mark.parametrize(
    ("dtype", "offset", "each"), [(torch.float32, 0, 1), (torch.float32, 1, 2), (torch.half, 0, 2)]
)
def test_gradient_norms_take_at_most_two_launches_a_matrix_and_no_wait(mock, dtype, offset, each):
    elements = 2 * MATRIX_ELEMENTS
    gradient = torch.ones(offset + elements, dtype=dtype, device="cuda")[offset:]
    before = mock.host_synchronizations(this_thread=True)
    with Launches() as launches:
        norms = block_norms([(gradient, elements)])
    assert mock.host_synchronizations(this_thread=True) == before
    assert len(launches.operators) == 2 * each + 1
    assert norms.squared() == [(elements, 0, 0)]


def test_layers_are_timed_on_the_device_without_waiting_for_it(mock):
    timer = LayerTimer(torch.device("cuda", torch.accelerator.current_device_index()))
    start = time.monotonic()
    with mock.lag(60_000):
        for layer, seconds in enumerate((0.0, 0.2)):
            began = timer.now()
            mock.keep_busy(seconds)
            timer.forward({layer: 1.0}, began)
        began = timer.now()
        mock.keep_busy(0.1)
        timer.backward([1], began)
        assert timer.seconds() is None
        torch.cuda.synchronize()
    assert 0.3 <= timer.seconds()[1] <= time.monotonic() - start - timer.seconds()[0]
