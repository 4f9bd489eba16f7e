"""What counts as plain data, how two such values are compared, and how one is restored in place."""

import random
from collections import deque
from collections.abc import Collection
from types import NoneType
from typing import Any, Final

import numpy as np
import torch

from .digest import host_bytes
from .inspection import is_of

SCALARS: Final = frozenset({NoneType, bool, int, float, str, bytes})
CONTAINERS: Final[tuple[Any, ...]] = (dict, list, tuple, deque, set, frozenset)
MUTABLE_CONTAINERS: Final = (dict, list, deque, set)
ARRAYS: Final = (torch.Tensor, np.ndarray)
GENERATORS: Final = (random.Random, np.random.Generator, np.random.RandomState, torch.Generator)
"""Stored positions refer to these by their index."""
Array = torch.Tensor | np.ndarray[Any, Any]


def write_count(value: object) -> int | None:
    """How often a plain tensor has been written, except through `.data`. None if torch does not count that."""
    if type(value) is torch.Tensor and not value.is_inference():
        return value._version
    return None


def array_bytes(array: Array) -> bytes:
    """The contents of an array or a tensor."""
    return bytes((host_bytes(array).numpy() if isinstance(array, torch.Tensor) else array).tobytes())


def are_like_arrays(left: object, right: Any) -> bool:
    """Whether both are arrays of one class, shape and dtype."""
    if not isinstance(left, ARRAYS) or type(left) is not type(right):
        return False
    return bool(left.shape == right.shape and left.dtype == right.dtype)


def is_equal(left: Any, right: Any) -> bool:
    """Whether two plain values have the same types and bits."""
    if isinstance(left, dict) and isinstance(right, dict):
        return list(left) == list(right) and all(map(is_equal, left.values(), right.values()))
    if type(left) is not type(right):
        return False
    if isinstance(left, (list, tuple, deque)):
        return len(left) == len(right) and all(map(is_equal, left, right))
    if isinstance(left, ARRAYS):
        return are_like_arrays(left, right) and array_bytes(left) == array_bytes(right)
    return repr(left) == repr(right) if isinstance(left, (float, np.floating)) else bool(left == right)


def refill(container: Any, content: Collection[object]) -> None:
    """Replace the content of a mutable container, to which other objects may refer."""
    container.clear()
    if is_of(container, (list, deque)):
        container.extend(content)
    else:
        container.update(content)


def is_generator(value: object) -> bool:
    """Whether it is a random generator that has a state."""
    return is_of(value, GENERATORS) and not is_of(value, random.SystemRandom)


def generator_state(generator: Any, *, of_base: bool = False) -> Any:
    """The state of one of GENERATORS, as arrays and numbers. `of_base` skips the methods of a subclass of Random."""
    if isinstance(generator, torch.Generator):
        return generator.get_state()
    if isinstance(generator, random.Random):
        kind = random.Random if of_base else type(generator)
        version, internal, gauss = kind.getstate(generator)
        return version, np.array(internal, dtype=np.int64), gauss
    return generator.get_state(legacy=False) if hasattr(generator, "get_state") else generator.bit_generator.state


def set_generator_state(generator: Any, state: Any, *, of_base: bool = False) -> None:
    """Restore the result of generator_state()."""
    if isinstance(generator, random.Random):
        kind = random.Random if of_base else type(generator)
        kind.setstate(generator, (state[0], tuple(state[1].tolist()), state[2]))
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    else:
        generator.set_state(state)
