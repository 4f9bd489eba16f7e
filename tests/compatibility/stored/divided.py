"""The jobs that wrote the checkpoints in 526d1601-divided. They run unchanged under that release and later ones.

Usage: holdfast run --nproc-per-node 2 divided.py zero3|slices|parts STEPS. Each rank writes the live weights that it
can see to weights-RANK.json, without going through a checkpoint.
"""

import json
import os
import sys
from pathlib import Path

import torch
from torch import nn

import holdfast


class Block(nn.Module):
    def __init__(self, width=4):
        super().__init__()
        self.up = nn.Linear(2, width)
        self.down = nn.Linear(width, 2)

    def forward(self, x):
        return self.down(self.up(x).tanh())


def train_divided(until, **layout):
    trainer = holdfast.Trainer(
        model=nn.Sequential(Block(), Block()),
        loss=nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=0.05),
        data=[(torch.randn(2), torch.randn(2)) for _ in range(32)],
        microbatch_size=2,
        microbatches=2,
        **layout,
    )
    for step in trainer.steps(until=until):
        step.run()
    return trainer.state_dict()


def train_own_part(until, rank):
    torch.distributed.init_process_group("gloo")
    part = Block(width=2 + rank)
    optimizer = torch.optim.AdamW(part.parameters(), lr=0.05)
    for _ in holdfast.protect(part, optimizer).steps(until=until):
        part(torch.randn(4, 2)).square().mean().backward()
        torch.distributed.barrier()
        optimizer.step()
        optimizer.zero_grad()
    return part.state_dict(prefix=f"rank{rank}.")


LAYOUTS = {
    "zero3": {"zero": 3},
    "slices": {"tensor_parallel": 2, "tensor_plan": {"*.up": "colwise", "*.down": "rowwise"}},
}
torch.manual_seed(0)
kind = sys.argv[1]
until = int(sys.argv[2])
rank = int(os.environ["RANK"])
weights = train_own_part(until, rank) if kind == "parts" else train_divided(until, **LAYOUTS[kind])
Path(f"weights-{rank}.json").write_text(json.dumps({name: value.flatten().tolist() for name, value in weights.items()}))
