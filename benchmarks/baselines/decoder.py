"""Trains the examples' decoder under each system whose recovery is timed. It logs every step, until it is killed.

Only Holdfast's systems import its runtime. `setup_s` in the log is the time to create the group, model and data.
"""

import argparse
import itertools
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

from holdfast.benchmarks.baselines.dcp import Checkpoints
from holdfast.benchmarks.harness.logged import log_step
from holdfast.examples.model import PRESETS, build_layers, loss
from holdfast.examples.text import TextDataset, load_tokens

STEPS = 100_000
MICROBATCHES = 8
MICROBATCH_SIZE = 4
SAVE_EVERY = 5
Batches = Iterator[tuple[int, list[torch.Tensor]]]
"""The remaining steps, each with its tokens and targets."""


def checkpointed(model: nn.Module, optimizer: torch.optim.Optimizer, loader: DataLoader, key: str = "") -> Batches:
    """Load the newest DCP checkpoint at startup, and save one every SAVE_EVERY steps."""
    checkpoints = Checkpoints(model, optimizer, key)
    for step, batch in itertools.islice(enumerate(loader), checkpoints.step, None):
        yield step, batch
        if (step + 1) % SAVE_EVERY == 0:
            checkpoints.save(step + 1)


def replicated(model: nn.Module, optimizer: torch.optim.Optimizer, loader: DataLoader, packages: str) -> Batches:
    """Use lm-resiliency as its guide does. Two ranks hold copies in memory and write them to disk on exit."""
    # Loaded from its own folder: installed beside torch, it would be imported in the other systems' jobs too.
    spec = PathFinder.find_spec("lm_resiliency", [packages])
    sys.modules[spec.name] = module_from_spec(spec)
    spec.loader.exec_module(sys.modules[spec.name])
    from lm_resiliency import InMemoryCkptConfig, enable_resiliency

    copies = InMemoryCkptConfig(disk_folder=str(Path("copies").absolute()), pin_memory=False)
    # Its fault detection needs NCCL, and so do the process groups that it would create itself.
    group = dist.new_group()
    handle = enable_resiliency(model, optimizer, interval=10, checkpoint=copies, enable_detection=False, group=group)
    yield from itertools.islice(enumerate(loader), handle.step_count, None)
    handle.close()


def build_replica(preset: str, rank: int) -> tuple[nn.Module, torch.optim.Optimizer, DataLoader]:
    """Build the model, optimizer and data of one of two replicas, which are the same for every system."""
    torch.manual_seed(0)
    model = nn.Sequential(*(make() for make in build_layers(PRESETS[preset])))
    data = TextDataset(load_tokens(), PRESETS[preset].context, "train")
    loader = DataLoader(data, batch_size=MICROBATCH_SIZE, sampler=DistributedSampler(data, 2, rank))
    return model, torch.optim.AdamW(model.parameters(), lr=1e-3), loader


def ddp(arguments: argparse.Namespace) -> None:
    """A DDP loop that is protected by protect(), by DCP checkpoints or by lm-resiliency."""
    began_s = time.monotonic()
    dist.init_process_group("gloo")
    module, optimizer, loader = build_replica(arguments.preset, dist.get_rank())
    model = nn.parallel.DistributedDataParallel(module)
    setup_s = time.monotonic() - began_s
    if arguments.system == "protect":
        import holdfast

        run = holdfast.protect(model, optimizer)
        batches = run.batches(loader, until=STEPS)
    elif arguments.system == "dcp":
        batches = checkpointed(model, optimizer, loader)
    else:
        batches = replicated(model, optimizer, loader, arguments.packages)
    for step, (tokens, targets) in batches:
        loss(model(tokens), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
        log_step(dist.get_rank(), step, setup_s=setup_s)


def torchft(arguments: argparse.Namespace) -> None:
    """The same loop in torchft's environment. Each process is a replica group."""
    from holdfast.benchmarks.baselines.torchft_replica import TUNED, Replica

    module, optimizer, loader = build_replica(arguments.preset, arguments.replica)
    replica = Replica(module, optimizer, arguments.replica, **(TUNED if arguments.tuned else {}))
    for tokens, targets in loader:
        with replica.step(log_as=arguments.replica):
            loss(module(tokens), targets).backward()


def pipelining(arguments: argparse.Namespace) -> None:
    """torch's 1F1B pipeline with DCP checkpoints. Like a Trainer, it computes the norm of all gradients."""
    from holdfast.benchmarks.baselines.pipelining import torch_1f1b
    from holdfast.proto.planning.planner import grid_plan

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    config = PRESETS[arguments.preset]
    layers = build_layers(config)
    plan = grid_plan(layers=len(layers), stages=dist.get_world_size(), replicas=1, microbatches=MICROBATCHES)
    stage = nn.Sequential(*(layers[layer]() for layer in plan.hosted(rank)))
    optimizer = torch.optim.AdamW(stage.parameters(), lr=1e-3)
    loader = DataLoader(TextDataset(load_tokens(), config.context, "train"), MICROBATCHES * MICROBATCH_SIZE)
    run_schedule = torch_1f1b(stage, loss, MICROBATCHES)
    for step, (tokens, targets) in checkpointed(stage, optimizer, loader, key=f"stage{rank}_"):
        run_schedule(tokens, targets)
        dist.all_reduce(nn.utils.get_total_norm([parameter.grad for parameter in stage.parameters()]).square())
        optimizer.step()
        optimizer.zero_grad()
        log_step(rank, step)


def trainer(arguments: argparse.Namespace) -> None:
    """The Trainer of examples/byte_decoder.py."""
    from holdfast.examples import byte_decoder

    options = byte_decoder.parse_arguments(["--preset", arguments.preset, "--steps", str(STEPS), *arguments.pretrain])
    config = PRESETS[arguments.preset]
    training = byte_decoder.make_trainer(
        options, replace(config, context=options.context or config.context), load_tokens()
    )
    for step in training.steps(until=STEPS):
        log_step(training.rank, step.run().step)


def main() -> None:
    loops = {"torchft": torchft, "pipelining": pipelining, "trainer": trainer}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system", choices=["protect", "dcp", "lm_resiliency", *loops])
    parser.add_argument("preset", choices=PRESETS)
    parser.add_argument("--packages", help="folder in which lm-resiliency is installed")
    parser.add_argument("--replica", type=int, help="with torchft")
    parser.add_argument("--tuned", action="store_true", help="with torchft")
    parser.add_argument("--pretrain", nargs=argparse.REMAINDER, default=[], help="options of examples/byte_decoder.py")
    arguments = parser.parse_args()
    loops.get(arguments.system, ddp)(arguments)


if __name__ == "__main__":
    main()
