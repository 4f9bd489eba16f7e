"""The job that wrote e2393a22-towers. That release put the tower and the block that no microbatch calls in layer 0.

Usage: holdfast run --nproc-per-node 2 towers.py STEPS. Rank 0 writes the final weights to weights.json.
"""

import json
import sys
from pathlib import Path

import torch
from torch import nn

import holdfast


def blocks(count):
    return nn.ModuleList(nn.Sequential(nn.Linear(2, 2), nn.Tanh()) for _ in range(count))


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(4, 2)
        self.image = blocks(2)
        self.audio = blocks(2)
        self.audio.register_buffer("window", torch.randn(2))
        self.text = blocks(4)

    def forward(self, words, image):
        hidden = self.embed(words)
        hidden = hidden + self.image[1](self.image[0](image))
        for index in (0, 2, 3):
            hidden = hidden + self.text[index](hidden)
        return nn.functional.cross_entropy(hidden @ self.embed.weight.T, 3 - words)


torch.manual_seed(0)
trainer = holdfast.Trainer(
    model=Model(),
    optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=0.05),
    scheduler=lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
    data=[{"words": torch.tensor(index % 4), "image": torch.randn(2)} for index in range(32)],
    microbatch_size=2,
    microbatches=2,
    split=[2, 5],
)
for step in trainer.steps(until=int(sys.argv[1])):
    step.run()
weights = trainer.state_dict()
if trainer.rank == 0:
    Path("weights.json").write_text(json.dumps({name: value.flatten().tolist() for name, value in weights.items()}))
