"""Norms of gradients that come out the same, to the bit, whoever has which part of them.

    gradient  |------|------|------|--|      blocks of cut.grain_of(elements); a small parameter is one block
                 norm of each block, squared as float64 ──▶ added without an error: SUMS floats hold the sum

With ZeRO-1 a rank has only its own parts of large gradients, and these consist of whole blocks. The barrier adds all
that it is told in one exactly rounded sum (barrier.py), so how blocks were dealt to ranks does not show.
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
"""159 bits: enough for squares of float32 norms that are 2^50 apart."""


def squared_norms(gradients: Sequence[tuple[torch.Tensor, int]]) -> list[tuple[float, ...]]:
    """The squared norm of each gradient, or part of one that is cut between blocks, as SUMS floats to be added.

    With each goes the number of elements of its whole parameter.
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


def take_turns(parameters: Sequence[tuple[tuple[int, ...], int]]) -> list[int]:
    """For each (ranks that have a gradient, its elements), the one of them that measures it: an even share each."""
    seen: Counter[tuple[tuple[int, ...], int]] = Counter()
    found = []
    for ranks, elements in parameters:
        found.append(ranks[seen[ranks, elements] % len(ranks)])
        seen[ranks, elements] += 1
    return found


def _block_norms(flat: torch.Tensor, grain: int) -> list[torch.Tensor]:
    whole = flat.numel() // grain * grain
    found = [torch.linalg.vector_norm(flat[:whole].view(-1, grain), dim=1)] if whole else []
    return [*found, torch.linalg.vector_norm(flat[whole:]).view(1)] if whole < flat.numel() else found


def exact_sum(values: Iterable[float]) -> tuple[float, ...]:
    """SUMS floats with the same sum: the rounded one, then what rounding left out."""
    left = list(values)
    if not all(map(math.isfinite, left)):
        return math.inf, *(0.0 for _ in range(SUMS - 1))
    found = []
    for _ in range(SUMS):
        found.append(math.fsum(left))
        left.append(-found[-1])
    return tuple(found)
