"""A DDP loop that reads a batch, and then leaves before the update at the step in its argument."""

import sys

import torch
from torch.utils.data import DataLoader

import holdfast

torch.distributed.init_process_group("gloo")
torch.manual_seed(torch.distributed.get_rank())
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(8, 8)))
optimizer = torch.optim.AdamW(model.parameters())
loader = DataLoader(torch.randn(2000, 8), batch_size=4, shuffle=True)
for step, batch in holdfast.protect(model, optimizer).batches(loader, until=1000):
    if step == int(sys.argv[1]):
        break
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
if not torch.distributed.get_rank():
    print(model.module[1].weight.tolist())
