"""A job whose new processes differ from its first in a way that no snapshot shows: own_state.py API [NAME ...].

With "data", its rows start again in each process. With "loss", its loss is another
one from step 20 on. With "rates", its learning rate is. It saves in every step, and rank 1 dies once in step 22.
"""

import functools
import itertools
import os
import signal
import sys
from pathlib import Path

import torch
from torch import nn

import holdfast

api, *lost = sys.argv[1:]
IS_FIRST = not Path("died").exists()
STEPS = 30


def die_once(step):
    if step == 22 and IS_FIRST and os.environ["RANK"] == "1":
        Path("died").touch()
        signal.raise_signal(signal.SIGKILL)


def differs(name, step):
    return name in lost and not IS_FIRST and step >= 20


@functools.cache
def hidden(name):
    """No search looks into this cache."""
    return itertools.count()


def train_with_protect():
    torch.distributed.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(nn.Linear(4, 4))
    optimizer = torch.optim.Adam(model.parameters())
    try:
        for step in holdfast.protect(model, optimizer).steps(until=STEPS):
            row = next(hidden("rows")) if "data" in lost else step
            optimizer.param_groups[0]["lr"] = 0.02 if differs("rates", step + 1) else 0.01
            loss = model(torch.randn(2, 4, generator=torch.Generator().manual_seed(row))).square().mean()
            torch.distributed.barrier()
            die_once(step + 1)
            (loss * (2 if differs("loss", step + 1) else 1)).backward()
            optimizer.step()
            optimizer.zero_grad()
            if not IS_FIRST:
                Path(f"saved-{step + 1}").touch()
    finally:
        if not IS_FIRST:
            Path("saved-at-exit").touch()


def train_with_trainer():
    trainer = holdfast.Trainer(
        layers=[lambda: nn.Linear(4, 4)] * 2,
        loss=lambda output, target: (
            nn.functional.mse_loss(output, target) * (2 if differs("loss", trainer.step + 1) else 1)
        ),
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
