"""A small job with batch norm, -inf masks and data loader workers, whose samples or updates can go wrong."""

import argparse
import contextlib
import itertools
import json
import math
import os
import signal
from pathlib import Path
from typing import Any

import psutil
import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader

from holdfast import Trainer
from holdfast.runtime.trainer.comm import endpoint

from support.waiting import wait_for
from support.wrong_results import WrongResults

DIM = 8
parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=8)
parser.add_argument("--replicas", type=int, default=1)
parser.add_argument("--workers", type=int, default=0)
parser.add_argument("--bad-sample", type=int, default=-1)
parser.add_argument("--skip", action="store_true")
parser.add_argument("--overflow", type=int, default=-1, help="the Nth applied update makes a weight infinite")
parser.add_argument("--overflow-once", type=int, default=-1, help="the same, but only on rank 1, the first time")
parser.add_argument("--broken-from", type=int, default=-1, help="from this step, rank 1's second process computes NaN")
parser.add_argument("--die-at-call", type=int, default=-1, help="rank 1's first process dies in this call of a layer")
parser.add_argument("--wrong-product", type=int, nargs="+", default=(), help="steps in which rank 0 has one")
parser.add_argument("--flip-weight", type=int, default=-1, help="once, after rank 0's update of this step")
parser.add_argument("--flip-message", type=int, default=-1, help="the first that rank 0 sends in this step")
parser.add_argument("--stop-at", type=int, default=-1, help="rank 0 sends the agent a SIGTERM in this step")
parser.add_argument("--saved-before", type=int, default=-1, help="this step waits for a checkpoint")
parser.add_argument("--noise", action="store_true", help="each rank changes a weight in its own way in every update")
parser.add_argument("--no-norm", action="store_true", help="without buffers, replicas share their snapshots")
parser.add_argument("--out", type=Path)
options = parser.parse_args()
RANK = int(os.environ.get("RANK", "0"))
PROCESS = (RANK, int(os.environ.get("HOLDFAST_INCARNATION", "0")))
CALLS = itertools.count(1)
broken = False
current = 0


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.linear, self.norm = nn.Linear(DIM, DIM), nn.Identity() if options.no_norm else nn.BatchNorm1d(DIM)
        self.register_buffer("mask", torch.tensor([0.0] * (DIM - 1) + [-math.inf]), persistent=not options.no_norm)
        self.linear.forbidden = nn.Parameter(torch.tensor([0.0, -math.inf]))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if next(CALLS) == options.die_at_call and PROCESS == (1, 0):
            os.kill(os.getpid(), signal.SIGKILL)
        y = nn.functional.dropout(self.norm(self.linear(x)), 0.1)
        return (x + 0.1 * y + self.mask.exp()) * (math.nan if broken else 1.0)


class Samples:
    def __len__(self) -> int:
        return 1000

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        x = torch.randn(DIM)
        return x * (math.nan if index == options.bad_sample else 1.0), x.flip(0)


class Overflowing(torch.optim.AdamW):
    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        super().step()
        weight = self.param_groups[0]["params"][0]
        if weight.shape != (DIM, DIM):  # The trial at the start of a pipeline would refuse the planted fault.
            return
        step = int(self.state[weight]["step"])
        if step == options.overflow or (step == options.overflow_once and RANK == 1):
            options.overflow_once = -1
            weight[0, 0] = math.inf
        if options.noise:
            weight[0, 0] += 0.01 * RANK
        if current == options.flip_weight and PROCESS == (0, 0):
            options.flip_weight = -1
            weight.view(torch.int32)[0, 0] ^= 1 << 10


def flip_next_message() -> None:
    send = endpoint._Connection.send

    def flipped(connection: Any, mailbox: Any, header: bytes, message: Any) -> None:
        if len(message.data) >= 4 * DIM * 4:
            endpoint._Connection.send = send
            message.data = message.data.copy()
            message.data[0] ^= 1
        send(connection, mailbox, header, message)

    endpoint._Connection.send = flipped


trainer = Trainer(
    layers=[Block] * 4,
    loss=nn.functional.mse_loss,
    optimizer=Overflowing,
    data=DataLoader(Samples(), num_workers=options.workers),  # type: ignore[arg-type]
    microbatch_size=4,
    microbatches=4,
    replicas=options.replicas,
    skip_nonfinite=options.skip,
)
told = []
for step in trainer.steps(until=options.steps):
    broken = 0 < options.broken_from <= step.number and PROCESS == (1, 1)
    current = step.number
    if current == options.saved_before:
        wait_for(lambda: any(Path("checkpoints").glob("step-*")), 60, "a checkpoint")
    if current == options.stop_at and PROCESS == (0, 0):
        next(one for one in psutil.Process().parents() if "--checkpoint-every" in " ".join(one.cmdline())).terminate()
    if current == options.flip_message and PROCESS == (0, 0):
        flip_next_message()
    is_wrong = current in options.wrong_product and PROCESS == (0, 0)
    # With replicas, the pass for another one comes first, and has 22 products.
    with WrongResults(lambda call: call == 25) if is_wrong else contextlib.nullcontext():
        result = step.run()
    told.append([repr(result.loss), repr(result.grad_norm), result.skipped, result.ledger])
if options.out is not None:
    options.out.mkdir(parents=True, exist_ok=True)
    save_file(trainer.final_state(), options.out / f"rank-{trainer.rank}.safetensors")
    (options.out / f"rank-{trainer.rank}.json").write_text(json.dumps(told))
