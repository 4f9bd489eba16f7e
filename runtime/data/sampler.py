"""Which samples a microbatch has: as a map-style dataset's length and the job's seed say, or as a sampler draws them.

    plain dataset, or a DataLoader that shuffles or counts     Counted: a pure function of (step, microbatch)
    a DataLoader with any other sampler                        steps.Steps over Drawn: a position in the sampler's epoch

Microbatch m of step s (1-based) holds samples ((s-1)*M + m)*B .. +B-1 of the job, whichever rank runs it; an epoch ends
within a microbatch, so none is smaller. A DistributedSampler's share of the data is not taken: it is the Trainer that
divides the job's order over the replicas. Not here: reading the samples (samples.py).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from itertools import islice
from typing import Any, Final

import torch
from torch.utils.data import DataLoader, DistributedSampler, SequentialSampler

from holdfast.proto.errors import ConfigError

from ..device import rng
from .stream import Steps

_SHUFFLE, _DRAWN = 0xDA7A, 0xD4A3
_CHUNK: Final = 4096
"""Indices that are drawn at once: exchanging the process' generators costs some 0.1 ms."""


class Counted:
    """Permutation of the epoch, keyed by the seed, or no permutation. No state at all."""

    def __init__(self, length: int, *, size: int, count: int, seed: int, shuffle: bool) -> None:
        """`size`: samples a microbatch; `count`: microbatches a step."""
        if length < 1:
            raise ConfigError("the dataset is empty")
        self._length = length
        self._size = size
        self._count = count
        self._seed = seed
        self._shuffle = shuffle
        self._epoch = -1
        self._order: torch.Tensor = torch.empty(0)

    def indices(self, step: int, microbatch: int) -> list[int]:
        """Of one microbatch's samples."""
        first = ((step - 1) * self._count + microbatch) * self._size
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
        """None: the step number says everything."""

    def load_state(self, step: int, state: Any) -> None:
        """Nothing to restore."""

    def forget(self, step: int) -> None:
        """Nothing is kept."""

    def differs(self, step: int) -> bool:
        """Never."""
        return False

    def reload(self, step: int) -> None:
        """Nothing to load."""


def items_of(loader: Any) -> Any:
    """What a loader or a sampler takes its items from, or None: the batch sampler, if it has one, or the sampler."""
    batches = getattr(loader, "batch_sampler", None)
    return getattr(loader, "sampler", None) if batches is None else batches


def nested(loader: Any) -> list[Any]:
    """A loader or a sampler, and all that its items come through."""
    found = []
    while loader is not None:
        found.append(loader)
        loader = items_of(loader)
    return found


def of_torch(sampler: Any) -> bool:
    """Whether a sampler draws from nothing but a generator that it is given: torch's own do, and a list."""
    return type(sampler) in (list, tuple, range) or type(sampler).__module__.startswith(
        ("torch.utils.data", "torchdata.")
    )


class Shuffler:
    """The generator that a sampler has, or is given, with a state of its own.

    The user's stays the object that it is, since libraries bring it to one state on all ranks; and is left as it was
    found, since other loaders may draw from it.
    """

    def __init__(self, loader: Any) -> None:
        """`loader`: or a sampler. Nothing is drawn yet."""
        self.own = torch.Generator()
        """What is drawn from in a `with`."""
        self.given: torch.Generator | None = None
        """The user's."""
        self._sampler: Any = None
        for one in nested(loader):
            generator = getattr(one, "generator", one)
            if isinstance(generator, torch.Generator) or (generator is None and of_torch(one)):
                self._sampler, self.given = one, generator
        if self.given is not None:
            self.own.set_state(self.given.get_state())

    def new_epoch(self, seed: Callable[[], int]) -> int | bytes:
        """Where it stands as an epoch begins: a state if it goes on from the last one, or what seeds it anew."""
        if self.given is not None:
            return bytes(self.own.get_state().numpy())
        return 0 if self._sampler is None else seed()

    def put(self, position: int | bytes) -> None:
        """The next epoch's order is the one of `position`."""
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
    """What a sampler gives in an epoch after the first `skip` items (None: nothing), drawn `at_once` at a time.

    All that it draws follows from `seeds` and the state of the shuffler's generator; the process' own are left alone.
    """
    samplers = nested(sampler)
    own: Any = nullcontext if all(map(of_torch, samplers)) else rng.Private(seeds)
    with shuffler, own():
        for one in samplers:
            if callable(set_epoch := getattr(one, "set_epoch", None)):
                set_epoch(epoch)
        items = iter(sampler)
        deque(islice(items, skip), maxlen=0)
    while True:
        with shuffler, own():
            chunk = list(islice(items, at_once))
        if not chunk:
            return
        yield from chunk


class Drawn:
    """What a sampler gives, cut into microbatches, as a stream (steps.py): its position is (epoch, items taken of it).

    The sampler draws from generators that are the epoch's own. To go back, it begins the epoch again and skips.
    """

    def __init__(self, sampler: Any, size: int | None, seed: int) -> None:
        """`size`: indices a microbatch; None: each item of the sampler is a microbatch."""
        self._sampler = sampler
        self._shuffler = Shuffler(sampler)
        self._size = size
        self._seed = seed
        self._epoch = self._taken = 0

    def __iter__(self) -> Iterator[Any]:
        items = self._items()
        if self._size is None:
            yield from items
        while batch := list(islice(items, self._size)):
            yield batch

    def _items(self) -> Iterator[Any]:
        """One after the other, from the position on, over all epochs; ends if an epoch has none."""
        while True:
            value = rng.key(self._seed, _DRAWN, self._epoch)
            self._shuffler.own.manual_seed(value)
            for item in epoch_of(self._sampler, self._epoch, value, self._shuffler, skip=self._taken, at_once=_CHUNK):
                self._taken += 1
                yield item
            if not self._taken:
                return
            self._epoch, self._taken = self._epoch + 1, 0

    def state_dict(self) -> dict[str, int]:
        """See steps.Stream."""
        return {"epoch": self._epoch, "taken": self._taken}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """See steps.Stream."""
        self._epoch, self._taken = state["epoch"], state["taken"]


def order_of(loader: DataLoader[Any], *, size: int, count: int, seed: int) -> Counted | Steps:
    """Of a DataLoader over a map-style dataset. Its batches are microbatches if it has a batch sampler of the user's,
    or none; else its `size` is of no account: the sampler's indices are cut into microbatches of `size` samples."""
    sampler: Any = loader.sampler
    if loader.batch_size is not None and (shuffle := _shuffles(sampler)) is not None:
        data: Any = sampler.dataset if isinstance(sampler, DistributedSampler) else sampler.data_source
        return Counted(len(data), size=size, count=count, seed=seed, shuffle=shuffle)
    drawn = Drawn(sampler, size, seed) if loader.batch_size is not None else Drawn(items_of(loader), None, seed)
    return Steps(drawn, count=count, seed=seed, what="the DataLoader's sampler")


def _shuffles(sampler: Any) -> bool | None:
    """Whether a sampler that gives every sample once an epoch shuffles them; None: it is another kind."""
    if isinstance(sampler, DistributedSampler) and type(sampler).__iter__ is DistributedSampler.__iter__:
        return bool(sampler.shuffle)
    if type(sampler) is SequentialSampler:
        return False
    # torchdata has a RandomSampler of its own.
    once = type(sampler).__name__ == "RandomSampler" and not sampler.replacement
    return True if once and sampler.num_samples == len(sampler.data_source) else None
