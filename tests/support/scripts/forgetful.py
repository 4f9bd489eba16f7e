"""A protect() script that keeps one kind of state outside of what it protects, for the tests of `holdfast check`.

The kinds in HARMLESS lose nothing that training depends on. Every run would take a million steps.
"""

import argparse
import collections
import copy
import os
import random
import time
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.optim import lr_scheduler

import holdfast

LOST = {"optimizer": "optimizer.largest", "stream": "stream"}
"""Kind -> the variable that holds it."""
RESTORED = (
    "generator", "counter", "replay", "normaliser", "simulator", "centre", "ema", "scheduler", "rollout", "decay",
    "slow_scheduler", "epoch_scheduler", "late_counter",
)  # fmt: skip
HARMLESS = ("nothing", "clock", "protected_schedulers", "rebuilt_rates")
BROKEN = ("unseeded", "raises", "cannot_restart", "setup_raises", "setup_exits")


class Normaliser:
    def __init__(self):
        self.mean = 0.0

    def __call__(self, rewards):
        self.mean += 0.1 * (rewards.mean().item() - self.mean)
        return rewards - self.mean


class Pendulum:
    __slots__ = ("angle", "speed")

    def __init__(self):
        self.angle, self.speed = np.full(8, 0.5), np.zeros(8)

    def observe(self):
        self.speed -= 0.1 * np.sin(self.angle)
        self.angle += self.speed
        return torch.tensor(self.angle, dtype=torch.float32)


class ScaledSGD(torch.optim.SGD):
    """Divides gradients by the largest norm so far, which is not in its state_dict()."""

    largest = None

    def step(self):
        gradients = [parameter.grad for parameter in self.param_groups[0]["params"]]
        norm = torch.stack([gradient.norm() for gradient in gradients]).norm()
        self.largest = norm if self.largest is None else torch.maximum(self.largest, norm)
        for gradient in gradients:
            gradient /= self.largest
        super().step()


class CentredLoss(nn.Module):
    def __init__(self):
        super().__init__()
        self.centre = torch.zeros(1)

    def forward(self, output, target):
        loss = (output - (target - self.centre)).square().mean()
        self.centre = 0.9 * self.centre + 0.1 * target.mean()
        return loss


def main():  # noqa: C901
    parser = argparse.ArgumentParser()
    parser.add_argument("--kind", choices=(*LOST, *RESTORED, *HARMLESS, *BROKEN), required=True)
    parser.add_argument("--steps", type=int, default=1_000_000)
    parser.add_argument("--every", type=int, default=1)
    parser.add_argument("--checkpoint-dir")
    parser.add_argument("--commit", action="store_true", help="loop with run.commit() instead of run.steps()")
    parser.add_argument("--noisy", action="store_true", help="make the backward pass nondeterministic")
    arguments = parser.parse_args()
    kind = arguments.kind

    if kind.startswith("setup_") and os.environ["HOLDFAST_INCARNATION"] != "0":
        raise SystemExit(0) if kind == "setup_exits" else OSError("the port is in use")
    if kind != "unseeded":
        torch.manual_seed(0)
    random.seed(0)
    model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Dropout(0.1), nn.Linear(16, 1))
    if arguments.noisy:
        model[0].weight.register_hook(lambda gradient: gradient * (1 + 1e-3 * random.SystemRandom().random()))
    trained, average = model, copy.deepcopy(model).requires_grad_(False)
    if int(os.environ["WORLD_SIZE"]) > 1:
        dist.init_process_group("gloo")
        trained = nn.parallel.DistributedDataParallel(model)
    optimizer = (ScaledSGD if kind == "optimizer" else torch.optim.SGD)(trained.parameters(), lr=0.05, momentum=0.9)
    schedulers = []
    if kind == "protected_schedulers":  # The second phase has not begun in the first steps.
        warm_up = lr_scheduler.LinearLR(optimizer, total_iters=1000)
        cosine = lr_scheduler.CosineAnnealingLR(optimizer, 9)
        schedulers = [lr_scheduler.SequentialLR(optimizer, [warm_up, cosine], [1000])]
        schedulers.append(lr_scheduler.ExponentialLR(optimizer, 0.5))
    run = holdfast.protect(
        trained, optimizer, *schedulers, every=arguments.every, checkpoint_dir=arguments.checkpoint_dir
    )
    if kind == "cannot_restart" and run.step:
        raise FileExistsError("the log of the first start is in the way")

    noise, updates, replay = np.random.default_rng(1), 0, collections.deque(maxlen=6)
    normaliser, pendulum, rollout = Normaliser(), Pendulum(), None
    criterion = CentredLoss() if kind == "centre" else nn.MSELoss()
    scheduler = schedulers[0] if schedulers else None
    if kind.endswith("scheduler"):
        scheduler = lr_scheduler.StepLR(optimizer, 1000 if kind == "slow_scheduler" else 5, 0.5)
    elif kind == "rebuilt_rates":
        scheduler = lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step), last_epoch=run.step - 1)
    stream, weight = (torch.full((8,), 1 / number) for number in range(1, 1_000_000)), 1.0
    began, printed_loss = time.time(), 0.0

    for step in range(run.step, arguments.steps) if arguments.commit else run.steps(arguments.steps):
        x = torch.randn(4, 8)
        if kind == "generator":
            x += torch.from_numpy(noise.normal(size=(4, 8))).float()
        elif kind == "replay":
            replay.append(x)
            x = random.choice(replay)
        elif kind == "simulator":
            x += pendulum.observe()
        elif kind == "rollout":
            x = rollout = x if rollout is None or step % 5 == 0 else rollout
        elif kind == "stream":
            x += next(stream)
        elif kind == "raises" and step == 3:
            raise ValueError("a batch is malformed")
        target = x.sum(1, keepdim=True) + 1
        loss = criterion(trained(x), normaliser(target) if kind == "normaliser" else target)
        (weight * loss).backward()
        optimizer.step()
        optimizer.zero_grad()
        if kind == "counter":
            updates += 1
            optimizer.param_groups[0]["lr"] *= 0.5 if updates % 5 == 0 else 1.0
        elif kind == "late_counter":
            updates += 1
            optimizer.param_groups[0]["lr"] *= 0.5 if updates % 1000 == 0 else 1.0
        elif kind == "decay":
            weight *= 0.9999
        elif scheduler is not None and (kind != "epoch_scheduler" or step % 1000 == 999):
            scheduler.step()
        elif kind == "ema":
            with torch.no_grad():
                for mean, parameter in zip(average.parameters(), model.parameters(), strict=True):
                    mean.lerp_(parameter, 0.1)
        elif kind == "clock":
            printed_loss += loss.item()
            run.memory.setdefault("log", []).append({"step": step, "seconds": time.time() - began})
            run.memory["restarts"] = int(os.environ["HOLDFAST_INCARNATION"])
            if step % 3 == 0:
                average.load_state_dict(model.state_dict())  # a scratch copy, as for an evaluation
        if arguments.commit:
            run.commit(loss.item())
    Path("final.txt").write_text(repr([parameter.tolist() for parameter in model.parameters()]))


if __name__ == "__main__":
    main()
