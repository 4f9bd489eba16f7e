"""Converts a user's microbatch to the pipeline's form: (inputs of the first layer, target of the loss).

A pair (inputs, target) is used as it is. A dictionary, such as {"input_ids": ..., "labels": ...}, must have exactly one
key from TARGETS, which holds the target. The other values are matched by name to the parameters of the first layer's
forward(). If no name matches, all are passed in the dictionary's order.
"""

import inspect
from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch
from torch import nn
from torch.utils.data import default_collate

from holdfast.proto.errors import ConfigError

Batch = tuple[Any, Any]
TARGETS: Final = ("labels", "label", "targets", "target")


def pair(batch: Any, what: str, names: Sequence[str] | None = ()) -> Batch:
    """Convert `batch` to (inputs, target).

    Args:
        batch: A pair or a dictionary.
        what: The batch's name in error messages.
        names: The parameters of the first layer's forward(); None for a model that takes the dictionary as it is.

    Raises:
        ConfigError: The batch has neither form, or lacks an input.
    """
    if isinstance(batch, Mapping):
        if names is None:
            return batch, None
        found = [name for name in TARGETS if name in batch]
        if len(found) != 1 or len(batch) < 2:
            raise ConfigError(
                f"{what} is a dictionary of {', '.join(map(str, batch)) or 'nothing'}: it must contain exactly one of "
                f"{', '.join(TARGETS)}, and at least one input; use a DataLoader's collate_fn to rename or pair them"
            )
        return _inputs({name: value for name, value in batch.items() if name != found[0]}, names), batch[found[0]]
    if not isinstance(batch, (tuple, list)) or len(batch) != 2:
        raise ConfigError(f"{what} must be a pair (input, target), got {_named(batch)}")
    inputs, target = batch
    return _inputs(inputs, names) if isinstance(inputs, Mapping) and names is not None else inputs, target


def _inputs(named: Mapping[str, Any], names: Sequence[str]) -> Any:
    taken = [name for name in names if name in named] or list(named)
    if taken[0] in names and (left := [name for name in names[: names.index(taken[-1])] if name not in named]):
        raise ConfigError(
            f"the first layer's forward takes {left[0]} before {taken[-1]}, but the data has no {left[0]}"
        )
    return tuple(named[name] for name in taken) if len(taken) > 1 else named[taken[0]]


def parameters_of(module: nn.Module | None) -> tuple[str, ...]:
    """The parameter names of the module's forward(); empty for None."""
    return tuple(inspect.signature(module.forward).parameters) if module is not None else ()


def stacked(samples: list[Any]) -> Any:
    """Stack the samples of a microbatch along a new first dimension. Raises ConfigError."""
    try:
        if not all(isinstance(sample, (tuple, list, Mapping)) for sample in samples):
            return samples[0]  # Let pair() refuse it: two stacked scalars would look like a pair.
        return default_collate(samples)
    except (RuntimeError, TypeError, KeyError) as error:
        why = " ".join(str(error).split())
        raise ConfigError(f"the samples of the dataset cannot be stacked into a microbatch: {why}") from None


def stacked_rows(rows: list[Mapping[str, Any]]) -> dict[str, Any]:
    """Stack the rows of a Hugging Face stream, whose lists of numbers count as tensors. Raises ConfigError."""
    batch: dict[str, Any] = {}
    for name in rows[0]:
        column = [row[name] for row in rows]
        try:
            batch[name] = column if isinstance(column[0], str) else torch.stack([*map(torch.as_tensor, column)])
        except (RuntimeError, TypeError, ValueError) as error:
            raise ConfigError(
                f"the column {name!r} of the stream cannot be stacked into a microbatch ({error}): remove it, give its "
                "rows one shape, or pass DataLoader(stream, microbatch_size, collate_fn=...)"
            ) from None
    return batch


def copied(value: Any) -> Any:
    """A copy of `value` with cloned tensors."""
    if isinstance(value, torch.Tensor):
        return value.clone()
    if type(value) in (tuple, list):
        return type(value)(map(copied, value))
    if isinstance(value, Mapping):
        return {key: copied(item) for key, item in value.items()}
    return value


def _named(value: Any) -> str:
    kind = f"{type(value).__module__}.{type(value).__qualname__}"
    return f"{kind} of {len(value)}" if isinstance(value, (tuple, list)) else kind
