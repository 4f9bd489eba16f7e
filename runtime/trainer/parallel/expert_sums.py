"""Sums the gradients of the slices of experts that this rank owns. Nothing is reduced between ranks.

An owner gets every microbatch's gradient, in the order of the microbatches. A running sum therefore has the same bits
in every layout, and needs one buffer instead of the several of tree_sum.py.
"""

from collections.abc import Mapping

import torch

from ...base.torch_compat import storage_references
from .grad_buckets import allocate, sum_dtype
from .zero1 import Key, Shards


class ExpertSums:
    """One rank's sums. Their memory is reused across steps."""

    def __init__(self, shards: Shards, rank: int, dtype: torch.dtype | None) -> None:
        self._shards = shards
        self._dtype = dtype
        self._slices = {
            key: [number for number, owner in enumerate(shards.slice_owners(key)) if owner == rank]
            for key in sorted(shards.routed)
            if shards.weights[key].requires_grad
        }
        self._sums: dict[Key, torch.Tensor] = {}
        self._begun: set[tuple[Key, int]] = set()

    def clear(self) -> None:
        """Start a step. A sum that the optimizer has retained is not reused."""
        alone = storage_references(torch.empty(1))
        self._sums = {key: total for key, total in self._sums.items() if storage_references(total) <= alone}
        self._begun.clear()

    def release(self) -> None:
        """Free the sums."""
        self._sums = {}

    def add(self, number: int, gradients: Mapping[Key, torch.Tensor]) -> None:
        """Add the next microbatch's gradients of slice `number`."""
        for key, gradient in gradients.items():
            total = self._slice(key, number).view(gradient.shape)
            if (key, number) in self._begun:
                total.add_(gradient)
            else:
                total.copy_(gradient)
                self._begun.add((key, number))

    def totals(self) -> dict[Key, torch.Tensor]:
        """Return this rank's shard of each gradient. That of a slice without tokens is zero."""
        for key, numbers in self._slices.items():
            for number in numbers:
                if (key, number) not in self._begun:
                    self._slice(key, number).zero_()
        return {key: self._sum(key).detach() for key in self._slices}

    def _slice(self, key: Key, number: int) -> torch.Tensor:
        numbers = self._slices[key]
        return self._sum(key).view(len(numbers), -1)[number - numbers[0]]

    def _sum(self, key: Key) -> torch.Tensor:
        if key not in self._sums:
            shard = self._shards.shard(key)
            self._sums[key] = allocate(len(shard), shard.new_empty(0, dtype=sum_dtype(shard, self._dtype)))
        return self._sums[key]
