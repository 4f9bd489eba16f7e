"""The faults `nan` and `flip` in a script's own loop (proto/faults.py).

A layer is a module with trainable parameters of its own, counted in the order of `modules()`. The hooks on the layers
exist only on a rank that has such a scripted fault.
"""

from functools import partial
from typing import Any

import torch

from holdfast.proto.faults import FaultKind

from ...base.rank.fault_injection import corrupt
from ...base.rank.session import Session
from ...base.state.dtensor import local_of
from ..state.script_state import ScriptState


class Corruptions:
    """Applies one rank's corruptions when they are due."""

    def __init__(self, session: Session, state: ScriptState, modules: list[torch.nn.Module]) -> None:
        self._injector, self._state = session.injector, state
        self._layers = [part for module in modules for part in module.modules() if _trained(part)]
        if self._injector.may_corrupt:
            for number, layer in enumerate(self._layers):
                layer.register_forward_hook(partial(self._after_forward, number))

    def before_update(self) -> None:
        """Corrupt a gradient that has been reduced over the ranks."""
        for number, layer in enumerate(self._layers if self._injector.may_corrupt else ()):
            gradients = [local_of(one.grad) for one in _trained(layer) if one.grad is not None]
            usable = [one for one in gradients if one.numel() and not one.is_sparse]
            if usable and (kind := self._due("exchange", number)):
                corrupt(kind, usable[0])

    def _after_forward(self, number: int, layer: torch.nn.Module, _: Any, output: Any) -> None:
        if not torch.is_grad_enabled():
            return
        if isinstance(output, torch.Tensor) and (kind := self._due("forward", number)):
            corrupt(kind, local_of(output))
        # FSDP2 computes the gradient of another tensor, which the layer has only during its forward and backward pass.
        if (parameters := _trained(layer)) and (due := self._due("backward", number)):

            def once(gradient: torch.Tensor) -> torch.Tensor:
                hook.remove()
                corrupt(due, local_of(changed := gradient.clone()))
                return changed

            hook = parameters[0].register_hook(once)

    def _due(self, point: str, layer: int) -> FaultKind | None:
        return self._injector.corruption(point, self._state.step + 1, 0, layer)


def _trained(module: torch.nn.Module) -> list[torch.nn.Parameter]:
    return [one for one in module.parameters(recurse=False) if one.requires_grad]
