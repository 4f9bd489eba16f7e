"""A Trainer on the mock GPUs that records its communication, and fails inside chosen communication kernels.

Its stages pass on indices, so garbage from an aborted transfer would be a device error on a healthy rank.
"""

import argparse
import json
import os
import signal
import threading
import time
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn

import holdfast
from holdfast.runtime.trainer.comm.communicator import Communicator
from holdfast.runtime.trainer.parallel import grad_exchange, grad_reducer

from support.cuda_mock import controls

WORDS, WIDTH = 16, 16
RANK = int(os.environ.get("RANK", "0"))


class Embed(nn.Embedding):
    def forward(self, words):
        return super().forward(words), words


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear, self.values = nn.Linear(WIDTH, WIDTH), nn.Embedding(WORDS, WIDTH)

    def forward(self, hidden, words):
        return hidden + nn.functional.dropout(
            self.linear(hidden).tanh() * self.values(words), 0.1, self.training
        ), words


class Head(nn.Linear):
    holdfast_ties = {"weight": (0, "weight")}  # noqa: RUF012

    def forward(self, hidden, words):
        return super().forward(hidden)


def loss(logits, target):
    return nn.functional.cross_entropy(logits.flatten(0, 1), target.flatten(), reduction="sum"), (target >= 0).sum()


def die_while_connecting():
    while not controls.connections_held():
        time.sleep(0.05)
    time.sleep(1)  # Its peer begins to connect meanwhile, and then waits where no abort reaches it.
    os.kill(os.getpid(), signal.SIGKILL)


class Observer:
    """Each fault is [rank, step, the number of the launch in that step or "connect", kind], and fires once."""

    def __init__(self, faults, folder):
        self.faults, self.folder = faults, folder
        self.step, self.routes, self.threads, self.most = 0, [], set(), 0
        run = Communicator.run

        def recorded(communicator, *arguments):
            self.most = max(self.most, controls.communicators_open())
            if communicator._launched:
                controls.fail_next_collective(self.due(len(self.routes)))
                self.routes.append(communicator.route)
                self.threads.add(threading.current_thread().name)
            run(communicator, *arguments)

        Communicator.run = recorded
        if self.due("connect"):
            controls.hold_connections(1)
            threading.Thread(target=die_while_connecting).start()

    def due(self, point):
        for number, (*where, kind) in enumerate(self.faults):
            if where == [RANK, self.step, point] and not (marker := self.folder / f"fired-{number}").exists():
                marker.touch()
                return kind
        return None


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=6)
    parser.add_argument("--blocks", type=int, default=2)
    parser.add_argument("--config", type=json.loads, default={})
    parser.add_argument("--failures", type=json.loads, default=[])
    parser.add_argument("--unseeded", action="store_true")
    parser.add_argument("--out", type=Path, required=True)
    arguments = parser.parse_args()
    arguments.out.mkdir(parents=True, exist_ok=True)
    grad_reducer.DEVICE_BUCKET_BYTES = 2048  # two buckets a stage
    grad_exchange.ONE_HOP_BYTES = 0  # both collectives
    seen = Observer(arguments.failures, arguments.out)
    words = (torch.arange(5) * torch.arange(1, 65)[:, None] + 3) % WORDS
    data = torch.utils.data.TensorDataset(words[:, :-1], words[:, 1:])
    layers = [lambda: Embed(WORDS, WIDTH), *[Block] * arguments.blocks, lambda: Head(WIDTH, WORDS)]
    torch.manual_seed(RANK)
    trainer = holdfast.Trainer(
        layers=[make() for make in layers] if arguments.unseeded else layers,
        loss=loss,
        metrics=lambda logits, target: {"right": (logits.argmax(-1) == target).float().mean()},
        optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=1e-2),
        data=data,
        validation=data if "validate_every" in arguments.config else None,
        **{"microbatch_size": 2, "microbatches": 4, "clip_norm": 0.1, **arguments.config},
    )
    told = {}
    created = []
    for step in trainer.steps(until=arguments.steps):
        seen.step, seen.routes, before = step.number, [], controls.host_synchronizations(this_thread=True)
        created.append(controls.communicators_created())
        step.run()
        told = {"routes": [*seen.routes], "synchronizations": controls.host_synchronizations(this_thread=True) - before}
    told |= {"threads": sorted(seen.threads), "communicators": seen.most}
    told["late_connects"] = controls.communicators_created() - min(created, default=0)
    told["flash_attention"] = os.environ.get("FLASH_ATTENTION_DETERMINISTIC")
    told["left_open"] = controls.communicators_open()
    state = {name: tensor.detach().cpu().clone() for name, tensor in trainer.final_state().items()}
    save_file(state, arguments.out / f"rank-{RANK}.safetensors")
    (arguments.out / f"rank-{RANK}.json").write_text(json.dumps(told))


if __name__ == "__main__":
    main()
