"""Shuffles with a seed that rank 0 draws for each launch, and counts the samples of so many epochs."""

import json
import secrets
import sys

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Sampler

import holdfast

SAMPLES = 24


class Strided(Sampler):
    def __init__(self, seed):
        self.generator = torch.Generator().manual_seed(seed)

    def __len__(self):
        return SAMPLES // dist.get_world_size()

    def __iter__(self):
        order = torch.randperm(SAMPLES, generator=self.generator)
        yield from order[dist.get_rank() :: dist.get_world_size()].tolist()


dist.init_process_group("gloo")
drawn = torch.tensor(secrets.randbits(32))
dist.broadcast(drawn, 0)
loader = DataLoader(range(SAMPLES), 6, sampler=Strided(int(drawn)))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
run = holdfast.protect(model, optimizer)
for epoch in run.epochs(int(sys.argv[1])):
    counts = torch.zeros(SAMPLES, dtype=torch.long)
    for _, samples in run.batches(loader):
        optimizer.zero_grad()
        model(samples.float()[:, None]).mean().backward()
        optimizer.step()
        counts[samples] += 1
    dist.all_reduce(counts)
    if dist.get_rank() == 0:
        print(json.dumps({"epoch": epoch, "counts": counts.tolist()}))
