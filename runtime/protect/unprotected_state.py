"""What has a state and was not given to protect(): after a failure it would begin anew, and nobody would notice.

    commit 1    optimizers, schedulers and scalers that are alive; an enumerate() around the loop's batches
    commit 2    a DataLoader that the loop reads by itself
    commit 3    a variable whose tensor step 2 made and step 3 gave to a model: a prefetched batch, a recurrent state

Later steps cost nothing. Not found: what is made later, numbers that the loop counts, and a model's average, which is a
module like any other.
"""

from __future__ import annotations

import gc
import inspect
import sys
import traceback
from collections.abc import Collection, Iterator
from contextlib import ExitStack
from typing import Any, Final
from weakref import WeakKeyDictionary

import torch
from torch.amp import GradScaler
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader
from torch.utils.data.dataloader import _BaseDataLoaderIter
from torch.utils.hooks import RemovableHandle

from ..data.sampler import nested
from ..layers.tied_weights import living
from .state_adapters import bare

COMMITS: Final = 3
WIDE: Final = 32
"""A longer list is taken for a dataset or a log, and is not searched."""
_CONTAINERS: Final[dict[Any, Any]] = {dict: dict.values, list: list.__iter__, tuple: tuple.__iter__}
"""By the base's methods: those of a subclass may shuffle, or import."""
Variables = WeakKeyDictionary[torch.UntypedStorage, str]


def overlooked(given: Collection[Any], memory: dict[str, Any], loop: Any, batches: Any) -> Iterator[list[str]]:
    """Names of what is found at each of the first commits.

    `memory` is run.memory; `loop` the generator that run.batches() gave and `batches` what it reads, or None.
    """
    gc.collect()  # a scheduler and its optimizer know each other: those that the script has dropped may still be there
    kept = {id(part) for thing in given for part in (thing, *_parts(thing))}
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
    """Of an object of the user's all that it has; of a scheduler those that it is made of, but not its optimizer."""
    if isinstance(thing, Optimizer):
        yield bare(thing)
        return
    for value in getattr(thing, "__dict__", {}).values():
        for part in value if type(value) in (list, tuple) else (value,):
            if isinstance(part, (LRScheduler, DataLoader)):
                yield from (part, *_parts(part))
            elif not isinstance(thing, LRScheduler):
                yield part


def _loaders(kept: set[int], batches: Any) -> WeakKeyDictionary[Any, int]:
    """Iterators of DataLoaders whose position nobody keeps, and how many batches each has given."""
    found = WeakKeyDictionary[Any, int]()
    for one in living(_BaseDataLoaderIter):
        if not hasattr(one, "_num_yielded"):
            continue  # another thread is making it
        ours = batches is not None and batches.may_read(one._dataset)
        if not ours and kept.isdisjoint(map(id, (one, one._dataset, *nested(one._index_sampler)))):
            found[one] = one._num_yielded
    return found


def _variables() -> Variables:
    """The memory of the tensors that the callers have names for."""
    found = Variables()
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if not frame.f_globals.get("__name__", "").startswith("holdfast."):
            scope = frame.f_locals
            held = {one: name for name, value in [*scope.items()] for one in _storages(value)}
            found.update(held)
            # Python < 3.13 keeps a function's copy, and so these tensors. The script may have it too, from locals().
            if type(scope) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED and sys.getrefcount(scope) <= 3:
                scope.clear()
    return found


def _storages(value: Any, depth: int = 4) -> Iterator[torch.UntypedStorage]:
    if type(value) is torch.Tensor and torch._C._has_storage(value):
        yield value.untyped_storage()
    for kind, items in _CONTAINERS.items() if depth else ():
        if issubclass(type(value), kind) and kind.__len__(value) <= WIDE:
            for item in [*items(value)]:
                yield from _storages(item, depth - 1)


def _is_eager(thing: Any) -> bool:
    return isinstance(thing, torch.nn.Module) and not isinstance(thing, torch.jit.ScriptModule)


class _Inputs:
    """A hook for one forward, which adds to `found` the variables that the model is given."""

    def __init__(self, wanted: Variables | dict[Any, str], found: set[str]) -> None:
        self._wanted, self._found = wanted, found
        self.handle: RemovableHandle | None = None

    def __call__(self, module: torch.nn.Module, *arguments: Any) -> None:
        if not torch.compiler.is_compiling() and self.handle is not None:
            self._found.update(self._wanted[one] for one in _storages(arguments) if one in self._wanted)
            self.handle.remove()

    def __reduce__(self) -> tuple[Any, ...]:
        """A model that is copied or pickled just then gets a hook that does nothing."""
        return _Inputs, ({}, set())
