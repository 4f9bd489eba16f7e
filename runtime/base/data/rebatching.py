"""Divides the rest of an epoch into batches, after a resume with another batch size or number of ranks. No I/O.

    the epoch's order      0 1 2 3 4 | 5 6 7 8 9 10 11     five samples were used, in any layout
    rank 0 of 2, size 3              | [6 8] [10]
    rank 1                           | [5 7 9] [11]

A DistributedSampler gives rank r of W every W-th sample from r on, so the samples that all ranks have used are always a
beginning of the epoch's order. Invariants: that stays true in the rest of the epoch, and all ranks get the same number
of batches, because a collective would otherwise wait forever.

To keep the global batch, `Redealt` gives the ranks the original batches instead (protect/data/redealing.py).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any


class RestOfEpoch:
    """Stands in for a batch sampler during the rest of one epoch. It draws no random numbers of its own."""

    def __init__(self, batch_sampler: Any, count: int, batches: Callable[[], Iterable[Any]]) -> None:
        """`batches` reads the original `batch_sampler`, and returns the `count` batches that are left."""
        self.batch_sampler, self._count, self._batches = batch_sampler, count, batches

    def __iter__(self) -> Iterator[Any]:
        yield from self._batches()

    def __len__(self) -> int:
        return self._count


def batches_left(samples: range, *, shards: int, size: int, drop_last: bool) -> int:
    """Return how many batches of `size` each rank gets of the `samples`, which are positions in the epoch's order."""
    return len(samples) // (shards * size) if drop_last else -(-len(samples) // (shards * size))


def rest_of_shard(
    indices: Sequence[Any], samples: range, *, shard: int, shards: int, size: int, count: int
) -> list[Any]:
    """Return the `count` batches of the `samples` for the rank whose share of the complete epoch is `indices`.

    A rank that has one sample less than others may lack a batch. It then divides its last one. Only if that is
    impossible does it repeat a sample, as a DistributedSampler does to fill its shards.
    """
    left = [indices[at // shards] for at in samples[(shard - samples.start) % shards :: shards]]
    batches = [left[at : at + size] for at in range(0, len(left), size)][:count]
    if len(batches) < count:
        batches.append([batches[-1].pop() if batches and size > 1 else indices[0]])
    return batches


@dataclass(frozen=True, slots=True, kw_only=True)
class Dealing:
    """How `ranks` ranks divide an epoch of `samples` into batches of `size`."""

    samples: int
    ranks: int
    size: int
    drop_last: bool
    is_strided: bool = False
    """Whether they take samples in turns, as with a DistributedSampler. With Accelerate they take batches in turns."""
    cuts_shards: bool = False
    """The DistributedSampler's own `drop_last`."""

    @property
    def _share(self) -> int:
        """The samples of one rank, with those that are repeated to give all ranks equally many."""
        if self.is_strided or self.ranks == 1:
            return self.samples // self.ranks if self.cuts_shards else -(-self.samples // self.ranks)
        return self.size * batches_left(
            range(self.samples), shards=self.ranks, size=self.size, drop_last=self.drop_last
        )

    @property
    def batch_count(self) -> int:
        """The batches of one rank."""
        return batches_left(range(self._share), shards=1, size=self.size, drop_last=self.drop_last)

    def positions(self, number: int) -> list[int]:
        """The positions in the epoch's order of a batch. The ranks' first batches have the lowest numbers."""
        turn, rank = divmod(number, self.ranks)
        own = range(turn * self.size, min((turn + 1) * self.size, self._share))
        if self.is_strided:
            return [(at * self.ranks + rank) % self.samples for at in own]
        return [(number * self.size + at) % self.samples for at in range(len(own))]


class Redealt:
    """A batch sampler with one rank's share of the batches that `dealing` makes for another number of ranks."""

    def __init__(
        self, sampler: Any, order: Callable[[], Sequence[int]], dealing: Dealing, *, rank: int, ranks: int
    ) -> None:
        """`order` returns the current epoch's. The frameworks call set_epoch() of `sampler`, which decides it."""
        self.sampler = sampler
        self.batch_size = dealing.size
        self.drop_last = dealing.drop_last
        self.num_processes = ranks  # Accelerate reads this.
        self._order = order
        self._dealing = dealing
        self._numbers = range(rank, dealing.ranks * dealing.batch_count, ranks)

    def __iter__(self) -> Iterator[list[int]]:
        order = self._order()
        for number in self._numbers:
            yield [order[at] for at in self._dealing.positions(number)]

    def __len__(self) -> int:
        return len(self._numbers)
