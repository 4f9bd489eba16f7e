"""A Trainer whose loop sets a coefficient of the loss in each step. It compares its result with a plain loop."""

import copy

import torch
from torch import nn

import holdfast

import support.long_interval  # noqa: F401

STEPS = 40


def loss(output, target):
    return nn.functional.mse_loss(output, target) + penalty * output.square().mean()


torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8))
plain = copy.deepcopy(model)
penalty = 0.0
x, y = torch.randn(2, STEPS * 8, 8)
batches = {"data": list(zip(x, y, strict=True)), "shuffle": False, "microbatch_size": 4, "microbatches": 2}
trainer = holdfast.Trainer(model=model, optimizer=lambda p: torch.optim.SGD(p, lr=0.1), loss=loss, zero=3, **batches)
for step in trainer.steps(until=STEPS):
    penalty = step.number / STEPS
    step.run()
if trained := trainer.state_dict():
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.1)
    for number, (inputs, targets) in enumerate(zip(x.split(8), y.split(8), strict=True), 1):
        penalty = number / STEPS
        loss(plain(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
    print("equal:", all(torch.allclose(trained[name], value, atol=1e-6) for name, value in plain.state_dict().items()))
