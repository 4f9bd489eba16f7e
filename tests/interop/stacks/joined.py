"""A loop under torch's Join. Its evaluation always has uneven inputs."""

import random

import numpy as np
import torch
import torch.distributed as dist
from common import arguments, save
from torch.nn.parallel import DistributedDataParallel

import holdfast

given = arguments("--uneven", "--unsized", "--one-epoch")
dist.init_process_group("gloo")
torch.manual_seed(0)
random.seed(0)
np.random.seed(0)
model = DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
batches = list(torch.randn(2, 8, 3, 4)[dist.get_rank(), : 5 + 3 * given.uneven * dist.get_rank()])


class Unsized:
    def __iter__(self):
        return iter(batches)


loader = Unsized() if given.unsized else batches
epochs = 1 if given.one_epoch else 3
run = None if given.plain else holdfast.protect(model, optimizer)
for _ in run.epochs(epochs) if run else range(epochs):
    with model.join():
        for _, batch in run.batches(loader) if run else enumerate(loader):
            (model(batch) - 1).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    with torch.no_grad(), model.no_sync(), model.join():
        for batch in batches[: 1 + dist.get_rank()]:
            model(batch)
save(given, model)
dist.destroy_process_group()
