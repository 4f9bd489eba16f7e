"""A model for emulated devices: its layers compute very little and sleep for the time that a device would take.

Both Holdfast and torchft train it, so it depends on neither. A layer's *ballast* is a trained parameter of any size.
The first element of a sample is a mark that layers pass on unchanged, and one in every MARK_EVERY consecutive samples
is marked. Only marked samples produce a gradient for the ballast: a real device would compute one for every microbatch
within the layer's time, but here that work would compete for the shared CPU. The sum over replicas and the optimizer
step are real.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

WIDTH, SAMPLES, MARK_EVERY = 8, 4096, 8
loss = nn.functional.mse_loss


@dataclass
class Device:
    """The duration of a layer's forward pass on this rank. The backward pass takes twice as long."""

    forward_s: float


class Busy(torch.autograd.Function):
    """An identity function that sleeps, and produces a gradient for the ballast without reading it."""

    @staticmethod
    def forward(ctx: Any, tensor: torch.Tensor, ballast: torch.Tensor | None, device: Device) -> torch.Tensor:
        ctx.ballast, ctx.device = ballast, device
        time.sleep(device.forward_s)
        return tensor.clone()

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        time.sleep(2 * ctx.device.forward_s)
        return gradient, None if ctx.ballast is None else torch.full_like(ctx.ballast, gradient.sum().item()), None


class Layer(nn.Module):
    """A layer with `ballast_mb` MB of weights. Its optimizer state is twice that size."""

    def __init__(self, device: Device, ballast_mb: float) -> None:
        super().__init__()
        self.device, self.linear = device, nn.Linear(WIDTH, WIDTH - 1)
        self.ballast = nn.Linear(1000, int(ballast_mb * 250), bias=False).weight if ballast_mb else None

    def forward(self, h: torch.Tensor) -> torch.Tensor:
        ballast = self.ballast if self.ballast is not None and h[0, 0] else None
        return h + nn.functional.pad(torch.tanh(Busy.apply(self.linear(h), ballast, self.device)), (1, 0))


class Pairs:
    """A dataset of inputs and targets."""

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        return torch.tensor([index % MARK_EVERY == 0, *[index / SAMPLES] * (WIDTH - 1)]), torch.ones(WIDTH)


def adamw(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    """Create a fused AdamW, which makes a single pass over the ballast."""
    return torch.optim.AdamW(parameters, fused=True)
