"""Registers hooks on an optimizer's step. They run as plain Python, also in a step that the script has compiled."""

from collections.abc import Callable
from typing import Any

import torch
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle


def before_step(optimizer: Optimizer, hook: Callable[..., object]) -> RemovableHandle:
    """Call `hook` with the optimizer and the arguments of step() before each update."""
    return optimizer.register_step_pre_hook(_uncompiled(hook))


def after_step(optimizer: Optimizer, hook: Callable[..., object]) -> RemovableHandle:
    """The same after each update."""
    return optimizer.register_step_post_hook(_uncompiled(hook))


def _uncompiled(hook: Callable[..., object]) -> Any:
    return torch.compiler.disable(hook)  # type: ignore[no-untyped-call, unused-ignore]
