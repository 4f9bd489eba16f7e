"""Where a loop that is a framework's own is in its data: it asks for an epoch at a time, and may read ahead.

    framework ─▶ iter(epochs.loader) ─▶ what is left of the epoch ─▶ batch ─▶ step ─▶ epochs.used += 1
                        │                                                                │
                        └── the framework's DataLoader, its sampler, its dataset         └─▶ state_dict()

A batch is read with generators of its own, so it makes no difference when it is read, or how often: a process that goes
on in mid-epoch reads from the very next batch, and leaves the generators of the process alone. Not here: loops that are
ours, which ask for a batch at a time (batches.py).
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from typing import Any

import torch

from holdfast.ckpt.memory import metadata as blob
from holdfast.proto.errors import ConfigError

from .. import rng
from ..steps import CPU
from .batches import END, Batches


class Epochs(Batches):
    """The batches of `loader`, one epoch for each `iter()`."""

    def __init__(self, loader: Any, draw_on: Callable[[], None]) -> None:
        """`draw_on` sets the generators of the process to where the job is (run.py).

        Raises ConfigError for a loader that gives nothing. Nothing is read or drawn yet.
        """
        super().__init__(loader)
        self._draw_on, self._goes_on = draw_on, False
        self._before: dict[int, Any] = {}  # number of a batch that is read and not used -> the loader's state before it
        self.loader = _Loader(self, loader)
        """What the framework gets instead of `loader`."""

    @property
    def used(self) -> int:
        """Batches of this epoch that the loop is done with; whoever owns the loop counts them."""
        return self._at.taken

    @used.setter
    def used(self, count: int) -> None:
        self._at.taken, self._at.own = count, self._before.pop(count - 1, self._at.own)

    def state_dict(self) -> dict[str, Any]:
        """The position after the last batch that was used; without a loader's state that no snapshot can hold."""
        try:
            blob.encode(self._at.own, is_tensor=torch.is_tensor)
        except ConfigError:
            self._at.own = None
        return super().state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """The next batch is the one that came after `state` was taken."""
        super().load_state_dict(state)
        self._goes_on = self._at.order is not None
        if self._at.own is None and self._at.epoch and self._goes_on and self._source.has_state:
            self.exact = self.exact or "the loader's own state was not kept: it begins anew, and is read up to there"

    def __iter__(self) -> Iterator[Any]:
        """What is left of the epoch."""
        if self._goes_on:  # what a framework draws while it makes ready was drawn before the epoch began
            self._goes_on = False
            self._draw_on()
        if self._at.order is None:
            self._source.new_epoch(self._at)
        at = copy.copy(self._at)
        assert at.seeds is not None
        given, number = self._source.batches(at), at.taken
        self._before = {}
        while True:
            with rng.seeded(CPU, rng.key(at.seeds[2], at.epoch, number)):
                batch = next(given, END)
            if batch is END:
                return
            self._before[number] = at.own
            if not number:  # the last step of an epoch is committed when the next epoch has begun
                self._at.own = at.own
            number += 1
            yield batch


class _Loader:
    """Whatever the user's loader is, but for what it gives."""

    def __init__(self, epochs: Epochs, loader: Any) -> None:
        self._epochs, self._loader = epochs, loader

    def __iter__(self) -> Iterator[Any]:
        return iter(self._epochs)

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        if name in ("_epochs", "_loader"):  # not there yet: a copy is being made
            raise AttributeError(name)
        return getattr(self._loader, name)
