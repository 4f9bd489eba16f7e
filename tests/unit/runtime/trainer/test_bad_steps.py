"""Suspicious steps are redone, and the wrong value is traced to its origin, with threads as ranks."""

import math
import os
import random
import threading
from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch import nn

from holdfast.proto.errors import ConfigError, DeviceFault, JobFailed, PeerLost
from holdfast.proto.faults import parse_faults
from holdfast.proto.messages.bad_steps import StepRedone
from holdfast.proto.recovery.resume_step import Resume
from holdfast.runtime.trainer.config import TrainerConfig
from holdfast.runtime.trainer.guard.diagnosis import differs
from holdfast.runtime.trainer.guard.suspicion import Judgement, judge

from support.threaded_job import ThreadedJob

pytestmark = pytest.mark.job
LONG = "HOLDFAST_LONG" in os.environ
DIM, LAYERS, SIZE, MICROBATCHES = 8, 4, 2, 4
BAD_SAMPLE = 21
"""In microbatch 2 of step 3."""


class Block(nn.Module):
    def __init__(self, *, norm: bool = False) -> None:
        super().__init__()
        self.linear = nn.Linear(DIM, DIM)
        self.norm = nn.BatchNorm1d(DIM) if norm else nn.Identity()
        self.hook: Any = None

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y = x + 0.1 * self.norm(self.linear(x))
        return y if self.hook is None else self.hook(y)


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first, self.last = nn.Linear(DIM, DIM), nn.Linear(DIM, DIM)
        self.blocks = nn.ModuleList(Block() for _ in range(LAYERS - 2))
        self.last.weight = self.first.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = self.first(x)
        for block in self.blocks:
            x = block(x)
        return self.last(x)


class Samples:
    def __init__(self, bad: float = 1.0, index: int = BAD_SAMPLE) -> None:
        self.bad, self.index = bad, index

    def __len__(self) -> int:
        return 1000

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        x = torch.randn(DIM, generator=torch.Generator().manual_seed(index))
        return x * (self.bad if index == self.index else 1.0), x.flip(0)


