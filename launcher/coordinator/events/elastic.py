"""Decides when an elastic job grows, admits returning ranks, and moves work away from slow ranks. No I/O.

None of these is urgent, so each becomes a planned change (planned_change.py).
"""

from __future__ import annotations

from dataclasses import dataclass

from holdfast.proto.messages import Announce, Pace

from ..generation.start import GenerationStarter
from ..placement.cluster_publisher import ClusterPublisher
from ..placement.planned_change import PlannedChange
from ..placement.rank_assignment import RankAssignment
from ..placement.repartition import Partitioner
from ..state.actions import Action, Record
from ..state.hosts import HostBook
from ..state.membership import Membership


@dataclass(frozen=True, slots=True)
class ElasticPolicy:
    """Requests the planned changes that make a job larger, faster or safer."""

    _membership: Membership
    _book: HostBook
    _partitioner: Partitioner
    _assignment: RankAssignment
    _planned: PlannedChange
    _publisher: ClusterPublisher
    _starter: GenerationStarter

    def on_ready(self, now_ns: int, rank: int) -> list[Action]:
        """Plan a generation with a rank that the job has continued without, now that it has finished its setup."""
        assignment = self._assignment
        if rank not in assignment.coming:
            return []
        if assignment.too_late([rank]):
            return assignment.done_if_over()
        if self._membership.is_done():
            assignment.coming.discard(rank)
            return self._starter.begin(now_ns, f"rank {rank} is back")
        assignment.ready.add(rank)
        does = "joins" if rank in assignment.extra else "is back"
        self._planned.reason = f"rank {', '.join(map(str, sorted(assignment.ready)))} {does}"
        return self._starter.begin_planned(now_ns)

    def on_recovered(self, *, parity_deferred: bool) -> None:
        """Plan the work that a recovery postponed: placing parity, and a better partition of the layers."""
        if self._partitioner.home:
            if parity_deferred:
                self._planned.reason = "placing parity on the current hosts"
            self._rebalance("repartitioning the layers")

    def on_committed(self, now_ns: int, rank: int, generation: int, step: int, *, first: bool) -> list[Action]:
        """Grow the job if a host has room, and begin a planned change that has become due."""
        assignment, actions = self._assignment, list[Action]()
        if generation == self._membership.generation:
            self._planned.on_committed(step, first=first)
            actions += self._grow(now_ns) if assignment.extra and rank == 0 else []
        if self._membership.together and (assignment.coming or assignment.leaving) and not self._planned.reason:
            self._planned.reason = "restarting all ranks on the current hosts"
        return [*actions, *self._starter.begin_planned(now_ns)]

    def on_pace(self, now_ns: int, rank: int, pace: Pace) -> list[Action]:
        """Record a rank's compute times. A straggler is reported, and in an elastic job it gets less work."""
        stragglers = self._partitioner.stragglers
        if pace.generation != self._membership.generation or not stragglers.heard(rank, pace):
            return []
        row = self.straggler_row(rank)
        does = f"takes {row['slowdown']} times as long as expected" if rank in stragglers.slow else "is no longer slow"
        line = f"rank {rank} on {row['host']} {does}"
        if not self._membership.is_done():
            self._rebalance(line)
        return [Record({"event": "straggler", **row}), Announce(line), *self._starter.begin_planned(now_ns)]

    def straggler_row(self, rank: int) -> dict[str, object]:
        """A rank's host and slowdown, for the event log and `holdfast status`."""
        host = self._book.all.get(self._membership.ranks[rank].host)
        slowdown = self._partitioner.stragglers.slow.get(rank, 1.0)
        return {"rank": rank, "host": host.name if host is not None else "", "slowdown": slowdown}

    def _grow(self, now_ns: int) -> list[Action]:
        """Start extra ranks on hosts that joined before the job could use them."""
        if not self._assignment.waiting or not self._assignment.has_room():
            return []
        # After a takeover the script's stages are unknown until rank 0 joins a generation again.
        if self._partitioner.home is None and not self._membership.together:
            self._planned.reason = "a host has room for more ranks"
        placed = self._starter.place_waiting(now_ns)
        return [*placed, self._publisher.publish()] if placed else []

    def _rebalance(self, reason: str) -> None:
        """Plan another partition over the same ranks, if the job is elastic and that makes steps shorter."""
        elastic = self._assignment.min_ranks and self._partitioner.home
        self._planned.better = self._partitioner.better() if elastic else None
        if self._planned.better is not None:
            self._planned.reason = reason
