"""A DDP loop with one kind of state beside its model and optimizer. Writes each rank's final weights."""

import argparse
import contextlib
import json
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager

import holdfast

from support.pacing import skip_no_snapshot

parser = argparse.ArgumentParser()
parser.add_argument("--kind")
parser.add_argument("--steps", type=int)
parser.add_argument("--every", type=int)
parser.add_argument("--out", type=Path)
arguments = parser.parse_args()
kind = arguments.kind
skip_no_snapshot()

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 16))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
simulator = np.random.default_rng(rank)
if kind == "PowerSGD":
    model.register_comm_hook(PowerSGDState(None, start_powerSGD_iter=2), powerSGD_hook)
averager = PeriodicModelAverager(period=5)

run = holdfast.protect(model, optimizer, *([] if kind == "forgotten" else [simulator]), every=arguments.every)
for step in run.steps(arguments.steps):
    local = kind == "local SGD" and step >= 4
    with model.no_sync() if local else contextlib.nullcontext():
        model(torch.from_numpy(simulator.random((4, 16))).float()).square().mean().backward()
    optimizer.step()
    if local:
        averager.step = step
        averager.average_parameters(model.parameters())
    optimizer.zero_grad()

arguments.out.mkdir(exist_ok=True)
(arguments.out / f"{rank}.json").write_text(json.dumps([one.tolist() for one in model.parameters()]))
