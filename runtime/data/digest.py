"""A 52-bit digest of a batch, which is equal on all ranks that read the same data.

Tensors and arrays contribute their dtype, shape and bytes. Large ones contribute only evenly spaced parts, 1 MiB in
total, so the cost is negligible. Numbers, strings, and the contents of lists and dictionaries contribute their values.
Other objects contribute only their type.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

import numpy as np
import torch
import xxhash

DIGEST_BITS: Final = 52
"""Few enough bits that a float64 in the step barrier carries them exactly."""
_PARTS: Final = 64
_PART_BYTES: Final = 16384


def digest(value: Any) -> int:
    """The digest of `value`, in [0, 2**52)."""
    hasher = xxhash.xxh3_64()
    for part in _parts(value):
        hasher.update(part)
    return hasher.intdigest() >> (64 - DIGEST_BITS)


def _parts(value: Any) -> Iterator[Any]:
    if isinstance(value, np.ndarray) and value.dtype.kind in "biufc":
        value = torch.from_numpy(np.ascontiguousarray(value)) if value.flags.writeable else torch.tensor(value)
    if isinstance(value, torch.Tensor):
        yield f"{value.dtype}{tuple(value.shape)}".encode()
        if value.layout is torch.strided:
            yield from _bytes(value.detach().cpu().resolve_conj().resolve_neg())
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield f"{key}:".encode()
            yield from _parts(item)
    elif isinstance(value, (tuple, list)):
        yield f"{len(value)}[".encode()
        for item in value:
            yield from _parts(item)
    elif value is None or isinstance(value, (bool, int, float, str, bytes, np.generic)):
        yield repr(value).encode()
    else:
        yield type(value).__qualname__.encode()


def _bytes(tensor: torch.Tensor) -> Iterator[Any]:
    flat = tensor.contiguous().reshape(-1).view(torch.uint8)
    if flat.numel() > _PARTS * _PART_BYTES:
        yield flat[-_PART_BYTES:].numpy()
        flat = flat[: flat.numel() // _PARTS * _PARTS].view(_PARTS, -1)[:, :_PART_BYTES].contiguous()
    yield flat.numpy()
