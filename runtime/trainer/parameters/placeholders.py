"""Placeholders (stand-ins) for tensors that have no memory on this rank.

A placeholder is one NaN expanded to the tensor's shape. It reports the right dtype and device (unlike a meta tensor),
and makes accidental use obvious.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Final

import torch

ABSENT: Final = "_holdfast_absent"
"""Marks a Parameter as a placeholder. It is an attribute so that the script's next Trainer also sees it."""


def stand_in(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Return a placeholder tensor that uses one element of memory."""
    value = math.nan if dtype.is_floating_point or dtype.is_complex else 0
    return torch.full((), value, dtype=dtype, device=device).expand(tuple(shape))


def is_absent(parameter: torch.Tensor) -> bool:
    """Whether the parameter is a placeholder, except while ZeRO-3 computes its layer."""
    return ABSENT in vars(parameter)


def set_data(parameter: torch.Tensor, data: torch.Tensor | None) -> None:
    """Give a parameter this memory, or with None make it a placeholder."""
    if data is None:
        parameter.data = stand_in(parameter.shape, parameter.dtype, parameter.device)
        vars(parameter)[ABSENT] = True
    else:
        parameter.data = data
        vars(parameter).pop(ABSENT, None)


@contextmanager
def with_data(data: Mapping[torch.nn.Parameter, torch.Tensor], *, absent: bool = False) -> Iterator[None]:
    """Temporarily give parameters other data, of any shape, and no gradient. `absent` marks them as placeholders."""

    def put(parameter: torch.Tensor, value: torch.Tensor, gradient: torch.Tensor | None, marked: bool) -> None:
        parameter.grad = None
        set_data(parameter, value)
        parameter.grad = gradient
        if marked:
            vars(parameter)[ABSENT] = True

    before = [(parameter, parameter.data, parameter.grad, is_absent(parameter)) for parameter in data]
    try:
        for parameter, value in data.items():
            put(parameter, value, None, absent)
        yield
    finally:
        for saved in before:
            put(*saved)
