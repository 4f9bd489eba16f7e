"""Restarts all ranks of a `protect()` script. No I/O.

every rank has a host ─▶ rank 0 starts, and its agent opens a store ─▶ the other ranks start with that store

An agent ignores an order for an incarnation that it has started before, so a restart needs an unused one. Invariants:

* An incarnation is published before it is ordered, so an agent's hello shows which ones it may have started.
* A coordinator never continues another's restart. It begins its own.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

from holdfast.proto.messages.agent import Adopt
from holdfast.proto.messages.rank import RestartPolicy

from ...messages import WarmRanks
from ..placement.cluster_publisher import ClusterPublisher
from ..placement.rank_assignment import RankAssignment
from ..state.actions import Action, Record
from ..state.membership import Membership, State

IDLE_RESTARTS: Final = 32
"""The limit on restarts that no rank's loss has caused, while no new step is committed. Agents count the others."""


class ScriptRestart:
    """The progress of a restart of all ranks."""

    def __init__(self, membership: Membership, assignment: RankAssignment, publisher: ClusterPublisher) -> None:
        self._membership, self._assignment, self._publisher = membership, assignment, publisher
        self.pending = False
        """Whether a restart is waiting for hosts."""
        self._store = ""  # address of the store through which the restarted ranks find each other
        self.standbys: dict[int, WarmRanks] = {}
        """The warm standbys that are ready on each host."""
        self._warm = False  # whether rank 0 has started with a setup of its own, so that all others must
        self._best, self._idle = (0, 0), 0  # the newest (trainer, step), and the restarts since then
        self._incarnation = 0  # of this coordinator's newest restart
        self._greeted: set[int] = set()  # the hosts that have connected to this coordinator
        self.out_of_step: set[int] = set()
        """The hosts whose processes may not be the expected ones, so that all ranks must restart."""

    def on_connected(self, host: int, missing: Collection[int], published: Mapping[int, int]) -> list[Action]:
        """Compare a host with the records. It does not run `missing`, and has last heard of these incarnations."""
        ranks = self._membership.ranks
        orders = self.start_orders(missing) if self._incarnation else []
        if host in self._greeted:
            differs = bool(orders or (missing and not self._incarnation))  # they may have started and exited unreported
        elif self._incarnation:
            differs = max(published.values(), default=0) >= self._incarnation
        else:
            is_ahead = any(published.get(rank, 0) > one.incarnation for rank, one in ranks.items() if one.host >= 0)
            differs = bool(missing) or is_ahead or (bool(published) and self._membership.state is State.FORMING)
        if differs and any(one.host == host for one in ranks.values()):
            self.out_of_step.add(host)
            for rank, record in ranks.items():
                record.advance_to(published.get(rank, 0))
        return orders

    def on_all_started(self, host: int) -> None:
        """A host has started its first ranks. One that is not running has exited under an earlier coordinator."""
        if self._incarnation or self.pending:
            return
        records = [record for record in self._membership.ranks.values() if record.host == host]
        if not all(record.alive or record.ended for record in records):
            self.out_of_step.add(host)

    def greet(self, host: int) -> None:
        """From now on, that host's orders come from this coordinator."""
        self._greeted.add(host)

    def is_exhausted(self) -> bool:
        """Count a restart that no agent counts, and return whether it exceeds the limit."""
        now = self._membership.trainer, self._membership.step
        self._best, self._idle = max(self._best, now), 1 if now > self._best else self._idle + 1
        return self._idle > IDLE_RESTARTS

    def forget_idle_restarts(self) -> None:
        """An unfit host has caused them. --host-wait limits how long such hosts can hold up the job."""
        self._idle = 0

    def is_due(self) -> bool:
        """Whether a pending restart has the hosts that it needs."""
        return self.pending and self._has_hosts()

    def restart_all(self, now_ns: int) -> list[Action]:
        """Start rank 0 of a new incarnation of all ranks, or leave the restart pending if hosts are missing."""
        ranks, assignment = self._membership.ranks, self._assignment
        self._store, self._membership.joins = "", {}
        self.out_of_step.clear()
        assignment.unassign_stranded(now_ns)
        actions = [*assignment.retire(now_ns, assignment.leaving), *assignment.assign_waiting(now_ns)]
        self.pending = not self._has_hosts()
        assignment.coming.clear()
        if self.pending:
            return actions
        actions += assignment.retire(now_ns, assignment.surplus())
        actions += assignment.close_gaps(now_ns)
        incarnation = self._next_incarnation()
        for record in ranks.values():
            record.advance_to(incarnation)
            record.alive = record.connected = False
        return [*actions, self._publisher.publish(), *self.start_orders([0])]

    def on_store(self, store: str, *, warm: bool = False) -> list[Action]:
        """Start the remaining ranks, because the first one has started and its store is open."""
        self._membership.policy = RestartPolicy.RESTART_ALL
        if not self._incarnation:  # another coordinator's restart
            if self._membership.state is State.FORMING:
                self.out_of_step |= self._greeted
            return []
        if self._store or self.pending or self.out_of_step:
            return []
        self._store, self._warm = store, warm
        absent, ranks = self._assignment.absent(), self._membership.ranks
        return self.start_orders([rank for rank, record in ranks.items() if not record.alive and rank not in absent])

    def on_warm_ranks(self, host: int, warm: WarmRanks) -> list[Action]:
        """The warm standbys of a host are ready, or no longer are."""
        self.standbys[host] = warm
        fields = {"host": host, "ranks": list(warm.ranks), "private_bytes": warm.private_bytes}
        return [Record({"event": "warm_standbys", **fields})] if warm.ranks else []

    def start_orders(self, ranks: Collection[int]) -> list[Action]:
        """Orders to start `ranks` as part of the restart. Until the store is open, only the first can start."""
        records = {rank: self._membership.ranks[rank] for rank in ranks if self._store or rank == 0}
        if not records:
            return []
        absent = self._assignment.absent()
        load = Counter(record.host for rank, record in self._membership.ranks.items() if rank not in absent)
        on_hosts = {host: (load[host], place, len(load)) for place, host in enumerate(sorted(load))}
        size = load.total()
        warm = self._warm if self._store else self._all_have_standbys(absent, size)
        return [
            Adopt(
                one.host,
                rank,
                one.incarnation,
                RestartPolicy.RESTART_ALL,
                self._store,
                on_hosts[one.host],
                size,
                fired=one.fired,
                warm=warm,
                global_batches=tuple(self._membership.global_batches.values()),
            )
            for rank, one in records.items()
        ]

    def _next_incarnation(self) -> int:
        self._incarnation = 1 + max(record.incarnation for record in self._membership.ranks.values())
        return self._incarnation

    def _all_have_standbys(self, absent: Collection[int], size: int) -> bool:
        ready = {(host, rank) for host, one in self.standbys.items() if one.world_size == size for rank in one.ranks}
        return all((one.host, rank) in ready for rank, one in self._membership.ranks.items() if rank not in absent)

    def _has_hosts(self) -> bool:
        if self._publisher.awaits_founders():
            return False
        waiting = self._assignment.waiting
        return waiting.keys() <= self._assignment.unused() or self._assignment.can_continue_without(waiting)
