"""The simulated GPU exposes the mistakes that a real one would. Otherwise the other tests here would show nothing."""

import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist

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
