"""Translates a position in the data between loaders with different batch sizes or numbers of ranks.

A position counts the samples that all ranks together have used in the epoch. The rest of that epoch comes from a
stand-in for the loader's batch sampler (data/rebatching.py), and its batches are numbered so that the epoch still ends
at `len(loader)`. A loader without such a sampler resumes at the last batch that begins before the position.
"""

import copy
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count, takewhile
from typing import Any, Final

from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from ...base import torch_compat
from ...base.data.loaders import items_of, layers, length_of, name_of, nested, of_torch, offered
from ...base.data.rebatching import Redealt, RestOfEpoch, batches_left, rest_of_shard
from ...base.data.stream import END
from .introspection import is_accelerates
from .rng_log import OPENING

_LOGS: Final = {"sampler": 0, "reads": 0, "samples": OPENING - 1}
"""The logs of random draws in a position, each with its last read that decides the epoch's order."""


@dataclass(frozen=True, slots=True)
class LoaderLayout:
    """How a loader divides an epoch. 0 stands for a number that is not known."""

    batch_size: int
    shards: int
    """The number of ranks that read different samples."""
    length: int
    """Samples in an epoch, over all shards."""
    sampler: str
    """Describes what decides the order."""

    def settings(self) -> dict[str, Any]:
        """Return the values by the names that a message uses."""
        named = {"the loader's batch size": self.batch_size, "the number of data shards": self.shards}
        return named | {"the number of samples in an epoch": self.length, "the sampler": self.sampler}


class Sharding:
    """One rank's loader, as a share of the epoch."""

    def __init__(self, loader: Any, rank: int, ranks: int) -> None:
        """Inspect `loader`. If its sampler does not show otherwise, each of the `ranks` is assumed to have a shard."""
        inner = layers(loader)[-1]
        indexed = isinstance(inner, DataLoader) and not isinstance(inner.dataset, IterableDataset)
        self.is_torchs = isinstance(inner, DataLoader)
        self._inner = inner
        self._items: Any = items_of(inner) if indexed else None
        self._dealer = self._items if is_accelerates(self._items, "BatchSamplerShard") else None
        batcher = self._items if self._dealer is None else self._dealer.batch_sampler
        self._batcher: Any = batcher if isinstance(batcher, BatchSampler) and of_torch(batcher) else None
        samplers = nested(self._items)
        size = _number([*samplers, inner], "batch_size")
        strided = [one for one in samplers if _number([one], "num_replicas")]
        self._shard, shards = (_number(strided, "rank"), strided[0].num_replicas) if strided else (rank, ranks)
        if self._dealer is not None:
            shards = self._dealer.num_processes
            size //= shards if self._dealer.split_batches else 1
        is_redealt = isinstance(self._items, Redealt)
        self.is_known = bool(strided) or self._dealer is not None or ranks == 1 or is_redealt
        """Whether the loader shows how the ranks share an epoch."""
        self._loader = loader
        length = length_of(inner.dataset) if indexed and self.is_known else None
        self.layout = LoaderLayout(size, shards, length or 0, _order_of(samplers))
        self.can_rebatch = self._batcher is not None and length_of(self._batcher.sampler) is not None
        self.counts_samples = self.can_rebatch or is_redealt
        """Whether the position in an epoch's order is known for every batch."""

    @property
    def batch_count(self) -> int:
        """The number of batches in a complete epoch, or 0 if that is not known."""
        return len(self._items) if self.counts_samples else length_of(self._loader) or 0

    def used(self, batches: int, start: int) -> int:
        """Return the samples that all ranks have used, `batches` after the sample `start` and before the last batch."""
        layout = self.layout
        used = start + batches * layout.shards * max(layout.batch_size, 1)
        if start and self._dealer is None and layout.batch_size > 1:  # Each rank keeps a sample for its last batch.
            return max(start, min(used, self._total() - layout.shards))
        return used

    def _total(self) -> int:
        """The samples in all shards, without those that the sampler repeats to fill them."""
        layout = self.layout
        filled = len(self._batcher.sampler) * layout.shards
        return layout.length if 0 <= filled - layout.length < layout.shards else filled

    def rest(self, used: int) -> RestOfEpoch:
        """Return the batch sampler for the samples after the first `used`. Requires `can_rebatch`."""
        batcher, dealer, size, shards = self._batcher, self._dealer, self.layout.batch_size, self.layout.shards
        if dealer is not None:

            def dealt(indices: Any) -> Any:
                made = copy.copy(dealer)
                made.batch_sampler = BatchSampler(indices[used:], batcher.batch_size, batcher.drop_last)
                return made

            return RestOfEpoch(dealer, len(dealt(range(len(batcher.sampler)))), lambda: dealt([*batcher.sampler]))
        samples = range(used, self._total())
        left = batches_left(samples, shards=shards, size=size, drop_last=batcher.drop_last)
        share = {"shard": self._shard, "shards": shards, "size": size, "count": left}
        return RestOfEpoch(batcher, left, lambda: rest_of_shard([*batcher.sampler], samples, **share))

    def reading(self, rest: RestOfEpoch, begin: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        """Call `begin`, and return its batches. The loader has `rest` as its batch sampler only while they are read."""
        self.drop_workers()
        with self._replaced(rest):
            batches = begin()

        def read() -> Any:
            with self._replaced(rest):
                return next(batches, END)

        return takewhile(lambda batch: batch is not END, (read() for _ in count()))

    def drop_workers(self) -> None:
        """Make the loader start new persistent workers, because they keep the batch sampler that they began with."""
        if self._inner.persistent_workers:
            torch_compat.drop_persistent_workers(self._inner)

    @contextmanager
    def _replaced(self, rest: RestOfEpoch) -> Iterator[None]:
        name = "sampler" if self._inner.batch_sampler is None else "batch_sampler"
        vars(self._inner)[name] = rest  # A DataLoader refuses an assignment.
        try:
            yield
        finally:
            vars(self._inner)[name] = self._items


def with_order_only(position: dict[str, Any]) -> dict[str, Any]:
    """Return the position without the anchor and the random draws of batches that another layout does not have."""
    cut: dict[str, Any] = {"anchor": None, "checked": None, "drawn": (0, 0)}
    for key, last in _LOGS.items():
        if (log := position.get(key)) is not None:
            records = {number: record for number, record in log["records"].items() if number <= last}
            cut[key] = {**log, "records": records, "newest": min(log["newest"], last)}
    return position | cut


def _number(things: list[Any], name: str) -> int:
    return next((value for one in things if type(value := offered(one, name)) is int), 0)


def _order_of(samplers: list[Any]) -> str:
    if not samplers:
        return ""
    sampler = samplers[-1]
    shown = {key: value for key in ("shuffle", "seed") if isinstance(value := offered(sampler, key), int)}
    if not shown.get("shuffle", True) or name_of(sampler) == "SequentialSampler":
        return "sequential"
    return f"{name_of(sampler)}({', '.join(f'{key}={value}' for key, value in shown.items())})"
