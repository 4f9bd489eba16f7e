"""Converts state that is not a plain state_dict into values that a snapshot can store, and back.

Snapshots store no pickles, so nothing in them names a class. An object is therefore restored into the one that the
restarted script has created in its place.
"""

import logging
import sys
from collections import deque
from collections.abc import Callable, Mapping
from enum import Enum
from functools import lru_cache
from pathlib import PurePath
from types import ModuleType
from typing import Any, Final

import numpy as np
import torch
from torch.nn.parameter import is_lazy

from holdfast.ckpt.memory.history import LONG_ITEMS, Histories, expanded
from holdfast.ckpt.memory.metadata import is_numpy_scalar

from ...base.objects.ownership import of_framework
from ...base.objects.parts import is_plain
from ...base.state.dtensor import is_sharded
from ...base.state.inspection import attributes_of
from ...base.state.plain_data import GENERATORS, generator_state, is_generator, refill, set_generator_state
from ...base.state.tensor_views import DTYPES

OBJECT_DEPTH: Final = 3
OBJECT_VALUES: Final = 10_000
"""An object with more values than this is assumed to be a vocabulary or a dataset, and is not stored, unless
a state_dict() has returned it."""
_NOT_STATE: Final = (type, ModuleType, Enum, PurePath, logging.Logger, torch.dtype, torch.device)
_SEQUENCES: Final[dict[str, Any]] = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset, "deque": deque}
_UNCHANGED: Final = ("unchanged",)


class _TooLarge(Exception):
    """An object has more than OBJECT_VALUES values."""


def has_state(thing: Any) -> bool:
    """Whether it has state_dict() and load_state_dict()."""
    return defines_state(type(thing))


def defines_state(kind: type) -> bool:
    """has_state() for the instances of a class."""
    return all(callable(getattr(kind, name, None)) for name in ("state_dict", "load_state_dict"))


def declares_own_state(thing: Any) -> bool:
    """Whether only its state_dict() restores it. That of a module or of a framework's base class is not complete."""
    kind: type = type(thing)
    return _declares_own_state(kind)


@lru_cache(1024)
def _declares_own_state(kind: type) -> bool:
    own = {name for base in kind.__mro__ if not of_framework(base) for name in vars(base)}
    return own >= {"state_dict", "load_state_dict"} and not issubclass(kind, torch.nn.Module)


def is_storable(tensor: torch.Tensor) -> bool:
    """Whether a snapshot can store this tensor as it is."""
    if is_lazy(tensor) or is_sharded(tensor) or hasattr(tensor, "__tensor_flatten__"):
        return False
    return tensor.dtype in DTYPES and tensor.layout is torch.strided and not tensor.is_meta


class Packer:
    """Converts one value. Every tuple in the result is a tag followed by its data."""

    def __init__(self, references: Mapping[int, Any] | None = None, histories: Histories | None = None) -> None:
        """`references` maps the id() of each object that is stored elsewhere to a key for it."""
        self._references = references or {}
        self._histories = histories
        self._values_max = OBJECT_VALUES
        self._left: int | None = None

    def pack(self, value: Any, depth: int = 0) -> Any:
        """Convert `value` to a form that a snapshot can store. Tensors are not copied."""
        if self._left is not None:
            self._left -= 1
            if self._left < 0:
                raise _TooLarge
        if is_plain(value) or is_numpy_scalar(value):
            return value
        if id(value) in self._references:
            return "reference", self._references[id(value)]
        if isinstance(value, torch.Tensor):
            return ("tensor", value.detach(), value.device.type) if is_storable(value) else _UNCHANGED
        if type(value) is np.ndarray and value.dtype.kind in "biufc":
            data = torch.from_numpy(np.frombuffer(value.tobytes(), np.uint8).copy())
            return "array", data, value.dtype.str, list(value.shape)
        is_long = type(value) in (list, dict) and len(value) >= LONG_ITEMS and self._left is None
        if is_long and self._histories and (history := self._histories.of(value)):
            return "history", history
        if isinstance(value, dict):
            return "dict", [[self.pack(key, depth), self.pack(item, depth)] for key, item in value.items()]
        for tag, kind in _SEQUENCES.items():
            if isinstance(value, kind):
                return tag, [self.pack(item, depth) for item in value], getattr(value, "maxlen", None)
        return self._object(value, depth)

    def _object(self, value: Any, depth: int) -> Any:
        if is_generator(value):
            return "generator", self.pack(generator_state(value), depth)
        if has_state(value):
            declared = Packer(self._references, self._histories)
            declared._values_max = sys.maxsize
            return "state_dict", declared.pack(value.state_dict(), depth)
        if isinstance(value, _NOT_STATE) or depth == OBJECT_DEPTH or not (found := attributes_of(value)):
            return _UNCHANGED
        outermost = self._left is None
        self._left = self._values_max if outermost else self._left
        try:
            return "attributes", {name: self.pack(item, depth + 1) for name, item in found.items()}
        except _TooLarge:
            if not outermost:
                raise
            return _UNCHANGED
        finally:
            self._left = None if outermost else self._left


