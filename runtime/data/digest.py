"""What tells one batch from another: 52 bits, the same on every rank that read the same.

Tensors and arrays count with type, shape and bytes (of large ones evenly spaced parts, 1 MiB in all, so that it costs
next to nothing); numbers, text and what lies in lists and dictionaries by value; of other objects only their type.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

import numpy as np
import torch
import xxhash

DIGEST_BITS: Final = 52
"""So many that a float64 of the step's barrier carries them exactly."""
_PARTS: Final = 64
_PART_BYTES: Final = 16384


def digest(value: Any) -> int:
    """At least 0, below 2^52."""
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
