"""Undoes what an optimizer's step() changes although it has no gradients, such as the counter of a fused Adam.

Invariant: containers and tensors keep their identity, because schedulers, wrappers and CUDA graphs refer to them.
Only tensors with one element are copied here. optimizer_writes.py copies the others if they are written to.
"""

from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from typing import Any

import torch

from ...base.state.inspection import attributes_of, is_of


def restore_at_exit(optimizer: torch.optim.Optimizer, protected: Iterable[Any], undo: ExitStack) -> None:
    """Make `undo` restore the present groups, state and attributes of `optimizer`, and of the optimizers inside it.

    A step() may also step a scheduler, whose count must stay consistent with the learning rate. So the schedulers
    inside the optimizer and among the `protected` objects are restored too.
    """
    for value in _contents([optimizer, *filter(_is_scheduler, protected)]):
        if is_of(value, dict):
            undo.callback(_restore_dict, value, dict(value))
        elif is_of(value, list):
            undo.callback(value.__setitem__, slice(None), list(value))
        elif is_of(value, deque):
            undo.callback(value.extend, list(value))
            undo.callback(value.clear)
        elif type(value) is torch.Tensor and value.numel() == 1:
            undo.callback(value.data.copy_, value.detach().clone())


def tensors_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    """Its parameters and all tensors of its state."""
    return [value for value in _contents([optimizer]) if is_of(value, torch.Tensor)]


def _contents(pending: list[Any]) -> Iterator[Any]:
    """These objects and all that they hold, each once."""
    seen: set[int] = set()
    while pending:
        value = pending.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        yield value
        if is_of(value, dict):
            pending += value.values()
        elif is_of(value, (list, tuple, deque)):
            pending += value
        elif is_of(value, torch.optim.Optimizer) or _is_scheduler(value):
            pending.append(vars(value))


def _is_scheduler(value: Any) -> bool:
    """Schedulers of other libraries share no base class with torch's, but have an optimizer and a step() too."""
    has_optimizer = is_of(attributes_of(value).get("optimizer"), torch.optim.Optimizer)
    return has_optimizer and hasattr(type(value), "step")


def _restore_dict(current: dict[Any, Any], before: dict[Any, Any]) -> None:
    """Touch only what has changed: torch is iterating over the optimizer's dictionary of hooks."""
    for key in current.keys() - before.keys():
        del current[key]
    for key, value in before.items():
        if key not in current or current[key] is not value:
            current[key] = value
