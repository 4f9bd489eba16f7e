"""Detects that a user's function keeps state between calls, such as leftover tokens or a set of texts already seen.

The output of such a function depends on every earlier sample, so its stream cannot skip to a position.
"""

import dis
import itertools
import random
from collections import deque
from collections.abc import Iterable, Iterator
from functools import lru_cache
from types import CodeType, FunctionType
from typing import Any, Final

import numpy as np
import torch

from ..base.data.anchors.attempt import OBJECTS_MAX, is_opaque
from ..base.data.generators import Generators, of_process
from ..base.objects.parts import has_method, parts_of
from ..base.objects.walk import reachable
from ..base.state.digest import digest
from ..base.state.inspection import is_of
from ..base.state.plain_data import GENERATORS

_LOOKS: Final = itertools.count()
_LIBRARIES: Final = ("datasets", "holdfast", "logging", "numpy", "pathlib", "torch", "tqdm", "transformers", "trl")
"""The globals of these packages' functions are not searched."""


def state_of(functions: Iterable[Any], without: Any) -> list[Any]:
    """A summary of the values that the callables can reach, except through the object `without`.

    A container contributes its length and its first items.
    """
    ignored = {id(without), *map(id, of_process(torch.device("cpu")).values())}

    def parts(value: object) -> list[Any]:
        try:
            return [] if id(value) in ignored else list(_contents(value))
        except RuntimeError:  # A thread that reads ahead is changing it, so the summary differs.
            return []

    summary = []
    objects = 0
    for value in reachable(functions, parts):
        if value is None or is_of(value, (int, str, bytes)):
            summary.append(value)
        elif is_of(value, (float, np.generic)):
            summary.append(repr(value))
        elif (objects := objects + 1) == OBJECTS_MAX:
            break
    return summary


def _contents(value: Any) -> Iterator[Any]:
    if is_of(value, random.SystemRandom):
        return
    if is_of(value, GENERATORS):
        yield from Generators({"": value}).get().values()
    elif has_method(value, "__next__"):
        yield next(_LOOKS)  # Its position cannot be read, so no two summaries are equal.
    elif is_of(value, (np.ndarray, torch.Tensor)):
        if (is_of(value, np.ndarray) or value.device.type == "cpu") and value.nbytes <= 1 << 16:
            yield digest(value)
    elif is_of(value, (dict, list, tuple, set, deque, bytearray)):
        yield len(value)
        yield from itertools.islice(value.values() if is_of(value, dict) else value, 64)
    elif is_of(value, FunctionType):
        yield from parts_of(value).values()
        if not _is_librarys(value):
            yield from (value.__globals__.get(name) for name in _global_names(value.__code__))
    elif is_of(value, type):
        if not _is_librarys(value):
            yield from (part for name, part in vars(value).items() if name == "__call__" or not name.startswith("__"))
    elif not is_opaque(value):
        yield from parts_of(value).values()
        yield type(value)


def _is_librarys(definition: Any) -> bool:
    return str(definition.__module__).partition(".")[0] in (*_LIBRARIES, "builtins")


@lru_cache(maxsize=OBJECTS_MAX)
def _global_names(code: CodeType) -> list[str]:
    names = [instruction.argval for instruction in dis.get_instructions(code) if instruction.opname == "LOAD_GLOBAL"]
    return names + [name for inner in code.co_consts if is_of(inner, CodeType) for name in _global_names(inner)]
