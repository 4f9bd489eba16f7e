"""Host memory that a warm standby touches in advance, for the optimizer state that it will restore.

Page faults take three quarters of the time of a restore into new memory (measured with distilgpt2).
"""

from collections import defaultdict
from typing import Any, Final

import torch

from holdfast.ckpt.util.madvise import allocate

from ..device.backend import host_memory, prefer_huge_pages

_RESERVED: Final[defaultdict[tuple[Any, ...], list[torch.Tensor]]] = defaultdict(list)


def reserve_like(model: torch.Tensor, dtype: torch.dtype) -> None:
    """Set aside a tensor for a later call of empty_like() with these arguments, on the model's device."""
    _RESERVED[_key(model, dtype, model.device)].append(_allocate(model, dtype, model.device).zero_())


def empty_like(model: torch.Tensor, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Like torch.empty_like(), but faster to fill."""
    reserved = _RESERVED.get(_key(model, dtype, device))
    return reserved.pop() if reserved else _allocate(model, dtype, device)


def release_reserved() -> None:
    """Free what the restore has not used."""
    _RESERVED.clear()


def _key(model: torch.Tensor, dtype: torch.dtype, device: torch.device) -> tuple[Any, ...]:
    return model.shape, model.stride(), dtype, device


def _allocate(model: torch.Tensor, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    made = torch.empty_like(model, dtype=dtype, device=device)
    prefer_huge_pages(made)
    if (span := host_memory(made)) is not None:
        allocate(*span)
    return made
