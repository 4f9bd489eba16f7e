"""Trains a model, then again with one more layer and another optimizer. --out receives this rank's two final states.

twice.py [--out DIR] [--die RANK]      that rank's first process exits between the two trainers
twice.py --first N --hurry FILE        the first trainer has N steps, which are slow until that file exists
twice.py --saved FILE                  the second trainer waits after its first step until that file exists
"""

import argparse
import json
import os
import signal
import time
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn

from holdfast.runtime import Trainer

DIM, FIRST, SECOND = 8, 4, 9


class Data:
    """Numbers to reproduce."""

    def __len__(self) -> int:
        return 40

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        x = torch.randn(DIM, generator=torch.Generator().manual_seed(index))
        return x, x.flip(0)


def train(
    layers: list[nn.Module], until: int, optimizer: type[torch.optim.Optimizer], hurry: Path | None, pauses: int
) -> tuple[Trainer, float]:
    trainer = Trainer(
        layers=layers,
        loss=nn.functional.mse_loss,
        optimizer=lambda p: optimizer(p, lr=0.05),  # type: ignore[call-arg]
        data=Data(),
        microbatch_size=2,
        microbatches=4,
        validation=Data(),
        validate_every=10,
    )
    for step in trainer.steps(until=until):
        result = step.run()
        for _ in range(pauses):
            if hurry is None or hurry.exists():
                break
            time.sleep(0.2)
    return trainer, result.loss


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path)
    parser.add_argument("--die", type=int, default=-1, metavar="RANK")
    parser.add_argument("--first", type=int, default=FIRST)
    parser.add_argument("--hurry", type=Path)
    parser.add_argument("--saved", type=Path)
    arguments = parser.parse_args()
    torch.manual_seed(1)
    model: list[nn.Module] = [nn.Sequential(nn.Linear(DIM, DIM), nn.Tanh()) for _ in range(4)]
    first, loss = train(model, arguments.first, torch.optim.AdamW, arguments.hurry, 1)
    after = {
        f"{layer}.{name}": value.clone() for layer, m in enumerate(model) for name, value in m.state_dict().items()
    }
    if first.rank == arguments.die and os.environ.get("HOLDFAST_INCARNATION") == "0":
        os.kill(os.getpid(), signal.SIGKILL)
    second, other = train([*model, nn.Linear(DIM, DIM)], SECOND, torch.optim.SGD, arguments.saved, 300)
    if arguments.out is not None:
        arguments.out.mkdir(parents=True, exist_ok=True)
        state = {f"first {name}": value for name, value in after.items()}
        save_file({**state, **second.final_state()}, arguments.out / f"rank-{second.rank}.safetensors")
        (arguments.out / f"rank-{second.rank}.json").write_text(json.dumps([loss, other, first.step, second.step]))


if __name__ == "__main__":
    main()
