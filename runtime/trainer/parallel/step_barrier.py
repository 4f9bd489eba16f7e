"""The values that the barrier of each step all-reduces, with a result that does not depend on the order of addition.

    BarrierValues: | snapshots held | learning rate | data checksums | losses | counts | tokens | squared norm |

    each rank's BarrierValues ──▶ added pairwise in any order ──▶ BarrierResult: the step's loss, norm and learning rate

Each sum is represented without error as PARTS non-overlapping floats, and is rounded once at the end. It therefore does
not depend on which rank computed what, and the message does not grow with the number of ranks, microbatches or
parameters. Invariant: the same state gives the same result on every rank and in every layout.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import torch

from holdfast.proto.errors import ConfigError
from holdfast.proto.planning.plan import Plan
from holdfast.proto.recovery.durability import Holdings, common, newest_common

from ..data_source import readers

PARTS: Final = 13
"""Floats per sum. They hold 689 bits, which is enough for any squares of float32 numbers."""
_NO_RANK: Final = float(1 << 31)
HASHED: Final = (1 << 52) - 1


def exact(values: Iterable[float]) -> tuple[float, ...]:
    """Return PARTS floats with the same sum as `values`: the rounded sum, followed by the rounding errors."""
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
    """Additive checksums that show whether ranks that read the same microbatch received the same data."""

    balance: int = 0
    """Sum over microbatches of the first reader's checksum minus each later reader's. It is 0 if they agree."""
    whole: int = 0
    """Sum over microbatches of the first reader's checksum. It identifies the step's data."""
    least: tuple[float, float] = (math.inf, math.inf)
    most: tuple[float, float] = (-math.inf, -math.inf)
    """`least` and `most` bound two checksums over the ranks that have them: of microbatch 0, and of all microbatches.
    """

    @staticmethod
    def of(digests: Mapping[int, int], plan: Plan, rank: int, *, every_hop: bool = False) -> DataRead:
        """Summarise this rank's checksums, which are keyed by microbatch. For `every_hop`, see readers()."""
        balance = whole = 0
        for microbatch, read in digests.items():
            (first, *later), mixed = readers(plan.paths[microbatch], every_hop=every_hop), _mixed(microbatch, read)
            whole += mixed * (first == rank)
            balance += mixed * ((first == rank) * len(later) - later.count(rank))
        least, most = [math.inf, math.inf], [-math.inf, -math.inf]
        if 0 in digests:
            least[0] = most[0] = float(digests[0])
        if len(digests) == plan.microbatches:
            least[1] = most[1] = float(sum(_mixed(*one) for one in digests.items()) & HASHED)
        return DataRead(balance & HASHED, whole & HASHED, (least[0], least[1]), (most[0], most[1]))

    def in_group(self, index: int, degree: int) -> DataRead:
        """The contribution of a tensor-parallel rank: member 0 stands for its group, and the others must agree."""
        balance = self.balance + self.whole * (-1 if index else degree - 1)
        return DataRead(balance & HASHED, 0 if index else self.whole, self.least, self.most)

    def __add__(self, other: DataRead) -> DataRead:
        least = min(self.least[0], other.least[0]), min(self.least[1], other.least[1])
        most = max(self.most[0], other.most[0]), max(self.most[1], other.most[1])
        whole = (self.whole + other.whole) & HASHED
        return DataRead((self.balance + other.balance) & HASHED, whole, least, most)

    @property
    def same(self) -> bool:
        """Whether all ranks read the same data."""
        return self.balance == 0 and all(least >= most for least, most in zip(self.least, self.most, strict=True))


def _mixed(microbatch: int, read: int) -> int:
    """Mix a checksum with its microbatch's number, so that exchanging two microbatches changes the sum."""
    return read * (0x9E3779B97F4A7C15 * (2 * microbatch + 1)) ^ read >> 26


