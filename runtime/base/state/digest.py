"""Samples and digests of tensors and batches.

Invariant: checkpoints store the results of digest(), so they must never change. The other results are compared only
within one job.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import numpy as np
import torch
import xxhash

from .tensor_views import flat_bytes

DIGEST_BITS: Final = 52
"""Few enough bits that a float64 in the step barrier carries them exactly."""
MIN_SAMPLES: Final = 64
_WORDS: Final = {1: torch.int8, 2: torch.int16}
_PARTS: Final = 64
_PART_BYTES: Final = 16384


def hash_of(buffers: Iterable[Any]) -> int:
    """The 64-bit hash of the concatenated buffers."""
    hasher = xxhash.xxh3_64()
    for buffer in buffers:
        hasher.update(buffer)
    return hasher.intdigest()


def host_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """The bytes of a dense tensor in row-major order, on the CPU. They are copied only if necessary."""
    return flat_bytes(tensor.detach().cpu().resolve_conj().resolve_neg().contiguous())


def sample(tensor: torch.Tensor, count: int) -> torch.Tensor:
    """A one-dimensional view of about `count` evenly spaced elements, or of all elements of a smaller tensor."""
    if not tensor.is_contiguous():
        tensor = tensor.permute(*sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
        while not tensor.is_contiguous():
            tensor = tensor[0]
    size = tensor.numel()
    stride = size // count | 1  # An odd stride does not stay in one column of a matrix with 2**n columns.
    return tensor.as_strided((-(-size // stride),), (stride,))


def sample_by_index(tensor: torch.Tensor, count: int) -> torch.Tensor:
    """Like sample(), but independent of the memory layout, which may change when an object is restored."""
    if tensor.is_contiguous():
        return sample(tensor, count)
    return tensor.take(torch.arange(0, tensor.numel(), tensor.numel() // count | 1, device=tensor.device))


def sample_with_ends(flat: Any, count: int) -> list[Any]:
    """The first, evenly spaced and last `count` elements of a flat tensor or array. Slicing works for every dtype."""
    return [flat[:count], flat[:: len(flat) // count], flat[-count:]]


def windows(tensor: torch.Tensor, count: int) -> list[torch.Tensor]:
    """`count` evenly spaced views of MIN_SAMPLES elements each, or one view of all elements of a smaller tensor."""
    flat = sample(tensor, tensor.numel() + 1)
    if len(flat) <= count * MIN_SAMPLES:
        return [flat]
    starts = ((2 * number + 1) * (len(flat) - MIN_SAMPLES) // (2 * count) for number in range(count))
    return [flat[start : start + MIN_SAMPLES] for start in starts]


def checksum(tensor: torch.Tensor) -> torch.Tensor:
    """The sum of all bits as integers. It stays on the tensor's device, so the caller does not wait for that."""
    word = _WORDS.get(tensor.element_size(), torch.int32)
    return tensor.contiguous().view(-1).view(word).sum(dtype=word)


def digest(value: Any) -> int:
    """The digest of a batch, in [0, 2**52). It is equal on all ranks that read the same data.

    Tensors and arrays contribute their dtype, shape and bytes. Large ones contribute only evenly spaced parts, 1 MiB in
    total, so the cost is negligible. Numbers, strings, and the contents of lists and dictionaries contribute their
    values. Other objects contribute only their type.
    """
    return hash_of(_parts(value)) >> (64 - DIGEST_BITS)


def _parts(value: Any) -> Iterator[Any]:
    if isinstance(value, np.ndarray) and value.dtype.kind in "biufc":
        value = torch.from_numpy(np.ascontiguousarray(value)) if value.flags.writeable else torch.tensor(value)
    if isinstance(value, torch.Tensor):
        yield f"{value.dtype}{tuple(value.shape)}".encode()
        if value.layout is torch.strided:
            yield from _sampled_bytes(value)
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


def _sampled_bytes(tensor: torch.Tensor) -> Iterator[Any]:
    flat = host_bytes(tensor)
    if flat.numel() > _PARTS * _PART_BYTES:
        yield flat[-_PART_BYTES:].numpy()
        flat = flat[: flat.numel() // _PARTS * _PARTS].view(_PARTS, -1)[:, :_PART_BYTES].contiguous()
    yield flat.numpy()
