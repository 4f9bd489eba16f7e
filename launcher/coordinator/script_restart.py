"""Restarts all ranks of a `protect()` script, whose processes cannot outlive their generation. No I/O.

every rank has a host ─▶ rank 0 starts, and its agent opens a store ─▶ the other ranks start with that store
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from holdfast.proto.messages import Adopt

from .actions import Action
from .cluster_publisher import ClusterPublisher
from .membership import Membership
from .rank_assignment import RankAssignment


class ScriptRestart:
    """The progress of a restart of all ranks."""

    def __init__(self, membership: Membership, assignment: RankAssignment, publisher: ClusterPublisher) -> None:
        self._membership, self._assignment, self._publisher = membership, assignment, publisher
        self.pending = False
        """Whether a restart is waiting for hosts."""
        self._store = ""  # address of the store through which the restarted ranks find each other

    def is_due(self) -> bool:
        """Whether a pending restart has the hosts that it needs."""
        return self.pending and self._has_hosts()

    def restart_all(self, now_ns: int) -> list[Action]:
        """Start rank 0 of a new incarnation of all ranks, or leave the restart pending if hosts are missing."""
        ranks, assignment = self._membership.ranks, self._assignment
        self._store, self._membership.joins = "", {}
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

    def on_store(self, store: str) -> list[Action]:
        """Start the remaining ranks, because the first one has started and its store is open."""
        if store == self._store:
            return []  # they have been started with this store already
        self._membership.together, self._store = True, store
        absent, ranks = self._assignment.absent(), self._membership.ranks
        return self.start_orders([rank for rank, record in ranks.items() if not record.alive and rank not in absent])

    def start_orders(self, ranks: Collection[int]) -> list[Action]:
        """Orders to start `ranks` as part of the restart. Until the store is open, only rank 0 can start."""
        records = {rank: self._membership.ranks[rank] for rank in ranks if self._store or rank == 0}
        if not records:
            return []
        absent = self._assignment.absent()
        load = Counter(record.host for rank, record in self._membership.ranks.items() if rank not in absent)
        on_hosts = {host: (load[host], place, len(load)) for place, host in enumerate(sorted(load))}
        size = load.total()
        return [
            Adopt(record.host, rank, record.incarnation, True, self._store, on_hosts[record.host], size, record.fired)
            for rank, record in records.items()
        ]

    def _has_hosts(self) -> bool:
        if self._publisher.awaits_founders():
            return False
        waiting = self._assignment.waiting
        return waiting.keys() <= self._assignment.unused() or self._assignment.can_continue_without(waiting)
