"""A tiny job that trains for --steps steps, with a Trainer or with protect(), and can wait before it exits."""

import argparse
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import holdfast

parser = argparse.ArgumentParser()
parser.add_argument("kind", choices=("trainer", "protect"))
parser.add_argument("--steps", type=int, default=6)
parser.add_argument("--hold", action="store_true", help="after training, rank R waits for the file go-R")
arguments, rank = parser.parse_args(), os.environ["RANK"]
torch.manual_seed(0)
if arguments.kind == "trainer":
    trainer = holdfast.Trainer(
        layers=[lambda: nn.Linear(4, 4)] * 2,
        loss=nn.functional.mse_loss,
        optimizer=torch.optim.AdamW,
        data=torch.utils.data.TensorDataset(torch.randn(16, 4), torch.randn(16, 4)),
        microbatch_size=2,
        microbatches=2,
    )
    for step in trainer.steps(until=arguments.steps):
        step.run()
        Path(f"training-{rank}").touch()
else:
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(nn.Linear(4, 4))
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in holdfast.protect(model, optimizer).steps(until=arguments.steps):
        model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        Path(f"training-{rank}").touch()
    dist.destroy_process_group()
Path(f"trained-{rank}").touch()
while arguments.hold and not Path(f"go-{rank}").exists():
    time.sleep(0.02)
