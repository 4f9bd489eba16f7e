"""Float32 master copies of 16-bit weights, stored as one more optimizer state of each parameter.

    between updates   parameter.data = weight (16 bits)     optimizer.state[parameter]["fp32"] = master
    updating()        parameter.data = master ▸ optimizer.step() ▸ weight = the rounded master

Snapshots, ZeRO-1 shards, migration and checkpoints therefore handle a master as they handle `exp_avg`. The optimizer
keeps the script's own Parameters, finds them in float32 whenever it runs, and never sees the extra state. Like other
optimizer state, a master that does not exist is created by the next update, from the weight.

Invariant: outside an update, a weight is the rounding of its master, if it has one.
"""

from collections.abc import Container, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

import torch
from torch import nn

from holdfast.ckpt.snapshot_metadata import MASTER

from ..parameters.placeholders import is_absent, stand_in

LOW_PRECISION: Final = (torch.bfloat16, torch.float16)


def with_masters(optimizer: torch.optim.Optimizer) -> list[nn.Parameter]:
    """Return the optimizer's parameters that need a master."""
    listed = (parameter for group in optimizer.param_groups for parameter in group["params"])
    return [parameter for parameter in dict.fromkeys(listed) if parameter.dtype in LOW_PRECISION]


def widened(tensor: torch.Tensor) -> torch.Tensor:
    """Return a 16-bit tensor as float32, and any other tensor unchanged."""
    return tensor.float() if tensor.dtype in LOW_PRECISION else tensor


@contextmanager
def in_float32(
    parameters: Iterable[nn.Parameter], masters: dict[nn.Parameter, torch.Tensor] | None = None
) -> Iterator[None]:
    """Replace the data of 16-bit parameters by their `masters`, and round the results back into the weights.

    A master that `masters` lacks starts from the weight, and is added to it.
    """
    masters = {} if masters is None else masters
    weights = {parameter: parameter.data for parameter in parameters if parameter.dtype in LOW_PRECISION}
    try:
        for parameter, weight in weights.items():
            if is_absent(parameter):
                parameter.data = stand_in(weight.shape, torch.float32, weight.device)
            else:
                parameter.data = masters[parameter] if parameter in masters else weight.float()
        yield
        for parameter, weight in ((one, weight) for one, weight in weights.items() if not is_absent(one)):
            masters[parameter] = parameter.data  # some optimizers replace a parameter's storage
            weight.copy_(parameter.data)
    finally:
        for parameter, weight in weights.items():
            parameter.data = weight


@contextmanager
def set_aside(optimizer: torch.optim.Optimizer) -> Iterator[dict[nn.Parameter, torch.Tensor]]:
    """Take the masters out of the optimizer's state, because optimizers initialise only a state that is empty."""
    masters = {p: optimizer.state[p].pop(MASTER) for p in with_masters(optimizer) if has_master(optimizer, p)}
    try:
        yield masters
    finally:
        for parameter, master in masters.items():
            optimizer.state[parameter][MASTER] = master


@contextmanager
def updating(optimizer: torch.optim.Optimizer, elsewhere: Container[nn.Parameter] = ()) -> Iterator[None]:
    """Let the optimizer update the masters, except those owned `elsewhere`. Set and clear gradients in the block."""
    local = [parameter for parameter in with_masters(optimizer) if parameter not in elsewhere]
    with set_aside(optimizer) as masters, in_float32(local, masters):
        yield


def has_master(optimizer: torch.optim.Optimizer, parameter: nn.Parameter) -> bool:
    """Whether the parameter's master exists yet."""
    return MASTER in optimizer.state.get(parameter, ())


def start_master(optimizer: torch.optim.Optimizer, parameter: nn.Parameter, value: torch.Tensor | None) -> None:
    """Set a master to `value`, which must round to the weight. With None, it will start from the weight."""
    if value is None:
        optimizer.state.get(parameter, {}).pop(MASTER, None)
    else:
        like = parameter if parameter.shape == value.shape else value.contiguous()  # an owner's master is complete
        master = torch.empty_like(like, dtype=torch.float32, device=parameter.device)
        optimizer.state[parameter][MASTER] = master.copy_(value)
