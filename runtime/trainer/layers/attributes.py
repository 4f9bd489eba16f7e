"""A layer's extra state: what its get_extra_state() returns, or else the numbers and tensors that it accumulates."""

from collections.abc import Iterable
from typing import Any, Final

import torch
from torch import nn

from ... import registry
from ...base.state import extra_state

_ATTRIBUTES: Final = "holdfast_attributes"
_PLAIN: Final = (type(None), bool, int, float, torch.Tensor)


def _declares(module: nn.Module) -> bool:
    return type(module).get_extra_state is not nn.Module.get_extra_state


def has_extra_state(module: nn.Module) -> bool:
    """Whether the module has state besides its parameters and buffers."""
    registered = module._parameters.keys() | module._buffers.keys() | module._modules.keys()
    return _declares(module) or not registered.issuperset(registry.accumulators(type(module)))


def extra_state_of(module: nn.Module) -> Any:
    """That state. A tensor that is still attached to its forward pass is an output."""
    if _declares(module):
        return extra_state.extra_state_of(module)
    values = {name: vars(module).get(name, ...) for name in registry.accumulators(type(module))}
    plain = {name: value for name, value in values.items() if type(value) in _PLAIN}
    return {_ATTRIBUTES: {name: value for name, value in plain.items() if not getattr(value, "requires_grad", False)}}


def restored_attributes(modules: Iterable[nn.Module]) -> set[tuple[int, str]]:
    """The attributes in the extra state of these modules and their parts, each with the id of its module."""
    parts = [part for module in modules for part in module.modules() if not _declares(part)]
    return {(id(part), name) for part in parts for name in extra_state_of(part)[_ATTRIBUTES]}


def load_extra_state(module: nn.Module, state: Any) -> None:
    """Load a result of extra_state_of(). Raises ConfigError."""
    if not (isinstance(state, dict) and _ATTRIBUTES in state):
        if _declares(module):
            extra_state.load_extra_state(module, state)
        return
    (module,) = vars(module).get("_real", [module])  # A shell stands for a module of the script's model.
    for name, value in state[_ATTRIBUTES].items():
        there = vars(module).get(name)
        if not torch.is_tensor(value):
            vars(module)[name] = value
        elif torch.is_tensor(there) and (there.shape, there.dtype) == (value.shape, value.dtype):
            there.copy_(value)  # A counter or a CUDA graph may refer to it.
        else:
            vars(module)[name] = value.to(next(module.parameters(), value).device, copy=True)
