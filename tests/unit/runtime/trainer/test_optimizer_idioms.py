"""Idioms of third-party optimizers and of hooks give the result of a plain loop. The ranks are threads."""

from copy import deepcopy
from functools import partial
from itertools import permutations

import pytest
import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from holdfast.benchmarks.testing.final_state import differences, put_together
from holdfast.proto.errors import ConfigError, PeerLost
from holdfast.runtime.trainer.api import _label
from holdfast.runtime.trainer.config import TrainerConfig
from holdfast.runtime.trainer.layers.optimizers import members_of
from holdfast.runtime.trainer.parallel.trial_table import STEPS as TRIAL_STEPS
from holdfast.runtime.trainer.session import TrainerSession
from holdfast.runtime.trainer.worker import Worker

from support.keeping import save
from support.threaded_job import ThreadedJob

pytestmark = pytest.mark.job
INPUTS, TARGETS = torch.randn(2, 4, 8, generator=torch.Generator().manual_seed(0))
SLICED = {"tensor_slices": 2, "tensor_plan": {"blocks.*.0": "colwise", "blocks.*.2": "rowwise"}}
LAYOUTS = {"stages": {"stages": 2}, "zero1": {"zero": 1}, "zero3": {"zero": 3}, "sliced": {"tensor_parallel": 2}}
MOMENTUM = partial(torch.optim.SGD, lr=0.1, momentum=0.9)


class Model(nn.Module):
    def __init__(self, wrap=lambda head: head):
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Linear(32, 8)) for _ in range(2))
        self.head = wrap(nn.Linear(8, 8))

    def forward(self, hidden):
        for block in self.blocks:
            hidden = hidden + block(hidden)
        return self.head(hidden)


class Lookahead(torch.optim.Optimizer):
    """Has its own state beside that of the optimizer which it wraps, and counts steps outside both."""

    def __init__(self, base, every=2):
        super().__init__(base.param_groups, base.defaults)
        self.param_groups = base.param_groups
        self.base = base
        self.every = every
        self.calls = 0

    @torch.no_grad()
    def step(self):
        self.base.step()
        self.calls += 1
        if self.calls % self.every == 0:
            self.state["rounds"] = self.state.get("rounds", 0) + 1
            for p in self.param_groups[0]["params"]:
                p.copy_(self.state[p].setdefault("slow", p.clone()).lerp_(p, 1 / self.state["rounds"]))


class Normalizing(torch.optim.Optimizer):
    """Element-wise by default. The option that changes this is not in its groups."""

    def __init__(self, params, normalize=False):
        super().__init__(params, {"lr": 0.1})
        self._normalizes = normalize

    def step(self):
        for p in self.param_groups[0]["params"]:
            p.data -= 0.1 * p.grad / (p.grad.norm() if self._normalizes else 1)


def job_of(optimizer, layout, hook=None, model=None, mode="exact", **arguments):
    job = ThreadedJob(
        2,
        mode,
        model=model or Model(),
        optimizer=optimizer,
        loss=nn.functional.mse_loss,
        data=torch.utils.data.TensorDataset(INPUTS, TARGETS),
        microbatch_size=2,
        microbatches=2,
        **{"stages": 1} | SLICED | LAYOUTS[layout] | arguments,
    )
    for engine in job.engines if hook else ():
        hook(engine.model.module, members_of(engine.state.optimizer)[0])
    return job


def weights_of(job):
    entries = (entry for engine in job.engines for entry in engine.entries() if entry.state == "weight")
    found = put_together((_label(entry, divided=True), entry.tensor) for entry in entries)
    return {name.partition(".")[2]: weight for name, weight in found.items()}


def assert_plain(job, make, hook=None, model=None, first=0):
    model = model or Model()
    optimizer = make(list(model.parameters()))
    if hook:
        hook(model, optimizer)
    for _ in range(first, job.engines[0].step):
        model.zero_grad()
        nn.functional.mse_loss(model(INPUTS), TARGETS).backward()
        optimizer.step()
    torch.testing.assert_close(weights_of(job), dict(model.named_parameters()))


@pytest.mark.parametrize(
    ("base", "first", "second"),
    [
        (partial(torch.optim.Adam, eps=1e-4), "zero3", "stages"),
        pytest.param(torch.optim.Adafactor, "sliced", "zero1", marks=pytest.mark.long),
    ],
)
def test_a_wrapper_and_its_counters_survive_a_kill_and_resume_in_another_layout(base, first, second, host, tmp_path):
    def make(parameters):
        optimizer = Lookahead(base(parameters, lr=0.01))
        optimizer.register_step_pre_hook = None  # Many wrappers skip the constructor that prepares for hooks.
        return optimizer

    scheduler = partial(torch.optim.lr_scheduler.ConstantLR, factor=1)
    job = job_of(make, first, scheduler=scheduler, manager_socket=host.manager_socket)
    job.train(5, ["rank=1,step=4,at=forward"])
    job.leave()
    job.recover()
    job.train(5)
    checkpoint = save(host.manager_socket, job.leave(), 2, tmp_path)
    resumed = job_of(make, second, scheduler=scheduler, resume=5, checkpoint=checkpoint)
    for each in (job, resumed):
        each.train(6)
    assert_plain(resumed, make)
    assert differences(weights_of(job), weights_of(resumed)) == []


def average(model, optimizer):
    @torch.no_grad()
    def pull(optimizer, *_):
        for p in optimizer.param_groups[0]["params"]:
            p.lerp_(optimizer.state[p].setdefault("average", p.clone()).lerp_(p, 0.5), 0.5)

    optimizer.register_step_post_hook(pull)


