"""The job that goodput.py measures: about 300 kB of state, with a first layer that sleeps to set the step time."""

from __future__ import annotations

import argparse
import time
from pathlib import Path

import torch
from torch import nn

from holdfast.runtime import Trainer

WIDTH, LAYERS, MICROBATCHES = 56, 8, 4


class SlowLinear(nn.Linear):
    """Sleeps in every forward pass until the file `hurry` exists."""

    def __init__(self, seconds: float) -> None:
        super().__init__(WIDTH, WIDTH)
        self.seconds = seconds

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        if not Path("hurry").exists():
            time.sleep(self.seconds)
        return super().forward(inputs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--step-seconds", type=float, required=True)
    parser.add_argument("--snapshot-every", type=int, required=True)
    arguments = parser.parse_args()
    samples = torch.randn(64, 2, WIDTH, generator=torch.Generator().manual_seed(0))
    trainer = Trainer(
        layers=[
            lambda: SlowLinear(arguments.step_seconds / MICROBATCHES),
            *[lambda: nn.Linear(WIDTH, WIDTH)] * (LAYERS - 1),
        ],
        loss=nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=1e-3),
        data=[tuple(sample) for sample in samples],
        microbatch_size=2,
        microbatches=MICROBATCHES,
        snapshot_every=arguments.snapshot_every,
    )
    for step in trainer.steps(until=arguments.steps):
        step.run()
        if trainer.rank == 0:
            with Path("times").open("a") as times:
                print(time.monotonic(), file=times)


if __name__ == "__main__":
    main()
