"""Gradient norms whose bits do not depend on how the gradients are sharded over ranks.

    gradient  |------|------|------|--|      blocks of grain_of(elements); a small parameter is one block
                 norm of each block, squared as float64 ──▶ summed without rounding, into SUMS floats

With ZeRO-1, a rank has only its own shards of large gradients, and each shard consists of complete blocks.
step_barrier.py adds all contributions and rounds once, so the assignment of blocks to ranks does not affect the result.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

import torch

from .zero1_ranges import BLOCKED, grain_of

SUMS: Final = 3
"""Three floats hold 159 bits, which is enough for the squares of float32 norms that differ by a factor of 2^50."""


def squared_norms(gradients: Sequence[tuple[torch.Tensor, int]]) -> list[tuple[float, ...]]:
    """Return the squared norm of each gradient or block-aligned shard, as SUMS floats whose sum is the value.

    Each tensor is paired with the number of elements in its complete parameter.
    """
    blocks: list[torch.Tensor] = []
    counts = []
    small = [gradient for gradient, elements in gradients if elements < BLOCKED]
    norms = iter(torch._foreach_norm(small) if small else ())
    for gradient, elements in gradients:
        found = [next(norms).view(1)] if elements < BLOCKED else _block_norms(gradient.reshape(-1), grain_of(elements))
        counts.append(sum(norm.numel() for norm in found))
        blocks += found
    values = iter(torch.cat([block.double() for block in blocks]).tolist() if blocks else ())
    return [exact_sum([value * value for value in itertools.islice(values, count)]) for count in counts]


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
