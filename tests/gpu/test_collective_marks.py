"""With torch's second NCCL backend, Holdfast's own events show whether a GPU has reached a pending collective."""

import time

import pytest
import torch
import torch.distributed as dist

from holdfast.runtime.base.rank.collective_marks import CollectiveMarks
from holdfast.runtime.base.rank.whereabouts import last_collectives


@pytest.fixture
def group():
    if not hasattr(dist, "ProcessGroupNCCL2"):
        pytest.skip("needs torch's second NCCL backend")
    dist.init_process_group("nccl2", store=dist.HashStore(), rank=0, world_size=1)
    yield dist.group.WORLD
    dist.destroy_process_group()


def test_a_pending_collective_is_running_only_once_the_kernels_before_it_have_finished(mock, group):
    marks = CollectiveMarks(torch.device("cuda", 0))
    for _ in range(2):
        marks.follow_groups()
    values = torch.ones(4, device="cuda")
    since_ns = time.time_ns()

    def running():
        return [call.running for call in last_collectives(since_ns, marks) if not call.done]

    with mock.lag(60_000):
        dist.all_reduce(values, async_op=True)
        between = torch.cuda.current_stream().record_event()
        torch.ones(4, device="cuda")
        dist.all_reduce(values, async_op=True)
        assert (running(), marks.count_unreached()) == ([False, False], 2)
        between.synchronize()
        assert (running(), marks.count_unreached()) == ([True, False], 1)
    torch.cuda.synchronize()
