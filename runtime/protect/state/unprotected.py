"""Detects state that was not passed to protect(), and that would silently reset after a failure.

    commit 1    live optimizers, schedulers and scalers; an enumerate() around the loop's batches
    commit 2    a DataLoader that the loop reads directly
    commit 3    a tensor variable set in step 2 and passed to a model in step 3: a prefetched batch, a recurrent state

Later steps cost nothing. The search misses objects that are created later and counters in the loop.
state/forgotten.py finds modules.
"""

from __future__ import annotations

import gc
from collections.abc import Collection, Iterator
from contextlib import ExitStack
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, dataloader
from torch.utils.hooks import RemovableHandle

from ...data.loaders import nested
from ...layers.tied_weights import living
from ...state.inspection import few_items, instances_in, locals_of, script_frames
from ...state.optimizer import local_optimizer
from .adapters import bare, members_of

COMMITS: Final = 3
Variables = WeakKeyDictionary[torch.UntypedStorage, str]


def overlooked(given: Collection[Any], memory: dict[str, Any], loop: Any, batches: Any) -> Iterator[list[str]]:
    """Yield the names of the unprotected state found at each of the first commits.

    Args:
        given: The objects that were passed to protect().
        memory: `run.memory`.
        loop: The generator that run.batches() returned, or None.
        batches: The Batches that it reads from, or None.
    """
    gc.collect()  # Schedulers and optimizers form reference cycles, so discarded ones may still be alive.
    kept = {id(part) for thing in given for part in (thing, *members_of(thing), *_parts(thing))}
    counted = loop is not None and any(type(one) is enumerate for one in gc.get_referrers(loop))
    read, old = _loaders(kept, batches), _variables()
    yield _objects(kept) + ["the count of enumerate() (use run.batch)"] * counted
    moved = any(iterator._num_yielded > before for iterator, before in read.items())
    held = [*memory.values(), *(part for thing in given for part in getattr(thing, "__dict__", {}).values())]
    old.update({one: "" for value in held for one in _storages(value)})
    del held
    new = Variables({one: name for one, name in _variables().items() if one not in old and name not in memory})
    found: set[str] = set()
    with ExitStack() as hooks:
        for module in filter(_is_eager, given) if new else ():
            hook = _Inputs(new, found)
            hook.handle = hooks.enter_context(module.register_forward_pre_hook(hook, with_kwargs=True))
        yield ["the position of a DataLoader (use run.batches)"] * moved
    yield [f"the variable {name} (use run.memory)" for name in sorted(found)]


def _objects(kept: set[int]) -> list[str]:
    found = [thing for kind in (Optimizer, LRScheduler, GradScaler) for thing in living(kind) if id(thing) not in kept]
    return sorted(type(thing).__name__ for thing in found if not isinstance(thing, GradScaler) or thing.is_enabled())


def _parts(thing: Any) -> Iterator[Any]:
    """The objects protected along with `thing`: its attributes, or a scheduler's parts other than its optimizer."""
    if isinstance(thing, Optimizer):
        yield from (bare(thing), local_optimizer(bare(thing)))
        return
    for value in getattr(thing, "__dict__", {}).values():
        for part in value if type(value) in (list, tuple) else (value,):
            if isinstance(part, (LRScheduler, DataLoader)):
                yield from (part, *_parts(part))
            elif not isinstance(thing, LRScheduler):
                yield part


def _loaders(kept: set[int], batches: Any) -> WeakKeyDictionary[Any, int]:
    """The DataLoader iterators whose position is not protected, and the number of batches that each has yielded."""
    found = WeakKeyDictionary[Any, int]()
    for one in living(dataloader._BaseDataLoaderIter):
        if not hasattr(one, "_num_yielded"):
            continue  # Another thread is still constructing it.
        ours = batches is not None and batches.may_read(one._dataset)
        if not ours and kept.isdisjoint(map(id, (one, one._dataset, *nested(one._index_sampler)))):
            found[one] = one._num_yielded
    return found


def _variables() -> Variables:
    """The storages of the tensors in the callers' variables, with the variables' names."""
    variables = (pair for frame in script_frames() for pair in locals_of(frame).items())
    return Variables({one: name for name, value in variables for one in _storages(value)})


def _storages(value: Any) -> Iterator[torch.UntypedStorage]:
    tensors = instances_in([("", value)], torch.Tensor, 4, few_items)
    return (one.untyped_storage() for one in tensors if type(one) is torch.Tensor and torch._C._has_storage(one))


def _is_eager(thing: Any) -> bool:
    return isinstance(thing, torch.nn.Module) and not isinstance(thing, torch.jit.ScriptModule)


class _Inputs:
    """A one-shot forward hook that adds the variables passed to the model to `found`."""

    def __init__(self, wanted: Variables | dict[Any, str], found: set[str]) -> None:
        self._wanted, self._found = wanted, found
        self.handle: RemovableHandle | None = None

    def __call__(self, module: torch.nn.Module, *arguments: Any) -> None:
        if not torch.compiler.is_compiling() and self.handle is not None:
            self._found.update(self._wanted[one] for one in _storages(arguments) if one in self._wanted)
            self.handle.remove()

    def __reduce__(self) -> tuple[Any, ...]:
        """A model that is copied or pickled while the hook is registered gets a hook that does nothing."""
        return _Inputs, ({}, set())