def is_empty(packed: Any) -> bool:
    """Whether it is the packed form of an object whose state_dict() is empty."""
    return bool(packed[0] == "state_dict" and packed[1] == ("dict", []))


def _refilled(there: Any, plain: Any) -> Any:
    """Put a plain value into the dictionaries of `there`, as unpacking it item by item would."""
    if isinstance(there, dict) and type(plain) is dict:
        items = {key: _refilled(there.get(key), item) for key, item in plain.items()}
        refill(there, items)
        return there
    if isinstance(there, (list, tuple)) and type(plain) in (list, tuple):
        return type(plain)([*map(_refilled, there, plain), *plain[len(there) :]])
    return plain


class Unpacker:
    """Restores values that a Packer has converted."""

    def __init__(self, resolve: Callable[[Any], Any] = lambda key: None) -> None:
        """`resolve` returns the object for the key of a reference."""
        self._resolve = resolve
        self.missing: list[str] = []
        """Paths of objects that could not be restored, because no existing object could receive their state."""

    def unpack(self, packed: Any, there: Any = None, path: str = "") -> Any:  # noqa: C901
        """Return the original value. `there` is the current value, whose objects are updated and reused."""
        if type(packed) is not tuple:
            return packed
        match packed:
            case ("reference", key):
                return self._resolve(key)
            case ("tensor", tensor, device):
                return tensor.clone() if tensor.device.type == device else tensor.to(device)
            case ("array", data, dtype, shape):
                return np.frombuffer(data.numpy().tobytes(), dtype).reshape(shape).copy()
            case ("history", history):
                return _refilled(there, expanded(history))
            case ("dict", pairs):
                return self._dict(pairs, there, path)
            case (tag, items, limit) if tag in _SEQUENCES:
                return self._sequence(tag, items, limit, there, path)
            case ("generator", state) if isinstance(there, GENERATORS):
                set_generator_state(there, self.unpack(state))
            case ("state_dict", state) if has_state(there):
                there.load_state_dict(self.unpack(state, there.state_dict(), path))
            case ("attributes", items) if there is not None:
                for name, item in items.items():
                    if item != _UNCHANGED:
                        value = self.unpack(item, getattr(there, name, None), f"{path}.{name}")
                        object.__setattr__(there, name, value)
            case _ if there is None:
                self.missing.append(path)
        return there

    def _dict(self, pairs: list[Any], there: Any, path: str) -> dict[Any, Any]:
        """Fill an existing dictionary in place, because it may be a subclass or be shared."""
        filled = there if isinstance(there, dict) else {}
        keys = [self.unpack(key, None, path) for key, _ in pairs]
        items = [
            self.unpack(item, filled.get(key), f"{path}[{key!r}]") for key, (_, item) in zip(keys, pairs, strict=True)
        ]
        refill(filled, dict(zip(keys, items, strict=True)))
        return filled

    def _sequence(self, tag: str, items: list[Any], limit: int | None, there: Any, path: str) -> Any:
        old = list(there) if isinstance(there, (list, tuple)) else []
        old += [None] * (len(items) - len(old))
        values = [self.unpack(item, old[number], f"{path}[{number}]") for number, item in enumerate(items)]
        if tag == "tuple" and hasattr(there, "_make"):
            return there._make(values)
        return deque(values, limit) if tag == "deque" else _SEQUENCES[tag](values)
