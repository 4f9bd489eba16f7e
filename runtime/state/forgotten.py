"""Finds modules that training changes although they are in no snapshot, such as a moving average of the weights.

The search starts from the variables of the script's frames, and follows attributes and small containers. A module is
reported if it has changed between all of the first few updates. Changes are found by a checksum of a sample of its
elements, because torch does not count writes through `.data`. Later steps cost nothing.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Hashable, Iterable, Iterator
from types import FunctionType, MethodType, ModuleType, NoneType
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch import nn

from .digest import sample
from .dtensor import local_of
from .inspection import attributes_of, few_items, locals_of, script_frames

UPDATES: Final = 3
DEPTH: Final = 3
SAMPLE: Final = 256
"""The number of elements of each tensor that its checksum covers."""
_NOT_SEARCHED: Final = (NoneType, int, str, float, type, ModuleType, FunctionType, MethodType)


class ForgottenModules:
    """The search in one process."""

    def __init__(self) -> None:
        self._looks = 0
        self._watched = WeakKeyDictionary[nn.Module, tuple[str, Any]]()  # with its name and last checksums

    def look(self, protected: Iterable[Any]) -> list[str]:
        """Call after each update with the snapshotted objects. One of the calls returns the forgotten modules."""
        self._looks += 1
        if self._looks > UPDATES or (self._looks > 1 and not self._watched):
            return []
        held = [one for _, one in _held_by(("", one) for one in protected)]
        modules = [one for one in held if isinstance(one, nn.Module)]
        parts = {id(part) for module in modules for part in module.modules()}
        tensors = [*(one for one in held if isinstance(one, torch.Tensor)), *_tensors(modules, set())]
        addresses = set(map(_address, tensors))
        if self._looks == 1:
            self._watch(parts)
        for module, (name, before) in list(self._watched.items()):
            now = [_checksum(tensor) for tensor in _tensors([module], parts) if _address(tensor) not in addresses]
            self._watched[module] = name, now
            if not now or now == before:
                del self._watched[module]
        return sorted(name for name, _ in self._watched.values()) if self._looks == UPDATES else []

    def _watch(self, protected: set[int]) -> None:
        known = set(protected)
        variables = [one for frame in script_frames() for one in (*locals_of(frame).items(), *frame.f_globals.items())]
        for name, module in _held_by(one for one in variables if not str(one[0]).endswith("__")):
            if isinstance(module, nn.Module) and id(module) not in known and isinstance(module, Hashable):
                self._watched[module] = (f"the module {name} ({type(module).__name__})", None)
                known.update(map(id, module.modules()))


def _held_by(variables: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, nn.Module | torch.Tensor]]:
    """The modules and tensors in these values, their attributes and their items, nearest first."""
    seen = set()
    for depth in range(DEPTH + 1):
        parts: list[tuple[str, Any]] = []
        for name, value in variables:
            kind = type(value)  # isinstance() may run the script's code.
            if issubclass(kind, _NOT_SEARCHED) or id(value) in seen:
                continue
            seen.add(id(value))
            if issubclass(kind, (nn.Module, torch.Tensor)):
                yield name, value
            elif depth < DEPTH:
                parts += [(name, item) for _, item in few_items(value)]
                parts += [(f"{name}.{key}", item) for key, item in attributes_of(value).items()]
        variables = parts


def _tensors(modules: Iterable[nn.Module], without: set[int]) -> Iterator[torch.Tensor]:
    """The parameters and persistent buffers, except those of the submodules with these ids."""
    for part in itertools.chain.from_iterable(module.modules() for module in modules):
        if id(part) not in without:
            buffers = (one for name, one in part._buffers.items() if name not in part._non_persistent_buffers_set)
            yield from (one for one in itertools.chain(part._parameters.values(), buffers) if one is not None)


def _address(tensor: torch.Tensor) -> int:
    with contextlib.suppress(RuntimeError, ValueError):  # It has no storage.
        return local_of(tensor).data_ptr() or id(tensor)
    return id(tensor)


def _checksum(tensor: torch.Tensor) -> str:
    with contextlib.suppress(RuntimeError, ValueError, TypeError):  # Lazy, meta, sparse or quantized.
        return repr(sample(local_of(tensor).detach().reshape(-1), SAMPLE).cpu().double().sum().item())
    return ""
