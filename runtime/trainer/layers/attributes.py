"""A layer's extra state: what its get_extra_state() returns, or else the values that it accumulates in attributes.

Invariant: a restore leaves an attribute that training has not changed, so a later launch can pass another setting.
"""

import copy
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterable
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import nn

from ... import registry
from ...base.data.generators import Generators
from ...base.state import extra_state
from ...base.state.digest import hash_of, host_bytes
from ...base.state.plain_data import is_generator

_ATTRIBUTES: Final = "holdfast_attributes"
_INITIAL: Final = "holdfast_initial"
_PLAIN: Final = (type(None), bool, int, float, torch.Tensor)
_SEQUENCES: Final = (list, deque)
_MAPPINGS: Final = (dict, defaultdict, Counter)
_initial: WeakKeyDictionary[nn.Module, dict[str, str]] = WeakKeyDictionary()
_paths: WeakKeyDictionary[nn.Module, list[str]] = WeakKeyDictionary()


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
    if registered.issuperset(_paths_of(module)):
        return False
    if module not in _initial:
        _initial[module] = {name: _described(value) for name, value in _attributes_of(module).items()}
    return True


def _paths_of(module: nn.Module) -> list[str]:
    if module not in _paths:
        _paths[module] = registry.accumulators(module)
    return _paths[module]


def _place_of(module: nn.Module, path: str) -> tuple[object, dict[str, Any], str]:
    """The object that has this attribute, its attributes, and the name. The attributes are empty if it is missing."""
    holder: object = module
    *outer, name = path.split(".")
    for key in outer:
        holder = getattr(holder, "__dict__", {}).get(key)
    return holder, getattr(holder, "__dict__", {}), name


def with_helpers(modules: Collection[nn.Module]) -> list[Any]:
    """The modules, and the other objects in whose attributes they accumulate."""
    holders = (_place_of(module, path)[0] for module in modules for path in _paths_of(module) if "." in path)
    return [*modules, *(holder for holder in holders if hasattr(holder, "__dict__"))]


def _described(value: Any) -> str:
    """A text that is equal only for equal values."""
    if type(value) in (list, dict):
        items = value.items() if type(value) is dict else enumerate(value)
        parts = {key: _described(item) for key, item in items}
        return repr(parts) if all(parts.values()) else ""
    if not torch.is_tensor(value):
        return repr(value)
    if value.is_meta or value.is_quantized or value.layout is not torch.strided:
        return ""
    return f"{value.dtype} {tuple(value.shape)} {hash_of([host_bytes(value).numpy()])}"


def _is_unchanged(value: Any, initial: str | None) -> bool:
    return bool(initial) and _described(_stored(value)) == initial


def _is_plain(value: Any) -> bool:
    """A tensor that is still attached to its forward pass is an output."""
    if type(value) in _MAPPINGS:
        return {int, str}.issuperset(map(type, value)) and all(map(_is_plain, value.values()))
    if type(value) in _SEQUENCES:
        return all(map(_is_plain, value))
    return type(value) in _PLAIN and not getattr(value, "requires_grad", False)


def _is_carried(value: Any) -> bool:
    return _is_plain(value) or is_generator(value)


def _stored(value: Any) -> Any:
    """A container or a generator as one of the types that a snapshot has."""
    if is_generator(value):
        return torch.frombuffer(bytearray(Generators({"": value}).get()[""]), dtype=torch.uint8)
    if type(value) in _MAPPINGS:
        return {key: _stored(item) for key, item in value.items()}
    return [_stored(item) for item in value] if type(value) in _SEQUENCES else value


def _attributes_of(module: nn.Module) -> dict[str, Any]:
    places = {path: _place_of(module, path) for path in _paths_of(module)}
    values = {path: held.get(name, ...) for path, (_, held, name) in places.items()}
    return {path: _stored(value) for path, value in values.items() if _is_carried(value)}


def copied_attributes(modules: Collection[nn.Module]) -> list[tuple[Any, dict[str, Any]]]:
    """The modules and their helpers, each with all its attributes. Those that accumulate are copies."""
    copies = {id(holder): (holder, dict(vars(holder))) for holder in with_helpers(modules)}
    shared: dict[int, Any] = {}
    for holder, held, name in (_place_of(module, path) for module in modules for path in _paths_of(module)):
        if _is_carried(held.get(name, ...)):
            copies[id(holder)][1][name] = copy.deepcopy(held[name], shared)
    return list(copies.values())


def extra_state_of(module: nn.Module) -> Any:
    """The module's state besides its parameters and buffers."""
    if declares_state(module):
        return extra_state.extra_state_of(module)
    return {_ATTRIBUTES: _attributes_of(module), _INITIAL: _initial.get(module, {})}


def restored_attributes(modules: Iterable[nn.Module]) -> set[tuple[int, str]]:
    """The attributes in the extra state of these modules and their parts, each with the id of its holder."""
    parts = [part for module in modules for part in module.modules() if not declares_state(part)]
    places = [_place_of(part, path) for part in parts for path in _attributes_of(part)]
    return {(id(holder), name) for holder, _, name in places}


def load_extra_state(module: nn.Module, state: Any) -> None:
    """Load a result of extra_state_of(). Raises ConfigError."""
    if not (isinstance(state, dict) and _ATTRIBUTES in state):
        if declares_state(module):
            extra_state.load_extra_state(module, state)
        return
    module = real_module(module)
    ours = _initial.get(module, {})
    theirs = state.get(_INITIAL, {})
    for path, value in state[_ATTRIBUTES].items():
        _, held, name = _place_of(module, path)
        there = held.get(name)
        if _is_unchanged(value, theirs.get(path)) and _is_unchanged(there, ours.get(path)):
            continue
        if is_generator(there):
            Generators({"": there}).put({"": value.cpu().numpy().tobytes()})
        elif (
            torch.is_tensor(value)
            and torch.is_tensor(there)
            and (there.shape, there.dtype) == (value.shape, value.dtype)
        ):
            there.copy_(value)  # A counter or a CUDA graph may refer to it.
        else:
            held[name] = _loaded(value, there, module)


def _loaded(value: Any, there: Any, module: nn.Module) -> Any:
    """Copy a stored value. The container that is `there` is refilled, so it keeps its type and its bound."""
    if torch.is_tensor(value):
        return value.to(next(module.parameters(), value).device, copy=True)
    if type(value) is list:
        earlier = dict(enumerate(there)) if type(there) in _SEQUENCES else {}
        items = [_loaded(item, earlier.get(at), module) for at, item in enumerate(value)]
        sequence = there if type(there) in _SEQUENCES else []
        sequence.clear()
        sequence.extend(items)
        return sequence
    if type(value) is dict:
        mapping = there if type(there) in _MAPPINGS else {}
        entries = {key: _loaded(item, mapping.get(key), module) for key, item in value.items()}
        mapping.clear()
        mapping.update(entries)
        return mapping
    return value
