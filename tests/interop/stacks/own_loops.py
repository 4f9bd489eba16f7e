"""Two loops of the script's own, each with a DDP wrapper and an optimizer for the same model."""

import random

import numpy as np
import torch
import torch.distributed as dist
from common import arguments, save

given = arguments("--unprotected", "--folder", "--overlap")
dist.init_process_group("gloo")
for seed in (random.seed, np.random.seed, torch.manual_seed):
    seed(dist.get_rank())
model, results = torch.nn.Linear(4, 1), []
for count in (5, given.steps):
    wrapped, optimizer = torch.nn.parallel.DistributedDataParallel(model), torch.optim.Adam(model.parameters())
    steps = range(count)
    if not (given.plain or given.unprotected):
        import holdfast  # changed

        run = holdfast.protect(wrapped, optimizer, checkpoint_dir="../saved" if given.folder else None)  # changed
        steps = () if given.overlap else run.steps(count)  # changed
    for step in steps:
        print(f"step {step} of {count}")
        wrapped(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    results.append(model(torch.randn(4)).item())
save(given, model, *results)
dist.destroy_process_group()
