"""The pipeline of the baselines: torch.distributed.pipelining, with one stage on each rank of the default group."""

from collections.abc import Callable

import torch
import torch.distributed as dist
from torch.distributed.pipelining import PipelineStage, Schedule1F1B


def torch_1f1b(module: torch.nn.Module, loss: Callable[..., torch.Tensor], microbatches: int) -> Callable[..., None]:
    """Return a function that runs this rank's forward and backward passes of a batch."""
    stage = PipelineStage(module, dist.get_rank(), dist.get_world_size(), torch.device("cpu"))
    schedule = Schedule1F1B(stage, microbatches, loss_fn=loss, scale_grads=False)

    def run(inputs: torch.Tensor, targets: torch.Tensor) -> None:
        own_inputs = [inputs] if stage.is_first else []
        schedule.step(*own_inputs, target=targets if stage.is_last else None)

    return run
