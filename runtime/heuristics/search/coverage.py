"""Finds the objects and tensors that a loop's snapshots include, from what the loop has declared.

Whether a state_dict() includes all that its object holds cannot be seen here. Only a recovery shows that.
"""

import gc
import types
from collections import Counter
from typing import Any, Final

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ...base.objects.ownership import names_of_framework
from ...base.objects.parts import has_method, optimized_by, own_tensors, submodules
from ...base.objects.protection import Protection
from ...base.objects.walk import SCALARS, reachable
from ...base.state.inspection import WIDE, all_items, attributes_of, is_of
from .digests import plain_tensor

DEPTH: Final = 4
TENSORS_MAX: Final = 4096
"""The longest container whose tensors count one by one."""
_NOT_SEARCHED: Final = (*SCALARS, type, types.ModuleType, types.FunctionType, types.MethodType)


class Coverage:
    """What was covered at its creation. It keeps those objects alive, so that no other gets one of their addresses."""

    def __init__(self, protection: Protection) -> None:
        self._protection = protection
        trained = [entry for entry in protection.entries if entry.state == "weight" and not entry.frozen]
        self.weight_shapes = Counter(tuple(entry.tensor.shape) for entry in trained)
        self.modules: set[int] = set()
        """The ids of the covered modules, with their submodules."""
        self._entries = {_address(entry.tensor) for entry in protection.entries}
        self._storages = set(self._entries)
        self._given = set(map(id, protection.objects))
        self._ids: set[int] = set()
        self._alive = list(reachable(protection.objects, self._parts, depth=DEPTH))
        for value in self._alive:
            self._add(value)

    def has(self, value: object) -> bool:
        """Whether this object or tensor is covered."""
        if id(value) in self._ids or id(value) in self.modules:
            return True
        return is_of(value, torch.Tensor) and _address(value) in self._storages

    def includes(self, holder: object, key: str) -> bool:
        """Whether an attribute of a covered object is covered too."""
        if is_of(holder, torch.nn.Module):
            return False
        kind: type = type(holder)
        return id(holder) not in self._protection.holders or key in names_of_framework(kind)

    def is_given(self, value: object) -> bool:
        """Whether this is one of the protected objects themselves."""
        return id(value) in self._given

    def is_trained_by(self, optimizer: object) -> bool:
        """Whether this optimizer or one of its parameters is covered."""
        return self.has(optimizer) or any(map(self.has, optimized_by(optimizer)))

    def is_entry(self, tensor: object) -> bool:
        """Whether the tensor is a view of a protected weight, buffer or optimizer state."""
        return _address(tensor) in self._entries

    def _add(self, value: object) -> None:
        if is_of(value, _NOT_SEARCHED):
            return
        self._ids.add(id(value))
        if is_of(value, torch.Tensor):
            self._storages.add(_address(value))
        elif is_of(value, torch.nn.Module):
            for module in submodules(value, self.modules):
                self._storages.update(map(_address, own_tensors(module)))

    def _parts(self, value: Any) -> list[Any]:
        if is_of(value, (*_NOT_SEARCHED, torch.Tensor)):
            return []
        if is_of(value, torch.nn.Module):
            return self._parts_of_module(value)
        if type(value) in (zip, map):  # Reading it again also advances the iterators that it holds.
            held = [item for part in gc.get_referents(value) if type(part) is tuple for item in part]
            return [item for item in held if has_method(item, "__next__")]
        items = [item for _, item in list(all_items(value, TENSORS_MAX))]
        if len(items) > WIDE:
            items = [item for item in items if is_of(item, torch.Tensor)]
        attributes = attributes_of(value)
        if id(value) in self._protection.holders:
            attributes = {key: part for key, part in attributes.items() if self.includes(value, key)}
        parts = [part for part in (*items, *attributes.values()) if not is_of(part, _NOT_SEARCHED)]
        if is_of(value, LRScheduler):
            return [part for part in parts if not is_of(part, Optimizer)]
        return parts

    def _parts_of_module(self, module: object) -> list[Any]:
        """A module's state_dict() lacks its attributes. An engine, such as DeepSpeed's, brings its optimizer."""
        if self._protection.program.defines(type(module)):
            return []
        return [part for part in attributes_of(module).values() if has_method(part, "state_dict")]


def _address(value: object) -> int:
    tensor = plain_tensor(value)
    return id(value) if tensor is None else tensor.untyped_storage().data_ptr()
