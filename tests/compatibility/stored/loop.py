"""The protected loop that wrote the checkpoint in a6affdf6-loop. It runs unchanged under every release.

Usage: holdfast run --nproc-per-node 2 loop.py STEPS. Each rank writes the samples of each step to samples-RANK.json.
"""

import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

import holdfast

dist.init_process_group("gloo")
torch.manual_seed(0)
loader = DataLoader(range(48), batch_size=4, sampler=DistributedSampler(range(48)))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
samples = {}
for step, batch in holdfast.protect(model, optimizer).batches(loader, until=int(sys.argv[1])):
    samples[step] = batch.tolist()
    model(batch[:, None].float()).mean().backward()
    optimizer.step()
    optimizer.zero_grad()
Path(f"samples-{dist.get_rank()}.json").write_text(json.dumps(samples))
