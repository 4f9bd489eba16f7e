"""A data-parallel script whose replicas come to differ, and a plain loop that computes the same on one process."""

import argparse
import contextlib
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

STEPS = 24
FAULT_STEP = 7


def build(*, buffers=False):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(256, 256) for _ in range(4)))
    if buffers:  # Its replicas do not share their snapshots.
        model.register_buffer("unused", torch.ones(1))
    return model


def optimizer_of(model):
    return torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)


def loss_of(model, step, rank):
    return model(torch.randn(2, 256, generator=torch.Generator().manual_seed(2 * step + rank))).square().mean()


def flip(model):
    """Flip a bit of each layer, between the elements that a fingerprint samples."""
    for layer in model:
        weight = layer.weight.detach()
        getattr(weight, "_local_tensor", weight).numpy().view("i4")[0, 1] ^= 1 << 22


def plain(kind=""):
    """For each step from 1, the weights of both replicas."""
    models = [build(), build()]
    optimizers = [optimizer_of(model) for model in models]
    history = {}
    for step in range(1, STEPS + 1):
        for rank, model in enumerate(models):
            loss_of(model, step, rank).backward()
        for first, second in zip(*(model.parameters() for model in models), strict=True) if kind != "local" else ():
            first.grad = first.grad / 2 + second.grad / 2
            second.grad = first.grad.clone()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
        if kind == "flip" and step == FAULT_STEP:
            flip(models[1])
        history[step] = [{name: weight.detach().clone() for name, weight in m.named_parameters()} for m in models]
    return history


def await_checkpoint(timeout_s):
    """The steps are shorter than the saver's start."""
    deadline_s = time.monotonic() + timeout_s
    while not any(Path("saved").glob("step-*")) and time.monotonic() < deadline_s:
        time.sleep(0.01)


def with_messages(steps):
    """Rank 1 receives the message of each step in the next one, so gloo's counts of operations differ in between."""
    is_sender = dist.get_rank() == 0
    sent = []
    for number, done in enumerate(steps):
        yield done
        if is_sender:
            sent.append(dist.isend(torch.ones(1), 1))
        elif number:
            dist.recv(torch.ones(1), 0)
    sent[-1].wait() if is_sender else dist.recv(torch.ones(1), 0)


def main():
    import holdfast

    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=["flip", "flip once", "skip backward", "local"])
    parser.add_argument("--buffers", action="store_true")
    parser.add_argument("--sends", action="store_true")
    parser.add_argument("--mesh", action="store_true")
    parser.add_argument("--awaits-checkpoint", action="store_true")
    parser.add_argument("--second-training", action="store_true")
    parser.add_argument("--stop-at", type=int)
    parser.add_argument("--checkpoint-dir")
    arguments = parser.parse_args()
    kind = arguments.kind
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    if arguments.second_training:
        first = nn.parallel.DistributedDataParallel(build())
        for _ in holdfast.protect(first, optimizer_of(first)).steps(until=STEPS):
            pass
    model = build(buffers=arguments.buffers)
    if arguments.mesh:
        from torch.distributed.fsdp import fully_shard

        mesh = dist.init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))
        wrapped = fully_shard(model, mesh=mesh)
    else:
        wrapped = nn.parallel.DistributedDataParallel(model)
    optimizer = optimizer_of(model)
    saving = {"checkpoint_dir": arguments.checkpoint_dir, "checkpoint_every": 10} if arguments.checkpoint_dir else {}
    steps = holdfast.protect(wrapped, optimizer, **saving).steps(until=STEPS)
    for done in with_messages(steps) if arguments.sends else steps:
        step = done + 1
        if kind == "skip backward" and step == FAULT_STEP - 1:
            await_checkpoint(60)
        elif step > 10 and arguments.awaits_checkpoint:
            await_checkpoint(2)
        is_faulty = (rank, step) == (1, FAULT_STEP)
        if not (is_faulty and kind == "skip backward"):
            with wrapped.no_sync() if kind == "local" else contextlib.nullcontext():
                loss_of(wrapped, step, rank).backward()
        optimizer.step()
        optimizer.zero_grad()
        if is_faulty and (kind == "flip" or (kind == "flip once" and not Path("flipped").exists())):
            Path("flipped").touch()
            flip(model)
        if (rank, step) == (0, arguments.stop_at):
            os.kill(os.getppid(), signal.SIGTERM)
    weights = {name: getattr(weight, "_local_tensor", weight).detach() for name, weight in model.named_parameters()}
    torch.save(weights, f"rank-{rank}.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
