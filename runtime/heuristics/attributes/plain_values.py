"""Describes the value of one attribute, so that it can be compared, stored and rebuilt.

Unlike state/values.py, this never looks into an object, and rebuilding changes nothing. A caller can therefore find out
whether all attributes of an object can be restored before it sets the first.
"""

import copy
import sys
from array import array
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Sequence
from enum import Enum
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, Final

import numpy as np
import torch

from holdfast.ckpt.memory.history import LONG_ITEMS, Histories, expanded
from holdfast.ckpt.memory.metadata import is_numpy_scalar

from ...base.state.digest import digest, sample_by_index
from ...base.state.inspection import all_items, is_of
from ...base.state.plain_data import CONTAINERS, SCALARS
from ...base.state.tensor_views import flat_bytes
from ...protect.state.values import is_storable
from ..search.mapped import Backing, MappedFiles

_DEPTH_MAX: Final = 8
_CORPUS_BYTES: Final = 1 << 20
_SAMPLES: Final = 256
_TYPES: Final[dict[str, Any]] = {kind.__name__: kind for kind in (*CONTAINERS, OrderedDict, Counter, int, float)}


class TooLarge(Exception):
    """The value has too many items, or contains itself."""


class CannotRebuild(Exception):
    """The value contains an object that this process has not created."""


class PlainValue:
    """A value as a tree of scalars and tagged tuples, with its tensors and other objects beside it."""

    def __init__(
        self,
        value: Any,
        elsewhere: Collection[int] = (),
        *,
        histories: Histories | None = None,
        items_max: int = sys.maxsize,
    ) -> None:
        """`elsewhere` has the ids of tensors that are snapshotted otherwise. They count as objects.

        `histories` encodes the long containers, which then count in neither `items` nor `nbytes`.
        """
        self._histories = histories
        self._items_max = items_max
        self.value = value
        self.arrays: list[Any] = []
        """The tensors and numpy arrays, in the order of the tree."""
        self.objects: dict[str, Any] = {}
        """By their place in the value, such as "[0]"."""
        self.nbytes = 0
        self.is_complete = True
        self.has_text = False
        """Whether it has strings or bytes, or histories that may have some."""
        self._elsewhere = elsewhere
        self.items = 0
        try:
            self.tree = self._describe(value, "", 0)
        except TooLarge, RuntimeError:  # Another thread may be changing a container.
            self.arrays = []
            self.objects = {}
            self.is_complete = False
            self.tree = ("large", id(value))

    def _describe(self, value: Any, place: str, depth: int) -> Any:
        kind = type(value)
        if kind in SCALARS:
            is_text = kind in (str, bytes)
            self.nbytes += len(value) if is_text else 8
            self.has_text |= is_text and len(value) > 0
            return value
        if is_numpy_scalar(value):
            return "number", value
        if _is_array(value) and id(value) not in self._elsewhere:
            self.arrays.append(value)
            self.nbytes += value.nbytes
            return "array", len(self.arrays) - 1, "numpy" if kind is np.ndarray else value.device.type
        is_long = kind in (list, dict) and len(value) >= LONG_ITEMS
        if is_long and self._histories and (history := self._histories.of(value)):
            self.has_text |= self._histories.work.has_text
            return "history", history
        if issubclass(kind, CONTAINERS):
            return self._container(value, place, depth)
        if issubclass(kind, Enum):
            return "enum", value.name
        if kind is torch.dtype:
            return "dtype", str(value).removeprefix("torch.")
        self.objects[place] = value
        return "object", kind_of(value)

    def _container(self, value: Any, place: str, depth: int) -> Any:
        self.items += next(kind for kind in CONTAINERS if is_of(value, kind)).__len__(value)
        if self.items > self._items_max or depth == _DEPTH_MAX:
            raise TooLarge
        pairs = list(value.items() if type(value) is OrderedDict else all_items(value, kinds=CONTAINERS))
        keys = [self._describe(key, place, depth + 1) for key, _ in pairs]
        items = [self._describe(item, f"{place}[{key}]", depth + 1) for key, (_, item) in zip(keys, pairs, strict=True)]
        if is_of(value, dict):
            factory = kind_of(value.default_factory) if type(value) is defaultdict else ""
            return "dict", type(value).__name__, keys, items, factory
        return "sequence", type(value).__name__, items, value.maxlen if type(value) is deque else None

    def tensors(self) -> list[torch.Tensor]:
        """The arrays as tensors that share their memory."""
        return list(map(_as_tensor, self.arrays))

    @property
    def is_output(self) -> bool:
        """Whether it is still attached to a forward pass."""
        return any(getattr(item, "grad_fn", None) for item in self.arrays)


