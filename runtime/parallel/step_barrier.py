"""What the step's barrier tells: a few numbers from each rank, added up on the way, with the same bits in any order.

    Brought: | what the ranks hold | rate | data | losses | counts | tokens | squared norm |      PARTS floats a sum

    of each rank ──▶ one + another, in whatever order ranks are asked ──▶ Gathered: loss, norm, rate of the step

A sum is kept without an error, as floats that do not overlap, and rounded once, at the end. So it does not depend on
who has what, and the message does not grow with the ranks, the microbatches or the parameters. Invariant: same state,
same answer, on every rank and in every layout.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import torch

from holdfast.proto.errors import ConfigError
from holdfast.proto.plan import Plan
from holdfast.proto.recovery.durability import Holdings, common, newest_common

from ..data.source import readers

PARTS: Final = 13
"""Of a sum: 689 bits, enough for any squares of float32 numbers."""
_NOBODY: Final = float(1 << 31)
_HASHED: Final = (1 << 52) - 1


def exact(values: Iterable[float]) -> tuple[float, ...]:
    """PARTS floats with the same sum: the rounded one, then what rounding left out."""
    left = list(values)
    if not all(map(math.isfinite, left)):
        return sum(left), *(0.0 for _ in range(PARTS - 1))
    found: list[float] = []
    while len(found) < PARTS and (not found or found[-1]):
        found.append(math.fsum(left))
        left.append(-found[-1])
    return *found, *(0.0 for _ in range(PARTS - len(found)))


@dataclass(frozen=True, slots=True)
class DataRead:
    """What tells whether ranks that read the same microbatch have read the same data."""

    balance: int = 0
    """Of each microbatch: what its first rank has read, less what each later reader has. 0 if that is the same."""
    whole: int = 0
    """Of each microbatch what its first rank has read: tells the step's data."""
    least: tuple[float, float] = (math.inf, math.inf)
    most: tuple[float, float] = (-math.inf, -math.inf)
    """Of those who read microbatch 0, and of those who read all."""

    @staticmethod
    def of(digests: Mapping[int, int], plan: Plan, rank: int, *, every_hop: bool = False) -> DataRead:
        """What this rank has read; `every_hop`: see data.readers()."""
        balance = whole = 0
        for microbatch, read in digests.items():
            (first, *later), mixed = readers(plan.paths[microbatch], every_hop=every_hop), _mixed(microbatch, read)
            whole += mixed * (first == rank)
            balance += mixed * ((first == rank) * len(later) - later.count(rank))
        least, most = [math.inf, math.inf], [-math.inf, -math.inf]
        if 0 in digests:
            least[0] = most[0] = float(digests[0])
        if len(digests) == plan.microbatches:
            least[1] = most[1] = float(sum(_mixed(*one) for one in digests.items()) & _HASHED)
        return DataRead(balance & _HASHED, whole & _HASHED, (least[0], least[1]), (most[0], most[1]))

    def __add__(self, other: DataRead) -> DataRead:
        least = min(self.least[0], other.least[0]), min(self.least[1], other.least[1])
        most = max(self.most[0], other.most[0]), max(self.most[1], other.most[1])
        whole = (self.whole + other.whole) & _HASHED
        return DataRead((self.balance + other.balance) & _HASHED, whole, least, most)

    @property
    def same(self) -> bool:
        """Whether all have read the same."""
        return self.balance == 0 and all(least >= most for least, most in zip(self.least, self.most, strict=True))


def _mixed(microbatch: int, read: int) -> int:
    """So that two that were exchanged do not add up to the same."""
    return read * (0x9E3779B97F4A7C15 * (2 * microbatch + 1)) ^ read >> 26


