"""Decides what follows when a host connects, loses a device, or is lost. No I/O.

    a host is lost ──▶ quorum? ──▶ no:  StepDown; this side of the network partition stops by itself
                               └─▶ yes: its ranks are assigned to other hosts (Adopt), and the next generation begins

Invariant: ranks are reassigned only with a quorum, and only from a host that is proven dead, has terminated them
itself, or whose lease has expired.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from holdfast.proto.messages import Beat, HeldBefore, StopJob

from ...messages import Host
from ..generation.forming import GenerationFormer
from ..generation.recovery_tracker import RecoveryTracker
from ..generation.start import GenerationStarter
from ..placement.cluster_publisher import ClusterPublisher
from ..placement.rank_assignment import RankAssignment
from ..script.restart import ScriptRestart
from ..state.actions import Action, Probe, Record, StepDown
from ..state.hosts import HostBook
from ..state.membership import Membership


@dataclass(frozen=True, slots=True)
class HostEvents:
    """Handles the connections, failures and leases of hosts."""

    _membership: Membership
    _book: HostBook
    _assignment: RankAssignment
    _recoveries: RecoveryTracker
    _publisher: ClusterPublisher
    _restart: ScriptRestart
    _starter: GenerationStarter
    _former: GenerationFormer

    # ---- a host connects ----------------------------------------------------------------------------

    def on_connected(
        self, now_ns: int, host: Host, running: Mapping[int, int], published: Mapping[int, int]
    ) -> list[Action]:
        """Bring a host that has (re)connected up to date. `running` maps the ranks that it runs to incarnations."""
        assignment = self._assignment
        # Before the first generation, the hosts of the ranks are known only if one host has all and has started them.
        first_size = self._membership.world_size - len(assignment.extra)
        has_all = assignment.min_ranks and running and (host.index, host.capacity) == (0, first_size)
        actions = self._assign_founders(now_ns)
        if self._publisher.quorum.newest or has_all:
            actions += self._start_missing(now_ns, host, running, published)
        self._restart.greet(host.index)
        actions += [*self._evict_gone(now_ns), *self._starter.place_waiting(now_ns), self._publisher.publish()]
        return [*actions, *self._former.form_if_waiting(now_ns), *assignment.done_if_over()]

    def _assign_founders(self, now_ns: int) -> list[Action]:
        """Record where torchrun starts each rank, in host order: a host may be lost before it reports its ranks."""
        book = self._book
        if self._publisher.quorum.newest or book.reserved < 2 or self._publisher.awaits_founders():
            return []
        homes = [index for index in range(book.reserved) for _ in range(book.all[index].capacity)]
        for record, index in zip(self._membership.ranks.values(), homes, strict=False):
            if not record.host and not record.incarnation:
                record.host = index
        return self._restart.restart_all(now_ns) if self._restart.is_due() else []

    def _start_missing(
        self, now_ns: int, host: Host, running: Mapping[int, int], published: Mapping[int, int]
    ) -> list[Action]:
        """Start the ranks that a host should run but does not. The order, or the report of an exit, may be lost."""
        assignment, together = self._assignment, self._membership.together
        here = {
            rank: one for rank, one in self._membership.ranks.items() if one.host == host.index and not one.finished
        }
        missing = [rank for rank, one in here.items() if running.get(rank, -1) < (one.incarnation if together else 0)]
        missing = [rank for rank in missing if not (together and rank in assignment.coming)]
        excess = len(here) - host.places if assignment.min_ranks else 0
        for rank in sorted(missing, reverse=True)[: max(0, excess)]:  # another rank has taken its place meanwhile
            missing.remove(rank)
            assignment.unassign(now_ns, rank)
        if together:
            return self._restart.on_connected(host.index, missing, published)
        return assignment.start_orders(missing)

    def on_beat(self, now_ns: int, index: int, beat: Beat) -> list[Action]:
        """Record what a heartbeat says about the host's devices. Ranks that waited for a GPU may not need one."""
        host = self._book.all.get(index)
        if host is None:
            return []
        if index in self._restart.out_of_step:  # not at its hello: the exits that follow it give a better reason
            reason = f"contact with host {host.name} was interrupted while its ranks exited or restarted"
            return self._starter.begin(now_ns, reason, {"rank": None, "reason": reason, "detected_ns": now_ns})
        if beat.device in ("", host.device):
            return []
        host.device = beat.device
        if beat.device == "cpu" and host.gpus and self._assignment.waiting:
            return [*self._starter.place_waiting(now_ns), self._publisher.publish()]
        return []

    # ---- an agent reports a failure -----------------------------------------------------------------

    def on_agent_failed(self, index: int, reason: str, *, waits: bool = False) -> list[Action]:
        """Stop the job because a host cannot continue. With `waits`, that host's agent gets the order too."""
        name = self._book.all[index].name if index in self._book.all else str(index)
        return [StopJob(1, f"host {name}: {reason}", but=-1 if waits else index)]

    def on_rank_failed(
        self, now_ns: int, index: int, rank: int, reason: str, held: tuple[HeldBefore, ...]
    ) -> list[Action]:
        """Move or drop a rank that its host can no longer run, or stop the job. `held` lists the host's snapshots."""
        host, assignment = self._book.all.get(index), self._assignment
        if host is None:
            return []
        host.held = held  # even if the rank was already reassigned after a takeover
        if self._membership.ranks[rank].host != index:
            return []
        host.drained += 1
        host.drained_ranks |= {rank}
        actions = assignment.retire(now_ns, [rank])
        if not assignment.can_continue_without(assignment.waiting) and not assignment.has_room():
            return self.on_agent_failed(index, reason, waits=True)
        return [*actions, *self.relocate(now_ns)]

    def relocate(self, now_ns: int) -> list[Action]:
        """Find other places for the ranks that were retired after a failure, or continue without them."""
        self._restart.pending = self._membership.together  # the ranks restarted after its exit are waiting for it
        done = self._assignment.done_if_over()
        actions = [*self._starter.place_waiting(now_ns), *self._former.form_if_waiting(now_ns)]
        return [*actions, self._publisher.publish(), *done]

    # ---- a host is lost -----------------------------------------------------------------------------

    def on_agent_gone(self, now_ns: int, index: int) -> list[Action]:
        """Probe the liveness port of an agent whose stream has ended."""
        host = self._book.all.get(index)
        if host is None or host.lost:
            return []
        host.connected = False
        return self._probe(now_ns)

    def on_probe(self, now_ns: int, index: int, *, refused: bool) -> list[Action]:
        """Handle the result of a probe. Only a refused connection proves that the agent is dead."""
        host = self._book.all.get(index)
        if host is None or host.connected or not refused:
            return []
        host.proven = True
        return self._evict_gone(now_ns)

    def on_tick(self, now_ns: int) -> list[Action]:
        """Declare hosts lost whose leases have expired, and probe the silent ones."""
        if not self._checks_leases():
            return []
        actions = self._evict_gone(now_ns)
        for host in self._book.expired(now_ns):
            actions += self._evict(
                now_ns, host, f"silent for {(now_ns - (host.missed_ns or host.heard_ns)) / 1e9:.1f} s"
            )
        return [*actions, *self._probe(now_ns)]

    def next_tick_ns(self) -> int | None:
        """When the next lease expires or the next probe is due, if ever."""
        return self._book.next_tick_ns() if self._checks_leases() else None

    def _checks_leases(self) -> bool:
        return len(self._book.live()) > 1 and not self._publisher.awaits_founders()

    def _probe(self, now_ns: int) -> list[Action]:
        if len(self._book.live()) < 2:
            return []
        return [Probe(host.index, host.liveness_port) for host in self._book.to_ask(now_ns)]

    def _has_quorum(self, now_ns: int) -> bool:
        book = self._book
        return self._publisher.quorum.may_evict(book.present(now_ns), book.heard(now_ns), book.dead())

    def _evict_gone(self, now_ns: int) -> list[Action]:
        """Evict all hosts whose ranks are certainly gone at once. Taken one by one, they might not leave a quorum."""
        gone = self._book.gone()
        if not gone or self._publisher.awaits_founders() or not self._has_quorum(now_ns):
            return []
        hosts = [(self._book.all[index], reason) for index, reason in gone.items()]
        return [action for host, reason in hosts for action in self._evict(now_ns, host, reason)]

    def _evict(self, now_ns: int, host: Host, reason: str) -> list[Action]:
        """Declare a host lost, or step down if there is no quorum for that."""
        if not self._has_quorum(now_ns):
            return [StepDown(f"host {host.name} is lost ({reason}) and too few other hosts are reachable for a quorum")]
        host.lost, host.connected = reason, False
        if self._assignment.is_over():
            return []  # hosts leave when the job is done
        actions: list[Action] = []
        if host.notice == "released":
            host.lost = "it left after a stop notice"
        else:
            actions += self._reassign_ranks(now_ns, host)
        actions += [self._publisher.publish(), *self._publisher.commit_if_acknowledged()]
        return [*actions, *self._former.form_if_waiting(now_ns)]

    def _reassign_ranks(self, now_ns: int, host: Host) -> list[Action]:
        records, reason = self._membership.ranks, f"host {host.name} lost: {host.lost}"
        ranks = [rank for rank, record in records.items() if record.host == host.index and not record.ended]
        cause: dict[str, object] = {"rank": ranks[0] if ranks else None, "host": host.index, "ranks": ranks}
        cause |= {"reason": reason, "detected_ns": now_ns, "last_progress_ns": host.missed_ns or host.heard_ns}
        actions: list[Action] = [Record({"event": "host_lost", **cause})]
        unfinished = any(not records[rank].finished for rank in ranks)
        for rank in ranks:
            self._assignment.unassign(now_ns, rank)
        actions += self._starter.place_waiting(now_ns)
        if unfinished:
            actions += self._starter.begin(now_ns, reason, cause)
        elif ranks:
            self._recoveries.on_loss(now_ns, cause)
        return actions
