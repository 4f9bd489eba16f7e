"""Finds the DDP wrappers that Accelerate creates and returns, but does not keep.

Without its wrapper, a model has no known replicas, its gradient buckets change after a restart, and the state of its
communication hook is lost. Invariant: all ranks find the same wrappers, because fixing the buckets is a collective.
"""

import gc
from collections.abc import Iterable
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from ...base.state.inspection import declared, living


def with_wrappers(models: Iterable[nn.Module], given: Iterable[Any]) -> list[nn.Module]:
    """Replace each model with its only DDP wrapper, unless that is already part of the `given` objects."""
    known = {id(part) for thing in given if isinstance(thing, nn.Module) for part in thing.modules()}
    found: list[nn.Module] = []
    for model in models:
        if len(wrappers := _wrappers_of(model)) > 1:
            del wrappers
            gc.collect()  # A discarded wrapper stays alive until then, because it is part of a reference cycle.
            wrappers = _wrappers_of(model)
        found.append(wrappers[0] if len(wrappers) == 1 and id(wrappers[0]) not in known else model)
    return found


def _wrappers_of(model: nn.Module) -> list[DistributedDataParallel]:
    return [wrapper for wrapper in living(DistributedDataParallel) if declared(wrapper, "module") is model]
