"""A small job that ends badly: `ends.py error` raises at its third step, every time; `ends.py wait` never ends."""

import sys

import torch
from torch import nn

from holdfast.runtime import Trainer


def loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    if sys.argv[1] == "error" and trainer.step == 2:
        raise ValueError("these labels are wrong")
    return nn.functional.mse_loss(output, target)


torch.manual_seed(0)
trainer = Trainer(
    layers=[lambda: nn.Linear(4, 4)] * 2,
    loss=loss,
    optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.01),
    data=torch.utils.data.TensorDataset(torch.randn(16, 4), torch.randn(16, 4)),
    microbatch_size=2,
    microbatches=2,
)
for step in trainer.steps(until=1_000_000):
    print(f"rank {trainer.rank} step {step.run().step}", flush=True)
