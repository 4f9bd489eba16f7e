"""The job that wrote `attributes` in e9cb65c7-protect. It runs unchanged under later releases.

Usage: holdfast run attributes.py. The weights after each step go to expected.json.
"""

import json
from pathlib import Path

import numpy as np
import torch

import holdfast


class Rows(torch.utils.data.Dataset):
    """A cursor, a container of counters, a value that is drawn once, and a generator. All affect the weights."""

    def __init__(self):
        self.rows = torch.randn(6, 3)
        self.reads = 0
        self.counts = {"even": 0, "odd": 0}
        self.offset = None
        self.generator = np.random.default_rng(1)

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        if self.offset is None:
            self.offset = self.generator.random(3)
        self.reads += 1
        self.counts["odd" if index % 2 else "even"] += 1
        return self.rows[index] + float(self.offset.sum()) + self.reads / 10 - self.counts["odd"] / 5


class Reshuffling:
    def __init__(self):
        self.order = np.arange(6)

    def __len__(self):
        return len(self.order)

    def __iter__(self):
        np.random.shuffle(self.order)
        return iter(self.order.tolist())


class Scaling:
    """Declares its state, although that release has stored its attribute."""

    def __init__(self):
        self.calls = 0

    def __call__(self, samples):
        self.calls += 1
        return torch.stack(samples) / self.calls

    def state_dict(self):
        return {"calls": self.calls}

    def load_state_dict(self, state):
        self.calls = state["calls"]


torch.manual_seed(0)
np.random.seed(0)
model = torch.nn.Linear(3, 2)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
loader = torch.utils.data.DataLoader(Rows(), batch_size=2, sampler=Reshuffling(), collate_fn=Scaling())
weights = {}
for step, x in holdfast.protect(model, optimizer).batches(loader, until=8):
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    weights[step + 1] = {name: value.flatten().tolist() for name, value in model.named_parameters()}
Path("expected.json").write_text(json.dumps({"weights": weights}))
