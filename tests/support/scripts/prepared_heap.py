"""Prints its private memory in MiB: at its start, with a table of 400 MiB, and after training.

Only the first process has a second table, so half of the heap that the next one gets stays unused.
"""

import json
import os

import psutil
import torch

import holdfast


def private_mib():
    memory = psutil.Process().memory_info()
    return (memory.rss - memory.shared) >> 20


at_start = private_mib()
tables = [torch.ones(100 << 20) for _ in range(2 if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" else 1)]
with_table = private_mib()
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.SGD(model.parameters())
for _ in holdfast.protect(model, optimizer).steps(6):
    model(torch.ones(8)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
print(json.dumps([at_start, with_table, private_mib(), int(tables[0].count_nonzero())]))
