"""Follows the targets through a traced forward pass, to learn how the loss can be weighted."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from ...base.data.microbatch import Batch
from .loss_terms import MeanEntropy, is_batch_field
from .nested_tensors import tensors_in
from .partial_forward import operands, operation_name, version
from .target_counts import IGNORE_INDEX, TargetCount, count_that_gives, labels_in

_TARGETS: Final = -1
"""The origin of a value that depends on the targets other than through a mean cross-entropy. Those are numbered."""


@dataclass(frozen=True, slots=True)
class LossWeighting:
    """What the traces have shown about the loss."""

    counted_by: TargetCount | None = None
    """Predicts the count of a loss that is (sum, count)."""
    is_weighted: bool = False
    """Whether a microbatch with more targets counts more, in every term that depends on them."""
    ignore_indices: frozenset[int] = frozenset()
    """Of all cross-entropies, with any reduction and in any layer."""
    hooks_tensors: bool = False
    """Whether the forward pass registers gradient hooks."""

    @staticmethod
    def combined(found: Sequence[LossWeighting]) -> LossWeighting:
        """The weighting for microbatches of several forms."""
        return LossWeighting(
            next((form.counted_by for form in found if form.counted_by), None),
            all(form.is_weighted for form in found),
            frozenset(index for form in found for index in form.ignore_indices),
            any(form.hooks_tensors for form in found),
        )


class TargetUse(TorchFunctionMode):
    """Active while one microbatch is copied to the device and traced."""

    def __init__(self, batch: Batch) -> None:
        super().__init__()
        self._batch = batch
        self._origins = WeakIdKeyDictionary({labels: frozenset({_TARGETS}) for labels in labels_in(batch)})
        self._entropies: list[MeanEntropy] = []
        self._ignore_indices: set[int] = set()
        self._hooks_tensors = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        keywords = kwargs or {}
        name = operation_name(func)
        versions = [(tensor, version(tensor)) for tensor in tensors_in(args[:1])]
        result = func(*args, **keywords)
        self._hooks_tensors |= name == "register_hook"
        origins = self._origins_of(operands(name, args, keywords))
        if func is nn.functional.cross_entropy or func is nn.functional.nll_loss:
            self._ignore_indices.add(keywords.get("ignore_index", IGNORE_INDEX))
            origins = frozenset({_TARGETS})
        if entropy := MeanEntropy.of(func, args, kwargs, result):
            origins = frozenset({len(self._entropies)})
            self._entropies.append(entropy)
        if origins and name != "embedding":  # A decoder takes the labels as its input too.
            modified = [tensor for tensor, before in versions if version(tensor) != before]
            self._origins.update(dict.fromkeys((*tensors_in(result), *modified), origins))
        return result

    def _origins_of(self, tensors: Collection[torch.Tensor]) -> frozenset[int]:
        return frozenset(origin for tensor in tensors for origin in self._origins.get(tensor, ()))

    def weighting(self, loss: Any, *, is_own: bool, one_term: bool, in_last_layer: int) -> LossWeighting:
        """Judge the traced `loss`. `in_last_layer` is the number of mean cross-entropies after the last block."""
        ignore_indices = frozenset(self._ignore_indices)
        count: torch.Tensor | float
        if is_own and one_term:
            count = self._entropies[-1].count
        elif isinstance(loss, tuple) and len(loss) == 2:
            count = loss[1]
        else:
            is_weighted = is_own and self._has_only_scaled_terms(loss, in_last_layer)
            return LossWeighting(None, is_weighted, ignore_indices, self._hooks_tensors)
        counts_microbatches = not isinstance(count, torch.Tensor) and count == 1
        counted_by = None if counts_microbatches else count_that_gives(float(count), self._batch, ignore_indices)
        return LossWeighting(counted_by, True, ignore_indices, self._hooks_tensors)

    def _has_only_scaled_terms(self, loss: Any, in_last_layer: int) -> bool:
        origins = self._origins_of(list(tensors_in(loss)))
        first = len(self._entropies) - in_last_layer
        return bool(origins) and all(
            origin >= first and is_batch_field(self._entropies[origin], self._batch[0]) for origin in origins
        )
