"""A DDP loop that is stopped when rank 1 has committed step 621 and rank 0 has not. `plain` ends after step 622.

The stop comes well after the replacement of a killed rank has announced its protection. With `all`, every
process gets the signal, and rank 0 has a handler that exits at once.
"""

import os
import signal
import sys
from pathlib import Path

import psutil
import torch

from holdfast.proto.lease import Word

from support.waiting import wait_for


def stop_job(run):
    wait_for(Path("committed").exists, 120, "rank 1")
    agent = next(parent for parent in psutil.Process().parents() if "--checkpoint-grace" in " ".join(parent.cmdline()))
    for process in [agent, *agent.children(recursive=True)] if sys.argv[1] == "all" else [agent]:
        process.send_signal(signal.SIGTERM)
    wait_for(lambda: run._implementation._session.lease.page.get(Word.STOP_REQUEST), 120, "the stop")


torch.distributed.init_process_group("gloo")
rank = int(os.environ["RANK"])
torch.manual_seed(rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters())
run = None
if sys.argv[1] == "all" and not rank:
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
if sys.argv[1] != "plain":
    import holdfast

    run = holdfast.protect(model, optimizer)
for step in run.steps(1000) if run else range(622):
    if (step, rank) == (621, 1):
        Path("committed").touch()
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if run and (step, rank) == (620, 0):
        stop_job(run)
if not rank:
    torch.save(model.module.weight.detach(), "weight.pt")
torch.distributed.destroy_process_group()
