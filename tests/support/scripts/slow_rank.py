"""Rank 0 evaluates and saves after every other one of the first steps. After those, rank 1 computes at half speed."""

import sys
import time
from pathlib import Path

import torch
from torch import nn

import holdfast

EVEN_STEPS = 20


class Block(nn.BatchNorm1d):
    def forward(self, inputs):
        time.sleep(0.1 if rank == 1 and run.step >= EVEN_STEPS else 0.05)
        return super().forward(inputs)


torch.distributed.init_process_group("gloo")
rank = torch.distributed.get_rank()
model = nn.Sequential(Block(2), Block(2))
if sys.argv[1] == "ddp":
    evaluated = model
    model = nn.parallel.DistributedDataParallel(model)
else:
    from torch.distributed.fsdp import fully_shard

    evaluated = Block(2)
    for module in (*model, model):
        fully_shard(module, mesh=torch.distributed.init_device_mesh("cpu", (2,)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = holdfast.protect(model, optimizer)
for step in run.steps(EVEN_STEPS + 50):
    model(torch.randn(4, 2)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    if step < EVEN_STEPS:
        if rank == 0 and step % 2:
            with torch.no_grad():
                torch.save(evaluated(torch.randn(4, 2)), "outputs.pt")
            time.sleep(0.1)
        assert '"straggler"' not in Path("events.jsonl").read_text()
