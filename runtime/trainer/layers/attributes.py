"""A layer's extra state: what its get_extra_state() returns, or else the numbers and tensors that it accumulates.

Invariant: a restore leaves an attribute that training has not changed, so a later launch can pass another setting.
"""

from collections.abc import Iterable
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import nn

from ... import registry
from ...base.state import extra_state
from ...base.state.digest import hash_of, host_bytes

_ATTRIBUTES: Final = "holdfast_attributes"
_INITIAL: Final = "holdfast_initial"
_PLAIN: Final = (type(None), bool, int, float, torch.Tensor)
_initial: WeakKeyDictionary[nn.Module, dict[str, str]] = WeakKeyDictionary()


def declares_state(module: nn.Module) -> bool:
    """Whether the module defines get_extra_state()."""
    return type(module).get_extra_state is not nn.Module.get_extra_state


def real_module(module: nn.Module) -> nn.Module:
    """The module of the script's model for which a shell stands, or else the module itself."""
    real: nn.Module = vars(module).get("_real", [module])[0]
    return real


def has_extra_state(module: nn.Module) -> bool:
    """Whether the module has state besides its parameters and buffers. The first call must precede training."""
    if declares_state(module):
        return True
    registered = module._parameters.keys() | module._buffers.keys() | module._modules.keys()
    if registered.issuperset(registry.accumulators(type(module))):
        return False
    if module not in _initial:
        _initial[module] = {name: _described(value) for name, value in _attributes_of(module).items()}
    return True


def _described(value: Any) -> str:
    """A text that is equal only for equal values."""
    if not torch.is_tensor(value):
        return repr(value)
    if value.is_meta or value.is_quantized or value.layout is not torch.strided:
        return ""
    return f"{value.dtype} {tuple(value.shape)} {hash_of([host_bytes(value).numpy()])}"


def _is_unchanged(value: Any, initial: str | None) -> bool:
    return bool(initial) and _described(value) == initial


def _attributes_of(module: nn.Module) -> dict[str, Any]:
    """A tensor that is still attached to its forward pass is an output."""
    values = {name: vars(module).get(name, ...) for name in registry.accumulators(type(module))}
    plain = {name: value for name, value in values.items() if type(value) in _PLAIN}
    return {name: value for name, value in plain.items() if not getattr(value, "requires_grad", False)}


def extra_state_of(module: nn.Module) -> Any:
    """The module's state besides its parameters and buffers."""
    if declares_state(module):
        return extra_state.extra_state_of(module)
    return {_ATTRIBUTES: _attributes_of(module), _INITIAL: _initial.get(module, {})}


def restored_attributes(modules: Iterable[nn.Module]) -> set[tuple[int, str]]:
    """The attributes in the extra state of these modules and their parts, each with the id of its module."""
    parts = [part for module in modules for part in module.modules() if not declares_state(part)]
    return {(id(part), name) for part in parts for name in _attributes_of(part)}


def load_extra_state(module: nn.Module, state: Any) -> None:
    """Load a result of extra_state_of(). Raises ConfigError."""
    if not (isinstance(state, dict) and _ATTRIBUTES in state):
        if declares_state(module):
            extra_state.load_extra_state(module, state)
        return
    module = real_module(module)
    ours = _initial.get(module, {})
    theirs = state.get(_INITIAL, {})
    for name, value in state[_ATTRIBUTES].items():
        there = vars(module).get(name)
        if _is_unchanged(value, theirs.get(name)) and _is_unchanged(there, ours.get(name)):
            continue
        if not torch.is_tensor(value):
            vars(module)[name] = value
        elif torch.is_tensor(there) and (there.shape, there.dtype) == (value.shape, value.dtype):
            there.copy_(value)  # A counter or a CUDA graph may refer to it.
        else:
            vars(module)[name] = value.to(next(module.parameters(), value).device, copy=True)
