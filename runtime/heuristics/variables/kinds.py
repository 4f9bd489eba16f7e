"""Classifies the values that a script's variables lead to, and reads and writes their parts."""

import dis
import io
import itertools
import sys
from collections import OrderedDict
from collections.abc import Mapping
from enum import Enum, auto
from functools import lru_cache, partial
from queue import Queue
from threading import Thread
from types import FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any, Final

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

from ...base.compat.library import methods_of
from ...base.objects.ownership import NAMESPACES, Program, is_editable
from ...base.objects.parts import MODULE_INTERNALS, is_metric, is_plain, parts_of
from ...base.objects.walk import reachable
from ...base.repeat import code
from ...base.state.inspection import all_items, attributes_of, is_of, set_attribute
from ...base.state.plain_data import CONTAINERS, GENERATORS, is_generator
from ...protect.state.values import defines_state
from ..search.digests import BUFFERS, plain_tensor

_TABLES: Final = ("_parameters", "_buffers", "_modules")
_THREADS: Final = rb"[Tt]hread|Executor"
"""In a program without these, a queue is only a container."""
_STORES: Final = ("STORE_ATTR", "STORE_SUBSCR")
_MUTATORS: Final = ("append", "add", "setdefault", "update", "pop", "popleft", "put")
_PROGRAM: Final = Program()


class Kind(Enum):
    """How a value is followed."""

    ARRAY = auto()
    BUFFER = auto()
    GENERATOR = auto()
    COUNT = auto()
    ITERATOR = auto()
    """Its position cannot be restored."""
    DECLARED = auto()
    """Its attributes show whether it has changed, and only its load_state_dict() restores it."""
    CONTAINER = auto()
    OBJECT = auto()
    OPAQUE = auto()
    """A constant, a resource, a library's object, or data, whose position belongs to its loader."""


def classify(value: Any) -> Kind:
    """See Kind."""
    kind: Any = type(value)
    if kind is np.ndarray:
        return Kind.OPAQUE if value.dtype.hasobject and value.dtype != object else Kind.ARRAY
    if is_of(value, torch.Tensor):  # ZeRO-3 gathers and frees its parameters.
        return Kind.OPAQUE if plain_tensor(value) is None or "ds_id" in attributes_of(value) else Kind.ARRAY
    if kind is FunctionType or is_of(value, type):
        names_itself = kind is FunctionType and value.__name__ in value.__code__.co_names  # as in `count.calls = 1`
        return Kind.OBJECT if _PROGRAM.defines(value) and (names_itself or parts_of(value)) else Kind.OPAQUE
    if kind is ModuleType:
        return Kind.OBJECT if value is not sys.modules["__main__"] and is_editable(value.__name__) else Kind.OPAQUE
    if is_of(value, GENERATORS):
        return Kind.GENERATOR if is_generator(value) else Kind.OPAQUE
    if kind in (io.TextIOWrapper, io.BufferedReader):
        is_input = not value.closed and value.seekable() and not value.writable()
        return Kind.ITERATOR if is_input else Kind.OPAQUE
    return Kind.OPAQUE if is_metric(value) else _of_type(kind)


@lru_cache(4096)
def _of_type(kind: type) -> Kind:
    if kind in BUFFERS:
        return Kind.BUFFER
    if issubclass(kind, CONTAINERS):
        runs_code = any(type(getattr(kind, name)) is FunctionType for name in ("__len__", "__iter__"))
        return Kind.OPAQUE if runs_code else Kind.CONTAINER
    if issubclass(kind, Queue):
        return Kind.OPAQUE if code.mentions(_THREADS) else Kind.OBJECT
    if issubclass(kind, Dataset) and _PROGRAM.defines(kind) and not defines_state(kind) and _is_only_read(kind):
        return Kind.OBJECT
    if issubclass(kind, (Dataset, Sampler, DataLoader, io.IOBase, Enum)) or kind.__module__.startswith("holdfast."):
        return Kind.OPAQUE
    is_own = _PROGRAM.defines(kind)
    if defines_state(kind) and not issubclass(kind, nn.Module) and (is_own or not hasattr(kind, "__iter__")):
        return Kind.DECLARED
    if is_own or issubclass(kind, nn.Module) or kind in (*NAMESPACES, MethodType, partial):
        return Kind.OBJECT
    if kind is itertools.count:
        return Kind.COUNT
    return Kind.ITERATOR if hasattr(kind, "__next__") else Kind.OPAQUE


def _is_only_read(kind: type) -> bool:
    """Whether reading a sample leaves such a dataset as it is, so that no cache or cursor passes for state."""
    methods = list(methods_of(kind))
    first = [method for method in methods if method.co_name in ("__getitem__", "__getitems__")]
    reading = list(reachable(first, lambda caller: [one for one in methods if one.co_name in caller.co_names]))
    steps = [step for method in reading for step in dis.get_instructions(method)]
    writes = any(step.opname in _STORES or (step.opname == "LOAD_ATTR" and step.argval in _MUTATORS) for step in steps)
    return not (writes or issubclass(kind, IterableDataset))


def runs_thread(value: Any) -> bool:
    """Whether an object is a thread, or feeds one through a queue. Its attributes then describe that thread."""
    held = attributes_of(value).values()
    return is_of(value, Thread) or all(any(is_of(part, kind) for part in held) for kind in (Thread, Queue))


def slots_of(value: Any) -> Mapping[Any, Any]:
    """The attributes of an object or the items of a container, by name, key or index."""
    if is_of(value, dict):
        return dict(OrderedDict.items(value) if is_of(value, OrderedDict) else dict.items(value))
    if is_of(value, CONTAINERS):
        return dict(all_items(value, kinds=CONTAINERS))
    if is_of(value, (type, ModuleType)):
        return MappingProxyType(vars(value))
    return parts_of(value) if type(value) in (FunctionType, MethodType, partial) else attributes_of(value)


def is_state(holder: Any, key: Any, value: Any) -> bool:
    """Whether one of slots_of() counts. Of a library's modules, those are the tensors and a torch layer's settings."""
    if is_of(holder, CONTAINERS):
        return True
    if type(key) is not str or key.startswith("__"):
        return False
    if not is_of(holder, nn.Module) or key in (*_TABLES, "training"):
        return True
    if _PROGRAM.defines(type(holder)):
        return key not in MODULE_INTERNALS
    return is_plain(value) and not key.startswith("_") and type(holder).__module__.startswith("torch.nn.modules.")


def put(holder: Any, key: Any, value: Any) -> None:
    """Set one of slots_of() of a dict or an object."""
    if is_of(holder, dict):
        holder[key] = value
    elif is_of(holder, type):
        type.__setattr__(holder, key, value)
    elif type(holder) is FunctionType and key in holder.__code__.co_freevars:
        (holder.__closure__ or ())[holder.__code__.co_freevars.index(key)].cell_contents = value
    elif type(holder) is ModuleType:
        vars(holder)[key] = value
    else:
        set_attribute(holder, key, value)


def remove(holder: Any, key: Any) -> None:
    """Undo put()."""
    if is_of(holder, dict):
        holder.pop(key, None)
    elif not is_of(holder, type):
        getattr(holder, "__dict__", {}).pop(key, None)
