"""Checksums that a GPU computes, so that its tensors can be compared over time without a copy to the host.

Each row of 32-bit words is multiplied by random odd 64-bit keys and summed, and the host hashes the sums. A change to
one word always changes its row's sum. Any other change that does not depend on the keys, such as a permutation, is
missed with a probability of at most 2**-32.

Invariant: a checksum depends only on a tensor's shape and bits, not on its strides, address or device.
"""

from collections.abc import Sequence
from typing import Final

import numpy as np
import torch
import xxhash

from .backend import host_memory, pieces_of, queue_copy
from .placement import upload

ROW_WORDS: Final = 1 << 16


def checksums(tensors: Sequence[torch.Tensor], device: torch.device) -> list[int]:
    """Compute a checksum of each non-empty tensor on the current stream of `device`, and wait for them.

    Other tensors are moved piece by piece. Raises torch.OutOfMemoryError if the device has no room for three pieces.
    """
    keys = upload(torch.from_numpy(np.random.PCG64(0).random_raw(ROW_WORDS).view(np.int64) | 1), device)
    sums = [torch.cat([_row_sums(piece, keys) for piece in pieces_of(tensor.detach())]) for tensor in tensors]
    parts = torch.cat(sums).cpu().split_with_sizes([len(rows) for rows in sums])
    return [xxhash.xxh3_64_intdigest(rows.numpy().tobytes()) for rows in parts]


def _moved(piece: torch.Tensor, device: torch.device) -> torch.Tensor:
    if device.type == "cpu" or host_memory(piece) is None:
        return piece.to(device, non_blocking=device.type != "cpu")
    moved = torch.empty(piece.shape, dtype=piece.dtype, device=device)
    queue_copy(moved, piece)
    return moved


def _row_sums(piece: torch.Tensor, keys: torch.Tensor) -> torch.Tensor:
    data = _moved(piece, keys.device).resolve_conj().resolve_neg().contiguous()
    data = data.as_strided((data.numel(),), (1,)).view(torch.uint8)
    if (padding := -len(data) % (4 * ROW_WORDS)) or data.storage_offset() % 4:
        data = torch.cat([data, data.new_zeros(padding)])
    return (data.view(torch.int32).view(-1, ROW_WORDS) * keys).sum(1)
