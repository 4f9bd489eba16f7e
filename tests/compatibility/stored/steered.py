"""The job that wrote 6bae4c50-experiment. It runs unchanged under later releases.

Usage: holdfast run --experiment run steered.py --steps STEPS. The loop's own variables decide each update. The weights
after each step of this launch go to weights.jsonl, and the variables to variables.json.
"""

import argparse
import json
import time
from pathlib import Path

import torch

import holdfast

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int)
parser.add_argument("--decay", type=float, default=0.5)
parser.add_argument("--pause", type=float, default=0.0, help="lets each step get a checkpoint")
args = parser.parse_args()
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(3, 2)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
seen = 0
losses = []
center = torch.zeros(2)
for step in holdfast.protect(model, optimizer).steps(until=args.steps):
    output = model(torch.randn(4, 3))
    loss = (output - center).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    seen += len(output)
    losses.append(loss.item())
    center = args.decay * center + output.detach().mean(0)
    with open("weights.jsonl", "a") as file:
        print(json.dumps([step + 1, model.weight.flatten().tolist()]), file=file)
    time.sleep(args.pause)
Path("variables.json").write_text(json.dumps({"seen": seen, "losses": losses, "center": center.tolist()}))
