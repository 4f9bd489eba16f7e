"""Digests of single values, computed without calling any method that user code could have overridden.

A number is represented by its text, so that a report can show it. Everything else is "#" and a hash, so that a trace
holds neither training data nor strings.
"""

import contextlib
import math
import random
from array import array as typed_array
from collections.abc import Callable, Iterable, Iterator
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from itertools import islice
from pathlib import PosixPath, PurePosixPath
from types import BuiltinFunctionType, FunctionType
from typing import Any, Final

import numpy as np
import torch

from ...base.objects.parts import ITEMS_MAX, NESTING_MAX, container_items
from ...base.state.digest import hash_of, host_bytes, sample_by_index, sample_with_ends
from ...base.state.dtensor import local_of
from ...base.state.inspection import attributes_of, is_of
from ...base.state.plain_data import generator_state

SAMPLE_ELEMENTS: Final = 4096
BUFFERS: Final = (bytearray, typed_array)
_MEMBER_ITEMS: Final = 32
_NUMBERS: Final = (type(None), bool, int, float, complex)
_PRINTABLE: Final = (PosixPath, PurePosixPath, date, datetime, timedelta, Decimal, Fraction, range, torch.dtype)
"""The text of such a value is all that it holds."""
_BIT_GENERATORS: Final = (np.random.PCG64, np.random.PCG64DXSM, np.random.MT19937, np.random.Philox, np.random.SFC64)


def combined(parts: Iterable[Any]) -> str:
    """One digest of several strings or buffers."""
    buffers = (f"{len(one)}:{one}".encode(errors="surrogatepass") if isinstance(one, str) else one for one in parts)
    return f"#{hash_of(buffers):016x}"


def plain_tensor(value: Any) -> torch.Tensor | None:
    """The local elements of a dense tensor; None for other values, and for tensors without memory."""
    if is_of(value, torch.Tensor) and type(value).__name__ == "DTensor":
        value = local_of(value)
    if type(value) not in (torch.Tensor, torch.nn.Parameter):
        return None
    tensor: torch.Tensor = value
    if tensor.layout != torch.strided or tensor.is_meta or tensor.is_nested or tensor.is_quantized:
        return None
    has_memory = torch._C._has_storage(tensor) and (tensor.untyped_storage().nbytes() or not tensor.numel())
    return tensor.detach() if has_memory else None  # FSDP frees the storage of unsharded parameters


def tensor_digest(tensor: torch.Tensor, *, sampled: bool = False) -> str:
    """Digest of the type, the shape and all bytes; with `sampled`, of some elements of a large tensor."""
    if sampled:
        return samples_digest(tensor, SAMPLE_ELEMENTS)
    header = f"{tensor.dtype}{tuple(tensor.shape)}"
    return combined([header, _bytes_of(tensor)] if tensor.numel() else [header])


def _bytes_of(tensor: torch.Tensor) -> Any:
    """After Tensor.numpy(), the script could never resize that tensor again."""
    flat = host_bytes(tensor)
    return (flat.clone() if flat.data_ptr() == tensor.data_ptr() else flat).numpy()


def samples_digest(value: Any, count: int) -> str:
    """Digest of the first, evenly spaced and last `count` elements of a string, an array or a dense tensor."""
    if type(value) in (str, bytes):
        return combined([str(len(value)), *sample_with_ends(value, count)] if len(value) > 3 * count else [value])
    if is_of(value, np.ndarray):
        return _array_digest(value, count)
    size = value.numel()
    if size <= 3 * count:
        return tensor_digest(value)
    tensor = value.detach()
    if tensor.is_contiguous():
        samples = torch.cat([part.cpu() for part in sample_with_ends(tensor.view(-1), count)])
    else:  # Flattening would copy it, and overlapping windows can be far larger than the memory.
        parts = [np.arange(part.start, part.stop, part.step) for part in sample_with_ends(range(size), count)]
        samples = tensor[tuple(map(torch.from_numpy, np.unravel_index(np.concatenate(parts), tuple(tensor.shape))))]
    return combined([f"{tensor.dtype}{tuple(tensor.shape)}", _bytes_of(samples)])


