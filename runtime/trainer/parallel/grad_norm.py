"""Gradient norms whose bits do not depend on how the gradients are sharded over ranks.

    gradient  |------|------|------|--|      blocks of grain_of(elements); a small parameter is one block
                 norm of each block, squared as float64 ──▶ summed without rounding, into SUMS floats

With ZeRO-1, a rank has only its own shards of large gradients, and each shard consists of complete blocks.
step_barrier.py adds all contributions and rounds once, so the assignment of blocks to ranks does not affect the result.

A GPU divides a reduction among its threads by the shape and alignment of its input, so a block's norm would depend
on how many blocks the rank has. There, blocks are copied into a float32 matrix whose shape depends only on their size.
"""

import itertools
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import torch

from .zero1_ranges import BLOCKED, GRAIN, grain_of

SUMS: Final = 3
"""Three floats hold 159 bits, which is enough for the squares of float32 norms that differ by a factor of 2^50."""
MATRIX_ELEMENTS: Final = 1 << 22
MATRIX_ROWS: Final = 256
"""Limits on the matrix of blocks that an accelerator reduces at once. Changing them changes the norms' last bits."""


def squared_norms(gradients: Sequence[tuple[torch.Tensor, int]], given: Sequence[int] = ()) -> list[tuple[float, ...]]:
    """Return the squared norm of each gradient or block-aligned shard, as SUMS floats whose sum is the value.

    Each tensor is paired with the number of elements in its complete parameter. `given` replaces the size of its
    blocks wherever it is not 0, for the slices of tensor parallelism.
    """
    sizes = [grain_of(elements) if elements >= BLOCKED else 0 for _, elements in gradients]
    sizes = [other or size for size, other in itertools.zip_longest(sizes, given)]
    if gradients and gradients[0][0].device.type != "cpu":
        return _on_accelerator(gradients, sizes)
    blocks: list[torch.Tensor] = []
    counts = []
    small = [gradient for (gradient, _), size in zip(gradients, sizes, strict=True) if not size]
    norms = iter(torch._foreach_norm(small) if small else ())
    for (gradient, _), size in zip(gradients, sizes, strict=True):
        found = _block_norms(gradient.reshape(-1), size) if size else [next(norms).view(1)]
        counts.append(sum(norm.numel() for norm in found))
        blocks += found
    values = iter(torch.cat([block.double() for block in blocks]).tolist() if blocks else ())
    return [exact_sum([value * value for value in itertools.islice(values, count)]) for count in counts]


def _on_accelerator(gradients: Sequence[tuple[torch.Tensor, int]], sizes: Sequence[int]) -> list[tuple[float, ...]]:
    alike: dict[tuple[int, torch.dtype], list[int]] = {}
    for index, (gradient, elements) in enumerate(gradients):
        width = sizes[index] or 1 << (max(elements, GRAIN) - 1).bit_length()
        alike.setdefault((width, torch.promote_types(gradient.dtype, torch.float32)), []).append(index)
    norms = [
        block.double()
        for (width, dtype), indices in alike.items()
        for block in _matrix_norms([gradients[index][0].reshape(-1) for index in indices], width, dtype)
    ]
    values = iter(torch.cat(norms).tolist())
    squares = {
        index: exact_sum(
            [value * value for value in itertools.islice(values, -(-gradients[index][0].numel() // width))]
        )
        for (width, _), indices in alike.items()
        for index in indices
    }
    return [squares[index] for index in range(len(gradients))]


def _matrix_norms(flats: Sequence[torch.Tensor], width: int, dtype: torch.dtype) -> Iterator[torch.Tensor]:
    """Yield the norms of all blocks of `width` elements, in order. Each tensor's last block is padded with zeros."""
    rows, used = max(1, min(MATRIX_ROWS, MATRIX_ELEMENTS // width)), 0
    matrix = flats[0].new_zeros((rows, width), dtype=dtype)
    for piece in (piece for flat in flats for piece in flat.split(rows * width)):
        needed = -(-piece.numel() // width)
        if used + needed > rows:
            yield torch.linalg.vector_norm(matrix, dim=1)[:used]
            matrix.zero_()
            used = 0
        matrix.view(-1).narrow(0, used * width, piece.numel()).copy_(piece)
        used += needed
    yield torch.linalg.vector_norm(matrix, dim=1)[:used]


def assign_norm_ranks(parameters: Sequence[tuple[tuple[int, ...], int]]) -> list[int]:
    """For each (ranks that have a gradient, its size), choose the rank that computes its norm, balancing the work."""
    seen: Counter[tuple[tuple[int, ...], int]] = Counter()
    found = []
    for ranks, elements in parameters:
        found.append(ranks[seen[ranks, elements] % len(ranks)])
        seen[ranks, elements] += 1
    return found


def _block_norms(flat: torch.Tensor, grain: int) -> list[torch.Tensor]:
    end = flat.numel() // grain * grain
    found = [torch.linalg.vector_norm(flat[:end].view(-1, grain), dim=1)] if end else []
    return [*found, torch.linalg.vector_norm(flat[end:]).view(1)] if end < flat.numel() else found


def exact_sum(values: Iterable[float]) -> tuple[float, ...]:
    """Return SUMS floats with the same sum as `values`: the rounded sum, followed by the rounding errors."""
    left = list(values)
    if not all(map(math.isfinite, left)):
        return math.inf, *(0.0 for _ in range(SUMS - 1))
    found = []
    for _ in range(SUMS):
        found.append(math.fsum(left))
        left.append(-found[-1])
    return tuple(found)
