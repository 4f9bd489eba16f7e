"""The leader's view of a job: routes each event to the components that decide on it. No I/O.

    event (hello, exit, join, commit, ...) ──▶ Job.on_*(now_ns, ...) ──▶ list of Action, carried out by protocol.py

Each component calls only components that are listed above it.

    Membership          generation, members, joins and step                     membership.py
    HostBook            hosts and their leases                                  hosts.py
    Partitioner         which rank trains which layers                          repartition.py
    RankAssignment      which rank runs on which host, and which are absent     rank_assignment.py
    PlannedChange       when a change that no failure forces may begin          planned_change.py
    RecoveryTracker     reports of recoveries, exactness, verification          recovery_tracker.py
    ParityPlacements    where parity is stored, and what it can rebuild         parity_placement.py
    ClusterPublisher    the cluster state, and when new members are committed   cluster_publisher.py
    KeptRanks           whether a protect() script's healthy ranks stay         kept_ranks.py
    ScriptRestart       the restart of the ranks of a protect() script          script_restart.py
    HostWait            waiting for a silent host that holds state              host_wait.py
    GenerationStarter   ending a generation                                     generation_start.py
    GenerationFormer    forming the next one                                    generation_forming.py
    ElasticPolicy       growth, returning ranks and stragglers                  elastic.py
    Drains              holdfast drain and stop notices                         drain.py
    HostEvents          hosts that connect or are lost                          host_events.py
    BadDevices          devices that are excluded or suspected                  bad_devices.py
    HangDetector        a job in which no rank makes progress                   hangs.py
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from holdfast.proto.bad_steps import StepRedone
from holdfast.proto.fingerprint import Fingerprint
from holdfast.proto.keep_ranks import CannotStay, CanStay
from holdfast.proto.messages import (
    Address,
    AgentFailed,
    Announce,
    Beat,
    Committed,
    Fence,
    HeldBefore,
    Hello,
    Holds,
    JobDone,
    Join,
    Pace,
    RankExited,
    Restored,
    StopJob,
    Term,
    WhereAre,
)
from holdfast.proto.nonfinite import NonFinite

from ..messages import FIRST, LEASE_NS, ClusterState, Host, WarmRanks
from .events.bad_devices import BadDevices, device_rows
from .events.drain import Drains
from .events.elastic import ElasticPolicy
from .events.hangs import HangDetector
from .events.host_events import HostEvents
from .generation.forming import GenerationFormer
from .generation.host_wait import HostWait
from .generation.recovery_tracker import RecoveryTracker
from .generation.start import GenerationStarter
from .generation.trainer_sequence import catch_up
from .placement.cluster_publisher import ClusterPublisher
from .placement.parity_placement import ParityPlacements
from .placement.planned_change import PlannedChange
from .placement.rank_assignment import RankAssignment
from .placement.repartition import Partitioner
from .placement.stragglers import Stragglers
from .script.restart import ScriptRestart
from .state.actions import Action, Record, WelcomeAgent
from .state.hosts import HostBook
from .state.membership import Membership, State
from .state.quorum import configurations
from .state.ranks import unfinished
from .state.status import host_rows, rank_rows, stage_rows


class Job:
    """All decisions of the leading coordinator. Not thread-safe: one event loop owns the instance.

    Args:
        world_size: Number of ranks that the job starts with.
        generation: The last generation in the event log, when a coordinator is restarted.
        members: Rank -> incarnation of that generation's members.
        redundancy: The value of --redundancy.
        lease_ns: How long a host may be silent before it is declared lost.
        spread: If no host has room for the ranks of a lost host, overload the surviving hosts instead of waiting.
        wait_ns: How long to wait for a host for a rank that the job cannot continue without.
        min_ranks: Continue without lost ranks while at least this many others remain; 0 means never.
        max_ranks: Grow to at most this many ranks when hosts join.
    """

    def __init__(
        self,
        world_size: int,
        *,
        generation: int = 0,
        members: Mapping[int, int] | None = None,
        redundancy: str = "auto",
        lease_ns: int = LEASE_NS,
        spread: bool = True,
        wait_ns: int = 600_000_000_000,
        min_ranks: int = 0,
        max_ranks: int = 0,
    ) -> None:
        self.membership = membership = Membership(max(world_size, max_ranks), generation=generation, members=members)
        self.book = book = HostBook(lease_ns)
        self.partitioner = partitioner = Partitioner(world_size)
        self.assignment = assignment = RankAssignment(
            membership, book, partitioner, spread=spread, wait_ns=wait_ns, min_ranks=min_ranks
        )
        self._planned = planned = PlannedChange(partitioner)
        self.recoveries = recoveries = RecoveryTracker(membership)
        self.parity = parity = ParityPlacements(membership, book, partitioner, redundancy)
        self.publisher = publisher = ClusterPublisher(membership, book, partitioner, assignment, parity)
        self._restart = restart = ScriptRestart(membership, assignment, publisher)
        wait = HostWait(book)
        self._starter = starter = GenerationStarter(
            membership, assignment, planned, recoveries, publisher, restart, wait
        )
        self._former = former = GenerationFormer(
            membership, book, partitioner, assignment, planned, recoveries, parity, publisher, restart, wait, starter
        )
        self._elastic = ElasticPolicy(membership, book, partitioner, assignment, planned, publisher, starter)
        self._drains = Drains(membership, book, assignment, planned, publisher, starter)
        self._hosts = HostEvents(membership, book, assignment, recoveries, publisher, restart, starter, former)
        self._devices = BadDevices(membership, book, assignment, publisher, self._hosts)
        self.hangs = HangDetector(membership, book, assignment, starter)
        self.ranks = membership.ranks
        self.quorum = publisher.quorum
        self._stopped = False
        self.managed = False
        """Whether a rank has connected, which shows that the script uses Holdfast to protect its state."""

    @property
    def term(self) -> Term:
        """The term in which this coordinator leads."""
        return self.publisher.term

    # ---- takeover -----------------------------------------------------------------------------------

    @staticmethod
    def from_cluster(world_size: int, cluster: ClusterState, now_ns: int, *, term: Term = FIRST, **options: Any) -> Job:
        """Take over a job from another coordinator. Hosts that stay silent are lost when their leases expire."""
        members = {rank: cluster.incarnations[rank] for rank in cluster.members}
        job = Job(world_size, generation=cluster.generation, members=members, **options)
        job.recall(now_ns, cluster)
        job.membership.step = cluster.step
        job._restart.pending = cluster.together and not job.assignment.waiting.keys().isdisjoint(cluster.members)
        job.parity.take_over(cluster)
        job.publisher.take_over(term, cluster)
        return job

    def recall(self, now_ns: int, cluster: ClusterState) -> None:
        """Restore hosts and ranks from the previous coordinator's cluster state. Its event log has only the members."""
        self.membership.together |= cluster.together
        # Parity services ignore a topology with a lower number than the one that they have.
        self.publisher.number = max(self.publisher.number, cluster.number)
        if self.book.all or not cluster.number:
            return
        for host in cluster.hosts:
            self.book.all[host.index] = replace(host, connected=False, heard_ns=now_ns, asked_ns=0)
        self.assignment.recall(now_ns, cluster)
        # The ranks may have connected before the agent, and formed a newer generation already.
        self.quorum.committed = self.quorum.committed or configurations(cluster)
        self.partitioner.recall(cluster.partitions)

    # ---- events from agents -------------------------------------------------------------------------

    def on_agent_hello(
        self,
        now_ns: int,
        reported: Host,
        ranks: Iterable[tuple[int, int, int]],
        published: Mapping[int, int] | None = None,
    ) -> list[Action]:
        """An agent has (re)connected. `ranks` holds (rank, incarnation, pid) for each process that it runs.

        `published` has the incarnations in its cluster state.
        """
        index = reported.index
        host = self.book.hello(now_ns, reported)
        if host is None:
            return [WelcomeAgent(index, fenced=True)]
        actions: list[Action] = [WelcomeAgent(host.index)]
        if index != host.index or host.index not in self.quorum.newest.values():
            actions.append(Record({"event": "host_joined", "host": host.index, "name": host.name}))
        running: dict[int, int] = {}
        for rank, incarnation, pid in ranks:
            running[rank] = incarnation
            actions += self.on_rank_started(now_ns, rank, incarnation, pid, host.index, "")
        return [*actions, *self._hosts.on_connected(now_ns, host, running, published or {})]

    def on_rank_started(
        self, now_ns: int, rank: int, incarnation: int, pid: int, host: int, source: str
    ) -> list[Action]:
        """An agent has started a process for `rank`."""
        record = self.ranks[rank]
        if incarnation < record.incarnation:
            return []
        replaced, was_alive = incarnation > record.incarnation and self.membership.depends_on(rank), record.alive
        record.advance_to(incarnation)
        record.pid, record.host, record.alive = pid, host, True
        actions: list[Action] = []
        if source:
            process = {"rank": rank, "incarnation": incarnation, "pid": pid, "host": host}
            actions.append(Record({"event": "rank_started", **process, "source": source}))
        if replaced:
            # The report of the exit is lost if the coordinator was down when the agent sent it.
            cause: dict[str, object] | None = {"rank": rank, "reason": "unknown"} if was_alive else None
            actions += self._starter.begin(now_ns, f"rank {rank} was replaced", cause)
        return actions

    def on_rank_exited(self, now_ns: int, exited: RankExited) -> list[Action]:
        """A rank's process has exited, or its agent has killed it because it hung."""
        rank, incarnation, reason = exited.rank, exited.incarnation, exited.reason
        record = self.ranks[rank]
        if incarnation < record.incarnation:
            return []
        record.alive = record.connected = False
        record.fired |= exited.fired
        if exited.finished and self._restart.kept.replaced is not None and self.membership.state is State.FORMING:
            return self._starter.fall_back(now_ns, f"rank {rank} exited instead of rejoining")
        if exited.finished:
            record.finished = record.ended = True
            record.in_loop, record.step = exited.in_loop, exited.step or record.step
            actions: list[Action] = [Record({"event": "rank_finished", "rank": rank, "incarnation": incarnation})]
            actions += [*self.recoveries.on_finished(now_ns), *self._devices.on_finished(rank)]
            if self.assignment.is_over():
                if why := unfinished(self.ranks):
                    return [*actions, StopJob(1, why)]
                line = self.recoveries.exactness.last_line()
                actions += [Announce(line), JobDone()] if line else [JobDone()]
            return [*actions, *self._former.form_if_waiting(now_ns)]
        cause: dict[str, object] = {
            "rank": rank,
            "incarnation": incarnation,
            "reason": reason,
            "phase": exited.phase,
            "detected_ns": exited.detected_ns,
            "last_progress_ns": exited.last_progress_ns,
        }
        proof = {"proof": exited.proof, "stack": exited.stack.splitlines()} if exited.proof else {}
        actions = [Record({"event": "rank_lost", **cause, **proof})]
        if record.finished:  # it had passed the final barrier, so its replacement restores alone
            self.recoveries.on_loss(now_ns, cause)
        elif self.membership.depends_on(rank) or self.membership.together:  # with protect(), others may wait in setup
            actions += self._starter.begin(now_ns, f"rank {rank} lost: {reason}", cause, lost=rank)
        return actions

    def on_store(self, store: str, *, warm: bool = False) -> list[Action]:
        """An agent has started a rank of a `protect()` script with the store at this address."""
        return self._restart.on_store(store, warm=warm)

    def on_warm_ranks(self, host: int, warm: WarmRanks) -> list[Action]:
        """The warm standbys of a host are ready, or no longer are."""
        self._restart.standbys[host] = warm
        fields = {"host": host, "ranks": list(warm.ranks), "private_bytes": warm.private_bytes}
        return [Record({"event": "warm_standbys", **fields})] if warm.ranks else []

    def on_agent_acknowledged(self, index: int, term: Term, number: int) -> list[Action]:
        """An agent has acknowledged the cluster state with this number."""
        return self.publisher.on_agent_acknowledged(index, term, number)

    def on_agent_failed(self, index: int, reason: str, *, waits: bool = False) -> list[Action]:
        """A host cannot continue, so the job stops."""
        return self._hosts.on_agent_failed(index, reason, waits=waits)

    def on_rank_failed(
        self, now_ns: int, index: int, rank: int, reason: str, held: tuple[HeldBefore, ...] = ()
    ) -> list[Action]:
        """A host can no longer run `rank`."""
        return self._hosts.on_rank_failed(now_ns, index, rank, reason, held)

    def on_device_failed(self, now_ns: int, index: int, failed: AgentFailed) -> list[Action]:
        """An agent has excluded a rank's device, or suspects it."""
        return self._devices.on_failed(now_ns, index, failed)

    def on_agent_gone(self, now_ns: int, index: int) -> list[Action]:
        """An agent's stream has ended."""
        return self._hosts.on_agent_gone(now_ns, index)

    def on_probe(self, now_ns: int, index: int, *, refused: bool) -> list[Action]:
        """A probe of a host's liveness port has returned."""
        return self._hosts.on_probe(now_ns, index, refused=refused)

    def on_beat(self, now_ns: int, index: int, beat: Beat) -> list[Action]:
        """A host's heartbeat has arrived."""
        return self._hosts.on_beat(now_ns, index, beat)

    def on_leaving(self, now_ns: int, index: int) -> list[Action]:
        """A host has a stop notice."""
        return self._drains.on_leaving(now_ns, index)

    # ---- events from ranks --------------------------------------------------------------------------

    def on_rank_hello(self, now_ns: int, hello: Hello) -> list[Action]:
        """A rank has opened its session, for the first time or after a change of coordinator."""
        membership = self.membership
        # A host or a rank may have been lost before it was known that all ranks of this script must restart together.
        is_news = hello.together and not membership.together and not self.quorum.newest
        lost_host = is_news and self.book.lost_founder()
        lost_rank = is_news and any(one.pid and not (one.alive or one.ended) for one in self.ranks.values())
        self.managed = True
        self.recoveries.exactness.heard(hello.inexact_since)
        membership.together |= hello.together
        actions = self._admit(now_ns, hello)
        if lost_host or lost_rank:
            reason = f"a {'host' if lost_host else 'rank'} was lost during startup"
            actions += self._starter.begin(now_ns, reason, {"rank": None, "reason": reason})
        return actions

    def _admit(self, now_ns: int, hello: Hello) -> list[Action]:
        membership, rank = self.membership, hello.rank
        if hello.incarnation < self.ranks[rank].incarnation:
            return []  # the process has been replaced and has not noticed yet
        is_new = hello.incarnation > self.ranks[rank].incarnation
        membership.connect(hello)
        is_current = hello.generation == membership.generation
        if membership.state is State.FORMING:
            if not membership.generation:
                return self._starter.begin(now_ns, "start")
            if not is_current:
                return [Fence(membership.generation, "joining", (rank,))]
            # Another coordinator formed this generation. The rank will not join it again, and others may not be in it.
            reason = f"rank {rank} comes from a generation of another coordinator"
            return self._starter.begin(
                now_ns, reason, {"rank": rank, "reason": reason} if membership.together else None
            )
        if rank in self.assignment.absent():
            return []  # the others keep training until it is ready
        if is_new or membership.members.get(rank) != hello.incarnation or not is_current:
            return self._starter.begin(now_ns, f"rank {rank} joins")
        return []

    def on_ready(self, now_ns: int, rank: int) -> list[Action]:
        """A rank has finished its setup and can train."""
        return self._elastic.on_ready(now_ns, rank)

    def on_join(self, now_ns: int, rank: int, generation: int, joined: Join) -> list[Action]:
        """A rank has left its previous generation and asks to be a member of `generation`."""
        membership, assignment, record = self.membership, self.assignment, self.ranks[rank]
        if rank == 0:
            self.partitioner.home = joined.stages  # this determines which ranks may be absent
        if joined.trainer < membership.trainer and rank in assignment.unused() - assignment.waiting.keys():
            return self._former.dismiss(now_ns, [rank])
        if rank in assignment.coming and (membership.state is State.RUNNING or assignment.too_late([rank])):
            return self.on_ready(now_ns, rank)  # the others did not wait for it
        assignment.coming.discard(rank)
        if joined.incarnation < record.incarnation:
            return []
        if joined.trainer > record.trainer:
            record.trainer, record.finished = joined.trainer, False
        if generation > membership.generation:
            membership.generation = generation  # a previous coordinator began it
            return self._starter.begin(now_ns, f"rank {rank} waits for a generation of another coordinator")
        if generation < membership.generation:
            return [Fence(membership.generation, "a newer generation", (rank,))]
        if joined.trainer > membership.trainer:
            return self._begin_trainer(now_ns, joined.trainer)
        if membership.state is not State.FORMING:
            return []
        if joined.trainer < membership.trainer:
            joined, kept = self.partitioner.as_kept(joined)
            overtaken, last = membership.trained > joined.trainer, self.recoveries.held_steps.get(joined.trainer)
            return catch_up(generation, rank, record.host, joined, kept, overtaken=overtaken, last_step=last)
        membership.joins[rank] = joined
        return self._former.form_if_complete(now_ns)

    def _begin_trainer(self, now_ns: int, trainer: int) -> list[Action]:
        """The first rank has reached the script's next trainer, which has its own steps and layers."""
        self.parity.begin_trainer()
        self.partitioner.stragglers = Stragglers()
        reported = self.recoveries.begin_trainer(now_ns)
        self.membership.begin_trainer(trainer)
        event = Record({"event": "trainer", "trainer": trainer})
        return [*reported, event, *self._starter.begin(now_ns, f"trainer {trainer} begins")]

    def on_address(self, rank: int, message: Address | WhereAre) -> list[Action]:
        """A member reports its address, or asks for the addresses of others."""
        return self.membership.on_address(rank, message)

    def on_restored(self, rank: int, restored: Restored) -> list[Action]:
        """A member has loaded the state of the resume step."""
        actions = self.recoveries.on_restored(rank, restored)
        if self.membership.is_running(restored.generation):
            self._restart.kept.on_restored(rank)
        if restored.generation == self.membership.generation and self._planned.completes_flush(rank):
            actions += self._starter.begin(restored.restored_ns, "the last step is snapshotted")
        return actions

    def on_committed(
        self, rank: int, generation: int, step: int, committed_ns: int, loss: float, first: bool
    ) -> list[Action]:
        """A member has committed a step: the first one of its generation, or a later one to show progress."""
        actions: list[Action] = []
        if generation == self.membership.generation:
            self.membership.commit(rank, step, loss)
            self._restart.kept.on_committed()
            actions += self._devices.on_progress(step) if rank == 0 else []
        if first and self.recoveries.in_progress and self.membership.is_running(generation):
            self._elastic.on_recovered(parity_deferred=self.parity.is_deferred)
            actions += self.recoveries.on_resumed(step, committed_ns)
        return [*actions, *self._elastic.on_committed(committed_ns, rank, generation, step, first=first)]

    def on_protected(self, placement: int, step: int) -> list[Action]:
        """A rank reports the newest step whose parity is complete on all hosts."""
        return self.parity.on_protected(placement, step)

    def on_progress(self, now_ns: int, report: Committed) -> list[Action]:
        """Rank 0 reports how far training, snapshots and parity have advanced."""
        return self.parity.on_progress(now_ns, report)

    def on_mismatch(self, rank: int, step: int, reason: str) -> list[Action]:
        """A rank's host has found replicas that differ."""
        return self.parity.on_mismatch(rank, step, reason)

    def on_fingerprint(self, now_ns: int, rank: int, fingerprint: Fingerprint) -> list[Action]:
        """A rank of a `protect()` script reports what it computed in a step."""
        return self.recoveries.on_fingerprint(now_ns, rank, fingerprint)

    def on_holds(self, rank: int, holds: Holds) -> list[Action]:
        """A rank of a `protect()` script reports its snapshots. The protected step is derived from these reports."""
        keep = self.recoveries.on_holds(rank, holds, self.parity.number)
        if keep is None:
            return []
        passed = self.recoveries.redo.on_sealed(keep.sealed)
        return [*passed, keep, *self.parity.on_protected(keep.placement, keep.protected)]

    def on_nonfinite(self, now_ns: int, rank: int, report: NonFinite) -> list[Action]:
        """A rank of a `protect()` script has found NaNs or infinities in its state."""
        self.recoveries.on_nonfinite(now_ns, rank, report)
        return self._redo_if_due(now_ns)

    def on_keep_report(self, now_ns: int, rank: int, incarnation: int, message: CanStay | CannotStay) -> list[Action]:
        """A rank of a `protect()` script reports whether its process can outlive a generation."""
        if incarnation < self.ranks[rank].incarnation or self._restart.pending:
            return []
        return self._starter.fall_back(now_ns) if self._restart.kept.heard(rank, message) else []

    def _redo_if_due(self, now_ns: int) -> list[Action]:
        actions, reason = self.recoveries.decide_redo(now_ns)
        cause: dict[str, object] = {"rank": None, "reason": reason, "detected_ns": now_ns}
        return [*actions, *self._starter.begin(now_ns, reason, cause)] if reason else actions

    def on_pace(self, now_ns: int, rank: int, pace: Pace) -> list[Action]:
        """A rank reports how long its layers take."""
        return self._elastic.on_pace(now_ns, rank, pace)

    def on_step_redone(self, redone: StepRedone) -> list[Action]:
        """A rank reports a suspicious step that was computed again. Every rank may report one that stops the job."""
        if redone.action != "stopped":
            return [Record(redone.event()), Announce(redone.line())]
        stopped, self._stopped = self._stopped, True
        return [] if stopped else [Record(redone.event()), StopJob(1, redone.line())]

    def on_suspect(self, now_ns: int, rank: int, generation: int, what: str) -> list[Action]:
        """A member's connection to another rank has broken."""
        self.membership.suspect(now_ns, generation, f"rank {rank}: {what}")
        return []

    def on_goodbye(self, now_ns: int, rank: int, incarnation: int, step: int, ledger: int = 0) -> list[Action]:
        """A rank has passed the final barrier: the state after `step` is snapshotted, and the rank is finished."""
        record = self.ranks[rank]
        if incarnation == record.incarnation:
            record.finished, record.step = True, step
        trained = [Record({"event": "trained", "step": step, "ledger": ledger})] if ledger and rank == 0 else []
        return [*trained, *self.recoveries.on_finished(now_ns), *self._former.form_if_waiting(now_ns)]

    def on_session_lost(self, rank: int, incarnation: int) -> list[Action]:
        """A rank's stream has ended. If the rank died, its agent reports that; otherwise it reconnects."""
        record = self.ranks[rank]
        if incarnation == record.incarnation:
            record.connected = False
        return []

    # ---- time ---------------------------------------------------------------------------------------

    def on_tick(self, now_ns: int) -> list[Action]:
        """Act on every deadline that has passed."""
        actions = self._redo_if_due(now_ns)
        if (rejoin := self._restart.kept.deadline()) is not None and now_ns >= rejoin[0]:
            actions += self._starter.fall_back(now_ns, rejoin[1])
        if reason := self.membership.take_expired_suspicion(now_ns):
            if why := unfinished(self.ranks, needed=True):
                return [*actions, StopJob(1, why)]
            actions += self._starter.begin(now_ns, reason, {"rank": None, "reason": reason, "detected_ns": now_ns})
        if late := sorted(rank for rank, until in self.assignment.deadlines() if now_ns > until):
            reason = f"no host became available for rank {', '.join(map(str, late))}; add one or raise --host-wait"
            actions.append(StopJob(1, "; ".join(filter(None, (self._devices.summary(), reason))), interrupted=True))
        return [*actions, *self._former.on_tick(now_ns), *self._hosts.on_tick(now_ns)]

    def next_tick_ns(self) -> int | None:
        """When `on_tick` is next due, if ever."""
        dues = [self.membership.suspicion_deadline_ns(), self._hosts.next_tick_ns(), self.recoveries.redo.due_ns]
        dues += (self._restart.kept.deadline() or ())[:1]
        dues += [until for _, until in self.assignment.deadlines()]
        return min((due for due in dues if due is not None), default=None)

    def is_alone(self, now_ns: int) -> bool:
        """Whether other hosts may have elected another leader, which would declare the hosts here lost after a lease.

        Agents terminate their ranks 0.8 leases after the last heartbeat that was not marked as alone.
        """
        return not self.quorum.decides(self.book.heard(now_ns, 6), self.book.dead())

    # ---- requests from the operator -----------------------------------------------------------------

    def on_drain(self, now_ns: int, target: str, *, undo: bool) -> tuple[list[Action], str, str]:
        """Handle `holdfast drain`; see `Drains.on_drain`."""
        return self._drains.on_drain(now_ns, target, undo=undo)

    def status(self) -> dict[str, Any]:
        """Everything that `holdfast status` shows, as plain values."""
        membership, partitioner, hosts, waiting = (
            self.membership,
            self.partitioner,
            self.book.all,
            self.assignment.waiting,
        )
        shown = max([partitioner.world_size, *(rank + 1 for rank in self.assignment.extra if rank not in waiting)])
        stages = () if membership.together else partitioner.stages(partitioner.now)
        return {
            "generation": membership.generation,
            "state": membership.state.value,
            "world_size": partitioner.world_size,
            "max_ranks": membership.world_size,
            "trainer": membership.trainer,
            "step": membership.step,
            "loss": membership.loss,
            "recoveries": self.recoveries.count,
            "exactness": self.recoveries.exactness.status(),
            "ranks": rank_rows(self.ranks, membership.joins, hosts)[:shown],
            "hosts": host_rows(hosts.values(), {rank: record.host for rank, record in self.ranks.items()}),
            "waiting": sorted(rank for rank in waiting if rank < shown),
            "redundancy": self.parity.status(),
            "stages": stage_rows(stages, partitioner.loads()),
            "stragglers": [self._elastic.straggler_row(rank) for rank in sorted(partitioner.stragglers.slow)],
            "bad_devices": device_rows(self.book.live().values()),
            "stall": self.hangs.stall,
        }
