"""The data position of Accelerate's loaders.

In a DataLoaderDispatcher, which transformers uses for iterable datasets by default, rank 0 reads one batch for each
rank and broadcasts them. The other ranks call `iter()` on their loaders, which draws a seed, but never read. A last
batch that is too short is padded with the first samples of the epoch, so those are part of the position.
"""

import importlib
from collections.abc import Callable, Iterator
from typing import Any

import torch

from holdfast.proto.errors import ConfigError

from ...base.data.generators import CPU
from ...base.state.inspection import is_of
from .epoch_loader import Epochs
from .introspection import DataDoubt


class Dispatched(Epochs):
    """Epochs whose `used` counts the dispatcher's batches, and whose `taken` counts those of the loader inside it."""

    def __init__(self, dispatcher: Any, restore_rng: Callable[[], None], device: torch.device) -> None:
        """Replaces the dispatcher's `slice_fn`. See Epochs for the arguments."""
        reads_once = dispatcher.split_batches or dispatcher.submesh_tp
        self._reads_per_batch = 1 if reads_once else dispatcher.state.num_processes
        super().__init__(dispatcher.base_dataloader, restore_rng, device)
        self._is_reader, self._pads = not dispatcher.state.process_index, not dispatcher._drop_last
        self._padding: list[torch.Tensor] = []
        self._slices_padding = False  # Whether the next call of slice_fn takes the samples to pad with.
        self._slice_fn, dispatcher.slice_fn = dispatcher.slice_fn, self._slice

    def place(self, rank: int, ranks: int, batches_per_step: int = 1) -> None:
        """See Batches. One rank reads for all of them."""
        super().place(0, 1, batches_per_step * self._reads_per_batch)

    @property
    def doubt(self) -> DataDoubt:
        """See Batches. Only the position of the rank that reads matters."""
        return super().doubt if self._is_reader else DataDoubt()

    def why_no_substitutes(self) -> str:
        """See Batches."""
        return super().why_no_substitutes() or "one rank reads the batches of all, as dispatch_batches=True asks"

    @property
    def used(self) -> int:
        """See Epochs."""
        return self.taken // self._reads_per_batch

    @used.setter
    def used(self, count: int) -> None:
        # A job with another number of ranks may have left the position between two batches of this one.
        before, self.taken = self.taken, count * self._reads_per_batch + self.taken % self._reads_per_batch
        for taken in range(before + 1, self.taken + 1) if self._is_reader else ():
            self._source.use(taken - self._first)

    def __iter__(self) -> Iterator[Any]:
        """Iterate over the rest of the epoch. The loader is opened at once, also on ranks that never read."""
        self.resume()
        self._slices_padding = self._pads
        return self._read(early=True)

    def _slice(self, *given: Any, **named: Any) -> Any:
        from accelerate.utils import recursively_apply  # not at the top: the fork server imports this module

        samples = self._slice_fn(*given, **named)
        is_padding, self._slices_padding = self._slices_padding, False
        if is_padding and self.taken and self._padding:
            kept = iter(self._padding)
            return recursively_apply(lambda tensor: next(kept).to(tensor.device), samples)
        if is_padding:
            self._padding = []
            recursively_apply(lambda tensor: self._padding.append(tensor.to("cpu", copy=True)), samples)
        return samples

    def state_dict(self) -> dict[str, Any]:
        """See Batches."""
        state = super().state_dict()
        return state if state is self._loaded else {**state, "padding": self._padding}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See Batches."""
        super().load_state_dict({**state, "ranks": 1} if "ranks" in state else state)
        self._padding = state.get("padding", [])


def follow(loader: Any, restore_rng: Callable[[], None], device: torch.device = CPU) -> Epochs:
    """Make every pass over a prepared loader resume from a tracked position, and return that position.

    See Epochs for the arguments.

    Raises:
        ConfigError: The loader was not prepared by Accelerate, or is empty.
    """
    epochs = (Dispatched if _is_accelerates(loader, "DataLoaderDispatcher") else position_in)(
        loader, restore_rng, device
    )
    loader.base_dataloader = epochs.loader
    return epochs


def position_in(loader: Any, restore_rng: Callable[[], None], device: torch.device) -> Epochs:
    """The position in a prepared loader that every rank reads itself. Raises ConfigError for any other."""
    if _is_accelerates(loader, "DataLoaderDispatcher"):
        raise ConfigError("DataLoaderDispatcher is not supported: use DataLoaderConfiguration(dispatch_batches=False)")
    if not _is_accelerates(loader, "DataLoaderShard"):
        raise ConfigError(f"the loader must come from accelerator.prepare(), got a {type(loader)}")
    return Epochs(loader.base_dataloader, restore_rng, device)


def is_prepared(loader: Any) -> bool:
    """Whether it comes from accelerator.prepare()."""
    return _is_accelerates(loader, "DataLoaderShard") or _is_accelerates(loader, "DataLoaderDispatcher")


def _is_accelerates(loader: Any, kind: str) -> bool:
    return is_of(loader, getattr(importlib.import_module("accelerate.data_loader"), kind))