@pytest.mark.parametrize(
    ("first", "second"),
    [("sliced", "zero3"), *(pytest.param(*pair, marks=pytest.mark.long) for pair in permutations(["stages", "zero1"]))],
)
def test_state_that_appears_late_or_in_a_hook_is_divided_like_its_parameter(first, second, host, tmp_path):
    def make(parameters):
        optimizer = Lookahead(MOMENTUM(parameters, lr=0.01), every=TRIAL_STEPS + 1)
        average(None, optimizer)
        return optimizer

    job = job_of(make, first, manager_socket=host.manager_socket)
    job.train(TRIAL_STEPS + 2, [f"rank=1,step={TRIAL_STEPS + 2},at=forward"])
    job.leave()
    job.recover()
    job.train(TRIAL_STEPS + 2)
    checkpoint = save(host.manager_socket, job.leave(), 2, tmp_path)
    resumed = job_of(make, second, resume=TRIAL_STEPS + 2, checkpoint=checkpoint)
    resumed.train(2 * TRIAL_STEPS + 2)
    assert_plain(resumed, make)


def test_a_hook_that_adds_state_on_one_rank_is_refused():
    job = job_of(MOMENTUM, "zero1")
    average(None, job.engines[0].state.optimizer)
    with pytest.raises(ConfigError, match="on only some of the ranks"):
        job.train(1)


class Anchored(torch.optim.Optimizer):
    """Its steps need the state that the constructor and the script have created."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.1})
        for p in self.param_groups[0]["params"]:
            self.state[p]["anchor"] = p.detach().clone()

    def step(self):
        for p in self.param_groups[0]["params"]:
            p.data -= 0.1 * (p.grad + self.state[p]["pull"] * (p.data - self.state[p]["anchor"]))


def test_an_optimizer_that_a_neighbour_recovery_restarts_has_the_state_of_a_new_one():
    def make(parameters):
        optimizer = Anchored(parameters)
        for parameter in parameters:
            optimizer.state[parameter]["pull"] = True
        return optimizer

    job = job_of(make, "zero1", mode="neighbours")
    job.train(4, ["rank=1,step=3,at=forward"])
    job.recover()
    model = Model()
    model.load_state_dict({name.partition(".")[2]: weight for name, weight in job.weights().items()})
    resumed = job.engines[0].step
    job.train(4)
    assert_plain(job, make, model=model, first=resumed)


def test_an_option_outside_the_groups_decides_whether_an_optimizer_is_element_wise():
    make = partial(Normalizing, normalize=True)
    job = job_of(make, "zero1")
    job.train(2)
    assert_plain(job, make)


def penalize(model, optimizer):
    optimizer.register_step_pre_hook(lambda *_: sum(block[0].weight.norm() for block in model.blocks).backward())


def reload(model, optimizer):
    def halve(optimizer, *_):
        saved = deepcopy(optimizer.state_dict())
        saved["param_groups"][0]["lr"] /= 2
        for state in saved["state"].values():
            state["momentum_buffer"] /= 2
        optimizer.load_state_dict(saved)

    optimizer.register_step_post_hook(halve)


@pytest.mark.parametrize(("hook", "layout"), [(penalize, "zero3"), (penalize, "sliced"), (reload, "zero1")])
def test_a_hook_may_run_a_backward_pass_or_load_the_optimizers_state(hook, layout):
    job = job_of(lambda parameters: [MOMENTUM(parameters)], layout, hook)
    job.train(3)
    assert_plain(job, MOMENTUM, hook)


def test_groups_that_a_hook_has_replaced_are_snapshotted():
    job = job_of(lambda parameters: [MOMENTUM(parameters)], "stages", reload, keep_every=1)
    job.train(3, ["rank=1,step=3,at=forward"])
    job.recover()
    reload(None, members_of(job.engines[1].state.optimizer)[0])
    job.train(3)
    assert_plain(job, MOMENTUM, reload)


def test_a_module_outside_the_blocks_may_recompute_its_activations_under_zero3():
    job = job_of(MOMENTUM, "zero3", model=Model(checkpoint_wrapper))
    job.train(2)
    assert_plain(job, MOMENTUM, model=Model(checkpoint_wrapper))


class KeepsAttributes(torch.optim.SGD):
    """Only `momenta` is lost in a recovery: the script protects `shared`, and the others do not change or are state."""

    def __init__(self, params, shared):
        super().__init__(params, lr=0.1, momentum=0.9)
        self.weights = self.param_groups[0]["params"]
        self.momenta = [torch.zeros(3)]
        self.table = torch.ones(30)
        self.shared = shared.running_mean

    def step(self):
        super().step()
        self.buffers = [state["momentum_buffer"] for state in self.state.values()]
        self.momenta[0] += 1
        self.shared += 1


def test_changing_tensors_in_an_optimizers_attributes_are_reported(monkeypatch):
    monkeypatch.setenv("HOLDFAST_OPTIONS", '{"snapshots": false}')
    shared = nn.BatchNorm1d(30)
    config = TrainerConfig(
        model=Model(),
        optimizer=partial(KeepsAttributes, shared=shared),
        loss=nn.functional.mse_loss,
        data=torch.utils.data.TensorDataset(INPUTS, TARGETS),
        microbatch_size=2,
        microbatches=2,
        state={"shared": shared},
    )
    worker = Worker(config, TrainerSession.from_environment())
    worker.session.rejoin(worker, PeerLost("start"))
    for _ in range(4):
        worker.train_step()
    assert worker.engine.outside.names == ["the tensor KeepsAttributes.momenta"]
