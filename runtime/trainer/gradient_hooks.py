"""The script's hooks on the gradients of parameters. They run for each microbatch, before gradients are added.

For a tied weight, they run for each layer that uses it.
"""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import Final

from torch import nn
from torch.utils.hooks import RemovableHandle

from holdfast.proto.errors import ConfigError

from .layers.state import ModelState
from .parameters.slicing import routed_slices, slicing_of

log = logging.getLogger(__name__)
_HOOKS: Final = attrgetter("_backward_hooks", "_post_accumulate_grad_hooks")
_OF_MICROBATCH: Final = "each microbatch's part of the gradient, before they are added. That suits a mask"
_OF_SLICE: Final = "only this rank's tensor-parallel slice. Indices and norms differ from those of the complete weight"
_INSTEAD: Final = "for the step's complete mean gradient, use .grad in the optimizer's register_step_pre_hook()"


def _has_hooks(parameter: nn.Parameter) -> bool:
    return any(_HOOKS(parameter)) and parameter.requires_grad


def _run_for_copy(hooks: Sequence[Callable[[nn.Parameter], None]], first: nn.Parameter, copy: nn.Parameter) -> None:
    """Run post-accumulate hooks on a copy's gradient. They get the Parameter that the script knows."""
    own = first.grad
    first.grad = copy.grad
    try:
        for hook in hooks:
            hook(first)
        copy.grad = first.grad
    finally:
        first.grad = own


class GradientHooks:
    """Checks one rank's hooks before each step, because the script may add one at any time."""

    def __init__(self) -> None:
        self._warned: set[str] = set()
        self._of_copies: list[RemovableHandle] = []

    def check(self, state: ModelState) -> None:
        """Warn once, and give each copy of a tied weight its hooks. Raises ConfigError."""
        while self._of_copies:
            self._of_copies.pop().remove()
        if not any(map(any, map(_HOOKS, state.parameters.values()))):
            return
        for key, parameter in state.parameters.items():
            first = state.parameters[state.first(key)]
            if not _has_hooks(first):
                continue
            if routed_slices(parameter):
                raise ConfigError(f"{key[1]} has a gradient hook, which cannot run with expert_slices: {_INSTEAD}")
            # This table cannot be shared, because the reducer adds its own hook for each copy to it.
            if parameter is not first and (hooks := first._post_accumulate_grad_hooks):
                run = partial(_run_for_copy, list(hooks.values()), first)
                self._of_copies.append(parameter.register_post_accumulate_grad_hook(run))
            if first._backward_hooks and not parameter._backward_hooks:
                parameter._backward_hooks = first._backward_hooks
            is_slice = (slicing := slicing_of(parameter)) is not None and slicing.count < slicing.slices
            seen = _OF_SLICE if is_slice else _OF_MICROBATCH
            if seen not in self._warned:
                self._warned.add(seen)
                log.warning("%s has a gradient hook, which sees %s; %s", key[1], seen, _INSTEAD)
