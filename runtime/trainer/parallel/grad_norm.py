"""Gradient norms whose bits do not depend on how the gradients are sharded over ranks.

    gradient  |------|------|------|--|      blocks of grain_of(elements); a small parameter is one block
                 norm of each block, squared as float64 ──▶ summed without rounding, into SUMS floats

With ZeRO-1, a rank has only its own shards of large gradients, and each shard consists of complete blocks.
step_barrier.py adds all contributions and rounds once, so the assignment of blocks to ranks does not affect the result.

A GPU divides a reduction among its threads by the shape and alignment of its input, so a block's norm would depend
on how many blocks the rank has. There, blocks are copied into a float32 matrix whose shape depends only on their size.
A part of a gradient that already is such a matrix is reduced in place.
"""

import itertools
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import torch

from .zero1_ranges import BLOCKED, GRAIN, grain_of

SUMS: Final = 3
"""Three floats hold 159 bits, which is enough for the squares of float32 norms that differ by a factor of 2^50."""
MATRIX_ELEMENTS: Final = 1 << 22
MATRIX_ROWS: Final = 256
"""Limits on the matrix of blocks that an accelerator reduces at once. Changing them changes the norms' last bits."""
_ALIGN_BYTES: Final = 64
_Norms = tuple[list[torch.Tensor], dict[int, int]]


@dataclass(frozen=True, slots=True)
class BlockNorms:
    """The norms of the blocks of some gradients, which may still be on their device."""

    values: torch.Tensor
    counts: dict[int, int]
    """The index of each gradient, in the order of `values` -> its number of blocks."""

    def squared(self) -> list[tuple[float, ...]]:
        """Return each gradient's squared norm, as SUMS floats whose sum is the value."""
        squares = iter(self.values.double().square().tolist())
        sums = {index: exact_sum(itertools.islice(squares, count)) for index, count in self.counts.items()}
        return [sums[index] for index in range(len(sums))]


def block_norms(gradients: Sequence[tuple[torch.Tensor, int]], given: Sequence[int] = ()) -> BlockNorms:
    """Compute the norms of gradients or block-aligned shards, without waiting for their device.

    Each tensor is paired with the number of elements in its complete parameter. `given` replaces the size of its
    blocks wherever it is not 0, for the slices of tensor parallelism.
    """
    sizes = [grain_of(elements) if elements >= BLOCKED else 0 for _, elements in gradients]
    sizes = [other or size for size, other in itertools.zip_longest(sizes, given)]
    compute = _on_accelerator if gradients and gradients[0][0].device.type != "cpu" else _on_cpu
    norms, counts = compute(gradients, sizes)
    return BlockNorms(torch.cat(norms) if norms else torch.empty(0), counts)


def _on_cpu(gradients: Sequence[tuple[torch.Tensor, int]], sizes: Sequence[int]) -> _Norms:
    blocks: list[torch.Tensor] = []
    counts = {}
    small = [gradient for (gradient, _), size in zip(gradients, sizes, strict=True) if not size]
    norms = iter(torch._foreach_norm(small) if small else ())
    for index, ((gradient, _), size) in enumerate(zip(gradients, sizes, strict=True)):
        found = _row_norms(gradient.reshape(-1), size) if size else [next(norms).view(1)]
        counts[index] = sum(norm.numel() for norm in found)
        blocks += found
    return blocks, counts


def _on_accelerator(gradients: Sequence[tuple[torch.Tensor, int]], sizes: Sequence[int]) -> _Norms:
    alike: dict[tuple[int, torch.dtype], list[int]] = {}
    for index, (gradient, elements) in enumerate(gradients):
        width = sizes[index] or 1 << (max(elements, GRAIN) - 1).bit_length()
        alike.setdefault((width, torch.promote_types(gradient.dtype, torch.float32)), []).append(index)
    norms: list[torch.Tensor] = []
    counts: dict[int, int] = {}
    for (width, dtype), indices in alike.items():
        norms += _matrix_norms([gradients[index][0].reshape(-1) for index in indices], width, dtype)
        counts |= {index: -(-gradients[index][0].numel() // width) for index in indices}
    return norms, counts


def _matrix_norms(flats: Sequence[torch.Tensor], width: int, dtype: torch.dtype) -> Iterator[torch.Tensor]:
    """Yield the norms of all blocks of `width` elements, in order. Each tensor's last block is padded with zeros."""
    rows = max(1, min(MATRIX_ROWS, MATRIX_ELEMENTS // width))
    matrix = flats[0].new_empty(rows * width, dtype=dtype)
    for pieces, end in _matrices(flats, rows * width, width):
        source = pieces[0]
        if len(source) < len(matrix) or source.dtype != dtype or source.data_ptr() % _ALIGN_BYTES:
            source = matrix.zero_() if sum(map(len, pieces.values())) < end else matrix
            places = [matrix[start : start + len(piece)] for start, piece in pieces.items()]
            torch._foreach_copy_(places, [*pieces.values()])
        yield torch.linalg.vector_norm(source.view(rows, width), dim=1)[: end // width]


def _matrices(flats: Sequence[torch.Tensor], size: int, width: int) -> Iterator[tuple[dict[int, torch.Tensor], int]]:
    """Fill matrices of `size` elements. Yields the pieces of each by their offset, and the end of its last row."""
    pieces: dict[int, torch.Tensor] = {}
    end = 0
    for piece in (piece for flat in flats if len(flat) for piece in flat.split(size)):
        if end + len(piece) > size:
            yield pieces, end
            pieces = {}
            end = 0
        pieces[end] = piece
        end += -(-len(piece) // width) * width
    if pieces:
        yield pieces, end


def assign_norm_ranks(parameters: Sequence[tuple[tuple[int, ...], int]]) -> list[int]:
    """For each (ranks that have a gradient, its size), choose the rank that computes its norm, balancing the work."""
    seen: Counter[tuple[tuple[int, ...], int]] = Counter()
    found = []
    for ranks, elements in parameters:
        found.append(ranks[seen[ranks, elements] % len(ranks)])
        seen[ranks, elements] += 1
    return found


def _row_norms(flat: torch.Tensor, grain: int) -> list[torch.Tensor]:
    end = flat.numel() // grain * grain
    found = [torch.linalg.vector_norm(flat[:end].view(-1, grain), dim=1)] if end else []
    return [*found, torch.linalg.vector_norm(flat[end:]).view(1)] if end < flat.numel() else found


def exact_sum(values: Iterable[float]) -> tuple[float, ...]:
    """Return SUMS floats with the same sum as `values`: the rounded sum, followed by the rounding errors."""
    left = list(values)
    if len(left) == 1 and math.isfinite(left[0]):
        return left[0], *(0.0,) * (SUMS - 1)
    if not all(map(math.isfinite, left)):
        return math.inf, *(0.0 for _ in range(SUMS - 1))
    found = []
    for _ in range(SUMS):
        found.append(math.fsum(left))
        left.append(-found[-1])
    return tuple(found)
