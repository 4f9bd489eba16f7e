"""Decides which samples each microbatch has: from the dataset's length and the job's seed, or from a sampler.

    a plain dataset, or a shuffling or sequential DataLoader   Counted: a pure function of (step, microbatch)
    a DataLoader with any other sampler                        stream.Steps over Drawn: a position in the sampler

With M microbatches of B samples per step, microbatch m of step s (from 1) holds the job's B samples from
((s-1)*M + m)*B on, whichever rank runs it. A job that resumes with another M or B counts from the saved number of
samples instead. A microbatch may span two epochs, so none is smaller. A DistributedSampler's
sharding is ignored, because the Trainer itself divides the job's samples among the replicas.
"""

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from itertools import islice
from typing import Any, Final

import torch
from torch.utils.data import DataLoader, DistributedSampler, SequentialSampler

from holdfast.proto.errors import ConfigError

from ..device import rng
from .loaders import items_of, nested, of_torch, offered, set_epoch
from .stream import Steps

_SHUFFLE, _DRAWN = 0xDA7A, 0xD4A3
_CHUNK: Final = 4096
"""Indices are drawn in chunks of this size, because swapping the global generators takes about 0.1 ms."""


class Counted:
    """A computed sample order: sequential, or a permutation for each epoch that depends only on the seed."""

    def __init__(self, length: int, *, size: int, count: int, seed: int, shuffle: bool) -> None:
        """`size` is the number of samples per microbatch, and `count` the number of microbatches per step."""
        if length < 1:
            raise ConfigError("the dataset is empty")
        self._length = length
        self._size = size
        self._count = count
        self._seed = seed
        self._shuffle = shuffle
        self._offset = 0  # Samples of earlier jobs, beyond those that the step number implies.
        self._epoch = -1
        self._order: torch.Tensor = torch.empty(0)

    def indices(self, step: int, microbatch: int) -> list[int]:
        """The sample indices of one microbatch."""
        first = self._offset + ((step - 1) * self._count + microbatch) * self._size
        return [self._index(position) for position in range(first, first + self._size)]

    def _index(self, position: int) -> int:
        epoch, offset = divmod(position, self._length)
        if not self._shuffle:
            return offset
        if epoch != self._epoch:
            generator = torch.Generator().manual_seed(rng.key(self._seed, _SHUFFLE, epoch))
            self._order, self._epoch = torch.randperm(self._length, generator=generator), epoch
        return int(self._order[offset])

    def state(self, step: int) -> Any:
        """The number of samples up to and including `step`, over all epochs."""
        samples = self._offset + step * self._count * self._size
        return {"samples": samples, "length": self._length, "shuffle": self._shuffle}

    def load_state(self, step: int, state: Any) -> None:
        """Continue after that sample. If the dataset's length has changed, the epoch stays the same."""
        if state is not None and "samples" in state:
            epoch, offset = divmod(state["samples"], state.get("length", self._length))
            self._offset = epoch * self._length + min(offset, self._length) - step * self._count * self._size

    def forget(self, step: int) -> None:
        """Nothing is retained."""

    def differs(self, step: int) -> bool:
        """Always false, because the order is computed."""
        return False

    def reload(self, step: int) -> None:
        """Nothing to load."""


class Shuffler:
    """Gives a sampler's generator a private state inside a `with` block.

    The user's generator object stays in place, because libraries synchronize it across ranks. Its state is restored
    after each block, because other loaders may draw from it.
    """

    def __init__(self, loader: Any) -> None:
        """`loader` may also be a sampler. Draws no random numbers."""
        self.own = torch.Generator()
        """The private state that is drawn from inside a `with` block."""
        self.given: torch.Generator | None = None
        """The user's generator, if there is one."""
        self._sampler: Any = None
        for one in nested(loader):
            generator = offered(one, "generator", one)
            if isinstance(generator, torch.Generator) or (generator is None and of_torch(one)):
                self._sampler, self.given = one, generator
        if self.given is not None:
            self.own.set_state(self.given.get_state())

    def new_epoch(self, seed: Callable[[], int]) -> int | bytes:
        """The position at the start of an epoch: a state that continues from the last epoch, or a new seed."""
        if self.given is not None:
            return bytes(self.own.get_state().numpy())
        return 0 if self._sampler is None else seed()

    def put(self, position: int | bytes) -> None:
        """Set the position that determines the next epoch's order."""
        if isinstance(position, int):
            self.own.manual_seed(position)
        else:
            self.own.set_state(torch.frombuffer(bytearray(position), dtype=torch.uint8))

    def __enter__(self) -> None:
        if self.given is not None:
            self._found = self.given.get_state()
            self.given.set_state(self.own.get_state())
        elif self._sampler is not None:
            self._sampler.generator = self.own

    def __exit__(self, *error: object) -> None:
        if self.given is not None:
            self.own.set_state(self.given.get_state())
            self.given.set_state(self._found)
        elif self._sampler is not None:
            self._sampler.generator = None


