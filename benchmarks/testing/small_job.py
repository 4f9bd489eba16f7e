"""A small model for multi-host jobs, with configurable state size and step duration.

    small_job [--steps N] [--step-seconds S] [--width N] [--stages N] [--replicas N] [--out DIR]

With AdamW the full state is about 72 * width**2 bytes: 0.3 MB at --width 64, 16 MB at --width 470. Each rank prints a
line per step, so that a test can wait for it. One process without an agent is the reference: any layout on any hosts
must end bit-identical to it. --step-seconds does not affect the result, and stops applying once the file named by
--hurry exists.
"""

import argparse
import json
import os
import time
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn

from holdfast.runtime import Trainer

WORDS, CONTEXT, BLOCKS, SAMPLES = 32, 4, 6, 50


class Words(nn.Module):
    """The first layer. It waits in each forward pass, so that a step takes time despite little computation."""

    def __init__(self, width: int, seconds: float, hurry: Path | None) -> None:
        super().__init__()
        self.embed = nn.Embedding(WORDS, width)
        self.seconds = seconds
        self.hurry = hurry

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.seconds > 0 and not (self.hurry is not None and self.hurry.exists()):
            time.sleep(self.seconds)
        embedded: torch.Tensor = self.embed(x)
        return embedded


class Block(nn.Module):
    """A residual layer with dropout: random numbers are part of what must survive."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.linear = nn.Linear(width, width)
        self.drop = nn.Dropout(0.1)

    def forward(self, h: torch.Tensor) -> torch.Tensor:
        changed: torch.Tensor = self.drop(torch.tanh(self.linear(h)))
        return h + changed


class Samples:
    """A dataset small enough that epochs end during the run."""

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        words = (torch.arange(CONTEXT + 1) * (index + 1) + index) % WORDS
        return words[:-1], words[1:]


def loss(logits: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(logits.flatten(0, 1), target.flatten())


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description="A small job for several hosts.")
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--step-seconds", type=float, default=0.0, help="shortest step")
    parser.add_argument("--hurry", type=Path, help="steps are not made to last once this file exists")
    parser.add_argument("--width", type=int, default=64)
    parser.add_argument("--microbatches", type=int, default=4)
    parser.add_argument("--snapshot-every", type=int, default=1)
    parser.add_argument("--stages", type=int)
    parser.add_argument("--replicas", type=int)
    parser.add_argument("--times", type=Path, help="rank 0 appends there when each step ended")
    parser.add_argument("--out", type=Path)
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    width, microbatches = arguments.width, arguments.microbatches
    # The replicas of the first stage share a step's microbatches, and wait at the same time.
    wait_s = arguments.step_seconds * (arguments.replicas or 1) / microbatches
    layout = {name: value for name in ("stages", "replicas") if (value := getattr(arguments, name)) is not None}

    def words() -> Words:
        return Words(width, wait_s, arguments.hurry)

    trainer = Trainer(
        layers=[
            words,
            *[lambda: Block(width)] * BLOCKS,
            lambda: nn.Linear(width, WORDS),
        ],
        loss=loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=1e-3),
        data=Samples(),
        microbatch_size=2,
        microbatches=microbatches,
        clip_norm=1.0,
        snapshot_every=arguments.snapshot_every,
        **layout,
    )
    told = []
    for step in trainer.steps(until=arguments.steps):
        result = step.run()
        told.append({"step": result.step, "loss": result.loss, "norm": result.grad_norm, "skipped": result.skipped})
        print(f"hostjob: rank {trainer.rank} step {result.step}", flush=True)
        if arguments.times is not None and trainer.rank == 0:
            with arguments.times.open("a") as times:
                print(time.monotonic(), file=times)
    if arguments.out is not None:
        write(arguments.out, trainer, json.dumps(told))


def write(folder: Path, trainer: Trainer, told: str) -> None:
    """Write files atomically, because a host may die here and another rank may write the same files again."""
    folder.mkdir(parents=True, exist_ok=True)
    name = f"rank-{trainer.rank}"
    aside = folder / f".{name}.{os.getpid()}"
    save_file(trainer.final_state(), aside)
    os.replace(aside, folder / f"{name}.safetensors")
    aside.write_text(told)
    os.replace(aside, folder / f"{name}.json")


if __name__ == "__main__":
    main()
