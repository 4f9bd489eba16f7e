"""Weights the terms of a model's own loss, so that a step's microbatches give the loss of one large batch.

A mean cross-entropy must be weighted by its number of targets, and any other term equally for all microbatches.

    the loss is            how it is weighted
    one cross-entropy      it is returned as (sum, count); target_counts.py predicts the step's total count
    several terms          each cross-entropy is scaled by its share of the step's targets, which are counted beforehand

Invariant: counts stay on the device, because reading one would make the host wait in every microbatch.
"""

import inspect
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from ...base.device.placement import upload


@dataclass(frozen=True, slots=True)
class MeanEntropy:
    """A call of `cross_entropy` or `nll_loss` that averages over class indices."""

    value: torch.Tensor
    node: Any
    """The value's `grad_fn`, before the model adds another term to it in place."""
    scores: torch.Tensor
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
        return MeanEntropy(
            result, result.grad_fn, given["input"], given["target"], given["ignore_index"], given["weight"]
        )

    @property
    def count(self) -> torch.Tensor:
        """The denominator of the mean."""
        counted = self.target != self.ignore_index
        if self.class_weights is None:
            return counted.sum()
        weights = self.class_weights[self.target.long() * counted]
        # On a GPU, selecting elements would wait for their number.
        return (weights[counted] if weights.device.type == "cpu" else weights * counted).sum()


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


def as_sum(loss: torch.Tensor, entropy: MeanEntropy) -> tuple[torch.Tensor, torch.Tensor]:
    """Convert a loss whose only term is `entropy` to (sum, count)."""
    count = entropy.count
    # In float64, the count times the step's factor rounds to the microbatch's share, as a plain loop computes it.
    if count.device.type == "cpu":
        return (loss.double() * float(count) if count else loss.new_zeros(())), count
    if entropy.class_weights is not None and entropy.scores.requires_grad:  # Targets of weight 0 get a gradient of 0/0.
        entropy.scores.register_hook(lambda gradient: gradient.masked_fill(count == 0, 0))
    return loss.double().masked_fill(count == 0, 0) * count.double(), count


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
        count = entropy.count.double()
        factor = torch.ones_like(count)  # for targets that the model has computed
        fields = [*_candidates(batch)] if entropy.class_weights is None else []
        for name, shifted, values in reversed(fields):  # The first field that holds the targets decides.
            total = self.counts.get(f"{name} {entropy.ignore_index}")
            share = count * self.microbatches / total if total else torch.ones_like(count)
            factor = share.where(_holds_targets(values, entropy, shifted=shifted), factor)
        value = entropy.value.masked_fill(count == 0, 0)
        precise = torch.promote_types(value.dtype, torch.float32)
        return (value.to(precise) * factor.to(precise)).to(value.dtype)


def is_batch_field(entropy: MeanEntropy, batch: Any) -> bool:
    """Whether StepTargets can scale this cross-entropy. It waits for the device."""
    fields = _candidates(batch) if entropy.class_weights is None else ()
    return any(_holds_targets(values, entropy, shifted=shifted) for _, shifted, values in fields)


def _candidates(batch: Any) -> Iterator[tuple[str, bool, torch.Tensor]]:
    """Yield (name, whether shifted, values) for each integer field, and for it without its first position."""
    fields = batch.items() if isinstance(batch, Mapping) else ()
    # Labels come first, because without padding they may equal the input.
    for name, value in sorted(fields, key=lambda field: "label" not in field[0] and "target" not in field[0]):
        if isinstance(value, torch.Tensor) and not value.is_floating_point() and not name.endswith("mask"):
            yield name, False, value
            if value.dim() > 1:
                yield f"{name}[1:]", True, value[..., 1:]


def _holds_targets(values: torch.Tensor, entropy: MeanEntropy, *, shifted: bool) -> torch.Tensor:
    """Whether a candidate holds the cross-entropy's targets, as a scalar on their device."""
    target, ignored = entropy.target.flatten().long(), entropy.ignore_index
    labels = upload(values, target.device).flatten().long()
    # A causal model drops the first position, and may pad the end. A masked one may select the counted positions.
    same = (_counted(target, ignored, len(target)) == _counted(labels, ignored, len(target))).all()
    same &= (target != ignored).sum() == (labels != ignored).sum()
    if not shifted:
        same &= (target != ignored).all()
    return same | (target == labels).all() if len(target) == len(labels) else same


def _counted(labels: torch.Tensor, ignored: int, length: int) -> torch.Tensor:
    """The labels that count, in their order, cut or padded to a length that does not depend on their values."""
    order = (labels == ignored).byte().argsort(stable=True)[:length]
    return nn.functional.pad(labels[order], (0, length - len(order)), value=ignored)
