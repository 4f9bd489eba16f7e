"""The simulated GPU exposes the mistakes that a real one would. Otherwise the other tests here would show nothing."""

import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist

from support.simulated_gpu import ledger

pytestmark = pytest.mark.usefixtures("sim")


def test_an_operator_refuses_tensors_on_different_devices():
    there = torch.ones(3, device="sim:0")
    for other in (torch.ones(3), torch.ones(3, device="sim:1")):
        with pytest.raises(RuntimeError, match="on the same device"):
            there + other
    assert (there * torch.tensor(2.0)).tolist() == [2.0] * 3


def test_the_host_cannot_read_device_memory():
    code = "import ctypes, torch; x = torch.ones(3, device='sim'); ctypes.string_at(x.data_ptr(), 4)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == -signal.SIGSEGV


@pytest.mark.parametrize(("waits", "expected"), [(True, 1.0), (False, 0.0)])
def test_a_stream_sees_the_work_of_another_only_if_it_waits_for_it(sim, waits, expected):
    tensor, side = torch.zeros(1, device="sim"), torch.Stream("sim")
    torch.accelerator.synchronize()
    with sim.lag(60_000):
        tensor.add_(1)
        if waits:
            side.wait_stream(torch.accelerator.current_stream())
        with side:
            assert tensor.item() == expected
        torch.accelerator.synchronize()


def test_each_blocking_call_counts_as_one_synchronization_of_its_thread(sim):
    tensor, stream = torch.ones(1, device="sim"), torch.accelerator.current_stream()
    copies = [tensor.item, tensor.cpu, tensor.nonzero, lambda: torch.ones(1).to("sim")]
    for call in [*copies, stream.synchronize, stream.record_event().synchronize, torch.accelerator.synchronize]:
        own, everyone = sim.host_synchronizations(this_thread=True), sim.host_synchronizations()
        call()
        with ThreadPoolExecutor(1) as thread:
            thread.submit(call).result()
        assert (sim.host_synchronizations(this_thread=True) - own, sim.host_synchronizations() - everyone) == (1, 2)


@pytest.mark.parametrize(("to_host", "kernels", "ahead"), [(True, False, 3), (True, True, 1), (False, False, 0)])
def test_a_read_queues_behind_another_streams_consecutive_copies_to_the_host(sim, to_host, kernels, ahead):
    there, here = torch.ones(8, device="sim"), torch.ones(8).pin_memory()
    target, source = (here, there) if to_host else (there, here)
    torch.accelerator.synchronize()
    before = sim.bytes_waited_for()
    with sim.lag(60_000):
        with torch.Stream("sim"):
            for _ in range(3):
                target.copy_(source, non_blocking=True)
                if kernels:
                    there.add_(1)
        there[0].item()
        torch.accelerator.synchronize()
    assert sim.bytes_waited_for() - before == ahead * there.nbytes


SHARED_MEMORY = """
import os, pytest, torch
from support.simulated_gpu import device, ledger
ready, end = os.pipe(), os.pipe()
if not (other := os.fork()):
    os.close(end[1])
    device.reserve(4096)
    os.write(ready[1], b".")
    os._exit(len(os.read(end[0], 1)))
os.close(ready[1])
os.read(ready[0], 1)
torch.empty(512, device="sim")
assert ledger.used_by_process(0) == {other: 4096, os.getpid(): 2048} and ledger.used(1) == 0
pytest.raises(torch.OutOfMemoryError, device.reserve, 4096)
torch.accelerator.empty_cache()
device.reserve(4096).release()
assert ledger.used(0) == 4096
pytest.raises(torch.OutOfMemoryError, torch.empty, 2048, device="sim")
os.close(end[1])
os.wait()
torch.empty(2048, device="sim")
"""


def test_live_processes_share_the_memory_of_a_device(tmp_path, monkeypatch):
    monkeypatch.setenv(ledger.FOLDER, str(tmp_path))
    monkeypatch.setenv(ledger.CAPACITY, "8192")
    subprocess.run([sys.executable, "-c", SHARED_MEMORY], check=True)
    assert ledger.used(0) == 0


def test_a_model_that_moves_to_the_device_keeps_its_tied_weights():
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    weight = model[1].weight = model[0].weight
    model.to("sim")(torch.ones(2, device="sim")).sum().backward()
    assert model[0].weight is model[1].weight is weight
    assert weight.grad.device.type == "sim"
    assert model.cpu()[0].weight is weight


def on_two_ranks(work):
    from support.simulated_gpu.process_group import NcclRulesGroup

    store = dist.HashStore()

    def run(rank):
        torch.accelerator.set_device_index(rank)
        with torch.Stream("sim"):
            return work(NcclRulesGroup(store, rank, 2), rank)

    with ThreadPoolExecutor(2) as threads:
        return list(threads.map(run, range(2)))


def test_messages_match_by_order_and_not_by_tag():
    def work(group, rank):
        tensors = {tag: torch.full((1,), float(tag), device="sim") for tag in ((1, 2), (2, 1))[rank]}
        for tag, tensor in tensors.items():
            (group.recv if rank else group.send)([tensor], 1 - rank, tag).wait()
        return {tag: tensor.item() for tag, tensor in tensors.items()}

    assert on_two_ranks(work)[1] == {2: 1.0, 1: 2.0}


def test_unmatched_operations_block_and_an_abort_leaves_garbage_without_an_error():
    def work(group, rank):
        tensor = torch.zeros(1, device="sim")
        pending = group.recv([tensor], 1 - rank)
        time.sleep(0.2)
        assert not pending.is_completed()
        group.abort()
        pending.wait()
        return tensor.item()

    assert all(0 < value < 1 for value in on_two_ranks(work))
