"""Keeps a job's state under parity while hosts with a stop notice hand over their ranks. No I/O.

    the last step gets parity ─▶ the ranks move, and retain that step ─▶ new parity is complete ─▶ the host is released

Until its release, a leaving host serves its snapshots and its parity of the retained step. A rank has two buffers, so
no further change of the partition begins in the meantime. A host that is short of time ends these waits.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from holdfast.ckpt.memory.deadlines import allowance_s
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import Join
from holdfast.proto.recovery.durability import STALL_S, newest_common

from ...messages import Host
from ..state.hosts import HostBook
from .parity_placement import ParityPlacements
from .rank_assignment import RankAssignment
from .repartition import Division, Partitioner

ASK_NS: Final = 100_000_000
"""Ranks report parity only when they join, so those that wait for it are asked again after at least this long."""
ASKS_PER_FLUSH: Final = 4
"""A step in a spare buffer never gets parity, and a report does not show the buffer. A flush moves it to a main one."""


class Before(Enum):
    """What must precede a planned change of the partition."""

    NOTHING = auto()
    TRAINING = auto()  # until the current partition has parity
    FLUSH = auto()
    PARITY = auto()  # of the last step, while the ranks wait


@dataclass(eq=False)
class Handover:
    """The stop notices of a job. Another leader can continue from the cluster state and the agents' next heartbeats."""

    book: HostBook
    partitioner: Partitioner
    assignment: RankAssignment
    parity: ParityPlacements

    def __post_init__(self) -> None:
        self.noticed_ns: dict[int, int] = {}
        """When the stop notice of each host first arrived."""
        self.urgent: set[int] = set()
        """The hosts that are short of time."""
        self.ask_ns: int | None = None
        """When to ask the waiting ranks again."""
        self._asks = 0
        self._waiting_since_ns = 0

    def _leaving(self) -> set[int]:
        return {index for index, host in self.book.live().items() if host.notice in ("heard", "draining")}

    def _may_delay(self) -> bool:
        leaving = self._leaving()
        is_late = any(self.assignment.ranks_of(index) for index in leaving & self.urgent)
        return bool(leaving) and not is_late and len(self.book.live()) - len(leaving) > 1

    def delays_changes(self) -> bool:
        """Whether planned changes wait for the parity that is being computed."""
        return self.parity.current is not None and not self.parity.is_complete() and self._may_delay()

    def before_change(self, now_ns: int, joins: Mapping[int, Join]) -> Before:
        """Decide for a Trainer whose members have all joined, and count the attempt."""
        partition = self.partitioner.now
        placement = self.parity.current
        if not self._may_delay():
            return Before.NOTHING
        if placement is None:
            return Before.TRAINING if self.parity.is_deferred else Before.NOTHING
        complete = self.parity.complete_steps(joins).get(partition.number, set())
        if not complete:
            return Before.TRAINING
        members = self.partitioner.members(partition)
        held = newest_common([[*joins[rank].under(partition.number).get(rank, ())] for rank in members])
        if not self._asks:
            self._waiting_since_ns = now_ns
        waited_ns = now_ns - self._waiting_since_ns
        host_bytes = sum(slot.nbytes for slot in placement.slots) // len(placement.hosts)
        if held in complete or self._leaving() & self.urgent or waited_ns > (STALL_S + allowance_s(host_bytes)) * 1e9:
            return Before.NOTHING
        self._asks += 1
        if self._asks % ASKS_PER_FLUSH == 2:
            return Before.FLUSH
        self.ask_ns = now_ns + max(ASK_NS, waited_ns // 8)
        return Before.PARITY

    def on_formed(self, joins: Mapping[int, Join], division: Division, resume_step: int) -> int:
        """Return `Form.handover_step` for a generation that is not a flush. Call it after parity is placed."""
        self._asks = 0
        if not self._leaving() or not self.parity.is_expected():
            return NO_STEP
        complete = self.parity.complete_steps(joins)
        if division.partition.number in complete:
            return NO_STEP
        if division.kept != division.partition:  # Two earlier partitions would leave no buffer for the new one.
            complete = {number: steps for number, steps in complete.items() if number == division.kept.number}
        return max((step for steps in complete.values() for step in steps if step <= resume_step), default=NO_STEP)

    def needs(self, host: Host) -> bool:
        """Whether the loss of other hosts could cost more without this one, which has no ranks."""
        if not host.held:
            return False
        if self.assignment.coming and host.index not in self.urgent:
            return True  # Their return changes the partition once more.
        return self.parity.is_expected() and not self.parity.is_complete()
