"""Trains models from the zoo in turn with Trainer(model=...), and saves the results reported to each rank."""

import argparse
import json
import os
import signal
from functools import partial
from pathlib import Path

import torch
from torch.utils.data import DataLoader

from holdfast import Trainer

from support import zoo
from support.shared_gpus import share_gpus_if_needed

parser = argparse.ArgumentParser()
parser.add_argument("names", nargs="+")
parser.add_argument("--out", type=Path, default=Path("out"))
parser.add_argument("--steps", type=int, default=4)
parser.add_argument("--options", type=json.loads, default={}, help="of Trainer")
parser.add_argument("--kill", action="store_true", help="a rank dies after the third step of each model")
parser.add_argument("--save-at", type=int, help="rank 0 alone saves after this step")
parser.add_argument("--leave-at", type=int, help="all ranks break out of the loop after this step")
arguments = parser.parse_args()
share_gpus_if_needed()
arguments.out.mkdir(exist_ok=True)
RANK = int(os.environ.get("RANK", 0))


def optimizer(parameters):
    named = parameters.named_parameters()
    decayed = [parameter for name, parameter in named if "norm" not in name]
    others = [parameter for name, parameter in named if "norm" in name]
    return torch.optim.AdamW([{"params": decayed}, {"params": others, "weight_decay": 0.0}], lr=0.01, weight_decay=0.5)


def metrics(output, labels):
    return {"largest": output.logits.max(), "targets": ((labels != -100).sum(), len(labels))}


def die_once(marker):
    if not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


for index, name in enumerate(arguments.names):
    model = zoo.build(name)
    if RANK:  # the job must start from the weights of rank 0
        next(model.parameters()).data.add_(RANK)
        [*model.parameters()][-1].data.add_(RANK)
    data = zoo.data(name)
    mixed = partial(DataLoader, collate_fn=zoo.collate) if name == "qwen3_vl" else list
    trainer = Trainer(
        model=model,
        optimizer=optimizer,
        metrics=metrics,
        data=mixed(data),
        validation=mixed(data[:8]),
        validate_every=3,
        microbatch_size=2,
        microbatches=4,
        clip_norm=0.5,
        **arguments.options,
    )
    history = trainer.memory.setdefault("history", [])
    for step in trainer.steps(until=arguments.steps):
        result = step.run()
        if arguments.kill and step.number == 3 and index % trainer.world_size == RANK:
            die_once(arguments.out / f"killed-{name}")
        history.append([result.step, result.loss, result.grad_norm, result.metrics, result.validation_metrics])
        if step.number == arguments.save_at and RANK == 0:
            trainer.save_pretrained(arguments.out / f"{name}-{step.number}")
        if step.number == arguments.leave_at:
            break
    (arguments.out / f"{name}-rank-{RANK}.json").write_text(json.dumps(history))
    if RANK == 0:
        torch.save(trainer.state_dict(), arguments.out / f"{name}.pt")
        trainer.save_pretrained(arguments.out / name)
