"""Weights the means of validation microbatches, so that they combine to the mean over one large batch.

    a value that has no count             its weight
    a loss with a mean cross-entropy      that entropy's denominator, which leaves out padding
    any other loss                        the elements of the target, or else the samples
    a metric                              that of the loss, unless the loss has class weights

A model's own loss with several terms has each of its cross-entropies scaled beforehand, as in training.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from holdfast.proto.inputs.limits import NESTING

from ..base.data.microbatch import TARGETS, Batch
from ..base.state.inspection import Items, all_items, instances_in
from .model.loss_terms import MeanEntropy, StepTargets


def size_of(batch: Batch) -> int:
    """The number of elements in a microbatch's target if that is a tensor, and otherwise the number of its samples."""
    inputs, target = batch
    if isinstance(inputs, Mapping):
        target = next((inputs[name] for name in TARGETS if name in inputs), target)
    if isinstance(target, torch.Tensor) and target.dim():
        return target.numel()
    if isinstance(target, (list, tuple)) and target and all(isinstance(value, Mapping) for value in target):
        return len(target)  # A collator has left the samples apart, as for object detection.
    tensors = instances_in(enumerate((inputs, target)), torch.Tensor, NESTING, _items)
    return next((len(tensor) for tensor in tensors if tensor.dim()), 1)


def _items(value: Any) -> Items:
    return value.items() if isinstance(value, Mapping) else all_items(value)


class _Entropies(TorchFunctionMode):
    """Collects the mean cross-entropies that a function computes."""

    def __init__(self) -> None:
        super().__init__()
        self.found: list[MeanEntropy] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if entropy := MeanEntropy.of(func, args, kwargs, result):
            self.found.append(entropy)
        return result


class CountedLoss:
    """The user's loss. During a validation, it turns a mean cross-entropy into (sum, count)."""

    def __init__(self, loss: Callable[[Any, Any], Any]) -> None:
        self._loss = loss
        self._is_validating = False
        self.has_class_weights = False
        """Whether the counts are sums of class weights, and not numbers of targets."""

    @contextmanager
    def validating(self) -> Iterator[None]:
        """Wrap a validation."""
        self._is_validating = True
        try:
            yield
        finally:
            self._is_validating = False

    def __call__(self, output: Any, target: Any) -> Any:
        """Compute the loss of a microbatch."""
        if not self._is_validating:
            return self._loss(output, target)
        entropies = _Entropies()
        with entropies:
            mean = self._loss(output, target)
        if not entropies.found or not isinstance(mean, torch.Tensor):
            return mean
        self.has_class_weights = any(entropy.class_weights is not None for entropy in entropies.found)
        count = torch.stack([entropy.count.double() for entropy in entropies.found]).sum()
        return mean.double().masked_fill(count == 0, 0) * count, count


@dataclass(frozen=True, slots=True)
class ValidationTargets(StepTargets):
    """The targets of all validation data. A microbatch counts size_of() times, also in `microbatches`."""

    def scaled(self, entropy: MeanEntropy, batch: Any) -> torch.Tensor:
        """Scale a cross-entropy of `batch` so that its weighted mean is its mean over all targets."""
        own = size_of((batch, None))
        counts = {name: count * own for name, count in self.counts.items()}
        return StepTargets(counts, self.microbatches).scaled(entropy, batch)
