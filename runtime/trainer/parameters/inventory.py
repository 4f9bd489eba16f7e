"""Lists the tensors of a rank's layers once, and again only when one has been added or replaced.

Every step needs these lists. Checking that they are current runs no Python code for each tensor.
"""

from collections.abc import Collection, Mapping, Sequence
from itertools import chain, compress
from operator import is_, methodcaller
from typing import Any

import torch
from torch import nn

from .registered import persistent_buffers


class Inventory:
    """What some layers had registered when it was taken."""

    def __init__(self, layers: Collection[nn.Module]) -> None:
        self._parts = [part for layer in layers for part in layer.modules()]
        self._buffer_tables = [part._buffers for part in self._parts]
        tables: list[Any] = [*(part._parameters for part in self._parts), *self._buffer_tables]
        self.places = [(table, dict(table)) for table in tables if table]
        """Each table of parameters or buffers, with a copy of it."""
        self.weights = [(weight, weight.data) for layer in layers for weight in layer.parameters()]
        self.buffers = {buffer for layer in layers for _, buffer in persistent_buffers(layer)}
        tables += [part._modules for part in self._parts]
        self._filled = [table for table in tables if table]
        self._empty = [table for table in tables if not table]
        self._values = values_of(self._filled)
        self._parameters = [weight for weight, _ in self.weights]
        is_plain = all(type(weight) is nn.Parameter and weight.layout is torch.strided for weight in self._parameters)
        self._addresses = self._read_addresses() if is_plain else None

    def is_current(self) -> bool:
        """Whether the layers have the same submodules and tensors, and their weights the same memory."""
        if self._addresses is None or any(self._empty):
            return False
        return are_same(values_of(self._filled), self._values) and self._read_addresses() == self._addresses

    def has_buffers(self) -> bool:
        """Whether one of the listed submodules has a persistent buffer now."""
        return any(
            buffer is not None and key not in part._non_persistent_buffers_set
            for part in compress(self._parts, self._buffer_tables)
            for key, buffer in part._buffers.items()
        )

    def _read_addresses(self) -> list[int]:
        return list(map(torch.Tensor.data_ptr, self._parameters))


def values_of(tables: Collection[Mapping[Any, Any]]) -> list[Any]:
    """The values of all `tables`."""
    return list(chain.from_iterable(map(methodcaller("values"), tables)))


def are_same(some: Sequence[object], others: Sequence[object]) -> bool:
    """Whether two lists have the same objects."""
    return len(some) == len(others) and all(map(is_, some, others))
