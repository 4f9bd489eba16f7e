"""A convolutional network with batch norm and dropout, under DDP and protect(). It logs each step that it begins."""

import argparse
import itertools
import json
import os
import signal
import statistics
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import holdfast


def network(channels):
    def block(inputs):
        return [nn.Conv2d(inputs, channels, 3, padding=1), nn.BatchNorm2d(channels), nn.ReLU(), nn.Dropout(0.1)]

    return nn.Sequential(*block(3), *block(channels), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, 4))


def first_time(marker):
    fresh = not marker.exists()
    marker.touch()
    return fresh


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int)
    parser.add_argument("--out", type=Path)
    parser.add_argument("--size", type=int, default=8, help="of the images, and the number of channels")
    parser.add_argument("--kills", type=json.loads, default=[], help="[rank, step, fraction of a step's time]")
    parser.add_argument("--all-die", type=int, help="all ranks are killed in this step")
    parser.add_argument("--poison", type=int, help="before this step is committed, rank 1 gets a NaN in a buffer, once")
    arguments = parser.parse_args()
    dist.init_process_group("gloo")
    rank, size, out = dist.get_rank(), arguments.size, arguments.out
    torch.manual_seed(3)
    data = TensorDataset(torch.randn(200, 3, size, size), torch.randint(4, (200,)))
    model = network(size)
    wrapped = DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(wrapped.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, arguments.steps)
    loader = DataLoader(data, batch_size=16, sampler=DistributedSampler(data, seed=3))
    torch.manual_seed(100 + rank)
    run = holdfast.protect(wrapped, optimizer, scheduler, every="auto")
    out.mkdir(parents=True, exist_ok=True)
    kills = {step: fraction for victim, step, fraction in arguments.kills if victim == rank}
    comes_to, times = run._implementation._session.injector.at, []
    for step, (x, y) in run.batches(loader, until=arguments.steps):
        times.append(time.monotonic())
        with (out / f"begun{rank}").open("a") as begun:
            print(step, file=begun)
        if step in kills and len(times) > 2 and first_time(out / f"killed{step}"):
            step_s = statistics.median(after - before for before, after in itertools.pairwise(times))
            threading.Timer(kills[step] * step_s, os.kill, (os.getpid(), signal.SIGKILL)).start()
        comes_to("forward", step)
        loss = nn.functional.cross_entropy(wrapped(x), y)
        comes_to("backward", step)
        if step == arguments.all_die and first_time(out / f"died{rank}"):
            pids = [None] * dist.get_world_size()
            dist.all_gather_object(pids, os.getpid())
            for number in (signal.SIGSTOP, signal.SIGKILL) if rank == 0 else ():
                for pid in pids[1:]:
                    os.kill(pid, number)
            os.kill(os.getpid(), signal.SIGKILL if rank == 0 else signal.SIGSTOP)
        loss.backward()
        optimizer.step()
        comes_to("applied", step)
        scheduler.step()
        optimizer.zero_grad()
        run.memory["sum"] = run.memory.get("sum", 0.0) + loss.item()
        if step == arguments.poison and rank == 1 and first_time(out / "poisoned"):
            model[1].running_var[0] = torch.nan
    states = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "generator": torch.get_rng_state()}
    torch.save(states, out / f"state{rank}.pt")
    (out / f"seen{rank}.json").write_text(json.dumps({"sum": run.memory["sum"], "place": []}))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
