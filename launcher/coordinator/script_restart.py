"""Restarts the ranks of a `protect()` script: all of them, or only the lost one if kept_ranks.py allows it. No I/O.

every rank has a host ─▶ rank 0 starts, and its agent opens a store ─▶ the other ranks start with that store
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Final

from holdfast.proto.messages import Adopt

from ..messages import WarmRanks
from .actions import Action
from .cluster_publisher import ClusterPublisher
from .kept_ranks import KeptRanks
from .membership import Membership
from .rank_assignment import RankAssignment

IDLE_RESTARTS: Final = 32
"""The limit on restarts that no rank's loss has caused, while no new step is committed. Agents count the others."""


class ScriptRestart:
    """The progress of a restart of all ranks."""

    def __init__(self, membership: Membership, assignment: RankAssignment, publisher: ClusterPublisher) -> None:
        self._membership, self._assignment, self._publisher = membership, assignment, publisher
        self.kept = KeptRanks(membership)
        self.pending = False
        """Whether a restart is waiting for hosts."""
        self._store = ""  # address of the store through which the restarted ranks find each other
        self.standbys: dict[int, WarmRanks] = {}
        """The warm standbys that are ready on each host."""
        self._warm = False  # whether rank 0 has started with a setup of its own, so that all others must
        self._best, self._idle = (0, 0), 0  # the newest (trainer, step), and the restarts since then

    def is_exhausted(self) -> bool:
        """Count a restart that no agent counts, and return whether it exceeds the limit."""
        now = self._membership.trainer, self._membership.step
        self._best, self._idle = max(self._best, now), 1 if now > self._best else self._idle + 1
        return self._idle > IDLE_RESTARTS

    def is_due(self) -> bool:
        """Whether a pending restart has the hosts that it needs."""
        return self.pending and self._has_hosts()

    def why_all(self, lost: int | None) -> str:
        """Why all ranks must restart; empty if only `lost` must. Call before the fence."""
        assignment = self._assignment
        moves = assignment.leaving or assignment.coming or assignment.waiting.keys() - set(assignment.absent())
        return self.kept.why_not(lost, moves=bool(moves))

    def restart_alone(self, now_ns: int, rank: int) -> list[Action]:
        """Start a new process for `rank` while the others keep running. Its agent opens their next store."""
        ranks, self._store = self._membership.ranks, ""
        ranks[rank].advance_to(1 + max(record.incarnation for record in ranks.values()))
        self.kept.begin(now_ns, rank)
        return self.start_orders([rank])

    def restart_all(self, now_ns: int) -> list[Action]:
        """Start rank 0 of a new incarnation of all ranks, or leave the restart pending if hosts are missing."""
        ranks, assignment = self._membership.ranks, self._assignment
        self._store, self._membership.joins = "", {}
        self.kept.forget()
        actions = [*assignment.retire(now_ns, assignment.leaving), *assignment.assign_waiting(now_ns)]
        self.pending = not self._has_hosts()
        assignment.coming.clear()
        if self.pending:
            return actions
        actions += assignment.close_gaps(now_ns)
        incarnation = 1 + max(record.incarnation for record in ranks.values())
        for record in ranks.values():
            record.advance_to(incarnation)
            record.alive = record.connected = False
        return [*actions, *([self._publisher.publish()] if assignment.min_ranks else []), *self.start_orders([0])]

    def on_store(self, store: str, *, warm: bool = False) -> list[Action]:
        """Start the remaining ranks, because the first one has started and its store is open."""
        if store == self._store:
            return []  # they have been started with this store already
        self._membership.together, self._store, self._warm = True, store, warm
        absent, ranks = self._assignment.absent(), self._membership.ranks
        return self.start_orders([rank for rank, record in ranks.items() if not record.alive and rank not in absent])

    def start_orders(self, ranks: Collection[int]) -> list[Action]:
        """Orders to start `ranks` as part of the restart. Until the store is open, only the first can start."""
        first = self.kept.replaced or 0
        records = {rank: self._membership.ranks[rank] for rank in ranks if self._store or rank == first}
        if not records:
            return []
        absent = self._assignment.absent()
        load = Counter(record.host for rank, record in self._membership.ranks.items() if rank not in absent)
        on_hosts = {host: (load[host], place, len(load)) for place, host in enumerate(sorted(load))}
        size, alone = load.total(), self.kept.replaced is not None
        warm = not alone and (self._warm if self._store else self._all_have_standbys(absent, size))
        return [
            Adopt(one.host, rank, one.incarnation, True, self._store, on_hosts[one.host], size, one.fired, alone, warm)
            for rank, one in records.items()
        ]

    def _all_have_standbys(self, absent: Collection[int], size: int) -> bool:
        ready = {(host, rank) for host, one in self.standbys.items() if one.world_size == size for rank in one.ranks}
        return all((one.host, rank) in ready for rank, one in self._membership.ranks.items() if rank not in absent)

    def _has_hosts(self) -> bool:
        if self._publisher.awaits_founders():
            return False
        waiting = self._assignment.waiting
        return waiting.keys() <= self._assignment.unused() or self._assignment.can_continue_without(waiting)
