"""A small job that loses, drains or takes back ranks at given steps.

    elastic.py [--steps N] [--stages N] [--replicas N] [--layers N] [--orders 'STEP:ORDER;...'] [--out DIR]

Rank 0 issues each order once, before its step:

    drain 3, back 3, gone 3, kill 3
    await 3     wait until rank 3 is back
    saved 8     wait until step 8 is on disk
    slow 3      the layers of rank 3 take longer from now on
    ask NAME    create the file NAME in SHARED, and wait until the test removes it

The model has dropout, the data draws random numbers, gradients are clipped, and the optimizer has three groups. One
process without an agent is the reference.
"""

import argparse
import json
import os
import random
import threading
import time
from collections.abc import Callable
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn

from holdfast.launcher.coordinator_client import ControlClient
from holdfast.runtime import Trainer
from holdfast.runtime.base.rank import step_timing as pace

from support.pacing import report_no_timings
from support.scripts.gates import await_saved

DIM, WORDS, CONTEXT = 16, 32, 4
AWAIT_S = 300.0
"""A rank that joins may start as a fresh interpreter, which imports for over a minute on a busy machine."""
SLOW_S = 0.02
SHARED = Path(os.environ.get("ELASTIC_SHARED", "."))
"""A folder that all hosts see."""
OPTIMIZERS: list[torch.optim.Optimizer] = []


class Block(nn.Module):
    """A residual layer with dropout."""

    def __init__(self) -> None:
        super().__init__()
        self.norm, self.linear, self.drop = nn.LayerNorm(DIM), nn.Linear(DIM, DIM), nn.Dropout(0.2)

    def forward(self, h: torch.Tensor) -> torch.Tensor:
        if (SHARED / f"slow-{os.environ.get('RANK')}").exists():
            time.sleep(SLOW_S)
        changed: torch.Tensor = self.drop(torch.tanh(self.linear(self.norm(h))))
        return h + changed


class Samples:
    """A dataset small enough that epochs end during the run. Samples are shifted at random."""

    def __len__(self) -> int:
        return 53

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        words = (torch.arange(CONTEXT + 1) * (index + 1) + index + random.randrange(3)) % WORDS
        return words[:-1], words[1:]


def loss(logits: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(logits.flatten(0, 1), target.flatten())


def adamw(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    matrices, vectors = ([p for p in parameters if (p.dim() > 1) is many] for many in (True, False))
    groups = [{"params": matrices, "weight_decay": 0.1}, {"params": vectors, "weight_decay": 0.0}]
    groups += [{"params": [p], "weight_decay": 0.01, "head": True} for p in vectors if len(p) == WORDS]
    groups[1]["params"] = [p for p in vectors if len(p) != WORDS]
    OPTIMIZERS.append(torch.optim.AdamW([group for group in groups if group["params"]], lr=1e-2))
    return OPTIMIZERS[-1]


def until(ready: Callable[[], object], what: str) -> None:
    """Wait for something outside of this process."""
    deadline = time.monotonic() + AWAIT_S
    while not ready():
        assert time.monotonic() < deadline, f"in vain: {what}"
        threading.Event().wait(0.05)


def obey(orders: str) -> None:
    """Send the orders to the job's coordinator, and check that it accepts them."""
    with ControlClient(os.environ["HOLDFAST_COORDINATOR"], os.environ["HOLDFAST_TOKEN"]) as client:
        for order in orders.split(","):
            what, _, rank = order.strip().partition(" ")
            if what in ("drain", "back"):
                refused, _ = client.drain(rank, 10.0, undo=what == "back")
                assert not refused, refused
            elif what == "await":
                until(lambda: client.status(10.0)["ranks"][int(rank)]["connected"], order)  # noqa: B023
            elif what == "slow":
                (SHARED / f"slow-{rank}").touch()
            elif what == "pause":  # parity is confirmed during steps, and these steps take no time
                time.sleep(0.2)
            elif what == "ask":
                (SHARED / rank).touch()
                until(lambda: not (SHARED / rank).exists(), order)  # noqa: B023
            elif what == "saved":
                await_saved(Path(os.environ["HOLDFAST_CHECKPOINTS"]), int(rank))
            else:
                assert client.inject(int(rank), what, 0, 10.0), order


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--layers", type=int, default=8)
    parser.add_argument("--microbatches", type=int, default=8)
    for name in ("stages", "replicas"):
        parser.add_argument(f"--{name}", type=int)
    parser.add_argument("--orders", default="")
    parser.add_argument("--by-hand", action="store_true", help="the loop sets the weight decay of the head's bias")
    parser.add_argument("--out", type=Path)
    arguments = parser.parse_args()
    if "slow" in arguments.orders:
        pace.STEPS, pace.SECONDS = 1, 0.0  # report every step, because the job is short
    else:
        report_no_timings()
    orders = dict(order.strip().split(":") for order in arguments.orders.split(";") if order.strip())
    trainer = Trainer(
        layers=[lambda: nn.Embedding(WORDS, DIM), *[Block] * (arguments.layers - 2), lambda: nn.Linear(DIM, WORDS)],
        loss=loss,
        optimizer=adamw,
        scheduler=lambda optimizer: torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, arguments.steps),
        data=Samples(),
        microbatch_size=2,
        microbatches=arguments.microbatches,
        clip_norm=0.5,
        stages=arguments.stages,
        replicas=arguments.replicas,
    )
    told = []
    for step in trainer.steps(until=arguments.steps):
        if trainer.rank == 0 and str(step.number) in orders:
            given = SHARED / f"given-{step.number}"  # issue it only once, since the order may kill rank 0 itself
            if not given.exists():
                given.touch()
                obey(orders[str(step.number)])
        for group in OPTIMIZERS[-1].param_groups if arguments.by_hand else ():
            if "head" in group:
                group["weight_decay"] = step.number / 10
        result = step.run()
        told.append({"step": result.step, "loss": result.loss, "norm": result.grad_norm, "lr": result.lr,
                     "ledger": result.ledger})  # fmt: skip
    if arguments.out is not None:
        arguments.out.mkdir(parents=True, exist_ok=True)
        save_file(trainer.final_state(), arguments.out / f"rank-{trainer.rank}.safetensors")
        (arguments.out / f"rank-{trainer.rank}.json").write_text(json.dumps(told))


if __name__ == "__main__":
    main()
