"""The job that wrote 1f8f99f6-experiment. It runs unchanged under later releases.

Usage: holdfast run --experiment run --export-dir models experiment.py STEPS. The weights after each step go to
expected.json.
"""

import json
import sys
import time
from pathlib import Path

import torch

import holdfast

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(3, 2)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
weights = {}
for step in holdfast.protect(model, optimizer).steps(until=int(sys.argv[1])):
    model(torch.randn(4, 3)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.5)  # Each step gets a checkpoint.
    weights[step + 1] = {name: value.flatten().tolist() for name, value in model.named_parameters()}
Path("expected.json").write_text(json.dumps({"weights": weights}))
