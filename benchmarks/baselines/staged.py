"""A pipeline of torch.distributed.pipelining with one stage on each rank, however many there are.

It is protected by Holdfast, or else resumes from its newest DCP checkpoint. Neither side initializes the weights that
it loads. Each step is logged when it begins.
"""

import argparse
import itertools
import math
from collections import OrderedDict
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B

from holdfast.benchmarks.harness.logged import log_step

LAYERS = 6
MICROBATCHES = 3
BYTES_PER_WEIGHT = 12
"""A float32 weight and AdamW's two moments."""
CHECKPOINT = Path("checkpoint")
SAVED_STEP = 2


def dcp_state(module: nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """The stage's state by name, with room for any moments that the optimizer has yet to create."""
    state: dict[str, Any] = {}
    for name, parameter in module.named_parameters():
        if parameter not in optimizer.state:
            moments = {key: torch.empty_like(parameter) for key in ("exp_avg", "exp_avg_sq")}
            optimizer.state[parameter] = {"step": torch.tensor(0.0), **moments}
        state[name] = {"weight": parameter.detach(), **optimizer.state[parameter]}
    return state


def with_dcp(module: nn.Module, optimizer: torch.optim.Optimizer) -> tuple[int, Iterable[int]]:
    """Return the first step and the steps. One checkpoint is written, because lost steps are not counted."""
    import torch.distributed.checkpoint as dcp

    def steps() -> Iterable[int]:
        yield from range(SAVED_STEP)
        dcp.save(dcp_state(module, optimizer), checkpoint_id=CHECKPOINT)
        yield from itertools.count(SAVED_STEP)

    if not (CHECKPOINT / ".metadata").exists():
        return 0, steps()
    dcp.load(dcp_state(module, optimizer), checkpoint_id=CHECKPOINT)
    return SAVED_STEP, itertools.count(SAVED_STEP)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system", choices=("holdfast", "dcp"))
    parser.add_argument("--gigabytes", type=float, default=1.0)
    arguments = parser.parse_args()
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    ranks = dist.get_world_size()
    width = round(math.sqrt(arguments.gigabytes * 1e9 / BYTES_PER_WEIGHT / LAYERS))
    own = range(LAYERS * rank // ranks, LAYERS * (rank + 1) // ranks)
    layers = {f"layer{number}": nn.Linear(width, width, device="meta") for number in own}
    module = nn.Sequential(OrderedDict(layers)).to_empty(device="cpu")
    optimizer = torch.optim.AdamW(module.parameters(), lr=1e-5, fused=True)
    stage = PipelineStage(module, rank, ranks, torch.device("cpu"))
    schedule = Schedule1F1B(stage, MICROBATCHES, loss_fn=nn.functional.mse_loss)
    if arguments.system == "holdfast":
        import holdfast

        run = holdfast.protect(stage, optimizer)
        first = run.step
        steps: Iterable[int] = run.steps(until=10**6)
    else:
        first, steps = with_dcp(module, optimizer)
    for layer in layers.values() if not first else ():
        layer.reset_parameters()
    batch = torch.ones(MICROBATCHES, width)
    for step in steps:
        log_step(rank, step, ranks=ranks)
        schedule.step(*[batch] * stage.is_first, target=batch if stage.is_last else None)
        optimizer.step()
        optimizer.zero_grad()


if __name__ == "__main__":
    main()
