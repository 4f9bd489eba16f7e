"""The training script of commit.py. Its argument is the number of parameters."""

from __future__ import annotations

import sys
import time

import torch

import holdfast
from holdfast.benchmarks.harness.lockstep import Gate


def commit(parameters: int) -> None:
    torch.distributed.init_process_group("gloo")
    layers = [torch.nn.Linear(16, 16) for _ in range(parameters // 2)]
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-6, foreach=True)
    run = holdfast.protect(model, optimizer)
    gate = Gate()
    commit_s = 0.0
    while gate.wait(run.step, None, commit_ms=1000 * commit_s):
        model(torch.ones(2, 16)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        began_s = time.perf_counter()
        run.commit()
        commit_s = time.perf_counter() - began_s


if __name__ == "__main__":
    commit(int(sys.argv[1]))
