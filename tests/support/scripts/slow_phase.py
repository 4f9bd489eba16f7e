"""Delays one phase of each step on one rank, or on all of them if that is -1."""

import os
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

import holdfast

torch.multiprocessing.set_start_method("fork", force=True)  # Loader workers use this script's objects.

kind, phase, slow_rank, steps, workers = sys.argv[1], sys.argv[2], *map(int, sys.argv[3:])


def pause(where):
    if where == phase and slow_rank in (RANK, -1):
        time.sleep(0.1)


class Samples:
    def __len__(self):
        return 1000

    def __getitem__(self, index):
        if index % 2:
            pause("data")
        return torch.ones(2), torch.zeros(2)


class Optimizer(torch.optim.SGD):
    def step(self):
        pause("optimizer")
        super().step()


class Layer(nn.Linear):
    def forward(self, inputs):
        time.sleep(0.01)
        return super().forward(inputs)


def train_with_trainer():
    trainer = holdfast.Trainer(
        layers=[lambda: Layer(2, 2)] * 2,
        optimizer=lambda parameters: Optimizer(parameters, lr=0.01),
        loss=nn.functional.mse_loss,
        data=loader,
        microbatch_size=2,
        microbatches=2,
        replicas=2 if kind == "replicas" else 1,
    )
    for step in trainer.steps(until=steps):
        step.run()
        pause("script")


def train_with_protect():
    dist.init_process_group("gloo")
    model = nn.Sequential(Layer(2, 2))
    if kind == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    else:
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)))
    optimizer = Optimizer(model.parameters(), lr=0.01)
    run = holdfast.protect(model, optimizer)
    for _, (inputs, _) in run.batches(loader, until=steps):
        loss = model(inputs).sum()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        dist.all_reduce(loss.detach())  # The other rank waits here for a slow optimizer.
        pause("script")


RANK = int(os.environ["RANK"])
loader = DataLoader(Samples(), batch_size=2, num_workers=workers)
train_with_protect() if kind in ("ddp", "fsdp") else train_with_trainer()