class Stream:
    position = 0

    def __iter__(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        while True:
            self.position += 1
            x = torch.randn(SIZE, DIM, generator=torch.Generator().manual_seed(self.position))
            yield x, x.flip(1)

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.position = state["position"]


class RunningLoss(nn.Module):
    """A loss with state, which the Trainer adds to the user's objects."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("total", torch.zeros(()))

    def forward(self, output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        loss = nn.functional.mse_loss(output, target)
        self.total += loss.detach()
        return loss + 1e-3 * self.total


def threaded(stages: int = 2, replicas: int = 2, *, norm: bool = False, **changed: Any) -> ThreadedJob:
    arguments = {
        "layers": None if "model" in changed else [lambda: Block(norm=norm)] * LAYERS,
        "loss": lambda output, target: nn.functional.mse_loss(output.float(), target),
        "optimizer": lambda parameters: torch.optim.AdamW(parameters, lr=0.01),
        "data": Samples(),
        "split": [LAYERS // stages] * stages,
    }
    sizes = {"microbatch_size": SIZE, "microbatches": MICROBATCHES, "stages": stages, "replicas": replicas}
    return ThreadedJob(stages * replicas, "exact", keep_every=1, shuffle=False, **sizes, **arguments | changed)


def redos(job: ThreadedJob) -> list[StepRedone]:
    return [redone for worker in job.workers for redone in worker.session.redos]


def assert_same(job: ThreadedJob, plain: ThreadedJob) -> None:
    """Rank by rank, because replicas have their own buffers and shards."""
    for one, other in zip(job.engines, plain.engines, strict=True):
        pairs = zip(one.entries(), other.entries(), strict=True)
        assert [a.name for a, b in pairs if not torch.equal(a.tensor, b.tensor)] == []
        assert one.report == other.report
    assert job.losses == plain.losses


VARIANTS: dict[str, dict[str, Any]] = {
    "buffers, user state and a stream": {"norm": True, "loss": RunningLoss(), "data": Stream()},
    "a model with tied weights": {"model": Net(), "metrics": lambda output, target: {"mean": output.mean()}},
    "zero": {"zero": 1, "accumulate": 2, "checkpoint_activations": True},
    "master weights": {"model": Net().bfloat16(), "master_weights": True, "autocast": torch.bfloat16},
    "one pipeline": {"stages": 4, "replicas": 1},
    "shadows": {"stages": 4, "replicas": 1, "swap": True, "shadows": True, "split": None, "blocks": (1, 4)}
    | {"layers": [lambda: nn.Linear(DIM, DIM), *[Block] * 4, lambda: nn.Linear(DIM, DIM)]},
}


@pytest.mark.parametrize("variant", list(VARIANTS)[: None if LONG else 2])
def test_seeded_transient_faults_change_no_bit_and_name_the_right_rank(variant: str) -> None:
    steps, chance = 10 if LONG else 3, random.Random(variant)
    job, plain = threaded(**VARIANTS[variant]), threaded(**VARIANTS[variant])
    faults = []
    for step in range(1, steps + 1):
        microbatch = chance.randrange(MICROBATCHES)
        hop = chance.choice(job.engines[0].plan.paths[microbatch].hops)
        at = chance.choice([f"forward:{microbatch}", f"backward:{microbatch}", "exchange"])
        kind = chance.choice(["nan", "flip"])
        faults.append(f"rank={hop.rank},step={step},at={at},kind={kind},layer={chance.choice(hop.layers)}")
    job.train(steps, faults)
    plain.train(steps)
    assert_same(job, plain)
    expected = [(fault.step, fault.rank, "transient", "continued") for fault in parse_faults(";".join(faults))]
    assert [(one.step, one.rank, one.cause, one.action) for one in redos(job)] == expected, faults
    for one, fault in zip(redos(job), parse_faults(";".join(faults)), strict=True):
        assert one.layer in (-1, fault.layer), fault
        assert one.microbatch in (-1, fault.microbatch), fault
    assert redos(plain) == []


def test_a_fault_in_the_redo_is_named_too() -> None:
    job, plain = threaded(), threaded()
    job.train(1, [f"rank=3,step=1,at=backward:2,kind={kind},layer=3" for kind in ("nan", "flip")])
    plain.train(1)
    assert_same(job, plain)
    assert [(one.rank, one.layer, one.cause) for one in redos(job)] == [(3, 3, "transient")] * 2


@pytest.mark.parametrize(
    "variant", [{"norm": True, "loss": RunningLoss()}, pytest.param({"model": Net()}, marks=pytest.mark.long)]
)
def test_a_sample_that_gives_nan_is_named_and_skipped_or_stops_the_job(variant: dict[str, Any]) -> None:
    job = threaded(data=Samples(math.nan), skip_nonfinite=True, **variant)
    job.train(4)
    assert redos(job) == [StepRedone(1, 3, "loss", "data", "skipped", -1, 2, 0, (20, 21))]
    assert all(entry.tensor.isfinite().all() for engine in job.engines for entry in engine.entries())
    assert math.isfinite(job.losses[4])
    job, plain = threaded(data=Samples(math.nan), **variant), threaded(**variant)
    with pytest.raises(JobFailed, match=r"step 3 had a non-finite loss \(microbatch 2, layer 0, samples \[20, 21\]\)"):
        job.train(4)
    plain.train(2)
    assert_same(job, plain)


def test_a_layer_whose_backward_gives_nan_is_named() -> None:
    job = threaded(skip_nonfinite=True)
    for engine in job.engines[1::2]:
        engine.state.modules[2].hook = lambda y: y + (y * 0).sqrt()
    job.train(1)
    assert redos(job) == [StepRedone(1, 1, "gradient", "data", "skipped", -1, 0, 2, (0, 1))]


def test_a_microbatch_without_labels_has_a_nan_loss_and_training_continues() -> None:
    data = [(torch.full((DIM,), index / 8), -100 if index in (2, 3) else index % DIM) for index in range(16)]
    job = threaded(1, 2, data=data, loss=nn.functional.cross_entropy)
    job.train(2)
    assert redos(job) == [StepRedone(1, 1, "loss", "data", "continued", -1, 1, 3, (2, 3))]
    assert math.isfinite(job.losses[2])
    assert all(entry.tensor.isfinite().all() for entry in job.engines[0].entries())


def test_a_device_that_repeats_its_error_is_blamed_and_its_replacement_computes_the_step() -> None:
    job, plain = threaded(norm=True), threaded(norm=True)
    job.train(1)
    job.engines[2].state.modules[1].hook = lambda y: y * math.nan
    with pytest.raises(DeviceFault, match="rank 2, microbatch 2, layer 1"):
        job.train(3)
    assert redos(job) == [StepRedone(1, 2, "loss", "device", "continued", 2, 2, 1)]
    job.dead.add(2)
    decision = job.recover()
    assert isinstance(decision, Resume)
    assert decision.step == 1
    job.train(3)
    plain.train(3)
    assert_same(job, plain)


@pytest.mark.parametrize("missed", [1, 2])
def test_a_rank_that_misses_a_barrier_commits_only_the_redo(missed: int) -> None:
    """It misses the result of the first pass, or the last message of the redo, which the other rank commits."""
    job, plain = threaded(2, 1, norm=True), threaded(2, 1, norm=True)
    job.train(1)
    gather, calls, committed = job.groups[1].allgather_bytes, [], threading.Event()

    def deaf(data: bytes) -> dict[int, bytes]:
        calls.append(rows := gather(data))
        if len(calls) == 2:
            assert committed.wait(60)
            job.post.shut()
            raise PeerLost("cut off")
        return rows

    if missed == 1:
        job.deaf[1] = 2
    else:
        job.groups[1].allgather_bytes = deaf  # type: ignore[method-assign]
        job.workers[0].session.committed = lambda *_, **__: committed.set()
    job.train(2, ["rank=1,step=2,at=forward:1,kind=nan"])
    assert [engine.step for engine in job.engines] == [missed, 1]
    assert job.engines[1].roll_forward.ready_step == 2
    job.recover()
    job.train(3)
    plain.train(3)
    assert_same(job, plain)


@pytest.mark.parametrize(("on_spike", "action"), [("apply", "continued"), ("skip", "skipped")])
def test_spikes_are_redone_on_request_also_after_a_recovery(on_spike: str, action: str) -> None:
    options = {"data": Samples(300.0, 53), "spike_factor": 10, "on_spike": on_spike, "norm": True}
    job, plain = threaded(1, 2, **options), threaded(1, 2, **options)
    job.train(8, ["rank=0,step=6,at=commit,kind=kill"])
    job.recover()
    job.train(8)
    plain.train(8)
    assert_same(job, plain)
    assert [(one.step, one.trigger, one.cause, one.action) for one in redos(job)] == [(7, "spike", "data", action)]
    assert redos(job)[0].samples == (52, 53)
    if on_spike == "apply":
        unguarded = threaded(1, 2, data=Samples(300.0, 53), norm=True)
        unguarded.train(8)
        assert job.losses == unguarded.losses


def config(**options: Any) -> TrainerConfig:
    return TrainerConfig(layers=[], loss=print, optimizer=print, data=(), microbatch_size=1, microbatches=1, **options)


def test_what_is_suspicious() -> None:
    nan, inf, usual = math.nan, math.inf, [[2.0, 1.0]] * 5
    dynamic, spikes = config(loss_scale="dynamic"), config(spike_factor=4, on_spike="stop")
    assert judge(config(), usual, 1e18, 1e18, 1) == Judgement()
    assert judge(config(), (), 1e30, 1.0, 1) == Judgement("spike", "continued")
    assert judge(config(), (), nan, 0.0, 0) == Judgement("", "skipped")
    assert judge(config(), (), 1.0, inf, 1) == Judgement("gradient", "stopped")
    assert judge(config(loss_scale=8.0), (), 1.0, inf, 1) == Judgement("gradient", "skipped")
    assert judge(config(skip_nonfinite=True), (), inf, 1.0, 1) == Judgement("loss", "continued")
    assert judge(dynamic, (), 1.0, inf, 1) == Judgement("", "skipped")
    assert judge(dynamic, (), nan, inf, 1) == Judgement("loss", "skipped")
    assert judge(spikes, usual, 8.0, 4.0, 1) == judge(spikes, usual[1:], 99.0, 99.0, 1) == Judgement()
    assert judge(spikes, usual, 8.1, 1.0, 1) == judge(spikes, usual, 2.0, 4.1, 1) == Judgement("spike", "stopped")
    assert judge(spikes, [[-2.0, 1.0]] * 5, -1.0, 1.0, 1) == Judgement()
    assert differs(1.0, 1.001, repeatable=True)
    assert not differs(1.0, 1.001, repeatable=False)
    assert differs(1.0, nan, repeatable=False)
    assert not differs(nan, nan, repeatable=True)
    for options in ({"spike_factor": 1}, {"spike_factor": "3"}, {"on_spike": "skip"}, {"on_spike": "halt"}):
        with pytest.raises(ConfigError, match="spike"):
            config(**options)
