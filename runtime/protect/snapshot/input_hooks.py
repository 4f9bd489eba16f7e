"""Observes the training calls of a script's models.

Only wrappers get a hook: DDP and the result of torch.compile(). A hook on the user's own module would keep
torch.jit.script() from exporting it. The hooks stay for the entire loop, so that no compiled code sees them change.
"""

from collections.abc import Callable, Iterable
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.hooks import RemovableHandle

from ...base.device.backend import is_capturing

Observer = Callable[[nn.Module, Any], None]


def watch_inputs(models: Iterable[nn.Module], hook: TrainingHook) -> list[RemovableHandle]:
    """Let `hook` observe each wrapper and the arguments of its calls."""
    wrappers = {id(model): model for model in models if _is_wrapper(model)}.values()
    return [model.register_forward_pre_hook(hook, prepend=True, with_kwargs=True) for model in wrappers]


def _is_wrapper(model: nn.Module) -> bool:
    return isinstance(model, DistributedDataParallel) or "_orig_mod" in model._modules


class TrainingHook:
    """A forward hook, or a pre-hook with keyword arguments, that observes only eager calls with gradients."""

    def __init__(self, observe: Observer) -> None:
        self._observe = observe
        self.is_on = True

    def __call__(self, model: nn.Module, arguments: tuple[Any, ...], named: Any) -> None:
        """`named` has the keyword arguments, or the output."""
        if torch.compiler.is_compiling() or not (self.is_on and torch.is_grad_enabled()):
            return
        if not (is_capturing() or torch.jit.is_tracing()):  # type: ignore[attr-defined, no-untyped-call]
            self._observe(model, [named, *arguments])

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the model gets a function that does nothing, and that can be unpickled without Holdfast."""
        return partial, (nullcontext.__exit__,)
