"""Converts a mark to bytes and back. A user's state in it may have small tensors and arrays, as a generator's does."""

from __future__ import annotations

import json
from typing import Any, Final

import numpy as np
import torch

from holdfast.ckpt.memory import metadata as blob

ARRAY_BYTES_MAX: Final = 1 << 16


def encode(fields: tuple[Any, ...]) -> bytes:
    """The tuple, followed by its arrays if it has any. Raises ConfigError for a value that cannot be stored."""
    coded, arrays = blob.encode(fields, is_tensor=_is_small_array)
    stored = [blob.encode(_described(array))[0] for _, array in arrays]
    return "\n".join(map(json.dumps, (coded, *stored))).encode()


def decode(mark: bytes) -> Any:
    """The tuple that was passed to encode()."""
    coded, *stored = map(json.loads, mark.splitlines())
    return blob.decode(coded, [_rebuilt(*blob.decode(array)) for array in stored])


def _is_small_array(value: Any) -> bool:
    if type(value) is torch.Tensor:
        try:
            value = value.numpy()
        except (TypeError, RuntimeError):  # numpy has no such dtype, layout or device.
            return False
    return type(value) is np.ndarray and value.dtype.kind in "biufc" and value.nbytes <= ARRAY_BYTES_MAX


def _described(value: Any) -> tuple[Any, ...]:
    array = np.asarray(value)
    return array.tobytes(), array.dtype.str, array.shape, torch.is_tensor(value)


def _rebuilt(data: bytes, dtype: str, shape: tuple[int, ...], is_tensor: bool) -> Any:
    array = np.frombuffer(data, dtype).reshape(shape).copy()
    return torch.from_numpy(array) if is_tensor else array
