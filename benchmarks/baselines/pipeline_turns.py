"""Trains a workload of `holdfast bench pipeline` whenever it has a turn: with a Trainer, or with torch's schedules.

One job runs all of torch's schedules, one in each step. Those that place the layers alike share their weights and
optimizer, so that all sides fit in memory together.
"""

import argparse
import itertools
import json
import random
import time
from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

from holdfast.benchmarks.baselines.pipeline_models import SleepingLayer, build_workload
from holdfast.benchmarks.harness.lockstep import Gate
from holdfast.proto.planning.planner import partition

Steps = Iterator[dict[str, Any]]
"""Warms up and yields, and then runs one step for each further report."""


def adamw(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, lr=1e-5, fused=True)


def trainer_steps(arguments: argparse.Namespace) -> Steps:
    import holdfast

    workload = build_workload(arguments)
    trainer = holdfast.Trainer(
        **(workload.for_trainer or {"layers": workload.layers, "loss": workload.loss, "data": workload.data}),
        optimizer=adamw,
        microbatch_size=arguments.microbatch_size,
        microbatches=arguments.microbatches,
        checkpoint_activations=arguments.checkpointing,
        shuffle=False,
        **arguments.trainer,
    )
    del workload
    for step in trainer.steps(until=10**6):
        result = step.run()
        if step.number == 1:
            first_norm = result.grad_norm
        if step.number >= arguments.warm_steps:
            yield {"side": arguments.side, "first_norm": first_norm}


class _Checkpointed(nn.Sequential):
    def forward(self, hidden: Tensor) -> Tensor:
        return checkpoint(super().forward, hidden, use_reentrant=False)


class Placement:
    """This rank's chunks of the model, which are balanced by their matrix products, with their optimizer and data."""

    def __init__(self, arguments: argparse.Namespace, chunks_per_rank: int, *, is_v: bool) -> None:
        workload = build_workload(arguments)
        layers = workload.layers
        work = [sum(part.weight.numel() for part in layer.modules() if type(part) is nn.Linear) for layer in layers]
        if arguments.checkpointing:
            layers[1:-1] = map(_Checkpointed, layers[1:-1])
            work[1:-1] = [block * 4 / 3 for block in work[1:-1]]
        rank = dist.get_rank()
        ranks = dist.get_world_size()
        self.count = ranks * chunks_per_rank
        own = [rank, self.count - 1 - rank] if is_v else range(rank, self.count, ranks)
        spans = partition([max(cost, 1) for cost in work], self.count)
        self.chunks = {chunk: nn.Sequential(*layers[slice(*spans[chunk])]) for chunk in own}
        self.parameters = list(nn.ModuleList(self.chunks.values()).parameters())
        self.optimizer = adamw(self.parameters)
        self.loss = workload.loss
        self.batches = itertools.cycle(DataLoader(workload.data, arguments.microbatches * arguments.microbatch_size))
        self._tied = None if is_v else workload.tied

    def finish_gradients(self) -> float:
        """Sum a weight's gradient that both of two ranks have. Like a Trainer, return the norm of all gradients."""
        if self._tied is not None:
            dist.all_reduce(self._tied.grad)
        counted = [weight.grad for weight in self.parameters if weight is not self._tied or dist.get_rank() == 0]
        square = nn.utils.get_total_norm(counted).square()
        dist.all_reduce(square)
        return float(square.sqrt())


class TorchSide:
    """One of torch's schedules."""

    def __init__(self, name: str, placement: Placement, microbatches: int) -> None:
        from torch.distributed.pipelining import PipelineStage, schedules

        cpu = torch.device("cpu")
        stages = [PipelineStage(module, chunk, placement.count, cpu) for chunk, module in placement.chunks.items()]
        self._placement = placement
        self._schedule = schedules.get_schedule_class(name)(
            stages if len(stages) > 1 else stages[0],
            microbatches,
            loss_fn=lambda output, target: placement.loss(output, target) / microbatches,
            scale_grads=False,
        )

    def step(self, batch: list[Tensor] | None = None) -> float:
        """Train on the next batch, and return the gradients' norm. A given batch leaves the weights unchanged."""
        placement = self._placement
        inputs, targets = batch or next(placement.batches)
        own_inputs = [inputs] if 0 in placement.chunks else []
        own_targets = targets if placement.count - 1 in placement.chunks else None
        self._schedule.step(*own_inputs, target=own_targets, return_outputs=False)
        norm = placement.finish_gradients()
        if batch is None:
            placement.optimizer.step()
        placement.optimizer.zero_grad()
        return norm


def torch_steps(arguments: argparse.Namespace) -> Steps:
    dist.init_process_group("gloo")
    placed = cache(lambda chunks, is_v: Placement(arguments, chunks, is_v=is_v))
    sides = {
        label: TorchSide(name, placed(chunks, name in ("ZBVZeroBubble", "DualPipeV")), arguments.microbatches)
        for label, (name, chunks) in arguments.schedules.items()
    }
    first_batch = next(placed(1, False).batches)
    first_norms = {label: side.step(first_batch) for label, side in sides.items()}
    for side in sides.values():
        side.step()
    yield {}
    chance = random.Random(0)
    while True:
        order = chance.sample(list(sides), len(sides))
        for label in (order[0], *order):  # A turn's first step is not measured.
            sides[label].step()
            yield {"side": label, "first_norm": first_norms[label]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("settings", type=json.loads, help="see benchmarks/throughput/pipeline.py")
    arguments = argparse.Namespace(**parser.parse_args().settings)
    steps = torch_steps(arguments) if "schedules" in arguments else trainer_steps(arguments)
    gate = Gate()
    for done, report in enumerate(steps):
        if not gate.wait(done, None, cpu_s=time.thread_time(), sleeps=SleepingLayer.sleeps, **report):
            return


if __name__ == "__main__":
    main()
