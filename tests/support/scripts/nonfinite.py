"""One process whose fourth batch is NaN, after two overflows of its scaler and among infinities by design."""

import math
import sys

import torch
from torch import nn

import holdfast

folder, mode = sys.argv[1:]
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
model.register_buffer("mask", torch.full((2,), -math.inf))
model.forbidden = nn.Parameter(torch.tensor([0.0, -math.inf]))
optimizer, scaler = torch.optim.Adam(model.parameters()), torch.amp.GradScaler("cpu", init_scale=2.0**127)
disk = {"checkpoint_dir": folder} if folder else {}
run = holdfast.protect(model, optimizer, scaler, skip_nonfinite=mode == "skip", **disk)
run.memory["best"] = math.inf
for step, x in run.batches(list(torch.randn(6, 8, 4)), until=6):
    before = [one.clone() for one in model.parameters()]
    if step < 2:
        scaler.scale(1e9 * model(x).sum()).backward()
        scaler.step(optimizer)
        scaler.update()
    else:
        optimizer.step(lambda x=x * math.nan if step == 3 else x: model(x).sum().backward())
    optimizer.zero_grad()
    if mode == "break" and step == 4:
        break
    if mode == "skip":
        assert all(map(torch.equal, before, model.parameters())) == (step in (0, 1, 3))
print("finished", bool(model[1].running_var.isfinite().all()))