def sampled(arrays: Sequence[Any]) -> int:
    """A digest of samples of some tensors and numpy arrays. It waits for their device."""
    files = MappedFiles()
    tensors = [_as_tensor(item) for item in arrays if item.nbytes and not _is_corpus(item, files)]
    views = [flat_bytes(sample_by_index(tensor, _SAMPLES).clone()) for tensor in tensors]
    return digest(torch.cat([view.to(views[0].device) for view in views])) if views else 0


def _as_tensor(item: Any) -> torch.Tensor:
    return torch.from_numpy(item) if type(item) is np.ndarray else item.detach()


def _is_corpus(item: Any, files: MappedFiles) -> bool:
    """Whether sampling it would read much of a data file. torch still counts the writes to it."""
    return type(item) is torch.Tensor and item.nbytes > _CORPUS_BYTES and files.backing(item) is Backing.DATA_FILE


def _is_array(value: Any) -> bool:
    if type(value) is np.ndarray:
        return bool(value.dtype.char in "?bBhilefd" and value.dtype.isnative and value.flags.carray)
    if type(value) is not torch.Tensor or value.is_nested:
        return False
    if not is_storable(value) or (value.requires_grad and value.is_leaf) or is_of(value._base, torch.nn.Parameter):
        return False  # Weights, and FSDP1's views of them, are snapshotted otherwise.
    return not value.numel() or (torch._C._has_storage(value) and value.untyped_storage().nbytes() > 0)


def kind_of(thing: Any) -> str:
    """What an object has in common with its counterpart in another process."""
    if is_of(thing, (type, FunctionType, BuiltinFunctionType, MethodType)):
        return str(getattr(thing, "__qualname__", ""))
    return str(thing) if type(thing) is torch.dtype else type(thing).__qualname__


def rebuilt(  # noqa: C901
    tree: Any, tensors: Sequence[torch.Tensor], there: Any, other: Callable[[Any, Any], Any] | None = None
) -> Any:
    """A new value for a PlainValue's tree and tensors, with the objects of the value `there`. Raises CannotRebuild.

    `other` gets each part that a subclass has described, and the value in its place.
    """
    if type(tree) is not tuple:
        return tree
    match tree:
        case ("array", index, "numpy"):
            return tensors[index].cpu().numpy().copy()
        case ("array", index, device):
            return tensors[index].clone() if tensors[index].device.type == device else tensors[index].to(device)
        case ("number", number):
            return number
        case ("history", history):
            return copy.copy(expanded(history))
        case ("floats", data):  # Up to 0.8.0.
            return array("d", data).tolist()
        case ("enum", name) if is_of(there, Enum) and name in type(there).__members__:
            return type(there)[name]
        case ("dtype", name) if type(dtype := vars(torch).get(name)) is torch.dtype:
            return dtype
        case ("object", kind) if kind == kind_of(there):
            return there
        case ("dict", kind, keys, items, factory):
            filled = _empty_dict(kind, factory, there)
            old = dict(all_items(there))
            for described, item in zip(keys, items, strict=True):
                key = rebuilt(described, tensors, None, other)
                if key not in old and type(filled) is defaultdict and filled.default_factory is not None:
                    old[key] = filled[key]
                filled[key] = rebuilt(item, tensors, old.get(key), other)
            return filled
        case ("sequence", kind, items, limit):
            old = dict(all_items(there, kinds=CONTAINERS))
            values = [rebuilt(item, tensors, old.get(index), other) for index, item in enumerate(items)]
            return _sequence(kind, values, limit, there)
        case _ if other is not None:
            return other(tree, there)
    raise CannotRebuild


def _empty_dict(kind: str, factory: str, there: Any) -> Any:
    if kind in _TYPES:
        return _TYPES[kind]()
    if kind == "defaultdict" and factory in _TYPES:
        return defaultdict(_TYPES[factory])
    if kind != type(there).__name__:
        raise CannotRebuild
    try:
        empty = copy.copy(there)
        empty.clear()
    except Exception as error:  # A subclass may be immutable.
        raise CannotRebuild from error
    return empty


def _sequence(kind: str, values: list[Any], limit: int | None, there: Any) -> Any:
    if kind == "deque":
        return deque(values, limit)
    if kind == "Size":
        return torch.Size(values)
    if kind in _TYPES:
        return _TYPES[kind](values)
    if kind == type(there).__name__ and hasattr(there, "_make"):
        return there._make(values)
    raise CannotRebuild
