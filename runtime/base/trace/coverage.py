"""The objects and tensors that a snapshot covers: those that were given to Holdfast, and what they hold.

Whether a state_dict() includes all that its object holds cannot be seen here. Only a recovery shows that.
"""

from __future__ import annotations

import gc
import types
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Final

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from ..compat.own_code import is_own
from ..state.inspection import WIDE, all_items, attributes_of, is_of
from ..state.owner import Entry
from .objects import has_method, own_tensors, submodules
from .values import plain_tensor

DEPTH: Final = 4
TENSORS_MAX: Final = 4096
"""The longest container whose tensors count one by one."""
_NOT_SEARCHED: Final = (types.NoneType, int, float, str, type, types.ModuleType, types.FunctionType, types.MethodType)


class Coverage:
    """Valid only while the script does not run, because it identifies objects by their addresses."""

    def __init__(self, entries: Sequence[Entry] = (), objects: Iterable[Any] = ()) -> None:
        trained = [entry for entry in entries if entry.state == "weight" and not entry.frozen]
        self.weight_shapes = Counter(tuple(entry.tensor.shape) for entry in trained)
        self.modules: set[int] = set()
        """The ids of the covered modules, with their submodules."""
        self._entries = {_address(entry.tensor) for entry in entries}
        self._storages = set(self._entries)
        self._ids: set[int] = set()
        level = list(objects)
        self._given = set(map(id, level))
        for _ in range(DEPTH + 1):
            level = [part for value in level for part in self._add(value)]

    def has(self, value: Any) -> bool:
        """Whether this object or tensor is covered."""
        if id(value) in self._ids or id(value) in self.modules:
            return True
        return is_of(value, torch.Tensor) and _address(value) in self._storages

    def is_given(self, value: Any) -> bool:
        """Whether this is one of the protected objects themselves."""
        return id(value) in self._given

    def is_entry(self, tensor: Any) -> bool:
        """Whether the tensor is a view of a protected weight, buffer or optimizer state."""
        return _address(tensor) in self._entries

    def _add(self, value: Any) -> list[Any]:
        """Cover a value, and return what it holds."""
        if is_of(value, _NOT_SEARCHED) or id(value) in self._ids:
            return []
        self._ids.add(id(value))
        if is_of(value, torch.Tensor):
            self._storages.add(_address(value))
            return []
        if is_of(value, torch.nn.Module):
            return self._add_module(value)
        if type(value) in (zip, map):  # Reading it again also advances the iterators that it holds.
            held = [item for part in gc.get_referents(value) if type(part) is tuple for item in part]
            return [item for item in held if has_method(item, "__next__")]
        items = [item for _, item in list(all_items(value, TENSORS_MAX))]
        if len(items) > WIDE:
            items = [item for item in items if is_of(item, torch.Tensor)]
        parts = [*items, *attributes_of(value).values()]
        if is_of(value, LRScheduler):
            return [part for part in parts if not is_of(part, Optimizer)]
        return parts

    def _add_module(self, module: Any) -> list[Any]:
        """A module's state_dict() lacks its attributes. An engine, such as DeepSpeed's, brings its optimizer."""
        for part in submodules(module, self.modules):
            self._storages.update(map(_address, own_tensors(part)))
        if is_own(type(module).__module__):
            return []
        return [part for part in attributes_of(module).values() if has_method(part, "state_dict")]


def _address(value: Any) -> int:
    tensor = plain_tensor(value)
    return id(value) if tensor is None else tensor.untyped_storage().data_ptr()
