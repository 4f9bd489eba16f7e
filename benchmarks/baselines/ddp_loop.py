"""The script of protect.py: one DDP loop, kept by protect(), by checkpoints of torch's own, or by lm-resiliency.

Each step that is done is one line in DIR/steps-RANK.jsonl (monotonic clock): what a user would call progress.
`start_s` is what this process took for the script's own start: groups, model, data.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from holdfast.examples.model import PRESETS, build_layers, loss
from holdfast.examples.text import TextDataset, load_tokens


def kept_before(steps: int) -> list[bool]:
    """For each step of --pairs whether a snapshot is taken before it: one of each two, by seeded chance."""
    chance = random.Random(0)
    return [each for _ in range(steps // 2 + 1) for each in chance.sample((True, False), 2)]


def protected(arguments: argparse.Namespace, model: Any, optimizer: Any, loader: Any) -> Iterator[tuple[int, Any]]:
    """The steps that are left, with snapshots of all; or in pairs with and without, to compare them."""
    import holdfast

    run = holdfast.protect(model, optimizer)
    on = kept_before(arguments.steps)
    for step, batch in run.batches(loader, until=arguments.steps):
        yield step, batch
        if arguments.pairs:  # a snapshot after this step overlaps the next one
            run._snapshots.every = 1 if on[step + 1] else 1 << 60


def replicated(arguments: argparse.Namespace, model: Any, optimizer: Any, loader: Any) -> Iterator[tuple[int, Any]]:
    """lm-resiliency as its guide has it: copies in the memory of two ranks, which write them to disk as they end."""
    sys.path.append(arguments.packages)
    from lm_resiliency import InMemoryCkptConfig, enable_resiliency

    where = InMemoryCkptConfig(disk_folder=str(arguments.dir / "copies"), pin_memory=False)
    # Its other half, which looks for faulty devices, needs NCCL; so do the groups that it would make itself.
    keep = {"interval": arguments.every, "checkpoint": where, "enable_detection": False, "group": dist.new_group()}
    handle = enable_resiliency(model, optimizer, **keep)
    yield from from_step(handle.step_count, arguments, loader)
    handle.close()


def from_step(first: int, arguments: argparse.Namespace, loader: Any) -> Iterator[tuple[int, Any]]:
    """The steps that are left, after the batches that were used."""
    batches = iter(loader)
    for _ in range(first):
        next(batches)
    for step in range(first, arguments.steps):
        yield step, next(batches)


def checkpointed(arguments: argparse.Namespace, model: Any, optimizer: Any, loader: Any) -> Iterator[tuple[int, Any]]:
    """What a careful user of torchrun writes: a checkpoint every so many steps, and the newest at the start."""
    latest, first = arguments.dir / "latest", 0
    if latest.exists():
        first = int(latest.read_text())
        weights, moments = get_state_dict(model, optimizer)
        state = {"model": weights, "optimizer": moments}
        dcp.load(state, checkpoint_id=str(arguments.dir / f"step-{first}"))
        set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    for step, batch in from_step(first, arguments, loader):
        yield step, batch
        if (step + 1) % arguments.every == 0:
            weights, moments = get_state_dict(model, optimizer)
            folder = str(arguments.dir / f"step-{step + 1}")
            dcp.save({"model": weights, "optimizer": moments}, checkpoint_id=folder)
            if dist.get_rank() == 0:
                (arguments.dir / "latest.tmp").write_text(str(step + 1))
                (arguments.dir / "latest.tmp").rename(latest)


KEEPERS = {"protect": protected, "dcp": checkpointed, "lm_resiliency": replicated}


def build(name: str, rank: int, ranks: int) -> tuple[nn.Module, torch.optim.Optimizer, DataLoader[Any]]:
    """Model, optimizer and this rank's data: the same for every contestant."""
    preset = PRESETS[name]
    torch.manual_seed(0)
    model = nn.Sequential(*(make() for make in build_layers(preset)))
    data = TextDataset(load_tokens(), preset.context, "train")
    loader = DataLoader(data, batch_size=4, sampler=DistributedSampler(data, ranks, rank))
    return model, torch.optim.AdamW(model.parameters(), lr=1e-3), loader


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--dir", type=Path, required=True)
    parser.add_argument("--preset", default="small")
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--keeper", choices=KEEPERS, default="protect")
    parser.add_argument("--every", type=int, default=5, help="steps between checkpoints of the others (5)")
    parser.add_argument("--packages", help="folder with lm-resiliency")
    parser.add_argument("--pairs", action="store_true")
    arguments = parser.parse_args()
    began = time.monotonic()
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    module, optimizer, loader = build(arguments.preset, rank, dist.get_world_size())
    model = DistributedDataParallel(module)
    start_s = time.monotonic() - began
    steps = KEEPERS[arguments.keeper](arguments, model, optimizer, loader)
    with (arguments.dir / f"steps-{rank}.jsonl").open("a", buffering=1) as log:
        for step, (tokens, targets) in steps:
            loss(model(tokens), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
            done = {"step": step, "ns": time.monotonic_ns(), "pid": os.getpid(), "start_s": start_s}
            log.write(json.dumps(done) + "\n")
    if rank == 0 and arguments.pairs:
        print(json.dumps({"state_bytes": 3 * sum(p.numel() * p.element_size() for p in model.parameters())}))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
