"""The global batch that a job keeps, and the numbers of ranks that can share it. No I/O.

Invariant: a microbatch is never divided or merged, so every rank must get equally many of each step's.
"""

import json
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from math import gcd
from typing import Final

from .errors import ConfigError

OR_CHANGE: Final = "To train with another global batch, pass --no-keep-global-batch"


@dataclass(frozen=True, slots=True, kw_only=True)
class GlobalBatch:
    """How a training divided its steps when it began. 0 stands for a number that is not known."""

    ranks: int
    accumulation: int
    microbatch_size: int = 0
    epoch_batches: int = 0
    """The microbatches of one of those ranks in an epoch."""
    trainer: int = 1
    """Which of the script's trainings it is."""

    @staticmethod
    def not_kept(trainer: int) -> GlobalBatch:
        """Stands for a training whose batch follows its ranks. Every number of them fits."""
        return GlobalBatch(ranks=0, accumulation=0, trainer=trainer)

    @property
    def microbatches(self) -> int:
        """Their number in a complete step, over all ranks."""
        return self.ranks * self.accumulation

    @property
    def most_ranks(self) -> int:
        """Exactly the divisors of this number fit. The last step of an epoch may have fewer microbatches."""
        return self.ranks * gcd(self.accumulation, self.epoch_batches)

    def fits(self, ranks: int) -> bool:
        """Whether that many ranks can share every step."""
        return not self.most_ranks % ranks

    def accumulation_on(self, ranks: int) -> int:
        """The microbatches of each of that many ranks in a step. It is the original number if they do not fit."""
        return self.microbatches // ranks if self.fits(ranks) else self.accumulation

    def refusal(self, ranks: int) -> str:
        """Why that many ranks do not fit, and which numbers do."""
        shared = f"the {self.microbatches} microbatches of a step"
        if not self.microbatches % ranks:
            shared = f"the {self.ranks * (self.epoch_batches % self.accumulation)} microbatches of an epoch's last step"
        *smaller, largest = (size for size in range(1, self.most_ranks + 1) if self.fits(size))
        sizes = f"{', '.join(map(str, smaller))} or {largest} ranks" if smaller else "1 rank"
        return f"{ranks} ranks cannot share {shared} equally: use {sizes}"


def largest_fit(batches: Iterable[GlobalBatch], ranks: int) -> int:
    """The largest number up to `ranks` that fits all `batches`. Any number fits if there are none."""
    most = gcd(*(batch.most_ranks for batch in batches))
    return next((size for size in range(ranks, 0, -1) if not most % size), 0)


class CannotKeep(ConfigError):
    """The steps of a training would get other samples on another number of ranks."""

    reason = ""


def cannot_keep(reason: str) -> CannotKeep:
    """The error with this reason, which may end with a remedy."""
    error = CannotKeep(f"cannot keep the global batch, because {reason}. {OR_CHANGE}")
    error.reason = reason
    return error


def encode(batches: Iterable[GlobalBatch]) -> str:
    """Serialize them as JSON."""
    return json.dumps([asdict(batch) for batch in batches])


def decode(text: str) -> list[GlobalBatch]:
    """Inverse of `encode`."""
    return [GlobalBatch(**fields) for fields in json.loads(text)]
