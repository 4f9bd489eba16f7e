"""A compiled DDP model with a setup that communicates. Rank 1 kills itself at given steps, once standbys have settled.

Before a kill, the standbys are "ready", "hang" in their setup, or "differ" from the record of its collectives.
"""

import argparse
import json
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import holdfast

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int)
parser.add_argument("--out", type=Path)
parser.add_argument("--kills", type=json.loads, default={}, help="step -> what the standbys do before the kill")
arguments = parser.parse_args()
out, is_standby = arguments.out, "HOLDFAST_SETUP_ALONE" in os.environ
out.mkdir(exist_ok=True)


def wait_until(condition):
    while not condition():
        time.sleep(0.02)


def counting_backend(graph, inputs):
    print("compiling")
    return graph.forward


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.3), nn.Linear(16, 8))

    def forward(self, x, *, scale):
        return self.layers(x) * scale


def kill(step, standbys):
    """Prepare what the next standbys do, since they start after the recovery, and then die."""
    events = out.parent / "events.jsonl"
    if standbys == "ready":
        wait_until(lambda: '"warm_standbys"' in events.read_text().rpartition('"rank_started"')[2])
    else:
        wait_until(lambda: len(list(out.glob(f"{standbys}-*"))) == 2)
    if standbys == "differ":
        pids = [path.name.partition("-")[2] for path in out.glob("differ-*")]
        wait_until(lambda: not any(Path("/proc", pid).exists() for pid in pids))
    later = [what for at, what in arguments.kills.items() if int(at) > step]
    (out / "next").write_text(later[0] if later else "ready")
    (out / f"killed-{step}").touch()
    os.kill(os.getpid(), signal.SIGKILL)


print("setting up")
dist.init_process_group("gloo")
rank = dist.get_rank()
if is_standby and (out / "next").exists() and (behaviour := (out / "next").read_text()) != "ready":
    (out / f"{behaviour}-{os.getpid()}").touch()
    dist.barrier() if behaviour == "differ" else signal.pause()
scale = [(0.25 if is_standby else 0.5) if rank == 0 else None, "later" if is_standby else "at first"]
dist.broadcast_object_list(scale)
assert scale == [0.5, "at first"], "the source too gets what it sent the first time"
torch.manual_seed(rank)
model = nn.parallel.DistributedDataParallel(torch.compile(Model(), backend=counting_backend))
reference = [parameter.detach().clone() for parameter in model.parameters()]
optimizer = torch.optim.AdamW(model.parameters())
run = holdfast.protect(model, optimizer)
print(f"training as incarnation {os.environ['HOLDFAST_INCARNATION']}")
for step in run.steps(arguments.steps):
    if rank == 1 and str(step) in arguments.kills and not (out / f"killed-{step}").exists():
        kill(step, arguments.kills[str(step)])
    drift = sum((now - first).square().sum() for now, first in zip(model.parameters(), reference, strict=True))
    (model(torch.randn(4, 9)[:, 1:], scale=scale[0]).square().mean() + drift).backward()
    optimizer.step()
    optimizer.zero_grad()
torch.save([model.state_dict(), optimizer.state_dict()], out / f"state{rank}.pt")
(out / f"seen{rank}.json").write_text(json.dumps({"place": [rank]}))
dist.destroy_process_group()
