"""Converts plain data with tensors and arrays to bytes and back: a line of JSON, then the contents of the arrays.

Invariant: positions in the data store and compare these bytes, so those of a value must never change.
"""

import io
import json
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch

from holdfast.ckpt.memory import metadata

from .digest import host_bytes
from .inspection import is_of
from .plain_data import ARRAYS, Array, array_bytes


def to_bytes(value: object, is_array: Callable[[object], bool] = lambda item: is_of(item, ARRAYS)) -> bytes:
    """Raises ConfigError if the value contains an object, or an array that `is_array` refuses."""
    coded, arrays = metadata.encode(value, is_tensor=is_array)
    header = json.dumps([coded, [(_dtype_name(array), array.shape) for _, array in arrays]])
    return b"".join([header.encode(), b"\n", *(array_bytes(array) for _, array in arrays)])


def from_bytes(data: bytes) -> Any:
    """Inverse of to_bytes(). It also reads the marks of streams up to version 0.6.0, with a line for each array."""
    stream = io.BytesIO(data)
    header = json.loads(stream.readline())
    if len(header) == 2:  # A mark has more fields.
        coded, layouts = header
        return metadata.decode(coded, [_read_array(stream, dtype, shape) for dtype, shape in layouts])
    arrays = []
    for line in stream:
        content, dtype, shape, is_tensor = metadata.decode(json.loads(line))
        array = _read_array(io.BytesIO(content), dtype, shape)
        arrays.append(torch.from_numpy(array) if is_tensor else array)
    return metadata.decode(header, arrays)


def _dtype_name(array: Array) -> str:
    """Such as "float32" for a tensor, and "<f4" for a numpy array."""
    if isinstance(array, torch.Tensor):
        return str(array.dtype).removeprefix("torch.")
    return str(array.dtype.str)


def _read_array(stream: io.BytesIO, dtype: str, shape: Sequence[int]) -> Array:
    if not dtype.isidentifier():
        content = stream.read(np.dtype(dtype).itemsize * math.prod(shape))
        return np.frombuffer(content, dtype).reshape(shape).copy()
    tensor = torch.empty(shape, dtype=getattr(torch, dtype), device="cpu")
    host_bytes(tensor).numpy()[:] = np.frombuffer(stream.read(tensor.nbytes), np.uint8, tensor.nbytes)
    return tensor
