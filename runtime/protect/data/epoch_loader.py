"""The data position of a framework's loop, which iterates one epoch at a time and may read ahead.

    framework ─▶ iter(epochs.loader) ─▶ the rest of the epoch ─▶ batch ─▶ step ─▶ epochs.used += 1

A step may be committed after later batches were read. A restarted process reads those again with the generator states
that they had the first time (rng_log.py). The framework calls set_epoch() itself.
"""

from collections.abc import Callable, Iterator
from typing import Any, Self

import torch

from ...base.data.generators import CPU
from .loader import Batches
from .rng_log import OPENING


class Epochs(Batches):
    """The batches of `loader`, one epoch for each `iter()`."""

    def __init__(self, loader: Any, restore_rng: Callable[[], None], device: torch.device = CPU) -> None:
        """`restore_rng` sets the process's generators to those of the restored step. See Batches for the rest."""
        super().__init__(loader, device, ahead=True)
        self._restore_rng = restore_rng
        self._awaits_generators = False
        self._resumes = False
        self.loader = _Loader(self, loader)
        """The object that the framework iterates over in place of `loader`."""

    def _of(self, loader: Any) -> Self:
        return type(self)(loader, self._restore_rng, self._device)

    def reads(self, loader: Any) -> bool:
        """Whether these are the batches of that very object."""
        return loader is self.original

    @property
    def used(self) -> int:
        """The number of batches of this epoch that the loop has finished. The loop's owner updates it."""
        return self.taken

    @used.setter
    def used(self, count: int) -> None:
        self.taken = count
        self._source.use(count - self._first)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See Batches."""
        super().load_state_dict(state)
        self._awaits_generators = True
        self._resumes = True

    def open(self) -> None:
        """Call the loader's `iter()` now, for a framework that runs other code before it asks for the first batch."""
        self._given = self._read(early=True)

    def __iter__(self) -> Iterator[Any]:
        """Iterate over the rest of the epoch."""
        self.resume()
        given, self._given = self._given, None
        yield from self._read() if given is None else given

    def restore_generators(self) -> None:
        """Once after a restore, discard the draws of the framework's setup, which the restored RNG state includes."""
        if self._awaits_generators:
            self._awaits_generators = False
            self._restore_rng()
            if not self._dataset_state.has_record(OPENING):  # A set_epoch() from now on came after the snapshot.
                self.restore_attributes()

    def restore_attributes(self) -> None:
        """Restore those of the samplers and the dataset now, because the next set_epoch() call has never been made."""
        self._dataset_state.restore()

    def resume(self) -> None:
        """Like restore_generators(), and also for the loader's own. The first read calls this."""
        self.restore_generators()
        if self._resumes:
            self._resumes = False
            self._continue()


class _Loader:
    """A proxy for the user's loader that replaces only its iteration."""

    def __init__(self, epochs: Epochs, loader: Any) -> None:
        self._epochs, self._loader = epochs, loader

    def __iter__(self) -> Iterator[Any]:
        return iter(self._epochs)

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        if name in ("_epochs", "_loader"):  # Not set yet while the proxy is being copied.
            raise AttributeError(name)
        return getattr(self._loader, name)
