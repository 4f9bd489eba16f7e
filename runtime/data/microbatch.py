"""A microbatch as people have it, and as the pipeline takes it: (inputs of the first layer, target of the loss).

(inputs, target)                                  as it is
{"input_ids": .., "attention_mask": .., "labels"} the one name in TARGETS is the target. The others go to the first
                                                  layer by the names of its forward's parameters; if it has none of
                                                  these names, all of them in the dictionary's order
"""

from __future__ import annotations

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
    """(inputs, target). `what` names the batch in a ConfigError.

    `names`: parameters of the first layer's forward; None for a model, which takes a dictionary as it is.
    """
    if isinstance(batch, Mapping):
        if names is None:
            return batch, None
        found = [name for name in TARGETS if name in batch]
        if len(found) != 1 or len(batch) < 2:
            raise ConfigError(
                f"{what} is a dictionary of {', '.join(map(str, batch)) or 'nothing'}: one of {', '.join(TARGETS)} "
                "must be in it, and an input beside it; a DataLoader's collate_fn can name or pair them"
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
            f"the first layer's forward wants {left[0]} before {taken[-1]}, and the data has no {left[0]}"
        )
    return tuple(named[name] for name in taken) if len(taken) > 1 else named[taken[0]]


def parameters_of(module: nn.Module | None) -> tuple[str, ...]:
    """Names of its forward's parameters; none for no module."""
    return tuple(inspect.signature(module.forward).parameters) if module is not None else ()


def stacked(samples: list[Any]) -> Any:
    """The samples of a microbatch, each tensor with a new first dimension. Raises ConfigError."""
    try:
        if not all(isinstance(sample, (tuple, list, Mapping)) for sample in samples):
            return samples[0]  # for pair() to refuse: stacked scalars are a tensor, and might be two
        return default_collate(samples)
    except (RuntimeError, TypeError, KeyError) as error:
        why = " ".join(str(error).split())
        raise ConfigError(f"the samples of the dataset do not stack to a microbatch: {why}") from None


def copied(value: Any) -> Any:
    """The same with tensors of its own."""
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