def epoch_of(
    sampler: Any, epoch: int, seeds: rng.Seeds, shuffler: Shuffler, *, skip: int | None, at_once: int
) -> Iterator[Any]:
    """Yield a sampler's items for one epoch after the first `skip` (None skips all), drawing `at_once` at a time.

    Its random numbers depend only on `seeds` and the shuffler's state. The global generators are left unchanged.
    """
    samplers = nested(sampler)
    own: Any = nullcontext if all(map(of_torch, samplers)) else rng.Private(seeds)
    with shuffler, own():
        for one in samplers:
            set_epoch(one, epoch)
        items = iter(sampler)
        deque(islice(items, skip), maxlen=0)
    while True:
        with shuffler, own():
            chunk = list(islice(items, at_once))
        if not chunk:
            return
        yield from chunk


class Drawn:
    """A sampler's items as a Stream of microbatches. Its position is (epoch, samples taken in that epoch).

    The sampler draws from generators that are seeded for each epoch. To rewind, it restarts the epoch and skips ahead.
    """

    def __init__(self, sampler: Any, size: int | None, seed: int) -> None:
        """`size` is the number of indices per microbatch, or None if each item of the sampler is a microbatch."""
        self._sampler = sampler
        self._shuffler = Shuffler(sampler)
        self._size = size
        self._seed = seed
        self._epoch = self._taken = 0
        self._samples: int | None = 0  # An earlier release has not counted them.

    def __iter__(self) -> Iterator[Any]:
        items = self._items()
        if self._size is None:
            yield from items
        while batch := list(islice(items, self._size)):
            yield batch

    def epoch(self, epoch: int, *, skip: int = 0) -> Iterator[Any]:
        """The sampler's own items in that epoch, after the first `skip`. The position does not change."""
        value = rng.key(self._seed, _DRAWN, epoch)
        self._shuffler.own.manual_seed(value)
        return epoch_of(self._sampler, epoch, value, self._shuffler, skip=skip, at_once=_CHUNK)

    def _items(self) -> Iterator[Any]:
        """Yield the items from the current position on, across epochs. Stops at an empty epoch."""
        while True:
            items = self.epoch(self._epoch, skip=0 if self._size is None else self._taken)
            for item in self._unused(items) if self._size is None else items:
                self._taken += 1
                yield item
            if not self._taken:
                return
            self._epoch, self._taken, self._samples = self._epoch + 1, 0, 0

    def _unused(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Skip the samples that were taken. If the batch size has changed since, the first batch may be partial."""
        seen, skipped, self._taken = 0, self._taken, 0
        for batch in batches:
            seen += len(batch) if isinstance(batch, list) else 1
            if self._taken < skipped if self._samples is None else seen <= self._samples:
                self._taken += 1
                continue
            used, self._samples = self._samples, seen
            yield batch[used - seen :] if used is not None and isinstance(batch, list) else batch

    def skip(self, samples: int) -> None:
        """Advance by at least that many samples, over as many epochs as it takes."""
        items = self._items()
        while samples > 0 and (item := next(items, None)) is not None:
            samples -= len(item) if self._size is None and isinstance(item, list) else 1

    def state_dict(self) -> dict[str, Any]:
        """See stream.Stream."""
        samples = self._samples if self._size is None else self._taken
        return {"epoch": self._epoch, "taken": self._taken, "samples": samples}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See stream.Stream."""
        self._epoch, self._samples = state["epoch"], state.get("samples")
        self._taken = state["taken"] if self._size is None or self._samples is None else self._samples


def order_of(loader: DataLoader[Any], *, size: int, count: int, seed: int) -> Counted | Steps:
    """The sample order of a DataLoader over a map-style dataset.

    With a custom batch sampler, or without automatic batching, each of the loader's batches is a microbatch. Otherwise
    its batch size is ignored, and the sampler's indices are grouped into microbatches of `size` samples.
    """
    sampler: Any = loader.sampler
    if loader.batch_size is not None and (shuffle := shuffles(sampler)) is not None:
        return Counted(samples_of(sampler), size=size, count=count, seed=seed, shuffle=shuffle)
    drawn = Drawn(sampler, size, seed) if loader.batch_size is not None else Drawn(items_of(loader), None, seed)
    return Steps(drawn, count=count, seed=seed, what="the DataLoader's sampler", skip=drawn.skip)


def samples_of(sampler: Any) -> int:
    """The length of the dataset of a sampler that shuffles() knows."""
    data: Any = sampler.dataset if isinstance(sampler, DistributedSampler) else sampler.data_source
    return len(data)


def shuffles(sampler: Any) -> bool | None:
    """Whether a sampler that yields every sample once per epoch shuffles; None for any other sampler."""
    if isinstance(sampler, DistributedSampler) and type(sampler).__iter__ is DistributedSampler.__iter__:
        return bool(sampler.shuffle)
    if type(sampler) is SequentialSampler:
        return False
    # torchdata has a RandomSampler of its own.
    once = type(sampler).__name__ == "RandomSampler" and not sampler.replacement
    return True if once and sampler.num_samples == len(sampler.data_source) else None
