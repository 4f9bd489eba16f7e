"""A DDP loop that is protected by protect(), by DCP checkpoints or by lm-resiliency.

Each completed step appends a line with its monotonic time to DIR/steps-RANK.jsonl. `start_s` is the script's own setup
time in this process: process group, model and data.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import sys
import time
from collections.abc import Iterator
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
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


def protected(arguments: argparse.Namespace, model: Any, optimizer: Any, loader: Any) -> Iterator[tuple[int, Any]]:
    """Return the remaining steps, with a snapshot after each."""
    import holdfast

    run = holdfast.protect(model, optimizer)
    arguments.guard = run.guard
    return run.batches(loader, until=arguments.steps)


def replicated(arguments: argparse.Namespace, model: Any, optimizer: Any, loader: Any) -> Iterator[tuple[int, Any]]:
    """Use lm-resiliency as its guide does. Two ranks hold copies in memory and write them to disk on exit."""
    # Loaded from its own folder: installed beside torch, it would be imported in the other systems' jobs too.
    spec = PathFinder.find_spec("lm_resiliency", [arguments.packages])
    sys.modules[spec.name] = module_from_spec(spec)
    spec.loader.exec_module(sys.modules[spec.name])
    from lm_resiliency import InMemoryCkptConfig, enable_resiliency

    where = InMemoryCkptConfig(disk_folder=str(arguments.dir / "copies"), pin_memory=False)
    # Its fault detection needs NCCL, and so do the process groups that it would create itself.
    keep = {"interval": arguments.every, "checkpoint": where, "enable_detection": False, "group": dist.new_group()}
    handle = enable_resiliency(model, optimizer, **keep)
    yield from from_step(handle.step_count, arguments, loader)
    handle.close()


def from_step(first: int, arguments: argparse.Namespace, loader: Any) -> Iterator[tuple[int, Any]]:
    """Skip the batches that were consumed, and yield the remaining steps."""
    batches = iter(loader)
    for _ in range(first):
        next(batches)
    for step in range(first, arguments.steps):
        yield step, next(batches)


def checkpointed(arguments: argparse.Namespace, model: Any, optimizer: Any, loader: Any) -> Iterator[tuple[int, Any]]:
    """Load the newest DCP checkpoint at startup, and save one every --every steps."""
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
    """Build the model, the optimizer and this rank's data, which are the same for every system."""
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
    parser.add_argument("--every", type=int, default=5, help="steps between DCP or lm-resiliency saves (5)")
    parser.add_argument("--packages", help="folder in which lm-resiliency is installed")
    parser.add_argument("--compile", action="store_true")
    parser.set_defaults(guard=contextlib.nullcontext)
    arguments = parser.parse_args()
    began = time.monotonic()
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    module, optimizer, loader = build(arguments.preset, rank, dist.get_world_size())
    model = DistributedDataParallel(torch.compile(module) if arguments.compile else module)
    start_s = time.monotonic() - began
    steps = KEEPERS[arguments.keeper](arguments, model, optimizer, loader)
    with (arguments.dir / f"steps-{rank}.jsonl").open("a", buffering=1) as log:
        for step, (tokens, targets) in steps:
            with arguments.guard():
                loss(model(tokens), targets).backward()
                optimizer.step()
                optimizer.zero_grad()
                done = {"step": step, "ns": time.monotonic_ns(), "pid": os.getpid(), "start_s": start_s}
                log.write(json.dumps(done) + "\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
