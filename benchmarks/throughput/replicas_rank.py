"""The DDP loop of audit.py, with 27 MB of state. `--without` hides its replicas from the comparison."""

from __future__ import annotations

import sys

import torch
import torch.distributed as dist

import holdfast
from holdfast.benchmarks.harness.lockstep import Gate
from holdfast.runtime.protect.state import script_state


def main() -> None:
    if "--without" in sys.argv:
        vars(script_state)["replica_groups"] = lambda declarations: []
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1500, 1500))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    run = holdfast.protect(model, optimizer)
    gate = Gate()
    while gate.wait(run.step, None):
        model(torch.randn(2, 1500)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        run.commit()


if __name__ == "__main__":
    main()
