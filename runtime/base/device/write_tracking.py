"""Detects whether tensors were written to, by their checksums.

Torch's version counter misses writes through `.data`, numpy and raw pointers. Reading a tensor where it is costs less
than copying it into a snapshot, and spares the digest and the parity that would follow the copy.
"""

import contextlib
import ctypes
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from itertools import takewhile
from typing import Final, NamedTuple

import torch
import xxhash

from .backend import host_memory
from .checksums import checksums

CHANGES_MAX: Final = 3
"""A tensor that was found changed this many times in a row is not tracked any more."""


class _Key(NamedTuple):
    position: int
    gpu: torch.device | None
    shape: torch.Size
    dtype: torch.dtype


class WriteTracker:
    """Tracks the tensors of the latest call to look(). One thread at a time."""

    def __init__(self, devices: Collection[torch.device] = ()) -> None:
        """Tensors on a GPU are tracked only if it is among `devices`."""
        self._devices = devices
        self._sums: dict[_Key, int | None] = {}  # None for a tensor that is not tracked any more
        self._changes: Counter[_Key] = Counter()
        self._version = 0

    def look(self, tensors: Sequence[torch.Tensor]) -> tuple[int, int]:
        """Return how many of the leading `tensors` are tracked, and a version of their content.

        If two calls return the same pair, those tensors had the same content in both. They may have changed in between,
        so check a copy of them with matches(). Those on a GPU are read on its current stream.
        """
        keys = list(filter(None, takewhile(bool, (self._key(*pair) for pair in enumerate(tensors)))))
        known = self._sums
        found = _checksums({key: tensors[key.position] for key in keys if known.get(key, 0) is not None})
        changed = [key for key in keys if known.get(key) is not None and known[key] != found.get(key)]
        self._changes = Counter({key: self._changes[key] + 1 for key in changed})
        self._version += bool(changed) or keys != list(known)
        self._sums = {key: found.get(key) if self._changes[key] < CHANGES_MAX else None for key in keys}
        return len(list(takewhile(lambda key: self._sums[key] is not None, keys))), self._version

    def matches(self, copies: Sequence[torch.Tensor]) -> bool | None:
        """Whether host copies of the leading tensors have the latest look()'s checksums. None for lack of memory."""
        expected = {key: value for key, value in self._sums.items() if key.position < len(copies)}
        found = _checksums({key: copies[key.position] for key in expected})
        return found == expected if len(found) == len(expected) else None

    def _key(self, position: int, tensor: torch.Tensor) -> _Key | None:
        if not tensor.numel() or host_memory(tensor) is not None:
            return _Key(position, None, tensor.shape, tensor.dtype)
        if type(tensor) is torch.Tensor and tensor.device in self._devices:
            return _Key(position, tensor.device, tensor.shape, tensor.dtype)
        return None


def _checksums(tensors: Mapping[_Key, torch.Tensor]) -> dict[_Key, int]:
    """Each checksum is computed by the device in its key, unless that is out of memory."""
    found = {key: host_checksum(tensor) for key, tensor in tensors.items() if key.gpu is None}
    for gpu in {key.gpu for key in tensors if key.gpu is not None}:
        keys = [key for key in tensors if key.gpu == gpu]
        with contextlib.suppress(torch.OutOfMemoryError):
            found.update(zip(keys, checksums([tensors[key] for key in keys], gpu), strict=True))
    return found


def host_checksum(tensor: torch.Tensor) -> int:
    """The checksum of a host tensor, which does not depend on its strides."""
    values = tensor.detach().resolve_conj().resolve_neg().contiguous()
    digest = xxhash.xxh3_128()
    if values.numel():
        digest.update(memoryview((ctypes.c_char * values.nbytes).from_address(values.data_ptr())))  # It frees the GIL.
    return digest.intdigest()
