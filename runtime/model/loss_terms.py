"""Weights the terms of a model's own loss, so that a step's microbatches give the loss of one large batch.

A mean cross-entropy must be weighted by its number of targets, and any other term equally for all microbatches.

    the loss is            how it is weighted
    one cross-entropy      it is returned as (sum, count), and the step divides by the total count afterwards
    several terms          each cross-entropy is scaled by its share of the step's targets, which are counted beforehand
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn


@dataclass(frozen=True, slots=True)
class MeanEntropy:
    """A call of `cross_entropy` or `nll_loss` that averages over class indices."""

    value: torch.Tensor
    node: Any
    """The value's `grad_fn`, before the model adds another term to it in place."""
    target: torch.Tensor
    ignore_index: int
    class_weights: torch.Tensor | None

    @staticmethod
    def of(func: Any, args: Any, kwargs: Mapping[str, Any] | None, result: Any) -> MeanEntropy | None:
        """Describe an operation. None for any other one."""
        if func is not nn.functional.cross_entropy and func is not nn.functional.nll_loss:
            return None
        bound = inspect.signature(func).bind(*args, **(kwargs or {}))
        bound.apply_defaults()
        given = bound.arguments
        if given["reduction"] != "mean" or given["target"].is_floating_point():
            return None
        return MeanEntropy(result, result.grad_fn, given["target"], given["ignore_index"], given["weight"])

    @property
    def count(self) -> float:
        """The denominator of the mean."""
        counted = self.target != self.ignore_index
        return float((counted if self.class_weights is None else self.class_weights[self.target[counted]]).sum().cpu())


def is_only_term(entropies: Sequence[MeanEntropy], loss: torch.Tensor) -> bool:
    """Whether there is one cross-entropy, and all gradients of `loss` pass through it."""
    if len(entropies) != 1:
        return False
    waiting: list[Any] = [loss.grad_fn]
    seen = {None, entropies[0].node}
    while waiting:
        if (node := waiting.pop()) not in seen:
            if not node.next_functions:
                return False
            seen.add(node)
            waiting += [earlier for earlier, _ in node.next_functions]
    return True


def as_sum(loss: torch.Tensor, entropy: MeanEntropy) -> tuple[torch.Tensor, float]:
    """Convert a loss whose only term is `entropy` to (sum, count)."""
    count = entropy.count
    return (loss.float() * count if count else loss.new_zeros(())), count


def count_targets(batches: Iterable[Any], ignore_indices: Collection[int]) -> Counter[str]:
    """Count the targets that each field of these microbatches would give a cross-entropy."""
    counts: Counter[str] = Counter()
    for batch in batches:
        for name, _, labels in _candidates(batch):
            counts.update({f"{name} {index}": int((labels != index).sum()) for index in ignore_indices})
    return counts


@dataclass(frozen=True, slots=True)
class StepTargets:
    """The result of count_targets() for all microbatches of a step."""

    counts: Mapping[str, int]
    microbatches: int

    def scaled(self, entropy: MeanEntropy, batch: Any) -> torch.Tensor:
        """Scale a cross-entropy of `batch` so that its mean over the microbatches is its mean over all targets."""
        if not (count := entropy.count):
            return entropy.value.nan_to_num() * 0
        total = self.counts.get(f"{_field_of(entropy, batch)} {entropy.ignore_index}")
        if not total or entropy.class_weights is not None:
            return entropy.value
        return entropy.value * (count * self.microbatches / total)


def _candidates(batch: Any) -> Iterator[tuple[str, bool, torch.Tensor]]:
    """Yield (name, whether shifted, values) for each integer field, and for it without its first position."""
    fields = batch.items() if isinstance(batch, Mapping) else ()
    # Labels come first, because without padding they may equal the input.
    for name, value in sorted(fields, key=lambda field: "label" not in field[0] and "target" not in field[0]):
        if isinstance(value, torch.Tensor) and not value.is_floating_point() and not name.endswith("mask"):
            yield name, False, value
            if value.dim() > 1:
                yield f"{name}[1:]", True, value[..., 1:]


def _field_of(entropy: MeanEntropy, batch: Any) -> str:
    """The name of the candidate that holds the cross-entropy's targets. Empty if the model computed them."""
    target = entropy.target.flatten().cpu().long()
    counted = target[target != entropy.ignore_index]
    for name, shifted, values in _candidates(batch):
        labels = values.flatten().cpu().long()
        # A causal model drops the first position, and may pad the end. A masked one may select the counted positions.
        same_targets = counted.equal(labels[labels != entropy.ignore_index])
        if target.equal(labels) or (same_targets and (shifted or len(counted) == len(target))):
            return name
    return ""
