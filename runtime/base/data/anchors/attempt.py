"""Judges and undoes an attempt to resume at a mark, which fails if a user's state_dict() omits something."""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from types import ModuleType
from typing import Any, Final

import numpy as np
import torch

from ...objects.walk import SCALARS, reachable
from ...state.digest import digest
from ...state.inspection import is_of
from ...state.plain_data import is_generator
from ..generators import Generators
from ..loaders import ITEMS_MAX

OBJECTS_MAX: Final = 1000
_OPAQUE: Final = (
    *("datasets.", "logging", "pathlib", "tqdm", "transformers.tokenization_utils_base", "torch.utils.data.dataloader"),
    *("holdfast.", "accelerate.", "transformers.trainer.", "lightning.pytorch.trainer", "pytorch_lightning.trainer"),
    *("torch.nn.", "torch.optim."),
)
"""Objects of these modules change by caching or by training. Reading from the start would not restore them either."""
COPIED_MAX: Final = 1 << 20
"""A container or array with more items is not copied, because each worker would need that memory."""
_MUTABLE: Final = (dict, defaultdict, OrderedDict, Counter, set, list, deque, bytearray)
_SCALARS: Final = (bool, int, float, str, bytes, np.generic)


def batch_digest(batch: Any) -> int:
    """digest(), combined with that of the values in objects such as a dataclass, of which it sees only the type."""
    hidden = [value for value in _reachable(*_objects_in(batch)) if is_of(value, (*_SCALARS, np.ndarray, torch.Tensor))]
    return digest([batch, hidden] if hidden else batch)


def _objects_in(value: Any) -> Iterator[Any]:
    if isinstance(value, (Mapping, list, tuple)):
        for item in value.values() if isinstance(value, Mapping) else value:
            if not isinstance(item, _SCALARS):
                yield from _objects_in(item)
    elif not isinstance(value, (*_SCALARS, np.ndarray, torch.Tensor)):
        yield value


def _reachable(*roots: Any) -> Iterator[Any]:
    """The first values that containers and attributes lead to, breadth first. They include each object's `__dict__`."""
    objects = 0
    for value in reachable(roots, _parts):
        yield value
        objects += not is_of(value, SCALARS)
        if objects == OBJECTS_MAX:
            return


def is_opaque(value: Any) -> bool:
    """Whether it is an object of a library whose attributes are not searched."""
    return any(f"{kind.__module__}.".startswith(_OPAQUE) for kind in type(value).__mro__)


def _parts(value: Any) -> list[Any]:
    if is_of(value, dict):
        return list(islice(dict.values(value), OBJECTS_MAX))
    if type(value) in (list, tuple, deque):
        return list(islice(value, ITEMS_MAX))
    if is_of(value, (type, ModuleType, torch.Tensor)) or is_opaque(value):
        return []
    parts = []
    for name in ("__dict__", *getattr(type(value), "__slots__", ())):  # Stored digests depend on this order.
        with suppress(AttributeError):
            parts.append(object.__getattribute__(value, name))
    return parts


class Attributes:
    """Shallow copies of the attributes, containers, arrays and generators that a dataset holds."""

    def __init__(self, dataset: Any) -> None:
        self._copies: list[tuple[Any, Any]] = []
        generators = {}
        for value in _reachable(dataset):
            if is_generator(value):
                generators[str(id(value))] = value
            elif _is_copied(value):
                self._copies.append((value, value.copy()))
        self._generators = Generators(generators)
        self._states = self._generators.get()

    def restore(self) -> None:
        """Undo all changes to them, in place."""
        self._generators.put(self._states)
        for value, saved in self._copies:
            if isinstance(value, np.ndarray):
                value[...] = saved
            else:
                value.clear()
                (value.update if isinstance(value, (dict, set)) else value.extend)(saved)


def _is_copied(value: Any) -> bool:
    if type(value) is np.ndarray:
        return bool(value.flags.writeable and value.flags.owndata and value.size <= COPIED_MAX)
    return type(value) in _MUTABLE and len(value) <= COPIED_MAX
