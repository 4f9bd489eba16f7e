"""A Trainer job for `holdfast replay`, with dropout, batch normalization, clipping and a learning rate set by the loop.

The first argument is a JSON object of further Trainer arguments, and the other arguments are the names of variants.
"""

import json
import os
import sys
from pathlib import Path

import torch
from torch import nn

import holdfast

from support.pacing import await_checkpoint

OPTIONS, VARIANTS = json.loads(sys.argv[1]), set(sys.argv[2:])
BAD_SAMPLE = 75
"""In microbatch 2 of step 5, if the job has 4 microbatches of 4 samples that are not shuffled."""


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear, self.norm, self.drop = nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Dropout(0.3)

    def forward(self, x):
        if "breakpoint" in VARIANTS:
            VARIANTS.remove("breakpoint")
            breakpoint()
        return x + self.drop(self.norm(self.linear(x)).tanh())


class Root(nn.Module):
    """Its output is NaN for a negative input, and its gradient is not finite for a zero."""

    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.ones(8))

    def forward(self, x):
        return (x * self.scale).sqrt()


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.root, self.blocks, self.head = Root(), nn.ModuleList(Block() for _ in range(6)), nn.Linear(8, 1)

    def forward(self, x):
        x = self.root(x)
        for block in self.blocks:
            x = block(x)
        return self.head(x)


class Stream:
    def __init__(self, data):
        self.data, self.at = data, 0

    def __iter__(self):
        while True:
            self.at += 4
            yield self.data[self.at - 4 : self.at]

    def state_dict(self):
        return {"at": self.at}

    def load_state_dict(self, state):
        self.at = state["at"]


def train(model):
    chance = torch.Generator().manual_seed(1)
    inputs, targets = torch.rand(400, 8, generator=chance) + 0.1, torch.randn(400, 1, generator=chance)
    if VARIANTS & {"negative", "zero"}:
        inputs[BAD_SAMPLE, 3] = -1.0 if "negative" in VARIANTS else 0.0
    data, optimizers = torch.utils.data.TensorDataset(inputs, targets), []

    def optimizer(parameters):
        optimizers.append(torch.optim.AdamW(parameters))
        return optimizers[-1]

    trainer = holdfast.Trainer(
        **({"model": model} if "model" in VARIANTS else {"layers": [model.root, *model.blocks, model.head]}),
        optimizer=optimizer,
        loss=nn.functional.mse_loss,
        data=Stream(data) if "stream" in VARIANTS else data,
        microbatch_size=4,
        microbatches=4,
        clip_norm=0.5,
        **OPTIONS,
    )
    for step in trainer.steps(until=8):
        for group in (group for made in optimizers for group in made.param_groups):
            group["lr"] = 0.001 * step.number * trainer.world_size * int(os.environ["WORLD_SIZE"])
        result = step.run()
        print(f"script: {step.number} {result.loss!r} {result.grad_norm!r}\n", end="", flush=True)
        if step.number == 2 and "AWAIT_SAVED" in os.environ:
            await_checkpoint(Path(os.environ["AWAIT_SAVED"]))
        if "model" in VARIANTS:
            trainer.save_pretrained("saved")


if "unseeded" not in VARIANTS:
    torch.manual_seed(0)
trained = Model()
if "twice" in VARIANTS:
    train(trained)
try:
    train(trained)
finally:
    Path("after-the-loop").write_text(str(os.getpid()))
