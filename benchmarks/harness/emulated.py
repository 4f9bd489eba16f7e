"""A model for emulated devices: layers that compute next to nothing, and wait for what they cost.

    sample ─▶ [ mark | 7 numbers ] ─▶ Layer ─▶ ... ─▶ loss         a layer changes the numbers and passes on the mark

Holdfast and torchft both train it (shrink.py), so it imports neither. A layer's *ballast* is a trained parameter of any
size. Only marked samples give it a gradient: a device computes one for every microbatch within the layer's time, while
here each would take the shared processor. Read in order, every MARK_EVERY samples have one mark. The sum over replicas
and the optimizer's step are real.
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
    """What a layer's forward takes on this rank. Its backward takes twice as long."""

    forward_s: float


class Busy(torch.autograd.Function):
    """The same tensor, later. A ballast gets a gradient without being read."""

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
    """With `ballast_mb` of weights; the optimizer's moments are twice as much again."""

    def __init__(self, device: Device, ballast_mb: float) -> None:
        super().__init__()
        self.device, self.linear = device, nn.Linear(WIDTH, WIDTH - 1)
        self.ballast = nn.Linear(1000, int(ballast_mb * 250), bias=False).weight if ballast_mb else None

    def forward(self, h: torch.Tensor) -> torch.Tensor:
        ballast = self.ballast if self.ballast is not None and h[0, 0] else None
        return h + nn.functional.pad(torch.tanh(Busy.apply(self.linear(h), ballast, self.device)), (1, 0))


class Pairs:
    """Inputs and targets."""

    def __len__(self) -> int:
        return SAMPLES

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        return torch.tensor([index % MARK_EVERY == 0, *[index / SAMPLES] * (WIDTH - 1)]), torch.ones(WIDTH)


def adamw(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    """Fused: one pass over the ballast."""
    return torch.optim.AdamW(parameters, fused=True)