@dataclass(frozen=True, slots=True)
class Brought:
    """What one rank brings to the barrier, or several together."""

    held: tuple[Holdings, ...]
    """Of one rank, or two that stand for all of several (durability.common)."""
    rank: int
    """The first of them."""
    rate: float = math.nan
    """Learning rate of the first that trains something, ..."""
    trains: float = _NOBODY
    """... and which that is."""
    data: DataRead = DataRead()
    losses: tuple[float, ...] = exact(())
    counts: tuple[float, ...] = exact(())
    tokens: tuple[float, ...] = exact(())
    squares: tuple[float, ...] = exact(())
    """Of the norm."""

    def __add__(self, other: Brought) -> Brought:
        """Of both. Whoever adds them in whatever order gets the same."""
        first, second = (self, other) if self.rank < other.rank else (other, self)
        trains = min(self, other, key=lambda one: one.trains)
        return Brought(
            common((*first.held, *second.held)),
            first.rank,
            trains.rate,
            trains.trains,
            self.data + other.data,
            exact((*self.losses, *other.losses)),
            exact((*self.counts, *other.counts)),
            exact((*self.tokens, *other.tokens)),
            exact((*self.squares, *other.squares)),
        )

    def vector(self) -> torch.Tensor:
        """As it is sent."""
        data, held = self.data, common(self.held)
        head = [
            *held[0],
            *held[1],
            self.rank,
            self.rate,
            self.trains,
            data.balance,
            data.whole,
            *data.least,
            *data.most,
        ]
        return torch.tensor([*head, *self.losses, *self.counts, *self.tokens, *self.squares], dtype=torch.float64)

    @staticmethod
    def of(vector: torch.Tensor) -> Brought:
        """What was sent."""
        values = vector.tolist()
        width = len(Holdings._fields)
        held = tuple(Holdings(*map(int, values[i : i + width])) for i in (0, width))
        rank, rate, trains, balance, whole, *edges = values[2 * width : 2 * width + 9]
        data = DataRead(int(balance), int(whole), (edges[0], edges[1]), (edges[2], edges[3]))
        sums = [tuple(values[i : i + PARTS]) for i in range(2 * width + 9, len(values), PARTS)]
        return Brought(held, int(rank), rate, trains, data, *sums)


def entered(ledger: int, data: int) -> int:
    """The ledger with one more step: it tells the data of all steps so far, each once and in their order."""
    return (_mixed(1, ledger) + data) & _HASHED


def add(one: torch.Tensor, other: torch.Tensor) -> torch.Tensor:
    """What two have sent, as one."""
    return (Brought.of(one) + Brought.of(other)).vector()


@dataclass(frozen=True, slots=True)
class Gathered:
    """What the barrier told, equal in every layout."""

    loss: float
    count: float
    tokens: int
    norm: float
    lr: float
    """Of the first rank that trains something."""
    holdings: tuple[Holdings, ...]
    """They stand for those of every rank."""
    data: int = 0
    """Tells what all ranks together have read."""
    metrics: dict[str, float] = field(default_factory=dict)

    @property
    def sealed(self) -> int:
        """Newest step that every rank holds whole; NO_STEP for none."""
        return newest_common([rank[:2] for rank in self.holdings])

    @staticmethod
    def of(all_ranks: Brought) -> Gathered:
        """What they brought."""
        count, square = all_ranks.counts[0], all_ranks.squares[0]
        return Gathered(
            all_ranks.losses[0] / count if count else math.nan,
            count,
            int(all_ranks.tokens[0]),
            math.sqrt(square) if math.isfinite(square) else math.inf,
            all_ranks.rate,
            all_ranks.held,
            all_ranks.data.whole,
        )


def mean(totals: Sequence[float], counts: Sequence[float]) -> float:
    """Sum over sum; nan if nothing counts."""
    count = math.fsum(counts)
    return math.fsum(totals) / count if count else math.nan


def check_data(step: int, rows: Mapping[int, torch.Tensor]) -> None:
    """Raise ConfigError if ranks that read the same microbatch have not read the same data.

    `rows`: of each rank, a digest of each microbatch; nan of those that it has not read.
    """
    digests = torch.stack(list(rows.values()))
    first = _merged(list(digests))
    wrong = (digests != first) & ~digests.isnan()
    if not wrong.any():
        return
    microbatch = int(wrong.any(0).nonzero()[0])
    ranks = list(rows)
    rank = ranks[int(wrong[:, microbatch].nonzero()[0])]
    other = ranks[int((digests[:, microbatch] == first[microbatch]).nonzero()[0])]
    raise ConfigError(
        f"step {step}: ranks {other} and {rank} have read different data for microbatch {microbatch}. All ranks must "
        "be given the same data: no part for each rank, nothing drawn from a generator that each rank seeds otherwise"
    )


def merge(rows: Sequence[torch.Tensor]) -> list[float]:
    """Each position's value from the rank that knows it (the others hold nan)."""
    values: list[float] = _merged(rows).tolist()
    return values


def _merged(rows: Sequence[torch.Tensor]) -> torch.Tensor:
    merged = rows[0].clone()
    for row in rows[1:]:
        merged = torch.where(torch.isnan(merged), row, merged)
    return merged
