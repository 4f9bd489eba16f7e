"""Digests of the unprotected state that the search has found, which show whether a script has restored it itself.

They are taken in every step, so only small state in host memory has one. Invariant: a digest covers all of an object's
state, except the protected objects that it refers to. State that cannot be read completely stays in doubt.
"""

from __future__ import annotations

import itertools
import types
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch.optim.lr_scheduler import LRScheduler

from ..compat.own_code import is_own
from ..state.digest import digest
from ..state.inspection import is_of
from .objects import parts_of
from .search import Found
from .values import container_items, generator_digest, plain_tensor, simple_digest

VALUES_MAX: Final = 256
ELEMENTS_MAX: Final = 4096
_COUNTERS: Final = (itertools.count, type(iter(range(0))))


@dataclass(slots=True)
class DoubtedState:
    """What a comparison can see of the unprotected state."""

    data_sources: tuple[str, ...] = ()
    """The names of the state that shows in the model's inputs."""
    protected: frozenset[int] = frozenset()
    """The ids of the protected objects."""
    _readers: dict[str, list[Callable[[], Any]]] = field(default_factory=dict)

    def watch(self, places: Mapping[str, Sequence[Found]]) -> None:
        """Add the state that has a digest, by its name. Its objects are kept alive."""
        for name, found in places.items():
            readers = [reader for place in found if (reader := _reader(place)) is not None]
            if found and len(readers) == len(found) and self._digest(readers) is not None:
                self._readers[name] = readers

    def digests(self) -> dict[str, int]:
        """The current digest of each name that has one."""
        return {name: found for name, readers in self._readers.items() if (found := self._digest(readers)) is not None}

    def _digest(self, readers: Sequence[Callable[[], Any]]) -> int | None:
        try:
            parts = list(itertools.islice(self._parts([read() for read in readers]), VALUES_MAX))
        except RuntimeError:  # Another thread is changing it.
            return None
        return None if None in parts or len(parts) == VALUES_MAX else digest(parts)

    def _parts(self, value: Any) -> Iterator[str | None]:
        """Texts that describe the value, with None for each part that cannot be read cheaply."""
        if id(value) in self.protected:
            return
        if is_of(value, (torch.Tensor, np.ndarray)):
            yield simple_digest(value) if _is_small_on_host(value) else None
        elif simple := simple_digest(value) or generator_digest(value):
            yield simple
        elif type(value) is itertools.count:
            yield repr(value)
        elif (items := _items(value)) is not None:
            yield str(len(items))
            for part in itertools.chain.from_iterable(items):
                yield from self._parts(part)
        else:
            yield None


def may_yield_data(found: Found) -> bool:
    """Whether this is an iterator other than a counter."""
    return found.kind == "iterator" and not is_of(found.value, _COUNTERS)


def _reader(found: Found) -> Callable[[], Any] | None:
    """Numbers and tensors are replaced as they change, so they can be followed only through their holder."""
    value = found.value
    attribute = found.name.rpartition(".")[2]
    if found.holder is not None and attribute in parts_of(found.holder):
        return partial(_attribute, found.holder, attribute)
    if found.kind in ("scheduler", "stateful", "generator", "iterator"):
        return lambda: value
    return None


def _attribute(holder: Any, name: str) -> Any:
    return parts_of(holder).get(name)


def _is_small_on_host(array: Any) -> bool:
    if is_of(array, np.ndarray):
        return bool(array.size <= ELEMENTS_MAX and not array.dtype.hasobject)
    tensor = plain_tensor(array)
    return tensor is not None and tensor.device.type == "cpu" and tensor.numel() <= ELEMENTS_MAX


def _items(value: Any) -> list[tuple[Any, Any]] | None:
    """The contents of a container, or the attributes of an object whose entire state they are."""
    if (listed := container_items(value, VALUES_MAX)) is not None:
        length, items = listed
        return items if length == len(items) else None
    if type(value) is partial:
        return list(enumerate((value.func, value.args, value.keywords)))
    if is_of(value, (torch.nn.Module, torch.optim.Optimizer)):
        return None
    if is_of(value, (LRScheduler, types.FunctionType)) or is_own(type(value).__module__):
        return sorted(parts_of(value).items())
    return None
