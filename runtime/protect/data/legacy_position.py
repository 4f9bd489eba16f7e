"""Batches for a job that continues from a position of an earlier release.

Those releases seeded each read from the position instead of logging the generators. The job keeps to that scheme, so
that its samples and random numbers are the ones that it would have had without the upgrade.
"""

import random
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import numpy as np
from torch.utils.data import get_worker_info

from ...base.data.dataset import loading
from ...base.data.generators import CPU
from ...base.data.loaders import items_of, nested, of_torch, set_epoch
from ...base.data.sampler import Shuffler, epoch_of
from ...base.device import rng
from ...base.device.backend import pinned_as
from .introspection import DataDoubt, has_history, has_indices, unseen, unsure
from .iterable import NOT_KEPT, OwnPosition
from .map_style import TaskReader


def is_legacy(position: dict[str, Any]) -> bool:
    """Whether an earlier release, or this module, wrote the position."""
    return "order" in position


class _SeededReader(TaskReader):
    def __getitem__(self, task: tuple[int, int | None, Any]) -> Any:  # type: ignore[override]
        epoch, seed, indices = task
        if get_worker_info() is not None and epoch != self.epoch:
            self.epoch = epoch
            set_epoch(self.dataset, epoch)
        with nullcontext() if seed is None else rng.seeded(CPU, seed):
            return self.read(indices)


class Reseeded:
    """A BatchSource whose reads are determined by seeds that it draws at the start of each epoch."""

    def __init__(self, loader: Any, *, ahead: bool) -> None:
        self._loader, self._ahead = loader, ahead
        self._indexed, self._draws = has_indices(loader), type(loader) not in (list, tuple, range)
        self._stream = OwnPosition(loader, ahead=ahead)
        self._shuffler = Shuffler(items_of(loader) if self._indexed else loader)
        self._seeds = (0, 0, 0)
        self._order: int | bytes | None = None  # The shuffling generator at the epoch's start; None: not begun.
        self._next_epoch = 0
        if self._indexed:
            self.doubt = DataDoubt(unseen(loader))
        else:
            self.doubt = unsure(loader, self._stream.keeper) if self._draws else DataDoubt()

    def new_epoch(self) -> None:
        """See BatchSource."""
        self._order = self._stream.own = None

    def batches(self, epoch: int, taken: int, *, early: bool = False) -> Iterator[Any]:
        """See BatchSource."""
        if self._order is None:
            self._seeds = self._draw_seeds(epoch)
            self._order = self._shuffler.new_epoch(rng.number)
        set_epoch(getattr(self._loader, "dataset", None), epoch)
        if self._indexed:
            return self._loaded(self._tasks(epoch, taken, self._order))
        self._shuffler.put(self._order)
        with self._apart():
            for thing in nested(self._loader):
                set_epoch(thing, epoch)
            given = self._stream.open()
        return self._stream.batches(lambda: given, taken, self._apart)

    def _draw_seeds(self, epoch: int) -> tuple[int, int, int]:
        if not self._draws:
            return 0, 0, 0
        given = self._loader.generator if self._indexed else None
        if given is None or given is self._shuffler.given:
            noise = rng.number(None if given is None else self._shuffler.own)
        else:
            noise = rng.key(given.initial_seed(), epoch)
        if self._indexed and all(map(of_torch, nested(items_of(self._loader)))):
            return 0, 0, noise
        return random.getrandbits(63), int(np.random.randint(1 << 31)), noise

    def _tasks(self, epoch: int, taken: int, order: int | bytes) -> Iterator[tuple[int, int | None, Any]]:
        items, seeds = items_of(self._loader), self._seeds
        if has_history(self._loader):
            for earlier in range(self._next_epoch, epoch):
                deque(epoch_of(items, earlier, seeds, self._shuffler, skip=None, at_once=1), maxlen=0)
        self._next_epoch = epoch + 1
        self._shuffler.put(order)
        for number, indices in enumerate(epoch_of(items, epoch, seeds, self._shuffler, skip=taken, at_once=1), taken):
            if self._loader.num_workers:
                yield epoch, rng.key(seeds[2], number), indices
            else:
                yield epoch, rng.key(seeds[2], epoch, number) if self._ahead else None, indices

    def _loaded(self, tasks: Iterator[Any]) -> Iterator[Any]:
        loader = self._loader
        reader = _SeededReader.of(loader)
        stand_in = loading(reader, loader, tasks, **pinned_as(loader))
        assert stand_in.generator is not None
        stand_in.generator.manual_seed(self._seeds[2])
        return iter(stand_in)

    @contextmanager
    def _apart(self, *parts: int) -> Iterator[None]:
        pythons, numpys, torchs = (rng.key(seed, *parts) for seed in self._seeds)
        with self._shuffler, rng.seeded(CPU, (pythons, numpys, torchs)) if self._draws else nullcontext():
            yield

    def use(self, taken: int) -> None:
        """See BatchSource."""
        self._stream.use(taken)

    def state_dict(self) -> dict[str, Any]:
        """See BatchSource."""
        return {"seeds": None if self._order is None else self._seeds, "order": self._order, "own": self._stream.own}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See BatchSource."""
        self._seeds, self._order, self._stream.own = state["seeds"] or (0, 0, 0), state["order"], state.get("own")
        if self._stream.keeper is not None and self._stream.own is None and state["epoch"] and self._order is not None:
            self.doubt = self.doubt if self.doubt.reason else NOT_KEPT

    def close(self) -> None:
        """See BatchSource."""
