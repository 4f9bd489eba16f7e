"""A job that keeps state outside its snapshots: own_state.py API [NAME ...]. It restores the named parts itself.

With the name "average", it also has a moving average of the weights, which it loses.
Rank 1 dies once in step 22, after all ranks have begun it.
"""

import itertools
import os
import signal
import sys

import torch
from torch import nn

import holdfast

api, *restored = sys.argv[1:]
IS_FIRST = os.environ["HOLDFAST_INCARNATION"] == "0"
STEPS = 30


def die_once(step):
    if step == 22 and IS_FIRST and os.environ["RANK"] == "1":
        signal.raise_signal(signal.SIGKILL)


def stream(first):
    for number in itertools.count(first):
        yield torch.randn(2, 4, generator=torch.Generator().manual_seed(number))


def train_with_protect():
    torch.distributed.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(nn.Linear(4, 4))
    optimizer = torch.optim.Adam(model.parameters())
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 26)
    average = torch.optim.swa_utils.AveragedModel(model.module)
    run = holdfast.protect(model, optimizer)
    batches = stream(run.step if "data" in restored else 0)
    if "schedule" in restored:
        schedule.last_epoch = run.step
    for step in run.steps(until=STEPS):
        loss = model(next(batches)).square().mean()
        torch.distributed.barrier()
        die_once(step + 1)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        if "average" in restored:
            average.update_parameters(model.module)


def train_with_trainer():
    calls = itertools.count().__next__

    def loss(output, target):
        """A replacement computes other losses from its second step on."""
        return nn.functional.mse_loss(output, target) * (1 if IS_FIRST or calls() < 1 else 2)

    trainer = holdfast.Trainer(
        layers=[lambda: nn.Linear(4, 4)] * 2,
        loss=loss,
        optimizer=torch.optim.Adam,
        data=[(torch.ones(4), torch.zeros(4))] * 8,
        microbatch_size=2,
        microbatches=1,
    )
    for step in trainer.steps(until=STEPS):
        die_once(step.number)
        step.run()


torch.manual_seed(0)
train_with_trainer() if api == "trainer" else train_with_protect()
