"""The job over all its hosts: membership, plus hosts that are lost, and the parity that makes up for them. Pure.

    ElasticMembership (ranks on hosts)  +  HostBook (leases, liveness ports)  +  placements (who keeps whose parity)

    a host is lost ──▶ quorum? ──▶ no:  StepDown, its side of the network stops by itself
                               └─▶ yes: its ranks get other hosts (Adopt), next generation,
                                        new placement with the Form: redundancy is rebuilt while training goes on

Everything that another coordinator would need to go on is in the cluster state, which every agent is told whenever it
changes. Not here: sockets and clocks (server.py), which step to resume from (proto/recovery/resume_step.py).
Invariants:

* ranks are given away only with a quorum, and only from a host that is proven dead, ended them itself, or whose
  lease has run out;
* ranks act on new hosts or a new placement only once those who could elect the next coordinator know (quorum.py);
* a placement is never changed, only followed by one with a higher number; old ones stay known until their parity
  is no longer needed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from itertools import groupby
from typing import Any, Final

from holdfast.ckpt.parity.placement.place import decodable, place, survivable
from holdfast.ckpt.parity.placement.redundancy import NONE, SHARDS_MAX, HostInfo, Placement, Redundancy, SlotInfo
from holdfast.proto import exit_codes as exits
from holdfast.proto.messages import Announce, Committed, Form, Hello, Holds, JobDone, Join, Keep, StopJob, Term
from holdfast.proto.plan import Partition
from holdfast.proto.recovery.fallback import stages
from holdfast.proto.recovery.resume_step import Impossible, united

from ..messages import FIRST, ClusterState, Host, Topology, placement_message, placement_of
from .actions import Action, Probe, Record, StepDown, Tell, WelcomeAgent
from .elastic import ElasticMembership
from .hosts import PROBE_NS
from .membership import State
from .protection_monitor import ProtectionMonitor
from .quorum import JointQuorum, configurations
from .repartition import Division
from .status import host_rows, redundancy_row, stage_rows
from .stragglers import Stragglers

PLACEMENTS_KEPT: Final = 4
TERM_BITS: Final = 32
"""States told by a later coordinator have larger numbers, whatever its predecessor told that it never heard of."""
REBUILDS_TRIED: Final = 8
"""Generations in a row that may fail to rebuild the same step: shards that are reported may yet be out of reach."""


class Job(ElasticMembership):
    """See the module's docstring. One instance per coordinator, on one event loop."""

    def __init__(self, world_size: int, *, redundancy: str = "auto", **options: Any) -> None:
        """`options`: those of ElasticMembership."""
        super().__init__(world_size, **options)
        self._redundancy = redundancy
        self.term = FIRST
        self.quorum = JointQuorum()
        self._held: Form | None = None  # until others know of its members
        self._settled: Placement | None = None  # that they know of; before, protectors keep to the one they have
        self._number = 0
        self._placements: list[Placement] = []
        self._encoded: dict[int, tuple[Placement, Any]] = {}  # by number: the last ones told, and their messages
        self._current: Placement | None = None
        self._protected: tuple[int, int] = (-1, -1)  # placement, step
        self._rebuilding = (-1, 0)  # step, how many generations in a row were to rebuild it
        self._silent: list[Host] = []  # that the next Form waits for
        self._warned = ""
        self._mismatch = ""
        self._monitor = ProtectionMonitor()
        self.managed = False
        """Whether a rank has connected: the script protects its state."""
        self._was_protected = False
        self._awaits_return = False  # of a host that was given up: without it there is nothing to resume from

    @staticmethod
    def from_cluster(world_size: int, cluster: ClusterState, now_ns: int, *, term: Term = FIRST, **options: Any) -> Job:
        """A job that another coordinator led until now; hosts that say nothing are lost when their lease ends."""
        members = {rank: cluster.incarnations[rank] for rank in cluster.members}
        job = Job(world_size, generation=cluster.generation, members=members, **options)
        job.recall(now_ns, cluster)
        job.together = cluster.together
        job._starts = cluster.together and not job._waiting.keys().isdisjoint(cluster.members)
        job.term, job.step = term, cluster.step
        job._number = max(cluster.number, term.number << TERM_BITS)
        if len(job.quorum.standing) > 1:  # whether ranks act on the newest already, nobody here knows
            job.quorum.propose(job.quorum.standing[-1], job._number + 1)
        job._placements = [placement_of(message) for message in cluster.placements]
        job._current = job._placements[-1] if job._placements else None
        job.placement, job._settled = (job._current.number if job._current is not None else 0), job._current
        return job

    def recall(self, now_ns: int, cluster: ClusterState) -> None:
        """What the coordinator before this one has told of hosts and ranks. In its log are members only."""
        self._number = max(self._number, cluster.number)  # protectors ignore a topology with a lower number
        if self.book.all or not cluster.number:
            return
        for host in cluster.hosts:
            self.book.all[host.index] = replace(host, connected=False, heard_ns=now_ns, asked_ns=0)
        for rank, record in self.ranks.items():
            record.incarnation = max(record.incarnation, cluster.incarnations.get(rank, 0))
            record.host = cluster.holders.get(rank, -1)
            self._waiting.pop(rank, None)  # an extra rank may have a host by now
            if record.host < 0 or (record.host in self.book.all and self.book.all[record.host].lost):
                record.incarnation += 1  # whoever was given it meanwhile is not known here
                self._waiting[rank] = now_ns + self._wait_ns
            elif cluster.members and rank not in cluster.members and rank:
                self._coming.add(rank)
        self.quorum.standing = self.quorum.standing or configurations(cluster)  # ranks may have come first, and formed
        self.partitioner.recall(cluster.partitions)

    # ---- agents -------------------------------------------------------------------------------------

    def on_agent_hello(self, now_ns: int, told: Host, ranks: Iterable[tuple[int, int, int]]) -> list[Action]:
        """An agent (re)connected and says which process holds each of its ranks: (rank, incarnation, pid)."""
        index = told.index
        known = self.book.hello(now_ns, told)
        if known is None:
            return [WelcomeAgent(index, fenced=True)]
        actions: list[Action] = [WelcomeAgent(known.index)]
        if index != known.index or known.index not in self.quorum.newest.values():
            actions.append(Record({"event": "host_joined", "host": known.index, "name": known.name}))
        ranks = list(ranks)
        for rank, incarnation, pid in ranks:
            actions += self.on_rank_started(now_ns, rank, incarnation, pid, known.index, "")
        # Before the first generation it is known where ranks belong only if one host has all, and has begun.
        has_all = self._min_ranks and ranks and (known.index, known.capacity) == (0, self.partitioner.world_size)
        actions += self._seat_founders(now_ns)
        if self.quorum.newest or has_all:  # an order to start a rank may never have reached it, or its end not us
            there = {rank: incarnation for rank, incarnation, _ in ranks}
            here = {r: s for r, s in self.ranks.items() if s.host == known.index and not s.finished}
            given = {r: s for r, s in here.items() if there.get(r, -1) < (s.incarnation if self.together else 0)}
            given = {r: s for r, s in given.items() if not (self.together and r in self._coming)}
            over = len(here) - known.capacity + known.drained if self._min_ranks else 0
            for rank in sorted(given, reverse=True)[: max(0, over)]:  # its place was given to another one meanwhile
                del given[rank]
                self._gives_up(now_ns, rank)
            actions += self._orders([rank for rank in given if not self.together or self._store or not rank])
        actions += [*self._give_up_gone(now_ns), *self._place_waiting(now_ns), self.tell()]
        return [*actions, *self._form_if_waiting(now_ns), *([JobDone()] if self.is_over() else [])]

    def _awaits_founders(self) -> bool:
        """Whether one of the hosts that met at the rendezvous has not said hello yet.

        Until all have, it is not known which ranks are whose, so no host is given up. The agents bound this wait.
        """
        return not self.quorum.newest and any(index not in self.book.all for index in range(self.book.reserved))

    def _seat_founders(self, now_ns: int) -> list[Action]:
        """Note where torchrun starts each rank, host after host: a host may be lost before it reports its own."""
        if self.quorum.newest or self.book.reserved < 2 or self._awaits_founders():
            return []
        homes = [index for index in range(self.book.reserved) for _ in range(self.book.all[index].capacity)]
        for record, index in zip(self.ranks.values(), homes, strict=False):
            if not record.host and not record.incarnation:
                record.host = index
        return self._start_all(now_ns) if self._starts and self._can_start() else []

    def _all_joined(self) -> bool:
        """Ranks may reach a restarted coordinator before their agents have said which hosts they are on."""
        return not self._awaits_founders() and super()._all_joined()

    def _can_start(self) -> bool:
        return not self._awaits_founders() and super()._can_start()

    def on_rank_hello(self, now_ns: int, hello: Hello) -> list[Action]:
        """See Membership. Ranks that restart together do so if a host was lost before that was known of them."""
        late = hello.together and not self.together and not self.quorum.newest and self._lost_founders()
        self.managed = True
        actions = super().on_rank_hello(now_ns, hello)
        reason = "a host was lost during the start-up"
        return [*actions, *self._begin(now_ns, reason, {"rank": None, "reason": reason})] if late else actions

    def _lost_founders(self) -> bool:
        return any(host.lost for host in self.book.all.values() if host.index < self.book.reserved)

    def on_agent_learnt(self, now_ns: int, index: int, term: Term, number: int) -> list[Action]:
        """An agent has that cluster state, and will tell the next coordinator of it."""
        if term != self.term or index not in self.book.all:
            return []
        self.quorum.learnt[index] = max(number, self.quorum.learnt.get(index, 0))
        return self._settle()

    def on_agent_gone(self, now_ns: int, index: int) -> list[Action]:
        """An agent's stream ended; its liveness port says whether it lives."""
        host = self.book.all.get(index)
        if host is None or host.lost:
            return []
        host.connected = False
        return self._ask(now_ns)

    def on_probe(self, now_ns: int, index: int, *, refused: bool) -> list[Action]:
        """Its liveness port was tried. Only a refusal is proof; an agent that lives connects again."""
        host = self.book.all.get(index)
        if host is None or host.connected or not refused:
            return []
        host.proven = True
        return self._give_up_gone(now_ns)

    def _give_up_gone(self, now_ns: int) -> list[Action]:
        """Hosts whose ranks are gone, all of them at once: with each alone too few others might seem to be left."""
        gone = self.book.gone()
        if not gone or self._awaits_founders() or not self._has_quorum(now_ns):
            return []
        hosts = [(self.book.all[index], reason) for index, reason in gone.items()]
        return [action for host, reason in hosts for action in self._host_lost(now_ns, host, reason)]

    def _has_quorum(self, now_ns: int) -> bool:
        return self.quorum.may_evict(self.book.present(now_ns), self.book.heard(now_ns), self.book.dead())

    def is_alone(self, now_ns: int) -> bool:
        """Whether others may have a coordinator of their own by now, who gives up our hosts after a lease.

        Our hosts end their ranks 0.8 leases after the last beat from here that is not said alone (site.py).
        """
        return not self.quorum.decides(self.book.heard(now_ns, 6), self.book.dead())

    def on_tick(self, now_ns: int) -> list[Action]:
        """Time passed."""
        actions = super().on_tick(now_ns)
        late = sorted(rank for rank, until in self._homeless() if now_ns > until)
        if late:
            reason = f"no host came for the ranks {', '.join(map(str, late))} of lost hosts"
            actions.append(StopJob(1, reason, interrupted=True))
        if any(host.answers for host in self._silent):
            self._silent = []
            actions += self._form_if_waiting(now_ns)
        if self._awaits_return:
            actions += self._call_back(now_ns)
        if len(self.book.live()) < 2 or self._awaits_founders():
            return actions
        actions += self._give_up_gone(now_ns)
        for host in self.book.expired(now_ns):
            silent_s = (now_ns - host.heard_ns) / 1e9
            actions += self._host_lost(now_ns, host, f"silent for {silent_s:.1f} s")
        actions += self._ask(now_ns)
        return actions

    def next_tick_ns(self) -> int | None:
        """When on_tick wants to be called, if at all."""
        dues = [super().next_tick_ns(), *(until for _, until in self._homeless())]
        if len(self.book.live()) > 1 and not self._awaits_founders():
            dues.append(self.book.next_tick_ns())
        return min((due for due in dues if due is not None), default=None)

    # ---- hosts that are lost --------------------------------------------------------------------------

    def _ask(self, now_ns: int) -> list[Action]:
        if len(self.book.live()) < 2:
            return []
        return [Probe(host.index, host.liveness_port) for host in self.book.to_ask(now_ns)]

    def _call_back(self, now_ns: int) -> list[Action]:
        """Probe the hosts whose return is waited for, which shows them the way here; decide when none is left."""
        silent = self.book.may_return(now_ns) if self.state is State.FORMING else []
        if not silent:
            self._awaits_return = False
            return self._form_if_waiting(now_ns)
        due = [host for host in silent if now_ns - host.asked_ns >= PROBE_NS]
        for host in due:
            host.asked_ns = now_ns
        return [Probe(host.index, host.liveness_port) for host in due]

    def _host_lost(self, now_ns: int, host: Host, reason: str) -> list[Action]:
        if not self._has_quorum(now_ns):
            return [StepDown(f"host {host.name} is lost ({reason}) and too few others are heard to go on")]
        host.lost, host.connected = reason, False
        if self.is_over():
            return []  # the job is done, and its hosts leave
        if host.notice == "released":
            host.lost = "it left after a stop notice"
            return [self.tell(), *self._settle(), *self._form_if_waiting(now_ns)]
        ranks = [r for r, record in self.ranks.items() if record.host == host.index and not record.ended]
        cause: dict[str, object] = {"rank": ranks[0] if ranks else None, "host": host.index, "ranks": ranks}
        cause |= {"reason": f"host {host.name} lost: {reason}"}
        cause |= {"detected_ns": now_ns, "last_progress_ns": host.heard_ns}
        actions: list[Action] = [Record({"event": "host_lost", **cause})]
        unfinished = [rank for rank in ranks if not self.ranks[rank].finished]
        for rank in ranks:
            self._gives_up(now_ns, rank)
        actions += self._place_waiting(now_ns)
        if unfinished:
            actions += self._begin(now_ns, f"host {host.name} lost: {reason}", cause=cause)
        elif ranks:
            self._recovering(now_ns, cause)
        return [*actions, self.tell(), *self._settle(), *self._form_if_waiting(now_ns)]

    # ---- generations ----------------------------------------------------------------------------------

    def _begin(self, now_ns: int, reason: str, cause: dict[str, object] | None = None) -> list[Action]:
        self._held, self._awaits_return = None, False
        self.quorum.withdraw()
        return super()._begin(now_ns, reason, cause)

    def _begin_trainer(self, now_ns: int, trainer: int) -> list[Action]:
        self._current, self._placements = None, []  # steps begin anew: parity of the same numbers is of other states
        self._protected, self._rebuilding = (-1, -1), (-1, 0)
        self._monitor.restart()
        self.partitioner.stragglers = Stragglers()  # of other layers
        return super()._begin_trainer(now_ns, trainer)

    def _decide(self, joins: Mapping[int, Join], *, solo: bool) -> Division:
        reachable = partial(self._reachable, joins)
        if self.together and self._min_ranks:
            division = self.partitioner.resize(joins, self.generation, reachable)
        else:
            division = self.partitioner.decide(joins, self.generation, reachable, solo=solo, better=self._better)
        decision = division.decision
        if isinstance(decision, Impossible):
            return division
        rebuilt = tuple(rank for rank, source in sorted(decision.sources.items()) if source.rung == "parity")
        before, tries = self._rebuilding
        self._rebuilding = (decision.step, tries + 1 if before == decision.step else 1) if rebuilt else (-1, 0)
        if self._rebuilding[1] <= REBUILDS_TRIED:
            return division
        return replace(division, decision=Impossible(decision.step, rebuilt))

    def _reachable(self, joins: Mapping[int, Join], partition: int) -> dict[int, frozenset[int]]:
        """Slot -> steps that hosts hold, or can decode from what they hold, as it was kept under that partition."""
        parity: dict[int, dict[tuple[int, int], frozenset[int]]] = {}
        told = {self.ranks[rank].host for rank in joins}
        others = [host for index, host in self.book.live().items() if host.answers and index not in told]
        left = [one.held for host in others for one in host.held if one.partition == partition]
        data = united([*left, *(joined.under(partition) for joined in joins.values())])
        for chunks, _ in groupby(joined.parity for joined in joins.values()):  # ranks of a host mostly report the same
            for chunk in [one for one in chunks if one.partition == partition]:
                held, where = parity.setdefault(chunk.placement, {}), (chunk.stripe, chunk.index)
                held[where] = held.get(where, frozenset()) | chunk.steps
        found = dict(data)
        last = partition == self.partitioner.now.number
        if last and self._current is not None and any(record.finished for record in self.ranks.values()):
            # Nobody leaves before the last state is kept everywhere, and hosts whose ranks have left report nothing.
            until = max(joined.until for joined in joins.values())
            found |= {rank: found.get(rank, frozenset()) | {until} for rank in self.ranks}
        for placement in self._placements:
            for slot, steps in decodable(placement, data, parity.get(placement.number, {})).items():
                found[slot] = found.get(slot, frozenset()) | steps
        return found

    def _awaits_host(self, step: int) -> bool:
        """See Membership. From a host without ranks that does not answer: it is back, or lost, within a lease."""
        silent = [host for host in self.book.live().values() if not host.answers]
        held = [(host, steps) for host in silent for one in host.held for steps in one.held.values()]
        self._silent = [host for host, steps in held if any(later > step for later in steps)]
        return bool(self._silent)

    def _give_up(self, now_ns: int, reason: str) -> list[Action]:
        """See Membership. A host that may only be cut off is waited for first: it may still hold what is missing.

        A host that is lost before the first parity ends a job that is worth running again.
        """
        if self.quorum.newest and (silent := self.book.may_return(now_ns)):
            said, self._awaits_return = self._awaits_return, True
            names = ", ".join(sorted({host.name for host in silent}))
            return [] if said else [Announce(f"state is missing: waiting briefly for host {names} to return")]
        has_parity = self._was_protected or any(joined.parity for joined in self._joins.values())
        starts = not has_parity and self.trainer == 1 and (not self.quorum.newest or bool(self._placements))
        lost = [host.name for host in self.book.all.values() if host.lost and host.notice != "released"]
        actions = super()._give_up(now_ns, reason)
        if not starts or not lost:
            return actions
        early = f"host {lost[0]} was lost before the first step was protected, and state with it; run the job again"
        return [StopJob(exits.AGAIN, early) if isinstance(action, StopJob) else action for action in actions]

    def _why_lost(self, decision: Impossible) -> str:
        if self._current is None or decision.why:
            return super()._why_lost(decision)
        lost = [host for host in self.book.all.values() if host.lost and host.notice != "released"]
        ranks = ", ".join(map(str, decision.missing))
        # Not of a placement that was made when the first of them was lost, and never came to have parity.
        whole = next((one for one in self._placements if one.number == self._protected[0]), self._current)
        return (
            f"the state of rank {ranks} after step {decision.newest} is lost: {len(lost)} hosts were lost "
            f"({', '.join(host.name for host in lost)}) and redundancy rs:{whole.k}+{whole.m} makes up "
            f"for {whole.m} at a time; no live copy, no snapshot, too few shards"
        )

    def _before_form(self, joins: Mapping[int, Join], partition: Partition) -> list[Action]:
        # How large its snapshots will be a rank knows only once it has its layers: parity comes a generation later.
        if not self.together and any(joined.partitions[-1].number != partition.number for joined in joins.values()):
            if partition.number == self.generation:
                self._current, self.placement = None, 0
            self._unplaced = self._current is None and len({self.ranks[rank].host for rank in joins}) > 1
            return []
        self._unplaced = False
        if len(joins) < self.world_size - len(self.absent()):
            return []
        return self._protect(joins)

    def _send(self, now_ns: int, form: Form) -> list[Action]:
        """The same hosts as before go on at once; others wait until whoever counts has heard of it."""
        voters = {member.rank: member.host for member in form.members}
        known = self.quorum.standing == (voters,) and self._current == self._settled
        self.quorum.propose(voters, self._number + 1)
        if known or len(self.book.all) < 2:
            self._stands()
            return [self.tell(), form]
        self._held = form
        return [self.tell()]

    def _settle(self) -> list[Action]:
        """What was proposed stands, if it is known to all that it must be known to."""
        quorum, book = self.quorum, self.book
        if quorum.proposed is None or quorum.waits(book.all):
            return []
        if not quorum.is_learnt(book.live(), book.same(quorum.knowing()), book.dead()):
            return []
        self._stands()
        form, self._held = self._held, None
        return [self.tell(), *([form] if form is not None else [])]

    def _stands(self) -> None:
        self.quorum.settle()
        self._settled = self._current

    def _protect(self, joins: Mapping[int, Join]) -> list[Action]:
        """A new placement, if hosts or sizes are not those of the current one."""
        indices = sorted({self.ranks[rank].host for rank in joins})
        redundancy = fitting(self._redundancy, len(indices), next(iter(joins.values())).recovery)
        if redundancy.m == 0 or not all(joined.image_bytes for joined in joins.values()):
            self._current, self.placement = None, 0
            return []
        slots = _snapshots(joins, {rank: self.ranks[rank].host for rank in joins})
        hosts = tuple(HostInfo(index, self.book.all[index].domain or f"host-{index}") for index in indices)
        old = self._current
        if old is not None and (old.slots, old.hosts) == (slots, hosts):
            return []
        placement = place(slots, hosts, redundancy, self.generation, stages=_stages_of(joins))
        self._current, self.placement = placement, placement.number
        self._placements = [*self._placements, placement][-PLACEMENTS_KEPT:]
        event = {"placement": placement.number, "k": placement.k, "m": placement.m, "stripes": len(placement.stripes)}
        actions: list[Action] = [Record({"event": "placement", **event, "warnings": list(placement.warnings)})]
        warning = "; ".join(placement.warnings)
        if warning and warning != self._warned:
            actions.append(Announce(f"warning: {warning}"))
            self._warned = warning
        return actions

    def on_holds(self, rank: int, holds: Holds) -> list[Action]:
        """See Membership. What all hosts have parity of is known here first."""
        actions = super().on_holds(rank, holds)
        for keep in actions:
            if isinstance(keep, Keep):
                actions = [*actions, *self.on_protected(keep.placement, keep.protected)]
        return actions

    def on_protected(self, placement: int, step: int) -> list[Action]:
        """A rank says which step every host has protected, under which placement; 0: none any more."""
        if placement == 0:
            self._protected = (-1, -1)
        if self._current is None or placement != self._current.number or step <= self._protected[1]:
            return []
        first = self._protected[0] != placement
        self._protected, self._was_protected = (placement, step), True
        if not first:
            return []
        tolerated = min(survivable(self._current, ()).values(), default=0)  # below m where a host has two shards
        return [Record({"event": "protected", "placement": placement, "step": step, "losses_tolerated": tolerated})]

    def on_progress(self, now_ns: int, report: Committed) -> list[Action]:
        """Rank 0 has reported a step: warn if protection has not kept up for long, and report when it is back."""
        if report.generation != self.generation:
            return []
        if not self._placements:
            return self._monitor.observe(now_ns, report, None)
        return self._monitor.observe(now_ns, report, self._placements[-1], alone=self._current is None)

    def on_mismatch(self, rank: int, step: int, reason: str) -> list[Action]:
        """A rank's host found replicas that differ. Every rank of that host may say so: the operator hears it once."""
        if reason == self._mismatch:
            return []
        self._mismatch = reason
        found = {"rank": rank, "host": self.ranks[rank].host, "step": step, "reason": reason}
        return [Record({"event": "replica_mismatch", **found}), Announce(f"warning: {reason}")]

    # ---- what others are told ---------------------------------------------------------------------------

    def tell(self) -> Tell:
        """What agents and protectors must know now."""
        self._number += 1
        cluster = ClusterState(
            number=self._number,
            generation=self.generation,
            step=self.step,
            members=self.quorum.newest,
            incarnations={rank: record.incarnation for rank, record in self.ranks.items()},
            holders={rank: record.host for rank, record in self.ranks.items() if rank not in self._waiting},
            hosts=tuple(replace(host) for host in self.book.all.values()),
            placements=tuple(map(self._message, self._placements)),
            before=self.quorum.before,
            term=self.term,
            together=self.together,
            partitions=tuple(self.partitioner.known.values()),
        )
        settled = self._message(self._settled) if self._settled is not None else None
        return Tell(cluster, Topology(self._number, self.book.protectors(), settled), tuple(self.book.live()))

    def _message(self, placement: Placement) -> Any:
        """Made once: it is as long as the job is large, and in every cluster state."""
        if self._encoded.get(placement.number, (None,))[0] is not placement:
            self._encoded = dict([*self._encoded.items()][-PLACEMENTS_KEPT:])
            self._encoded[placement.number] = placement, placement_message(placement)
        return self._encoded[placement.number][1]

    def status(self) -> dict[str, Any]:
        """Everything `holdfast status` shows, as plain values."""
        found = super().status()
        shown = max([self.partitioner.world_size, *(rank + 1 for rank in self._extra if rank not in self._waiting)])
        del found["ranks"][shown:]
        for row in found["ranks"]:
            row["host"] = self.book.all[row["host"]].name if row["host"] in self.book.all else ""
        found["hosts"] = host_rows(self.book.all.values(), {rank: record.host for rank, record in self.ranks.items()})
        found["waiting"] = sorted(rank for rank in self._waiting if rank < shown)

        lost = [index for index, host in self.book.all.items() if host.lost]
        found["redundancy"] = redundancy_row(self._current, self._protected, lost, self._monitor.warning)
        plan = () if self.together else self.partitioner.stages(self.partitioner.now)
        found["stages"] = stage_rows(plan, self.partitioner.loads())
        found["stragglers"] = [self._straggler_row(rank) for rank in sorted(self.partitioner.stragglers.slow)]
        return found


