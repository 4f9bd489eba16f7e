"""The mock GPUs expose the mistakes that real ones would. Otherwise the other tests here would show nothing."""

import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist

from support import jobs
from support.shared_gpus import MACHINE_GPUS

pytestmark = pytest.mark.usefixtures("mock")


def test_an_operator_refuses_tensors_on_different_devices():
    there = torch.ones(3, device="cuda:0")
    for other in (torch.ones(3), torch.ones(3, device="cuda:1")):
        with pytest.raises(RuntimeError, match="on the same device"):
            there + other
    assert (there * torch.tensor(2.0)).tolist() == [2.0] * 3


def test_the_host_cannot_read_device_memory(tmp_path):
    code = "import ctypes, torch; x = torch.ones(3, device='cuda'); ctypes.string_at(x.data_ptr(), 4)"
    assert run(tmp_path, code).code == -signal.SIGSEGV


@pytest.mark.parametrize(("waits", "expected"), [(True, 1.0), (False, 0.0)])
def test_a_stream_sees_the_work_of_another_only_if_it_waits_for_it(mock, waits, expected):
    tensor, side = torch.zeros(1, device="cuda"), torch.Stream("cuda")
    torch.cuda.synchronize()
    with mock.lag(60_000):
        tensor.add_(1)
        if waits:
            side.wait_stream(torch.accelerator.current_stream())
        with side:
            assert tensor.item() == expected
        torch.cuda.synchronize()


def test_each_blocking_call_counts_as_one_synchronization_of_its_thread(mock):
    tensor, stream = torch.ones(1, device="cuda"), torch.accelerator.current_stream()
    copies = [tensor.item, tensor.cpu, tensor.nonzero, lambda: torch.ones(1).to("cuda")]
    for call in [*copies, stream.synchronize, stream.record_event().synchronize, torch.cuda.synchronize]:
        own, everyone = mock.host_synchronizations(this_thread=True), mock.host_synchronizations()
        call()
        with ThreadPoolExecutor(1) as thread:
            thread.submit(call).result()
        assert (mock.host_synchronizations(this_thread=True) - own, mock.host_synchronizations() - everyone) == (1, 2)


@pytest.mark.parametrize(("to_host", "kernels", "ahead"), [(True, False, 3), (True, True, 1), (False, False, 0)])
def test_a_read_queues_behind_another_streams_consecutive_copies_to_the_host(mock, to_host, kernels, ahead):
    there, here = torch.ones(8, device="cuda"), torch.ones(8).pin_memory()
    target, source = (here, there) if to_host else (there, here)
    torch.cuda.synchronize()
    before = mock.bytes_waited_for()
    with mock.lag(60_000):
        with torch.Stream("cuda"):
            for _ in range(3):
                target.copy_(source, non_blocking=True)
                if kernels:
                    there.add_(1)
        there[0].item()
        torch.cuda.synchronize()
    assert mock.bytes_waited_for() - before == ahead * there.nbytes


SHARED_MEMORY = """
import os, pynvml, pytest, torch
ready = os.pipe()
end = os.pipe()
def take(mib): return torch.empty(mib << 20, dtype=torch.uint8, device="cuda")
if not (other := os.fork()):
    os.close(end[1])
    take(40)
    os.write(ready[1], b".")
    os._exit(len(os.read(end[0], 1)))
os.close(ready[1])
os.read(ready[0], 1)
take(20)
pynvml.nvmlInit()
listed = pynvml.nvmlDeviceGetComputeRunningProcesses(pynvml.nvmlDeviceGetHandleByIndex(0))
assert {process.pid: process.usedGpuMemory >> 20 for process in listed} == {other: 540, os.getpid(): 520}
pytest.raises(torch.OutOfMemoryError, take, 80)
os.close(end[1])
os.wait()
take(80)
"""


def run(folder, code, **variables):
    (folder / "script.py").write_text(code)
    return jobs.execute(folder, [sys.executable, "script.py"], env=variables)


def test_live_processes_share_the_memory_of_a_device(tmp_path):
    ended = run(tmp_path, SHARED_MEMORY, CUDA_MOCK_MIB="1080")
    assert ended.code == 0, ended.err


def test_only_the_generic_events_are_recorded_with_the_gil_held(mock):
    before = mock.launches_with_gil()
    torch.cuda.current_stream().record_event()
    assert mock.launches_with_gil() == before
    torch.accelerator.current_stream().record_event()
    assert mock.launches_with_gil() == before + 1


def on_two_ranks(work):
    store = dist.HashStore()

    def run(rank):
        torch.cuda.set_device(rank)
        group = dist.ProcessGroupNCCL(store, rank, 2)
        try:
            return work(group, rank)
        finally:
            group.abort()

    with ThreadPoolExecutor(2) as threads:
        return list(threads.map(run, range(2)))


SHARING = """
import torch, torch.distributed as dist
from support.shared_gpus import share_gpus_if_needed
share_gpus_if_needed()
dist.init_process_group("nccl", device_id=0)
dist.all_reduce(total := torch.ones(1, device="cuda:0"))
assert total.item() == 2
dist.destroy_process_group()
"""


@pytest.mark.long
@pytest.mark.parametrize("as_hosts", [True, False])
def test_two_ranks_share_a_gpu_only_as_different_hosts(tmp_path, as_hosts):
    (tmp_path / "script.py").write_text(SHARING)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    ended = jobs.execute(tmp_path, [*torchrun, "script.py"], env={MACHINE_GPUS: "1" if as_hosts else "2"})
    assert (ended.code == 0, "two ranks on one GPU" in ended.err) == (as_hosts, not as_hosts), ended.err


def test_messages_match_by_order_and_not_by_tag():
    def work(group, rank):
        tensors = {tag: torch.full((1,), float(tag), device="cuda") for tag in ((1, 2), (2, 1))[rank]}
        for tag, tensor in tensors.items():
            (group.recv if rank else group.send)([tensor], 1 - rank, tag).wait()
        return {tag: tensor.item() for tag, tensor in tensors.items()}

    assert on_two_ranks(work)[1] == {2: 1.0, 1: 2.0}


def test_unmatched_operations_block_and_an_abort_leaves_garbage_without_an_error():
    def work(group, rank):
        tensor = torch.zeros(1 + rank, device="cuda")
        pending = group.allreduce([tensor])
        time.sleep(0.2)
        assert not pending.is_completed()
        group.abort()
        return tensor[0].item()

    assert all(0 < value < 1 for value in on_two_ranks(work))