@dataclass(frozen=True, slots=True)
class BarrierValues:
    """The contribution of one rank to the barrier, or the sum of several contributions."""

    held: tuple[Holdings, ...]
    """The snapshots of one rank, or two entries that summarise several ranks (durability.common)."""
    rank: int
    """The lowest contributing rank."""
    rate: float = math.nan
    """The learning rate on rank `trains`."""
    trains: float = _NO_RANK
    """The lowest contributing rank that has trainable parameters."""
    data: DataRead = DataRead()
    losses: tuple[float, ...] = exact(())
    counts: tuple[float, ...] = exact(())
    tokens: tuple[float, ...] = exact(())
    squares: tuple[float, ...] = exact(())
    """The squared gradient norm."""
    hooked: int = field(default=0, kw_only=True)
    """The most optimizers on a rank whose script has step hooks (trainer/step_hooks.py)."""
    buffers: int = field(default=0, kw_only=True)
    """A sum of checksums that is 0 if the replicas' buffers agree (replica_buffers.py)."""
    shares: int = field(default=0, kw_only=True)
    """The same for the states in the replicas' last snapshots (guard/replicas.py)."""
    fewest_targets: float = field(default=math.inf, kw_only=True)
    most_targets: float = field(default=-math.inf, kw_only=True)
    """The bounds over the microbatches whose loss is not weighted by its targets."""
    custom_rank: float = field(default=math.inf, kw_only=True)
    """The lowest rank whose backward pass may not be linear."""
    is_lean: bool = field(default=False, kw_only=True)
    """Whether a rank cannot follow the roomy schedule (pipeline/schedule.py)."""

    def __add__(self, other: BarrierValues) -> BarrierValues:
        """Combine two contributions. The operation is exactly associative and commutative."""
        first, second = (self, other) if self.rank < other.rank else (other, self)
        trains = min(self, other, key=lambda one: one.trains)
        return BarrierValues(
            common((*first.held, *second.held)),
            first.rank,
            trains.rate,
            trains.trains,
            self.data + other.data,
            exact((*self.losses, *other.losses)),
            exact((*self.counts, *other.counts)),
            exact((*self.tokens, *other.tokens)),
            exact((*self.squares, *other.squares)),
            hooked=max(self.hooked, other.hooked),
            buffers=(self.buffers + other.buffers) & HASHED,
            shares=(self.shares + other.shares) & HASHED,
            fewest_targets=min(self.fewest_targets, other.fewest_targets),
            most_targets=max(self.most_targets, other.most_targets),
            custom_rank=min(self.custom_rank, other.custom_rank),
            is_lean=self.is_lean or other.is_lean,
        )

    def vector(self) -> torch.Tensor:
        """Encode the contribution for sending."""
        data, held = self.data, common(self.held)
        head = [
            *held[0],
            *held[1],
            self.rank,
            self.rate,
            self.trains,
            self.hooked,
            data.balance,
            data.whole,
            *data.least,
            *data.most,
            self.buffers,
            self.shares,
            self.fewest_targets,
            self.most_targets,
            self.custom_rank,
            self.is_lean,
        ]
        return torch.tensor([*head, *self.losses, *self.counts, *self.tokens, *self.squares], dtype=torch.float64)

    @staticmethod
    def of(vector: torch.Tensor) -> BarrierValues:
        """Decode the output of vector()."""
        values = vector.tolist()
        width = len(Holdings._fields)
        held = tuple(Holdings(*map(int, values[i : i + width])) for i in (0, width))
        head = values[2 * width : -4 * PARTS]
        rank, rate, trains, hooked, balance, whole, *edges, buffers, shares, fewest, most, custom_rank, is_lean = head
        data = DataRead(int(balance), int(whole), (edges[0], edges[1]), (edges[2], edges[3]))
        sums = [tuple(values[i : i + PARTS]) for i in range(2 * width + len(head), len(values), PARTS)]
        return BarrierValues(
            held,
            int(rank),
            rate,
            trains,
            data,
            *sums,
            hooked=int(hooked),
            buffers=int(buffers),
            shares=int(shares),
            fewest_targets=fewest,
            most_targets=most,
            custom_rank=custom_rank,
            is_lean=bool(is_lean),
        )


def entered(ledger: int, data: int) -> int:
    """Add one step's data checksum to `ledger`, the order-dependent running hash of all data so far."""
    return (_mixed(1, ledger) + data) & HASHED


def add(one: torch.Tensor, other: torch.Tensor) -> torch.Tensor:
    """Add two encoded contributions."""
    return (BarrierValues.of(one) + BarrierValues.of(other)).vector()


@dataclass(frozen=True, slots=True)
class BarrierResult:
    """The result of the barrier, which is the same in every layout."""

    loss: float
    count: float
    tokens: int
    norm: float
    lr: float
    """The learning rate on the lowest rank that has trainable parameters."""
    holdings: tuple[Holdings, ...]
    """A summary of the snapshots of all ranks."""
    data: int = 0
    """Checksum of the step's data over all ranks."""
    metrics: dict[str, float] = field(default_factory=dict)
    hooked: int = 0
    """See BarrierValues."""
    divisor: float = 1.0
    """What the losses were divided by before their backward passes. It equals `count` if that was predicted."""
    shares_differ: bool = False
    """Whether the checksums of the replicas' last snapshots differ, or only some of them have one."""

    @property
    def sealed(self) -> int:
        """The latest step of which every rank has a complete snapshot, or NO_STEP."""
        return newest_common([rank[:2] for rank in self.holdings])

    @staticmethod
    def of(all_ranks: BarrierValues) -> BarrierResult:
        """Compute the result from the sum of all ranks' contributions."""
        count, square = all_ranks.counts[0], all_ranks.squares[0]
        return BarrierResult(
            all_ranks.losses[0] / count if count else math.nan,
            count,
            int(all_ranks.tokens[0]),
            math.sqrt(square) if math.isfinite(square) else math.inf,
            all_ranks.rate,
            all_ranks.held,
            all_ranks.data.whole,
            shares_differ=bool(all_ranks.shares),
        )


def mean(totals: Sequence[float], counts: Sequence[float]) -> float:
    """Return the sum of `totals` divided by the sum of `counts`, or NaN if the latter is 0."""
    count = math.fsum(counts)
    return math.fsum(totals) / count if count else math.nan


def check_data(step: int, rows: Mapping[int, torch.Tensor]) -> None:
    """Raise ConfigError if ranks that read the same microbatch received different data.

    `rows` has each rank's checksum of each microbatch, with NaN for microbatches that the rank did not read.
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
        f"step {step}: ranks {other} and {rank} have read different data for microbatch {microbatch}. Pass the same "
        "data on every rank: do not shard it by rank or draw it from a generator with a rank-dependent seed"
    )


def _merged(rows: Sequence[torch.Tensor]) -> torch.Tensor:
    merged = rows[0].clone()
    for row in rows[1:]:
        merged = torch.where(torch.isnan(merged), row, merged)
    return merged
