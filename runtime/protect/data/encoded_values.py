"""Encodes and restores the state_dict() or an attribute of a sampler, a dataset or a collator.

A value is encoded as bytes, because a worker process returns it with a batch. Invariant: decode(encode(x)) encodes to
the same bytes, so a value that is restored does not count as changed.
"""

import copy
import math
import mmap
import random
import re
from collections import Counter, OrderedDict, defaultdict, deque
from itertools import islice
from typing import Any, Final

import numpy as np
import torch

from holdfast.ckpt.memory import metadata

from ...base.data.generators import Generators
from ...base.objects.parts import is_plain
from ...base.state.inspection import all_items, attributes_of, is_of
from ...base.state.plain_data import CONTAINERS, GENERATORS, is_equal, is_generator, refill
from ...base.state.value_bytes import from_bytes, to_bytes
from ..state.values import Packer, Unpacker, is_storable

IN_PLACE: Final = b"="
ASSIGNED: Final = b":"
"""An attribute's *state* is its encoded value and one of these two. That of an absent attribute is empty."""
STEP_COST_MAX: Final = 1 << 19
"""The largest value that is encoded in each step."""
SAMPLED: Final = 64
"""The number of a container's items that stand for all of them."""
DICT_SUBCLASSES: Final = (Counter, OrderedDict, defaultdict)
"""These keep their class only if they are filled in place, so they must not be inside a container."""
_OBJECT_TAGS: Final = re.compile(rb'\["t", "(attributes|generator|state_dict|unchanged)"')
"""What a Packer makes of an object, which could be restored only into the same object."""
_SCALAR_COST: Final = 64
_OBJECT_COST: Final = 1024
_DEPTH: Final = 4
_NEW_GENERATORS: Final = (random.Random, np.random.default_rng, np.random.RandomState, torch.Generator)
"""In the order of GENERATORS."""


def sampled_items(value: object) -> tuple[int, list[object]]:
    """The length of a container, and some of its items. A dictionary's keys are not among them."""
    if type(value) is list or type(value) is tuple:  # These three are seen around each read.
        return len(value), list(value[:: len(value) // SAMPLED + 1])
    if type(value) is dict:
        return len(value), list(islice(value.values(), SAMPLED))
    kind: Any = next(kind for kind in CONTAINERS if is_of(value, kind))
    length: int = kind.__len__(value)
    if kind in (list, tuple):
        return length, list(kind.__getitem__(value, slice(None, None, length // SAMPLED + 1)))
    return length, [item for _, item in list(islice(all_items(value, kinds=CONTAINERS), SAMPLED))]


def is_shared(value: Any) -> bool:
    """Whether it is an array or a tensor that other processes can write to. A mapped file counts only if it is new."""
    if type(value) is torch.Tensor:
        return value.device.type == "cpu" and value.layout is torch.strided and value.is_shared()
    if type(value) is np.memmap:
        return value.mode == "w+"
    if type(value) is not np.ndarray or value.base is None or not value.flags.writeable:
        return False
    base: Any = value.base
    if type(base) is memoryview:
        base = base.obj
    return is_shared(base) or type(base) is mmap.mmap or is_raw_shared(base)


def is_raw_shared(value: object) -> bool:
    """Whether it is a RawArray or a RawValue."""
    return type(attributes_of(value).get("_wrapper")).__module__ == "multiprocessing.heap"


def cost_of(value: object, depth: int = 0) -> float:
    """Estimate the work of encoding it, in bytes of an array that take as long. Infinite unless it is plain data."""
    if is_plain(value) or metadata.is_numpy_scalar(value):
        return _SCALAR_COST + (len(value) if isinstance(value, (str, bytes)) else 0)
    if type(value) is np.ndarray and value.dtype.kind in "biufc" and not is_shared(value):
        return _OBJECT_COST + value.nbytes
    if type(value) is torch.Tensor and is_storable(value) and not is_shared(value):
        return _OBJECT_COST + value.nbytes
    if is_generator(value) and not depth:
        return _OBJECT_COST
    is_container = type(value) in CONTAINERS or (type(value) in DICT_SUBCLASSES and not depth)
    if not is_container or depth == _DEPTH:
        return math.inf
    length, items = sampled_items(value)
    if depth:
        items = items[:4]
    total = sum(cost_of(item, depth + 1) for item in items)
    return 2 * _SCALAR_COST + total * length / max(len(items), 1)


class SortingPacker(Packer):
    """The order of a set depends on its history and on the process."""

    def pack(self, value: Any, depth: int = 0) -> Any:
        packed = super().pack(value, depth)
        if isinstance(value, (set, frozenset)):
            packed[1].sort(key=repr)
        return packed


def encode(value: object) -> bytes | None:
    """The value's bytes, or None if cost_of() has overlooked an object."""
    if is_generator(value):
        kind = next(number for number, kind in enumerate(GENERATORS) if is_of(value, kind))
        return b"%d\n" % kind + Generators({"": value}).get()[""]
    try:
        data = to_bytes(SortingPacker().pack(value), torch.is_tensor)
    except Exception:  # It contains itself or an object of any kind, or another thread is changing it.
        return None
    return None if _OBJECT_TAGS.search(data, endpos=data.index(b"\n")) else data


def has_value(state: bytes) -> bool:
    """Whether decode() can read an attribute's state. For what a read has loaded, only a reference is stored."""
    return not state.startswith((b"#", b"*"))


def is_generator_state(data: bytes) -> bool:
    """Whether encode() was given a random generator."""
    return data[:1].isdigit()


def decode(data: bytes, there: object, *, in_place: bool) -> object:
    """Return the encoded value. With `in_place` it is `there` if possible, because other objects may refer to that."""
    if is_generator_state(data):
        header, _, contents = data.partition(b"\n")
        generator = there
        if not is_of(there, GENERATORS[int(header)]):
            generator = _NEW_GENERATORS[int(header)]()
        elif not in_place:
            generator = copy.deepcopy(there)
        Generators({"": generator}).put({"": contents})
        return generator
    packed = from_bytes(data)
    if isinstance(there, dict):  # It is filled in any case, which keeps its class.
        return _updated(there if in_place else copy.copy(there), Unpacker().unpack(packed))
    value = Unpacker().unpack(packed, there)
    return _filled(there, value) if in_place else value


def _updated(there: object, value: object) -> object:
    """Fill nested dictionaries in place. An item that has not changed stays the object that it is."""
    if not (isinstance(there, dict) and isinstance(value, dict)):
        return there if is_equal(there, value) else value
    items = {key: _updated(there.get(key), item) for key, item in value.items()}
    there.clear()
    for key, item in items.items():  # A Counter's update() would add.
        there[key] = item
    return there


def _filled(there: object, value: Any) -> object:
    if any(isinstance(there, kinds) and isinstance(value, kinds) for kinds in ((list, deque), set)):
        refill(there, value)
    elif isinstance(there, np.ndarray) and isinstance(value, np.ndarray) and there.flags.writeable:
        if there.shape != value.shape:
            return value
        there[...] = value
    elif isinstance(there, torch.Tensor) and isinstance(value, torch.Tensor) and there.shape == value.shape:
        there.detach().copy_(value)
    else:
        return value
    return there
