"""Prevents a script from saving, copying or calling a model of which this rank has only a part, and getting NaNs.

It also records which Trainer owns the model, because two Trainers cannot hold its parameters at the same time.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from torch import nn, overrides
from torch.utils.module_tracker import ModuleTracker

from holdfast.proto.errors import ConfigError

from .partial_forward import Recording
from .traced_layout import ModelParts
from .weight_residency import is_partial

_ATTRIBUTE: Final = "_holdfast_guard"


class ModelGuard:
    """An attribute of the model. In a copy or a pickle of a complete model it becomes None."""

    def __init__(self, parameters: Iterable[tuple[str, nn.Parameter]]) -> None:
        self._parameters = list(parameters)
        self.taken_over = False
        self.before_takeover: Callable[[], None] = lambda: None

    def __reduce_ex__(self, protocol: object) -> Any:
        _refuse_absent(self._parameters)
        return type(None), ()


def take_over(model: nn.Module) -> None:
    """Make the Trainer that currently owns the model, if any, finish its loop and release the model."""
    if (guard := vars(model).get(_ATTRIBUTE)) is not None:
        guard.before_takeover()
        guard.taken_over = True


def install_guard(parts: ModelParts, layers: Sequence[nn.Module]) -> ModelGuard:
    """Install the guard and its hooks on a model that is split into `layers`."""
    remove_hooks(parts)
    in_layers = {id(module) for layer in layers for module in layer.modules()}
    for module in parts.modules.values():
        if module._parameters:
            module.register_state_dict_pre_hook(_before_saving)
    for module in parts.outer:
        if id(module) not in in_layers:
            module.register_forward_pre_hook(_before_calling)
    guard = vars(parts.model)[_ATTRIBUTE] = ModelGuard(parts.parameters.items())
    return guard


def remove_hooks(parts: ModelParts) -> None:
    """Remove the guard's hooks, once the model is complete."""
    for module in parts.modules.values():
        for hooks in (module._state_dict_pre_hooks, module._forward_pre_hooks):
            for number in [number for number, hook in hooks.items() if hook in (_before_saving, _before_calling)]:
                del hooks[number]


def _before_saving(module: nn.Module, prefix: str, keep_vars: bool) -> None:
    if not keep_vars:  # With keep_vars, the caller gets the Parameters themselves, as from named_parameters().
        _refuse_absent(module.named_parameters(prefix.removesuffix("."), recurse=False))


def _before_calling(module: nn.Module, args: object) -> None:
    is_training = any(isinstance(mode, Recording) for mode in overrides._get_current_function_mode_stack())
    if not is_training and not ModuleTracker().is_bw:  # An activation checkpoint calls the module again.
        _refuse_absent(module.named_parameters())


def _refuse_absent(parameters: Iterable[tuple[str, nn.Parameter]]) -> None:
    for name in (name for name, parameter in parameters if is_partial(parameter)):
        raise ConfigError(
            f"this rank holds only its own part of the model, without {name}: use trainer.state_dict() or "
            "trainer.save_pretrained(), or use the model on rank 0 after the loop"
        )
