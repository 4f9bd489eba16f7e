"""The base seeds of DataLoader workers across a restart.

Each `iter()` of a DataLoader draws a base seed, but one with persistent workers draws only the first time. A restarted
process has to start those workers again, and must not draw where an uninterrupted run does not. A hook in the
constructor of torch's iterators asks a policy whether to draw or to reuse a seed.

A validation loader is recognized by its dataset's class and length, its sampler's class, its batch size and its number
of workers. One that is created inside the loop, or is like another, takes its seed without advancing the generator.
"""

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any, Protocol
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch.utils.data import DataLoader, get_worker_info

from ...base import torch_compat
from ...base.data.loaders import length_of, name_of
from ...base.state.inspection import living
from ..state import differences


class SeedPolicy(Protocol):
    """Decides where the base seed of a new DataLoader iterator comes from."""

    def seed_for(self, loader: DataLoader[Any]) -> int | None:
        """The seed to use without drawing; None to let torch draw."""

    def started(self, loader: DataLoader[Any], iterator: Any) -> None:
        """Called once the iterator has its `_base_seed`."""


_policies: list[SeedPolicy] = []
_created_since = WeakSet[DataLoader[Any]]()


@cache
def _install() -> None:
    torch_compat.hook_base_seed(_seed_for, _on_start)
    torch_compat.hook_loader_creation(_on_create)


def _active_policy() -> SeedPolicy | None:
    return _policies[-1] if _policies and get_worker_info() is None else None


def _seed_for(loader: DataLoader[Any]) -> int | None:
    return None if (policy := _active_policy()) is None else policy.seed_for(loader)


def _on_start(loader: DataLoader[Any], iterator: Any) -> None:
    if (policy := _active_policy()) is not None:
        policy.started(loader, iterator)


def _on_create(loader: DataLoader[Any]) -> None:
    if loader.persistent_workers:
        _created_since.add(loader)


@contextmanager
def seeded_by(policy: SeedPolicy) -> Iterator[None]:
    """Apply `policy` to the iterators that are created inside this context."""
    _install()
    _policies.append(policy)
    try:
        yield
    finally:
        _policies.remove(policy)


def signature(loader: DataLoader[Any]) -> str:
    """A description that identifies a loader across processes."""
    sizes = (length_of(loader.dataset), loader.batch_size, loader.num_workers, loader.persistent_workers)
    return f"{name_of(loader.dataset)} {name_of(loader.sampler)} {sizes}"


def _has_twin(loader: DataLoader[Any]) -> bool:
    others = [one for one in living(DataLoader) if one is not loader and getattr(one, "persistent_workers", False)]
    return signature(loader) in map(signature, others)


class OtherLoaders:
    """The policy for loaders that the training loop does not read, such as those for validation."""

    def __init__(self) -> None:
        self.cached = False
        """Whether a loader that is created during training is kept for later use, as transformers' Trainer does."""
        self._never_draw = False
        """True for a job that began in a release in which persistent workers never drew their seed."""
        self._running = WeakKeyDictionary[Any, tuple[str, int]]()
        self._restored: dict[str, int] = {}
        self._claimed: set[str] = set()
        self._looping = False
        _install()
        _created_since.clear()
        _policies[:] = [self]

    def loop_begins(self) -> None:
        """Forget the loaders of the setup code, which a restarted process runs again."""
        if not self._looping:
            self._looping = True
            _created_since.clear()
            for iterator in [one for one, (name, _) in self._running.items() if name not in self._restored]:
                del self._running[iterator]

    def seed_for(self, loader: DataLoader[Any]) -> int | None:
        """See SeedPolicy."""
        if not loader.persistent_workers:
            return None
        name = signature(loader)
        if name in self._restored and name not in self._claimed:
            self._claimed.add(name)
            return self._restored[name]
        if self._never_draw or not self._is_recognizable(loader):
            differences.note(
                f"the persistent workers of a DataLoader over {name_of(loader.dataset)} do not advance torch's "
                "generator for their seed (create it before the loop, with a size that no other loader has)"
            )
            source = torch.default_generator if loader.generator is None else loader.generator
            return int(torch.empty((), dtype=torch.int64).random_(generator=source.clone_state()))
        return None

    def _is_recognizable(self, loader: DataLoader[Any]) -> bool:
        """Whether a restarted process can identify this loader as the one whose workers were running."""
        if loader in _created_since and not self.cached:
            return False
        if _has_twin(loader):
            gc.collect()  # The answer must not depend on when the collector last ran.
            return not _has_twin(loader)
        return True

    def started(self, loader: DataLoader[Any], iterator: Any) -> None:
        """See SeedPolicy."""
        if loader.persistent_workers:
            self._running[iterator] = signature(loader), iterator._base_seed

    def state_dict(self) -> dict[str, int] | None:
        """The base seeds of the persistent workers that are running, by their loader's signature."""
        if self._never_draw:
            return None
        if not (self._restored or self._running):
            return {}
        waiting = {name: seed for name, seed in self._restored.items() if name not in self._claimed}
        return dict(sorted((waiting | dict(self._running.values())).items()))

    def load_state_dict(self, state: dict[str, int] | None) -> None:
        """Restore the result of state_dict(). `state` is None for a snapshot of an earlier release."""
        self._restored, self._never_draw = state or {}, state is None
