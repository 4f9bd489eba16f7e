"""Digests of the unprotected state that the search has found, which show whether a script has restored it itself.

They are taken in every step, so only small state in host memory has one. Invariant: a digest covers all of an object's
state, except the protected objects that it refers to. State that cannot be read completely stays unverified.
"""

import itertools
import types
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from functools import partial
from typing import Any, Final

import numpy as np
import torch
from torch.optim.lr_scheduler import LRScheduler

from ...base.objects.contained import Contained
from ...base.objects.findings import DoubtedState
from ...base.objects.ownership import Program
from ...base.objects.parts import container_items, parts_of
from ...base.objects.walk import Place, reachable
from ...base.state.digest import digest
from ...base.state.inspection import is_of
from .digests import generator_digest, plain_tensor, simple_digest

VALUES_MAX: Final = 256
ELEMENTS_MAX: Final = 4096
_COUNTERS: Final = (itertools.count, type(iter(range(0))))


@dataclass(slots=True)
class UnverifiedState(DoubtedState):
    """What a comparison can see of the unprotected state."""

    data_sources: tuple[str, ...] = ()
    protected: frozenset[int] = frozenset()
    """The ids of the protected objects."""
    program: Program = field(default_factory=Program)
    _readers: dict[str, list[Callable[[], Any]]] = field(default_factory=dict)

    def watch(self, located: Mapping[str, Sequence[Place]]) -> None:
        """Add the state that has a digest, by its name. Its objects are kept alive."""
        for name, places in located.items():
            readers = [reader for place in places if (reader := _reader(place)) is not None]
            if places and len(readers) == len(places) and self._digest(readers) is not None:
                self._readers[name] = readers

    def digests(self) -> dict[str, int]:
        """See DoubtedState."""
        return {name: found for name, readers in self._readers.items() if (found := self._digest(readers)) is not None}

    def _digest(self, readers: Sequence[Callable[[], Any]]) -> int | None:
        with Contained():
            values = list(itertools.islice(reachable([read() for read in readers], self._parts), VALUES_MAX))
            texts = [self._text(value) for value in values]
            return None if None in texts or len(texts) == VALUES_MAX else digest(texts)
        return None

    def _parts(self, value: object) -> list[Any]:
        return list(itertools.chain.from_iterable(self._items(value) or ()))

    def _text(self, value: Any) -> str | None:
        """Describe one value without its parts. None means that it cannot be read cheaply and completely."""
        if id(value) in self.protected:
            return ""
        if is_of(value, (torch.Tensor, np.ndarray)):
            return simple_digest(value) if _is_small_on_host(value) else None
        if type(value) in (str, bytes) and len(value) > ELEMENTS_MAX:
            return None
        if simple := simple_digest(value) or generator_digest(value):
            return simple
        if type(value) is itertools.count:
            return repr(value)
        items = self._items(value)
        return None if items is None else str(len(items))

    def _items(self, value: Any) -> list[tuple[Any, Any]] | None:
        """The contents of a container, or the attributes of an object whose entire state they are."""
        if id(value) in self.protected or is_of(value, (torch.nn.Module, torch.optim.Optimizer, Enum)):
            return None
        if (listed := container_items(value, VALUES_MAX)) is not None:
            length, items = listed
            if is_of(value, (set, frozenset)):  # The order of strings differs between processes.
                items = list(enumerate(sorted(simple_digest(member) or "" for _, member in items)))
            return items if length == len(items) else None
        if type(value) is types.FunctionType:
            return sorted(parts_of(value).items()) if self.program.defines(value) else []
        if is_of(value, (LRScheduler, partial)) or self.program.defines(type(value)):
            return sorted(parts_of(value).items())
        return None


def may_yield_data(place: Place) -> bool:
    """Whether this is an iterator other than a counter."""
    return place.kind == "iterator" and not is_of(place.value, _COUNTERS)


def _reader(place: Place) -> Callable[[], Any] | None:
    """Numbers and tensors are replaced as they change, so they can be followed only through their holder."""
    value = place.value
    if place.holder is not None and not place.name.endswith("]"):
        return partial(_attribute, place.holder, place.key)
    if place.kind in ("scheduler", "stateful", "generator", "iterator"):
        return lambda: value
    return None


def _attribute(holder: Any, name: str) -> Any:
    return parts_of(holder).get(name)


def _is_small_on_host(array: Any) -> bool:
    if is_of(array, np.ndarray):
        return bool(array.size <= ELEMENTS_MAX and not array.dtype.hasobject)
    tensor = plain_tensor(array)
    return tensor is not None and tensor.device.type == "cpu" and tensor.numel() <= ELEMENTS_MAX
