"""Hides the shape inference that a schedule of torch.distributed.pipelining repeats in a restarted process.

A schedule's first step runs an additional forward pass, which updates buffers such as batch statistics. The restored
state already includes that of the job's first step.
"""

import sys
from functools import partial
from typing import Any, ClassVar, Final

from ...base.device import rng
from ...base.device.backend import Devices
from ...base.state.inspection import living
from ...base.state.owner import StateOwner

_INITIALIZERS: Final = {"PipelineScheduleSingle": "_initialize_stage", "PipelineScheduleMulti": "_initialize_stages"}


class ShapeInference:
    """Tells the forward and backward passes that only a process's first step runs from those of the training."""

    is_running: ClassVar[bool] = False


def schedules() -> list[tuple[Any, str]]:
    """Return this process's schedules, each with the name of the method that infers shapes. Searches the whole heap."""
    if (module := sys.modules.get("torch.distributed.pipelining.schedules")) is None:
        return []
    return [(one, method) for kind, method in _INITIALIZERS.items() for one in living(getattr(module, kind))]


def hide_shape_inference(owner: StateOwner, devices: Devices) -> None:
    """Make each schedule's next inference leave the generators and the owner's buffers unchanged."""

    def once(schedule: Any, method: str, *args: Any, **kwargs: Any) -> None:
        delattr(schedule, method)
        before = {one.name: one.tensor.clone() for one in owner.entries() if one.state == "buffer"}
        ShapeInference.is_running = True
        try:
            with rng.preserved(devices):
                getattr(schedule, method)(*args, **kwargs)
        finally:
            ShapeInference.is_running = False
        for one in owner.entries():
            if one.name in before and one.tensor.shape == before[one.name].shape:
                one.tensor.detach().copy_(before[one.name])

    for schedule, method in schedules():
        setattr(schedule, method, partial(once, schedule, method))
