"""A Trainer calls a recovery exact only if one microbatch gave the same gradients twice."""

import os
import random
from collections import deque

import pytest
import torch
from torch import nn

from support.threaded_job import ThreadedJob


class Noisy(nn.Linear):
    """Its backward pass is not deterministic, and no setting of torch shows it."""

    def forward(self, x):
        y = super().forward(x)
        y.register_hook(lambda gradient: gradient + torch.tensor([*os.urandom(4)]) * 1e-6)
        return y


class Stateful(nn.Linear):
    """Its forward pass changes state of every kind."""

    def __init__(self, *sizes):
        super().__init__(*sizes)
        self.calls, self.seen, self.total = 0, {"nested": deque()}, torch.zeros(())
        self.generator, self.random = torch.Generator().manual_seed(1), random.Random(1)
        self.register_buffer("unsaved", torch.zeros(()), persistent=False)
        self.norm = nn.BatchNorm1d(4)

    def forward(self, x):
        self.calls += 1
        self.seen["nested"].append(1)
        self.bias.data.mul_(0.5)
        scale = self.calls + len(self.seen["nested"]) + self.total.add_(1) + self.unsaved.add_(1) + self.random.random()
        y = nn.functional.dropout(super().forward(self.norm(x)))
        return y * scale * torch.rand(4, generator=self.generator)


def job_of(middle, ranks=2, *, checked=True):
    samples = torch.arange(256.0).view(64, 4).sin()
    job = ThreadedJob(
        ranks,
        "exact",
        keep_every=1,
        layers=[lambda: nn.Linear(4, 4), lambda: middle(4, 4), lambda: nn.Linear(4, 4)],
        loss=nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters),
        data=torch.utils.data.TensorDataset(samples, samples.cos()),
        microbatch_size=4,
        microbatches=2,
        stages=ranks,
    )
    for engine in job.engines:
        engine.unrepeatable = None if checked else ""
    return job


@pytest.mark.parametrize(("middle", "exact"), [(nn.Linear, True), (Noisy, False)])
def test_a_recovery_is_exact_only_with_repeatable_gradients(middle, exact, caplog):
    job = job_of(middle)
    job.train(4, ["rank=0,step=3,at=backward"])
    job.recover()
    assert [not restored.inexact_since for restored in job.restored.values()] == [exact] * 2
    assert caplog.text.count("different gradients in layer 1, so no recovery will be exact") == (not exact)


def test_the_check_does_not_change_the_run():
    def trained(checked):
        job = job_of(Stateful, 1, checked=checked)  # Threads would share the generator of the dropout.
        (engine,) = job.engines
        job.train(3)
        return engine.unrepeatable, engine.report, [entry.tensor.tolist() for entry in engine.entries()]

    assert trained(True) == trained(False)
