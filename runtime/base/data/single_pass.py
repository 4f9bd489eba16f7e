"""The order of one pass over a map-style dataset, in which no sample occurs twice and `drop_last` drops none."""

from collections.abc import Hashable, Iterable, Iterator
from itertools import islice
from typing import Any, Final

from torch.utils.data import BatchSampler, DataLoader

from holdfast.proto.errors import ConfigError

from ..state.digest import digest
from .loaders import END, items_of, length_of
from .sampler import Counted, Drawn, samples_of, shuffles

ENDLESS_FROM: Final = 100_000
"""Data is taken to be endless if it has this many microbatches more than its length, or than none."""


def endless(microbatches: int) -> ConfigError:
    """The error for validation data that has not ended after so many."""
    return ConfigError(
        f"validation needs data that ends, but this has over {microbatches:,} microbatches: pass a number as "
        "validation_microbatches, or define __len__() if it does end"
    )


class SinglePass(Counted):
    """The first epoch of a computed order, or its first `limit` microbatches. The last one may be smaller."""

    def __init__(self, length: int, *, size: int, count: int, limit: int | None, seed: int, shuffle: bool) -> None:
        super().__init__(length, size=size, count=count, seed=seed, shuffle=shuffle)
        available = -(-length // size)
        self._total = min(available, limit or available)
        self.is_partial = self._total < available
        """Whether the limit leaves samples out."""
        self.digest = digest([length, shuffle])
        """Equal for equal orders."""

    def microbatches(self, step: int) -> int:
        """The number of microbatches in `step`, which is 0 after the end of the pass."""
        return max(0, min(self._count, self._total - (step - 1) * self._count))

    def indices(self, step: int, microbatch: int) -> list[int]:
        """The sample indices of one microbatch."""
        first = ((step - 1) * self._count + microbatch) * self._size
        return [self._index(position) for position in range(first, min(first + self._size, self._length))]


class _Listed(SinglePass):
    """The microbatches that a sampler has yielded."""

    def __init__(self, batches: list[Any], *, count: int, is_partial: bool) -> None:
        super().__init__(len(batches), size=1, count=count, limit=None, seed=0, shuffle=False)
        self._batches = batches
        self.is_partial = is_partial
        self.digest = digest(batches)

    def indices(self, step: int, microbatch: int) -> list[int]:
        indices: list[int] = self._batches[(step - 1) * self._count + microbatch]
        return indices


def single_pass(data: Any, *, size: int, count: int, limit: int | None, seed: int) -> SinglePass:
    """Return the order of a map-style dataset or of a DataLoader over one.

    Args:
        data: A DataLoader's sampler chooses the samples, and a batch sampler also the microbatches.
        size: Samples per microbatch.
        count: Microbatches per step.
        limit: The most microbatches in the pass; None for all.
        seed: The job's seed.

    Raises:
        ConfigError: There is no sample, or the sampler does not end, or there is no limit and it repeats one.
    """
    if not isinstance(data, DataLoader):
        return SinglePass(len(data), size=size, count=count, limit=limit, seed=seed, shuffle=False)
    sampler = items_of(data)
    is_regrouped = data.batch_size is not None or type(sampler) is BatchSampler
    if is_regrouped:
        size = size if data.batch_size is not None else sampler.batch_size
        sampler = data.sampler if data.batch_size is not None else sampler.sampler
        if (shuffle := shuffles(sampler)) is not None:
            return SinglePass(samples_of(sampler), size=size, count=count, limit=limit, seed=seed, shuffle=shuffle)
    items = Drawn(sampler, None, seed).epoch(0)
    drawn = iter(lambda: [*islice(items, size)], []) if is_regrouped else items
    drawn = _ending(drawn, ENDLESS_FROM + max(length_of(data.dataset) or 0, length_of(data) or 0))
    seen: set[Hashable] = set()
    is_listed = is_regrouped or data.batch_sampler is not None
    batches = [*_without_repeats(islice(drawn, limit), seen, is_listed=is_listed, refuses=limit is None)]
    is_partial = next(drawn, END) is not END and len(seen) != length_of(data.dataset)
    return _Listed(batches, count=count, is_partial=is_partial)


def _ending(batches: Iterator[Any], count_max: int) -> Iterator[Any]:
    yield from islice(batches, count_max)
    if next(batches, END) is not END:
        raise endless(count_max)


def _without_repeats(batches: Iterable[Any], seen: set[Hashable], *, is_listed: bool, refuses: bool) -> Iterator[Any]:
    """Yield each batch without the samples in `seen`, and add the others. A batch may also be a single key."""
    for batch in batches:
        has_indices = is_listed or isinstance(batch, list)
        new = []
        for index in batch if has_indices else [batch]:
            if (key := _key_of(index)) not in seen:
                seen.add(key)
                new.append(index)
            elif refuses:
                raise ConfigError(
                    f"validation scores each sample once, but the sampler repeats sample {key}: "
                    "use a sampler without replacement or padding, or pass a number as validation_microbatches"
                )
        if new:
            yield new if has_indices else batch


def _key_of(index: Any) -> Hashable:
    """Tensors are hashed by their identity, and slices and lists not at all."""
    plain = index.tolist() if hasattr(index, "tolist") else index
    return plain if isinstance(plain, (int, str)) else repr(plain)
