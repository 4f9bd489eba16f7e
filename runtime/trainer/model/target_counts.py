"""Counts the targets of a microbatch from its data alone, before any forward pass.

A plain loop divides each microbatch's loss by the step's total count before the backward pass. That order matters to
whatever is not linear in a backward pass: an attached loss, a hook that clips, the range of float16. A pipeline starts
its first backward pass before it has seen all losses, so the total must come from the data.

Invariant: a TargetCount is only a prediction. The step's barrier compares it with the counts that the losses return.

The trace finds out whether a loss counts a field's values other than padding, a mask's ones, or the samples. For any
other count, and with `layers=`, the gradients are corrected after the backward pass, which is right only if that is
linear.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

import torch

from ...base.data.microbatch import Batch

IGNORE_INDEX: Final = -100
"""The default of torch's losses."""


@dataclass(frozen=True, slots=True)
class TargetCount:
    """Counts the elements of one field of a microbatch."""

    field: str
    ignored: int | None = None
    """The value that does not count."""
    shifted: bool = False
    """Leave out the first position, as a causal model does."""
    samples_only: bool = False

    def of(self, batch: Batch) -> int:
        """The count for a microbatch, or 0 if it lacks the field."""
        if (values := _fields(batch).get(self.field)) is None:
            return 0
        if self.samples_only:
            return len(values)
        if self.shifted:
            values = values[..., 1:]
        return values.numel() if self.ignored is None else int((values != self.ignored).sum())


def count_that_gives(count: float, batch: Batch, ignore_indices: Collection[int]) -> TargetCount | None:
    """Find the way of counting that gives `count` for this microbatch."""
    return next((way for way in _ways(batch, ignore_indices) if way.of(batch) == count), None)


def _ways(batch: Batch, ignore_indices: Collection[int]) -> Iterator[TargetCount]:
    """Yield the ways of counting. Without padding several agree, so the likeliest come first."""
    fields = _fields(batch)
    for name in sorted(fields, key=lambda name: (not is_label(name), not _is_mask(name))):
        values = fields[name]
        if _is_mask(name):
            ignored: Collection[int | None] = [0]
        elif values.is_floating_point():
            ignored = [None]
        else:
            ignored = sorted(ignore_indices) or [IGNORE_INDEX]
        for value in ignored:
            if values.dim() > 1 and value is not None:
                yield TargetCount(name, value, shifted=True)
            yield TargetCount(name, value)
    for name in fields:
        yield TargetCount(name, samples_only=True)


def _fields(batch: Batch) -> dict[str, torch.Tensor]:
    found: dict[str, Any] = {}
    for side, value in zip(("input", "target"), batch, strict=True):
        if isinstance(value, Mapping):
            found |= {str(name): part for name, part in value.items()}
        elif isinstance(value, (tuple, list)):
            found |= {f"{side} {index}": part for index, part in enumerate(value)}
        else:
            found[side] = value
    return {name: value for name, value in found.items() if _is_dense(value)}


def _is_dense(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.dim() > 0 and value.layout is torch.strided and not value.is_nested


def is_label(name: str) -> bool:
    """Whether a field of this name holds targets."""
    return ("label" in name or "target" in name) and not _is_mask(name)


def _is_mask(name: str) -> bool:
    return name.endswith("mask")


def labels_in(batch: Batch) -> list[torch.Tensor]:
    """The fields of a microbatch that hold targets."""
    return [values for name, values in _fields(batch).items() if is_label(name)]


def count_labels(batch: Batch, ignore_indices: Collection[int]) -> int | None:
    """The number of class indices in a microbatch that are not padding. None if it has no field for them."""
    # Reading a tensor that the dataset keeps on a device would make the host wait.
    labels = [values for values in labels_in(batch) if values.device.type == "cpu" and not values.is_floating_point()]
    if labels:
        return sum(int((values != ignored).sum()) for values in labels for ignored in ignore_indices or [IGNORE_INDEX])
    masks = [
        values
        for name, values in _fields(batch).items()
        if _is_mask(name) and values.device.type == "cpu" and ignore_indices
    ]
    return sum(int(values.count_nonzero()) for values in masks) if masks else None