def fitting(text: str, hosts: int, mode: str = "exact") -> Redundancy:
    """What was asked for, as far as so many hosts can give it: after losses less is better than nothing.

    `auto` with recovery mode "stale", where any two hosts could not be lost anyway, is a mirror on a host that has no
    adjacent stage: then any hosts may be lost but the two of a pair.
    """
    if text.startswith("rs:"):
        return Redundancy.parse(text, SHARDS_MAX).fitted(hosts)
    found = Redundancy.parse(text, hosts) if hosts > 1 else NONE
    return Redundancy(1, 1) if text == "auto" and mode == "stale" and found.m == 1 else found


def _snapshots(joins: Mapping[int, Join], host_of: Mapping[int, int]) -> tuple[SlotInfo, ...]:
    """Each rank's snapshot: on which host, how long, and of whose state it is a replica."""
    peers = {rank: joined.peers for rank, joined in joins.items()}
    return tuple(
        SlotInfo(rank, host_of[rank], joined.image_bytes, min(peers[rank]) if len(peers[rank]) > 1 else -1)
        for rank, joined in sorted(joins.items())
    )


def _stages_of(joins: Mapping[int, Join]) -> dict[int, int] | None:
    """Rank -> stage. None where all is exact or nothing: it then does not matter who is whose neighbour."""
    reports = [joined for _, joined in sorted(joins.items())]
    return stages(reports) if all(report.units for report in reports) else None
