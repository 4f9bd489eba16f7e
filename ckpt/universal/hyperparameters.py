"""Encodes hyperparameters that are tensors, which torch uses for compiled and capturable optimizers. No I/O.

    {"lr": T(0.01), "eps": 1e-8}  ──▶  {"lr": 0.01, "eps": 1e-8, "$tensors": [[["lr"], "F32", []]]}

A parameter group stores plain numbers, which are readable and comparable. "$tensors" records which of them were
tensors, so that a writer can restore them. Invariant: the restored tensors are bit-identical to the originals.
"""

import contextlib
import math
import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from ..dtypes import ITEM_BYTES
from .errors import CorruptError

TENSORS: Final = "$tensors"
FORMATS: Final[Mapping[str, str]] = {
    "F64": "d", "F32": "f", "F16": "e", "I64": "q", "I32": "i", "I16": "h", "I8": "b", "U64": "Q", "U32": "I",
    "U16": "H", "U8": "B", "BOOL": "?",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Small:
    """A small tensor with its bytes in row-major, little-endian order."""

    dtype: str
    shape: tuple[int, ...]
    data: bytes


def spelt(
    hyper: Mapping[str, Any], small: Callable[[Any], Small | None], plain: Callable[[Any], Any]
) -> dict[str, Any]:
    """Encode hyperparameters as JSON values. `small` recognises tensors, and `plain` converts all other values."""
    tensors: list[list[Any]] = []

    def walk(value: Any, path: list[str | int]) -> Any:
        found = small(value)
        if found is not None:
            tensors.append([path, found.dtype, list(found.shape)])
            return numbers(found)
        if isinstance(value, dict) and all(isinstance(key, str) for key in value):
            return {key: walk(item, [*path, key]) for key, item in value.items()}
        if isinstance(value, (list, tuple)):
            return [walk(item, [*path, index]) for index, item in enumerate(value)]
        return plain(value)

    made = {key: walk(value, [key]) for key, value in hyper.items()}
    return {**made, TENSORS: tensors} if tensors else made


def restored(hyper: Mapping[str, Any], make: Callable[[Small], Any]) -> dict[str, Any]:
    """Decode hyperparameters for a torch optimizer. Sequences become tuples, and `make` rebuilds the tensors."""
    tensors = {tuple(path): (dtype, tuple(shape)) for path, dtype, shape in hyper.get(TENSORS, ())}

    def walk(value: Any, path: tuple[str | int, ...]) -> Any:
        if path in tensors:
            dtype, shape = tensors[path]
            return make(Small(dtype, shape, _bytes(value, dtype)))
        if isinstance(value, dict):
            return {key: walk(item, (*path, key)) for key, item in value.items()}
        if isinstance(value, (list, tuple)):
            return tuple(walk(item, (*path, index)) for index, item in enumerate(value))
        return value

    return {key: walk(value, (key,)) for key, value in hyper.items() if key != TENSORS}


def numbers(tensor: Small) -> Any:
    """Return the elements as a number or nested lists, or as hexadecimal text if JSON cannot represent the dtype."""
    count = math.prod(tensor.shape)
    if len(tensor.data) != count * ITEM_BYTES[tensor.dtype]:
        raise CorruptError("a hyperparameter's size does not match its shape", shape=tensor.shape, dtype=tensor.dtype)
    if tensor.dtype == "BF16":  # the upper 16 bits of a float32
        wide = b"".join(b"\0\0" + tensor.data[at : at + 2] for at in range(0, 2 * count, 2))
        flat = list(struct.unpack(f"<{count}f", wide))
    elif tensor.dtype in FORMATS:
        flat = [_short(value, tensor.dtype) for value in struct.unpack(f"<{count}{FORMATS[tensor.dtype]}", tensor.data)]
    else:
        return tensor.data.hex()
    for length in reversed(tensor.shape):
        flat = [flat[at : at + length] for at in range(0, len(flat), length)] if length else []
    return flat[0] if flat else []


def _short(value: Any, dtype: str) -> Any:
    """Return the shortest decimal with the same bits, for example 0.01 for the float32 nearest to 0.01."""
    if dtype not in ("F32", "F16") or not math.isfinite(value):
        return value
    form = "<" + FORMATS[dtype]
    for digits in range(1, 10):
        rounded = float(f"{value:.{digits}g}")
        with contextlib.suppress(OverflowError):  # rounding exceeded the largest value of the dtype
            if struct.pack(form, rounded) == struct.pack(form, value):
                return rounded
    return value


def _bytes(value: Any, dtype: str) -> bytes:
    if isinstance(value, str):
        return bytes.fromhex(value)
    if isinstance(value, (list, tuple)):
        return b"".join(_bytes(item, dtype) for item in value)
    if dtype == "BF16":
        return struct.pack("<f", value)[2:]
    return struct.pack("<" + FORMATS[dtype], value)
