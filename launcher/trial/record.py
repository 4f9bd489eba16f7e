"""The record of one run of a job: the ranks' trace and the event record, and the results in them. No I/O."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from holdfast.proto.recovery.fallback import INEXACT
from holdfast.proto.trace import TraceRecord

Position = tuple[int, int]
"""The number of a script's training, and a step of it."""


def position_of(key: str) -> Position:
    """The position of a key of a History."""
    trainer, step, *_ = key.split(":")
    return int(trainer), int(step)


@dataclass(frozen=True, slots=True)
class History:
    """The results that a later run is compared with. The report of `holdfast chaos` stores all but `commits`."""

    losses: dict[str, float] = field(default_factory=dict)
    """By "trainer:step": the last loss that the lowest rank with any losses has computed."""
    ledgers: list[int] = field(default_factory=list)
    """For each finished Trainer, a hash of the data of all its steps in order."""
    final: dict[str, list[int]] = field(default_factory=dict)
    """By "trainer:step:name": the distinct checksums of a tensor's copies at the end of a training."""
    commits: Sequence[TraceRecord] = ()
    """The steps that have digests."""


@dataclass(frozen=True, kw_only=True)
class Run:
    """What a job has recorded so far. Times are those of the monotonic clock."""

    trace: Sequence[TraceRecord] = ()
    """In the order of the records' times."""
    events: Sequence[Mapping[str, Any]] = ()
    exit_code: int | None = 0
    """None if it was stopped at a deadline."""
    protects: bool = True
    """Whether any rank has called protect() or created a Trainer."""
    began_s: float = 0.0
    ended_s: float = 0.0
    memory_bytes: int = 0
    """After the last step, if the ranks were held there."""
    log_tail: str = ""

    def records(self, event: str) -> list[TraceRecord]:
        """The trace's records of one kind."""
        return [record for record in self.trace if record.event == event]

    def events_named(self, *names: str) -> list[Mapping[str, Any]]:
        """The events of these kinds."""
        return [event for event in self.events if event["event"] in names]

    @cached_property
    def commits(self) -> list[TraceRecord]:
        """Every execution of every step, ordered by step, rank and incarnation."""
        return sorted(self.records("commit"), key=lambda record: (record.position, record.rank, record.incarnation))

    @cached_property
    def steps(self) -> list[TraceRecord]:
        """Rank 0's commits in the first training, in the order of their times."""
        return [record for record in self.records("commit") if (record.rank, record.trainer) == (0, 1)]

    @property
    def ranks(self) -> int:
        """The number of ranks that have recorded anything."""
        return len({record.rank for record in self.trace})

    @property
    def step_count(self) -> int:
        """The number of steps that all ranks have committed, over all of a script's trainings."""
        reached: dict[int, dict[int, int]] = {}
        for record in self.commits:
            reached.setdefault(record.trainer, {})[record.rank] = record.step
        return sum(min(steps.values()) for steps in reached.values())

    def losses(self) -> Iterator[tuple[str, float]]:
        """Each computation of a step's loss, with its key in a History."""
        records = [(record, record.loss) for record in self.records("commit") if record.loss is not None]
        lowest: dict[int, int] = {}
        for record, _ in records:
            lowest[record.trainer] = min(record.rank, lowest.get(record.trainer, record.rank))
        for record, loss in records:
            if not record.world_size or record.rank == lowest[record.trainer]:
                yield f"{record.trainer}:{record.step}", loss

    @cached_property
    def history(self) -> History:
        """The results."""
        newest = {(record.trainer, record.rank): record for record in self.records("end")}
        checksums = defaultdict(set)
        for record in newest.values():
            where = f" on rank {record.rank}" if record.world_size > 1 else ""
            for name, checksum in record.tensors.items():
                checksums[f"{record.trainer}:{record.step}:{name}{where}"].add(checksum)
        return History(
            losses=dict(self.losses()),
            ledgers=list(dict.fromkeys(event["ledger"] for event in self.events_named("trained"))),
            final={key: sorted(found) for key, found in checksums.items()},
            commits=[record for record in self.commits if record.tensors],
        )

    @cached_property
    def inexact_from(self) -> Position | None:
        """The first step after an approximated stage, or after a change in the number of a script's ranks."""
        recoveries = self.events_named("recovery", "repartition")
        approximated = {event["generation"] for event in recoveries if event["sources"].keys() & set(INEXACT)}
        first_size: dict[int, int] = {}
        for record in self.trace:
            is_resized = first_size.setdefault(record.trainer, record.world_size) != record.world_size
            if is_resized or record.generation >= min(approximated, default=record.generation + 1):
                return record.position
        return None

    @property
    def restores_nothing(self) -> bool:
        """Whether there were recoveries, and each has started the training again."""
        steps = [event["resume_step"] for event in self.events_named("recovery")]
        return bool(steps) and not any(steps)
