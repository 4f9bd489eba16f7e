"""The position in the data of a framework's loop, which asks for an epoch at a time and may read ahead.

    framework ─▶ iter(epochs.loader) ─▶ what is left of the epoch ─▶ batch ─▶ step ─▶ epochs.used += 1

A step may be committed after later batches were read. A restarted process reads those again with the generator states
that they had the first time (draws.py). The framework calls set_epoch() itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch

from ...data.stream import CPU
from .loader import Batches


class Epochs(Batches):
    """The batches of `loader`, one epoch for each `iter()`."""

    def __init__(self, loader: Any, draw_on: Callable[[], None], device: torch.device = CPU) -> None:
        """`draw_on` sets the process's generators to those of the restored step. See Batches for the rest."""
        super().__init__(loader, device, ahead=True)
        self._draw_on, self._resumes = draw_on, False
        self.loader = _Loader(self, loader)
        """What the framework gets instead of `loader`."""

    @property
    def used(self) -> int:
        """Batches of this epoch that the loop is done with; the owner of the loop counts them."""
        return self.taken

    @used.setter
    def used(self, count: int) -> None:
        self.taken = count
        self._source.use(count)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See Batches."""
        super().load_state_dict(state)
        self._resumes = True

    def open(self) -> None:
        """Call the loader's `iter()` now, for a framework that runs other code before it asks for the first batch."""
        self._given = self._source.batches(self.epoch, self.taken, early=True)

    def __iter__(self) -> Iterator[Any]:
        """What is left of the epoch."""
        if self._resumes:  # What a framework draws while it prepares was drawn before the restored step.
            self._resumes = False
            self._draw_on()
            self._continue()
        given, self._given = self._given, None
        yield from self._source.batches(self.epoch, self.taken) if given is None else given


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
