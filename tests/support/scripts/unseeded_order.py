"""A sampler that each process seeds differently, outside any attribute, and batches without tensors."""

import os
import random

import torch
from torch.utils.data import DataLoader

import holdfast

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)


class ByProcess:
    def __iter__(self):
        return iter(random.Random(os.getpid()).sample(range(1000), 40))


run = holdfast.protect(model, optimizer)
for _, batch in run.batches(DataLoader(range(1000), 4, sampler=ByProcess(), collate_fn=frozenset), 28):
    model(torch.ones(len(batch), 1)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
