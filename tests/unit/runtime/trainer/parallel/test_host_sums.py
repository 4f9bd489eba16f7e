"""Gradients leave a host as one sum, with the bits of one rank wherever the ranks run. The ranks are threads."""

import pytest
import torch
from torch import nn

from holdfast.benchmarks.testing.final_state import differences, put_together
from holdfast.runtime.trainer.api import _label
from holdfast.runtime.trainer.comm.tags import EXCHANGE, SHARDS

from support.threaded_job import ThreadedJob

pytestmark = pytest.mark.job

WIDTH = 256


def job_of(hosts, dtype=torch.float32, **arguments):
    torch.manual_seed(0)
    return ThreadedJob(
        len(hosts),
        "exact",
        hosts=hosts,
        keep_every=1,
        layers=[nn.Linear(WIDTH, WIDTH, dtype=dtype) for _ in range(2)],
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1, momentum=0.9),
        loss=nn.functional.mse_loss,
        data=torch.utils.data.TensorDataset(*torch.randn(2, 64, WIDTH, dtype=dtype)),
        microbatch_size=1,
        stages=1,
        **{"microbatches": 8} | arguments,
    )


def state_after(job, step):
    job.train(step)
    return put_together((_label(e, divided=True), e.tensor) for engine in job.engines for e in engine.entries())


@pytest.mark.parametrize("zero", [0, 1, 3])
def test_gradients_leave_each_host_once_after_ranks_have_moved(zero):
    job = job_of([0, 0, 0, 1, 0, 1, 1, 1], zero=zero)
    job.train(1)
    job.hosts |= {3: 0, 4: 1}
    job.dead = {3, 4}
    job.recover()
    assert differences(state_after(job, 2), state_after(job_of([0]), 2)) == []
    tag = SHARDS[1] if zero == 3 else EXCHANGE[0]
    crossed = sum(job.groups[a].sent_to[b, tag] for a in range(8) for b in range(8) if a // 4 != b // 4)
    assert crossed == pytest.approx(2 * 4 * WIDTH * WIDTH, rel=0.04)  # a ring sends 1.75 times as much


@pytest.mark.parametrize(
    "arguments",
    [
        {"microbatches": 13, "dtype": torch.bfloat16},
        {"microbatches": 12, "accumulate": 3},
        {"microbatches": 12, "accumulate": 2, "dtype": torch.bfloat16, "gradient_dtype": torch.float32},
    ],
)
def test_uneven_hosts_and_rounds_change_no_bit(arguments):
    job = job_of([0, 0, 0, 0, 1], zero=2, **arguments)
    assert differences(state_after(job, 1), state_after(job_of([0], **arguments), 1)) == []