def magnitude(array: Any, count: int = SAMPLE_ELEMENTS) -> float:
    """The sum of the absolute values of some elements of a tensor or array; 0 if that is not a finite number."""
    total = 0.0
    if (tensor := plain_tensor(array)) is None:
        if array.dtype.kind == "f":
            total = sum(np.abs(array.flat[:: array.size // count + 1]).tolist())
    elif tensor.is_floating_point():
        with contextlib.suppress(RuntimeError):  # torch cannot convert every dtype.
            total = sample_by_index(tensor, count).cpu().double().abs().sum().item()
    return total if math.isfinite(total) else 0.0


def _array_digest(value: Any, count: int = SAMPLE_ELEMENTS) -> str:
    array = np.ndarray.view(value, np.ndarray)
    header = f"{array.dtype}{array.shape}"
    if array.dtype.hasobject:
        return combined([header])
    if array.size > 3 * count:
        array = np.concatenate(sample_with_ends(array.flat, count))
    return combined([header, array.tobytes()])


def simple_digest(value: Any, *, sampled: bool = False) -> str | None:
    """Digest of a number, string, tensor, array or similar value; None for a container or another object."""
    kind = type(value)
    if kind is int and value.bit_length() > 64:
        return combined([hex(value)])
    if kind in _NUMBERS:
        return repr(value)
    if kind in (str, bytes):
        return samples_digest(value, SAMPLE_ELEMENTS) if sampled else combined([value])
    if kind in _PRINTABLE:
        return combined([str(value)])
    if kind in BUFFERS:
        return _array_digest(np.frombuffer(value, np.uint8))
    if issubclass(kind, Enum):
        return combined([str(attributes_of(value).get("_name_"))])
    if kind.__module__ == "numpy" and issubclass(kind, (np.number, np.bool_)):
        return str(value)
    if issubclass(kind, np.ndarray):
        return _array_digest(value)
    if issubclass(kind, torch.Tensor):
        tensor = plain_tensor(value)
        return combined([kind.__name__]) if tensor is None else tensor_digest(tensor, sampled=sampled)
    return None


def generator_digest(value: Any) -> str | None:
    """Digest of the state of a torch, numpy or Python random generator; None for any other value."""
    kind = type(value)
    if kind is torch.Generator:
        return tensor_digest(value.get_state())
    if issubclass(kind, random.Random):
        return combined([repr(random.Random.getstate(value))])
    is_known = kind is np.random.Generator and type(value.bit_generator) in _BIT_GENERATORS
    if not (is_known or kind is np.random.RandomState):
        return None
    state = generator_state(value)
    return combined(simple_digest(part) or "" for part in (*state.values(), *state["state"].values()))


def identity_digest(value: Any) -> str:
    """Digest of which function or class this is, or else of the object's class."""
    if type(value) is FunctionType:
        return combined([value.__code__.co_qualname, str(value.__code__.co_firstlineno)])
    if type(value) is BuiltinFunctionType:
        return combined([value.__name__])
    return combined([type.__getattribute__(value if is_of(value, type) else type(value), "__qualname__")])


def _member_digest(value: object) -> str | None:
    """All members of a set get equally small samples, whatever their order."""
    if type(value) in (str, bytes):
        return samples_digest(value, _MEMBER_ITEMS)
    if is_of(value, torch.Tensor):
        return identity_digest(value)
    return simple_digest(value) or generator_digest(value)


def plain_digests(
    value: object, skips: Callable[[Any], bool], nesting: int = NESTING_MAX, *, read: Callable[[Any], str | None]
) -> Iterator[str]:
    """Digests of a value and of the containers in it, in order. What it `skips` has none."""
    if skips(value):
        return
    if (digest := read(value)) is not None:
        yield digest
        return
    if (listed := container_items(value, ITEMS_MAX if nesting == NESTING_MAX else ITEMS_MAX // 8)) is None:
        yield identity_digest(value)
        return
    length, items = listed
    yield str(length)
    if not nesting:
        return
    if is_of(value, (set, frozenset)):  # The order of strings differs between processes.
        members = (plain_digests(member, skips, nesting - 1, read=_member_digest) for _, member in items)
        yield from sorted("".join(islice(digests, _MEMBER_ITEMS)) for digests in members)
        return
    for key, item in items:
        if is_of(value, dict) and not is_of(key, torch.Tensor):
            yield from plain_digests(key, skips, nesting - 1, read=read)
        yield from plain_digests(item, skips, nesting - 1, read=read)
