"""A guarded loop whose step trains several small models, each with a feature that an interruption could leave behind.

The fault point `exchange:N` is in collective N % 10 of part N // 10.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import _functional_collectives as functional
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, IterableDataset

import holdfast
from holdfast.runtime.protect.restart.groups.registry import ProcessGroups


def network():
    return nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.Tanh()) for _ in range(3)))


def sharded(**options):
    model = network()
    for block in model[1:]:
        fully_shard(block, **options)
    return fully_shard(model, **options)


def plainly(model, optimizer, *more, given=None):
    def train(x):
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    return [given or model, optimizer, *more], train


def accumulating():
    """no_sync(), an unused parameter and a gradient scaler."""
    inner = network()
    inner.unused = nn.Parameter(torch.ones(2))
    model = DistributedDataParallel(inner, find_unused_parameters=True)
    optimizer, scaler = torch.optim.AdamW(model.parameters()), torch.amp.GradScaler("cpu", growth_interval=2)

    def train(x):
        for half, context in zip(x.chunk(2), (model.no_sync, contextlib.nullcontext), strict=True):
            with context():
                scaler.scale(model(half).square().mean()).backward()
        scaler.unscale_(optimizer)
        dist.all_reduce(torch.ones(1))
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()

    return [model, optimizer, scaler], train


def bare():
    """A parameter that is in no module."""
    gain = nn.Parameter(torch.ones(8))
    optimizer = torch.optim.SGD([gain], 0.1)

    def train(x):
        (x * gain).square().mean().backward()
        dist.all_reduce(gain.grad)
        optimizer.step()
        optimizer.zero_grad()

    return [gain, optimizer], train


def static():
    model = DistributedDataParallel(network(), static_graph=True, gradient_as_bucket_view=True, bucket_cap_mb=1e-4)
    return plainly(model, ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW))


def compressed():
    model = DistributedDataParallel(network())
    state = powerSGD_hook.PowerSGDState(None, start_powerSGD_iter=2, min_compression_rate=0.5)
    model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return plainly(model, torch.optim.AdamW(model.parameters()))


def distilled():
    """FSDP2 with a frozen teacher, which protect() is not given."""
    teacher, model = sharded().requires_grad_(False), sharded()
    optimizer = torch.optim.AdamW(model.parameters())

    def train(x):
        with torch.no_grad():
            target = teacher(x)
        (model(x) - target).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    return [model, optimizer], train


def exchanging():
    """Collectives that neither DDP nor FSDP2 makes, on a second group."""
    group, model, peer = dist.new_group(), network(), 1 - dist.get_rank()
    objects, update = plainly(model, torch.optim.AdamW(model.parameters()))

    def train(x):
        theirs = torch.empty_like(x)
        pair = [dist.P2POp(dist.isend, x, peer, group), dist.P2POp(dist.irecv, theirs, peer, group)]
        for work in dist.batch_isend_irecv(pair):
            work.wait()
        x = functional.all_to_all_single(x + 2 * theirs, None, None, group) + 0
        x = functional.all_gather_tensor(functional.reduce_scatter_tensor(x, "sum", 0, group) + 0, 0, group) + 0
        dist.monitored_barrier(group)
        update(x)

    return objects, train


def unwrapped():
    """protect() is given the module inside DDP."""
    model = DistributedDataParallel(network())
    return plainly(model, torch.optim.AdamW(model.parameters()), given=model.module)


def regrouping():
    """Creates a group in each step."""
    objects, update = bare()
    return objects, lambda x: (dist.new_group(), update(x))


class Stream(IterableDataset):
    def __init__(self):
        self.position = 0

    def __iter__(self):
        while True:
            self.position += 1
            yield torch.randn(8, generator=torch.Generator().manual_seed(2 * self.position + dist.get_rank()))

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def weights_of(thing):
    tensors = thing.state_dict().values() if isinstance(thing, nn.Module) else [thing] * torch.is_tensor(thing)
    return [one.to_local() if isinstance(one, DTensor) else one for one in tensors]


def with_fault_points(dispatch):
    def then_fail(*arguments):
        work = dispatch(*arguments)
        if (count := next(counts, None)) is not None:
            run._implementation._session.injector.at("exchange", run.step + 1, 10 * number + count)
        return work

    return then_fail


parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int)
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--parts", nargs="+")
parser.add_argument("--stream", action="store_true")
arguments = parser.parse_args()
dist.init_process_group("gloo")
rank, counts = dist.get_rank(), iter(())
torch.manual_seed(0)
parts = [globals()[name]() for name in arguments.parts]
protected = [one for objects, _ in parts for one in objects]
loader = DataLoader(Stream() if arguments.stream else list(itertools.islice(Stream(), 40)), 4)
run = holdfast.protect(*protected)
for member in ProcessGroups.installed._members if ProcessGroups.installed else ():
    member.group.dispatch = with_fault_points(member.group.dispatch)
for step, x in run.batches(loader, until=arguments.steps):
    with run.guard():
        if not step:
            dist.barrier()  # A rank that is still inside protect() cannot stay.
        for number, (_, train) in enumerate(parts):  # noqa: B007
            counts = iter(range(10))
            try:
                train(x)
            finally:
                counts = iter(())
dist.barrier()
arguments.out.mkdir(exist_ok=True)
torch.save([[weights_of(one) for one in objects] for objects, _ in parts], arguments.out / f"state{rank}.pt")
(arguments.out / f"seen{rank}.json").write_text(json.dumps({"pid": os.getpid(), "place": []}))
dist.destroy_process_group()
