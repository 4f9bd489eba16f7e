"""--audit-every finds the rank that computes wrongly, and changes nothing else. Threads are the ranks."""

import pytest
import torch
from torch import nn

from holdfast.proto.errors import DeviceFault
from holdfast.proto.messages.bad_steps import StepAudited

from support.threaded_job import ThreadedJob, assert_equal
from support.variants import long_except
from support.wrong_results import WrongResults, in_steps

pytestmark = pytest.mark.job
DIM = 8
DATA = [(x, x.flip(0)) for x in torch.randn(64, DIM, generator=torch.Generator().manual_seed(0))]
TANH = {"operators": (torch.ops.aten.tanh,), "burst": True}


class Block(nn.Module):
    def __init__(self, norm=nn.Identity):
        super().__init__()
        self.linear = nn.Linear(DIM, DIM)
        self.norm = norm(DIM)
        self.calls = 0

    def forward(self, x):
        self.calls += 1
        return x + self.norm(self.linear(x)).tanh()


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.ModuleList(Block() for _ in range(2))
        self.blocks[1].linear.weight = self.blocks[0].linear.weight

    def forward(self, x):
        for block in self.blocks:
            x = block(x)
        return x


class Centered(nn.Module):
    """Its output depends on a buffer that differs between the replicas."""

    def __init__(self, size):
        super().__init__()
        self.register_buffer("mean", torch.zeros(size))

    def forward(self, x):
        self.mean.lerp_(x.detach().mean(0), 0.1)
        return x - self.mean


class Product(nn.Identity):
    """Its gradient is rounded differently under any dispatch mode."""

    def forward(self, x):
        return x * (1 + x / 7).prod(1, keepdim=True)


class Unsteady(list):
    """One sample differs each time that it is read."""

    def __init__(self, samples):
        super().__init__(samples)
        self.reads = iter(range(1 << 30))

    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return (x + next(self.reads) if index == 2 else x), y


def threaded(stages, replicas, **changed):
    arguments = {
        "layers": None if "model" in changed else [Block] * 2,
        "loss": lambda output, target: nn.functional.mse_loss(output.float(), target),
        "optimizer": lambda parameters: torch.optim.AdamW(parameters, lr=0.01),
        "data": DATA,
        "microbatches": 2 * replicas,
    }
    sizes = {"microbatch_size": 2, "stages": stages, "replicas": replicas}
    return ThreadedJob(stages * replicas, "exact", keep_every=1, shuffle=False, **sizes, **arguments | changed)


def findings(job):
    return [(one.step, one.cause, one.rank, one.operator) for worker in job.workers for one in worker.session.redos]


def audits(job):
    sent = [one for one in job.workers[0].session.sent if isinstance(one, StepAudited)]
    return [(one.step, one.products > 0, one.is_recomputed) for one in sent]


HEALTHY = {
    "batch norm": (2, 2, True, {"layers": [lambda: Block(nn.BatchNorm1d)] * 2}),
    "own buffers": (1, 2, False, {"layers": [lambda: Block(Centered)] * 2}),
    "one pipeline": (2, 1, False, {}),
    "tied weights": (2, 2, True, {"model": Net()}),
    "autocast": (1, 2, True, {"autocast": torch.bfloat16, "loss_scale": "dynamic"}),
    "recomputation": (2, 2, True, {"checkpoint_activations": True, "accumulate": 2}),
    "uneven": (1, 3, True, {"microbatches": 4}),
    "inexact sums": (1, 2, True, {"exact": False}),
    "master weights": (1, 2, True, {"model": Net().bfloat16(), "master_weights": True, "autocast": torch.bfloat16}),
    **{f"zero {stage}": (1, 2, True, {"model": Net(), "zero": stage}) for stage in (1, 2, 3)},
}


@pytest.mark.parametrize("variant", long_except(HEALTHY, "batch norm", "own buffers"))
def test_an_audit_of_a_healthy_job_finds_nothing_and_leaves_no_trace(variant):
    stages, replicas, is_recomputed, options = HEALTHY[variant]
    job = threaded(stages, replicas, audit_every=2, **options)
    plain = threaded(stages, replicas, **options)
    job.train(2)
    plain.train(2)
    assert findings(job) == []
    assert audits(job) == [(2, True, is_recomputed)]
    assert job.losses == plain.losses
    for one, other in zip(job.engines, plain.engines, strict=True):
        assert all(a.tensor.equal(b.tensor) for a, b in zip(one.entries(), other.entries(), strict=True))
        calls = [[getattr(layer, "calls", 0) for layer in each.state.modules.values()] for each in (one, other)]
        assert calls[0] == calls[1]


def test_an_operator_that_rounds_differently_under_the_audit_is_no_alarm():
    job = threaded(1, 2, audit_every=1, layers=[lambda: Block(Product)] * 2)
    job.train(1)
    assert (findings(job), audits(job)) == ([], [(1, True, True)])


def test_a_sample_that_changes_when_it_is_read_again_is_no_alarm():
    job = threaded(1, 2, audit_every=1, data=Unsteady(DATA))
    next(job.engines[1].config.data.reads)
    job.train(1)
    assert (findings(job), audits(job)) == ([], [(1, True, False)])


@pytest.mark.parametrize("burst", [False, pytest.param(True, marks=pytest.mark.long)])
def test_one_wrong_product_in_a_hundred_is_named_at_once_and_the_second_costs_the_device(burst):
    job = threaded(2, 1, audit_every=1, microbatches=8)
    plain = threaded(2, 1, microbatches=8)
    device = in_steps(job.workers[1].runner, WrongResults(lambda call: call % 100 == 0, burst=burst))
    job.train(2)
    assert (device.hits, findings(job)) == ([], [])
    job.train(3)
    assert findings(job) == [(3, "transient", 1, *device.hits)]
    with pytest.raises(DeviceFault, match="rank 1, operator aten"):
        job.train(4)
    assert findings(job)[1:] == [(4, "device", 1, *device.hits[1:])]
    job.dead.add(1)
    job.recover()
    job.train(4)
    plain.train(4)
    assert_equal(job, plain)


@pytest.mark.parametrize("call", [1, 4], ids=["for another replica", "for itself"])
def test_the_pass_on_another_replica_finds_a_fault_in_any_operator(call):
    job = threaded(1, 2, audit_every=1, microbatches=2)
    plain = threaded(1, 1)
    in_steps(job.workers[1].runner, WrongResults(call.__eq__, **TANH))
    job.train(1)
    plain.train(1)
    assert findings(job) == [(1, "transient", 1, "")]
    assert_equal(job, plain)


def test_it_takes_three_replicas_to_name_a_device_that_always_gives_the_same_wrong_bits():
    two, three = threaded(1, 2, audit_every=1), threaded(1, 3, audit_every=1)
    for job in (two, three):
        in_steps(job.workers[1].runner, WrongResults(lambda call: True, **TANH))
    two.train(1)
    assert (findings(two), audits(two)) == ([(1, "undecided", -1, "")], [])
    with pytest.raises(DeviceFault):
        three.train(1)
    assert findings(three) == [(1, "device", 1, "")]
