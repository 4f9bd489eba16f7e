"""The coordinator's protocol: tracks streams, runs elections, and routes events to `Job` and orders back. No I/O.

    follower ── enough agents connect and promise ──▶ leader ── quorum lost, or a later promise ──▶ follower
       └─ not within ELECT_NS: their streams end, and they look for a leader again

Every host has a coordinator, and the first host's is the initial leader. Agents that lose the leader try the hosts in
the order of the cluster state, so that they meet at the same follower. That follower takes over once enough members of
the last generation have sent it the cluster state and promised not to follow an earlier leader. Invariants:

* A follower sends nothing that could be mistaken for a leader's message, not even a heartbeat.
* Messages that arrive before this coordinator is elected are processed afterwards, in order.
* A coordinator that wakes from a freeze acts on nothing that was queued meanwhile.
* Orders go to the newest stream of a rank or host.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any, Final

from holdfast.proto.messages.agent import (
    Adopt,
    AgentWelcome,
    Announce,
    Beat,
    InjectOrder,
    JobDone,
    Promise,
    Promised,
    RankStarted,
    Retire,
    StopJob,
    Term,
)
from holdfast.proto.messages.rank import (
    Addresses,
    Fence,
    Form,
    Hello,
    PlannedEnd,
    RankMessage,
    RankOrder,
    RetentionDecision,
)
from holdfast.proto.messages.stalls import CheckDevice, KillRank

from ...messages import (
    BEAT_NS,
    FIRST,
    FOLLOWER,
    LONE_BEAT_NS,
    SILENT_NS,
    AgentHello,
    AgentMessage,
    AgentOrder,
    ClusterChange,
    ClusterState,
    Host,
    Topology,
    ping_timeout_ns,
)
from .. import dispatch
from ..events import drain, host_events, rank_events, ties
from ..job import Job
from ..state.actions import Action, Probe, Publish, Record, StepDown
from ..state.hosts import PROBE_NS
from ..state.quorum import Ask, Elected, Election, Try
from ..state.tie_break import Claim, Claimant, Verdict

ELECT_NS: Final = 3_000_000_000
"""How long a caller waits for this coordinator to become the leader."""
INFORM_NS: Final = 4_000_000
"""The interval between cluster states before the first generation, per host. Updating hundreds of hosts with every
heartbeat would leave no time for those that are still connecting.
"""


@dataclass(frozen=True, slots=True)
class Send:
    """Send an order on these streams."""

    order: RankOrder | AgentOrder
    streams: tuple[Any, ...]
    ranks: tuple[int, ...] = ()
    """The rank of each stream, if the streams belong to ranks."""


@dataclass(frozen=True, slots=True)
class End:
    """End a stream. `refusal`, if set, explains why the caller must not reconnect."""

    stream: Any
    refusal: str = ""


Output = Send | End | Probe | Record | Claim


@dataclass(slots=True, eq=False)
class Caller:
    """The process that opened a stream. `stream` is any object by which the transport identifies it."""

    stream: Any
    until_ns: int  # how long it waits for an election
    backlog: list[Any] = field(default_factory=list, kw_only=True)  # the messages that it has sent meanwhile


@dataclass(slots=True, eq=False)
class RankCaller(Caller):
    """A rank that opened a stream."""

    hello: Hello


@dataclass(slots=True, eq=False)
class AgentCaller(Caller):
    """An agent that opened a stream. Implements `quorum.Asking`."""

    host: Host
    ranks: tuple[RankStarted, ...] = ()
    cluster: ClusterState = field(default_factory=ClusterState)
    promised: Term = FIRST
    asked: Term = FIRST
    missed_ns: int = 0  # when the outage that it reports began, on this host's clock
    knows: ClusterState | None = None  # the last cluster state sent on this stream
    placed: Topology | None = None


class CoordinatorProtocol:
    """A state machine whose `on_*` methods take an event and return the outputs to carry out. Not thread-safe."""

    def __init__(self, world_size: int, job: Job | None, options: Mapping[str, Any]) -> None:
        """Start as a follower if `job` is None. `options` are passed to `Job` in a takeover."""
        self.address = ""
        """Where this coordinator listens."""
        self.job = job
        self.agents: dict[int, AgentCaller] = {}
        self._ranks: dict[int, RankCaller] = {}
        self._world_size = world_size
        self._options = options
        self._callers: dict[Any, RankCaller | AgentCaller] = {}
        self._asking: list[RankCaller | AgentCaller] = []  # callers that wait for an election
        self._election = Election()
        self._claimant = Claimant()
        self._probed: dict[int, float] = {}  # host -> time of the next probe; inf while one is running
        self._beat_ns = self._inform_ns = 0
        self._ran_ns = 0  # time of the last event; a leader of several hosts has one at least every BEAT_NS
        self._topology = Topology(-1, {})
        self._unsent: Publish | None = None
        self._last_stop: StopJob | None = None
        self._out: list[Output] = []

    # ---- events -------------------------------------------------------------------------------------

    def on_message(self, now_ns: int, stream: Any, message: RankMessage | AgentMessage) -> list[Output]:
        """A message has arrived on a stream. The first one must be a hello."""
        self._notice_freeze(now_ns)
        caller = self._callers.get(stream)
        if caller is None:
            self._on_hello(now_ns, stream, message)
        elif caller not in self._asking:
            self._dispatch(now_ns, caller, message)
        elif isinstance(message, Promised) and isinstance(caller, AgentCaller):
            caller.promised = message.term
            self._elect(now_ns)
        else:
            caller.backlog.append(message)
        return self._take_outputs()

    def on_end(self, now_ns: int, stream: Any) -> list[Output]:
        """The caller has ended a stream, or its connection has broken."""
        self._notice_freeze(now_ns)
        caller = self._callers.pop(stream, None)
        if caller in self._asking:
            self._asking.remove(caller)
        elif self.job is not None and caller is not None and self._is_newest(caller):
            if isinstance(caller, AgentCaller):
                del self.agents[caller.host.index]
                self._do(host_events.on_agent_gone(self.job, now_ns, caller.host.index))
            else:
                del self._ranks[caller.hello.rank]
                self._do(rank_events.on_session_lost(self.job, caller.hello.rank, caller.hello.incarnation))
        return self._take_outputs()

    def on_probe(self, now_ns: int, host: int, *, refused: bool) -> list[Output]:
        """A probe of a host's liveness port has returned. Only a refused connection proves anything."""
        self._notice_freeze(now_ns)
        self._probed[host] = now_ns + PROBE_NS  # otherwise each result would trigger new probes of all other hosts
        if self.job is not None:
            self._do(host_events.on_probe(self.job, now_ns, host, refused=refused))
        elif refused:
            self._election.dead.add(host)
            self._elect(now_ns)
        return self._take_outputs()

    def on_verdict(self, now_ns: int, verdict: Verdict) -> list[Output]:
        """The tie-break log has answered the last claim."""
        self._notice_freeze(now_ns)
        self._claimant.on_verdict(now_ns, verdict)
        self._break_tie(now_ns)
        self._elect(now_ns)
        return self._take_outputs()

    def on_ping(self, now_ns: int) -> tuple[list[Output], int]:
        """An agent is looking for the leader. Returns the outputs, and the number of this leader's term or FOLLOWER."""
        self._notice_freeze(now_ns)
        return self._take_outputs(), FOLLOWER if self.job is None else self.job.term.number

    def on_inject(self, rank: int, kind: str, fault: str) -> list[Output]:
        """Forward a fault order to the agent of the rank's host. Returns nothing if that agent is not connected."""
        record = self.job.ranks.get(rank) if self.job is not None else None
        caller = self.agents.get(record.host) if record is not None else None
        if caller is None:
            return []
        ordered: dict[str, object] = {"event": "fault_ordered", "rank": rank, "kind": kind, "id": fault}
        return [Record(ordered), Send(InjectOrder(rank, kind), (caller.stream,))]

    def on_drain(self, now_ns: int, target: str, *, undo: bool) -> tuple[list[Output], str, str]:
        """Drain a rank or host, or undo that. Returns the outputs, a refusal (empty if none) and a description."""
        self._notice_freeze(now_ns)
        if self.job is None:
            return self._take_outputs(), "this coordinator is not the leader", ""
        actions, refused, description = drain.on_drain(self.job, now_ns, target, undo=undo)
        self._do(actions)
        return self._take_outputs(), refused, description

    def on_tick(self, now_ns: int) -> list[Output]:
        """Act on every deadline that has passed."""
        self._notice_freeze(now_ns)
        self._probed = {host: again_ns for host, again_ns in self._probed.items() if again_ns > now_ns}
        self._elect(now_ns)
        if self._beat_ns <= now_ns:
            self._break_tie(now_ns)
            is_lone = self.job is not None and self.job.trains_on_one_host()
            self._beat_ns = now_ns + (LONE_BEAT_NS if is_lone else BEAT_NS)
            if self._inform_ns <= now_ns:
                self._inform_ns = now_ns + len(self.agents) * INFORM_NS
                self._inform()
            self._beat(now_ns)
        if self.job is not None:
            self._do(dispatch.on_tick(self.job, now_ns))
        return self._take_outputs()

    def next_tick_ns(self) -> float:
        """When `on_tick` is next due."""
        if self.job is not None:
            return min(self._beat_ns, dispatch.next_tick_ns(self.job) or inf)
        return min([*self._probed.values(), *(caller.until_ns for caller in self._asking)], default=inf)

    def _beat(self, now_ns: int) -> None:
        if (job := self.job) is not None:
            beat = Beat(job.is_alone(now_ns), job.managed, job.membership.policy, stalled=bool(job.hangs.stall))
            beat = replace(beat, lacks_hosts=bool(job.assignment.deadlines()), step=job.membership.step)
            self._send_to_hosts(self.agents, replace(beat, wait=job.waits.text, outage_ns=_outage_ns(job, now_ns)))

    def _take_outputs(self) -> list[Output]:
        out, self._out = self._out, []
        return out

    # ---- callers ------------------------------------------------------------------------------------

    def _on_hello(self, now_ns: int, stream: Any, hello: RankMessage | AgentMessage) -> None:
        caller: RankCaller | AgentCaller
        if isinstance(hello, AgentHello):
            if self.job is not None and self.job.quorum.newest and len(self.job.book.all) == 1:
                self._beat(now_ns)  # The first host needs a fresh lease before it hears of a second one.
            self._beat_ns = min(self._beat_ns, now_ns + BEAT_NS)
            host = replace(hello.host)  # a copy, because the job modifies it
            caller = AgentCaller(stream, now_ns + ELECT_NS, host, hello.ranks, hello.cluster, hello.promised)
            caller.missed_ns = now_ns - hello.outage_ns
            if self.job is not None and hello.promised > self.job.term:
                # Other hosts may already have another leader. A new election determines the current state.
                reason = f"host {host.name} promised to follow {hello.promised.leader}"
                self._resign({"event": "coordinator_resigned", "reason": reason})
        elif not isinstance(hello, Hello):
            return self._end(stream, "the first message of a stream must be a hello")
        elif not self._belongs(hello):
            size = self._world_size
            return self._end(stream, f"rank {hello.rank} of {hello.world_size} does not belong to a job of {size}")
        else:
            caller = RankCaller(stream, now_ns + ELECT_NS, hello)
        self._callers[stream] = caller
        if self.job is not None:
            self._admit(now_ns, caller)
        else:
            self._asking.append(caller)
            self._elect(now_ns)

    def _belongs(self, hello: Hello) -> bool:
        """Whether the caller can be a rank of this job. A `protect()` script may restart with another world size."""
        most: int = max(self._world_size, self._options.get("max_ranks", 0))
        if not hello.policy.owns_step:
            return 0 <= hello.rank < hello.world_size <= most
        return 0 <= hello.rank < most and hello.world_size == self._world_size

    def _admit(self, now_ns: int, caller: RankCaller | AgentCaller) -> None:
        """Pass a caller's hello, and the messages in its backlog, to the job."""
        job = self.job
        if job is None:
            return  # this coordinator has already stepped down again
        if isinstance(caller, AgentCaller):
            ranks = [(started.rank, started.incarnation, started.pid) for started in caller.ranks]
            job.recall(now_ns, caller.cluster)
            actions = dispatch.on_agent_hello(job, now_ns, caller.host, ranks, caller.cluster.incarnations)
            index = caller.host.index
            if AgentWelcome(index, fenced=True) in actions:  # its number may belong to another host
                return self._send(AgentWelcome(index, True, job.term), [caller])
            self.agents[index] = caller
            for one in caller.ranks:
                if one.store and one.incarnation == job.ranks[one.rank].incarnation:
                    actions += job.restart.on_store(one.store, warm=one.source == "warm")
            if len(actions) == 2 and isinstance(update := actions[1], Publish) and update.cluster.members:
                # A member has only reconnected, as all do after a takeover. The others hear of it with a heartbeat.
                self._do(actions[:1])
                self._unsent = update
                self._publish(update, [caller])
                actions = []
        else:
            hello = caller.hello
            if hello.incarnation < job.ranks[hello.rank].incarnation:
                return self._end(caller.stream)  # the process has been replaced
            self._ranks[hello.rank] = caller
            actions = rank_events.on_rank_hello(job, now_ns, hello)
        self._do(actions)
        for message in caller.backlog:
            self._dispatch(now_ns, caller, message)

    def _is_newest(self, caller: RankCaller | AgentCaller) -> bool:
        """Whether this is the admitted stream of its rank or host, and no newer one has replaced it."""
        if isinstance(caller, AgentCaller):
            return self.agents.get(caller.host.index) is caller
        return self._ranks.get(caller.hello.rank) is caller

    def _dispatch(self, now_ns: int, caller: RankCaller | AgentCaller, message: Any) -> None:
        job = self.job
        if job is None or not self._is_newest(caller):
            return
        if isinstance(caller, AgentCaller) and job.book.all[caller.host.index].lost:  # it has woken from a freeze
            del self.agents[caller.host.index]
            self._send(AgentWelcome(caller.host.index, True, job.term), [caller])
        elif isinstance(caller, AgentCaller):
            self._do(
                dispatch.on_agent_message(
                    job, caller.host.index, message, now_ns, foreign=self._is_foreign(caller.host)
                )
            )
        else:
            rank, incarnation = caller.hello.rank, caller.hello.incarnation
            foreign = self._is_foreign(job.book.all.get(job.ranks[rank].host))
            self._do(dispatch.on_rank_message(job, rank, incarnation, message, now_ns, foreign=foreign))

    def _is_foreign(self, host: Host | None) -> bool:
        """Whether that is another host, whose monotonic clock is not comparable with this one."""
        return host is not None and host.coordinator not in ("", self.address)

    # ---- leadership ---------------------------------------------------------------------------------

    def _notice_freeze(self, now_ns: int) -> None:
        """Resign if this process has not run for so long that the agents may have elected another leader.

        Queued heartbeats would otherwise look like a quorum, and the hosts whose heartbeats are read last like lost.
        """
        job = self.job
        paused_ns = now_ns - self._ran_ns if self._ran_ns else 0
        self._ran_ns = now_ns
        if job is None:
            return
        is_lone = len(job.book.all) == len(self.agents) == 1  # Its heartbeats are too rare for a lease.
        if not is_lone and paused_ns <= SILENT_NS - BEAT_NS + ping_timeout_ns(job.book.lease_ns):
            return
        if job.quorum.newest and len(job.book.live()) > 1:
            self._resign({"event": "coordinator_resigned", "reason": f"it did not run for {paused_ns / 1e9:.1f} s"})
        else:  # no other coordinator can be elected
            for index in job.book.live():
                job.book.beat(now_ns, index)

    def _break_tie(self, now_ns: int) -> None:
        """As the leader, claim the casting vote, act on the verdict, or give the vote up."""
        job = self.job
        if job is None:
            return
        claim = ties.needed_claim(job, now_ns)
        if claim is None:
            self._do(ties.release_if_needless(job, now_ns))
        elif self._claimant.verdict(claim) is Verdict.GRANTED:
            self._do(ties.on_granted(job, claim))
        elif self._claimant.verdict(claim) is Verdict.REFUSED:
            self._resign({"event": "coordinator_resigned", "reason": "the other half of the job has won the tie"})
        else:
            job.quorum.has_claimed = True
            self._out += self._claimant.request(now_ns, claim)

    def _elect(self, now_ns: int) -> None:
        """Advance the election, and take over if enough agents have called and promised."""
        while self._asking and self._asking[0].until_ns <= now_ns:
            self._end(self._asking.pop(0).stream)
        agents = [caller for caller in self._asking if isinstance(caller, AgentCaller)]
        if self.job is not None or not agents:
            return
        self._election.leader = self.address
        match self._election.next(agents, self._claimant):
            case Elected(term, cluster, claim):
                self._take_over(now_ns, term, cluster, claim)
            case Ask(term, indices):
                for index in indices:
                    agents[index].asked = term
                self._send(Promise(term), [agents[index] for index in indices])
            case Try(hosts, claim):
                if claim is not None:
                    self._out += self._claimant.request(now_ns, claim)
                for host in hosts:
                    if host.index not in self._probed:
                        self._probed[host.index] = inf
                        self._out.append(Probe(host.index, host.liveness_port))

    def _take_over(self, now_ns: int, term: Term, cluster: ClusterState, claim: Claim | None) -> None:
        self.job = Job.from_cluster(self._world_size, cluster, now_ns, term=term, **self._options)
        callers, self._asking = self._asking, []
        agents = [caller for caller in callers if isinstance(caller, AgentCaller)]
        agents.sort(key=lambda caller: caller.host.index)
        missed_ns = max(caller.missed_ns for caller in agents)
        for known in self.job.book.all.values():
            known.missed_ns = missed_ns
        event = {"event": "coordinator_took_over", "generation": cluster.generation, "term": term.number}
        self._out.append(Record({**event, "hosts": [caller.host.index for caller in agents]}))
        self.job.quorum.has_claimed = bool(cluster.tie_epoch)  # a claim may have been overtaken by a majority
        if claim is not None:
            self._do(ties.on_granted(self.job, claim))
        for caller in agents:
            self._admit(now_ns, caller)
        for host in sorted(self._election.dead):
            if self.job is not None:
                self._do(host_events.on_probe(self.job, now_ns, host, refused=True))
        self._election = Election()
        for rank in callers:
            if isinstance(rank, RankCaller):
                self._admit(now_ns, rank)

    def _step_down(self, reason: str) -> None:
        """Give up leadership for lack of a quorum. Agents are fenced, so that their ranks do not wait for others."""
        assert self.job is not None
        self._send_to_hosts(self.agents, AgentWelcome(-1, True, self.job.term))
        self._resign({"event": "coordinator_stepped_down", "reason": reason})

    def _resign(self, event: dict[str, object]) -> None:
        self._out.append(Record(event))
        self.job, self.agents, self._ranks = None, {}, {}
        for stream in list(self._callers):
            self._end(stream)

    # ---- orders -------------------------------------------------------------------------------------

    def _stop(self, order: StopJob) -> None:
        """An expired deadline repeats its order, which reaches hosts that reconnect. It is recorded once."""
        if order.only >= 0:
            return self._send_to_hosts((order.only,), order)
        if order != self._last_stop:
            fields = {"exit_code": order.exit_code, "reason": order.reason, "interrupted": order.interrupted}
            self._out.append(Record({"event": "stop", **fields}))
        self._last_stop = order
        self._send_to_hosts(self.agents.keys() - {order.but}, order)

    def _do(self, actions: Iterable[Action]) -> None:
        for action in actions:
            match action:
                case Fence() | Form() | Addresses() | RetentionDecision() | PlannedEnd():
                    there = [rank for rank in action.ranks if rank in self._ranks]
                    self._out.append(Send(action, tuple(self._ranks[rank].stream for rank in there), tuple(there)))
                case StopJob():
                    self._stop(action)
                case Announce() | JobDone():
                    self._send_to_hosts(self.agents, action)
                case Adopt(host) | Retire(host) | KillRank(host) | CheckDevice(host):
                    self._send_to_hosts((host,), action)
                case AgentWelcome(host):
                    assert self.job is not None
                    self._send_to_hosts((host,), replace(action, term=self.job.term))
                case Publish():
                    # No election is possible before the first generation, so updates are batched with a heartbeat.
                    self._unsent = action
                    if action.cluster.members:
                        self._inform()
                case Record(event):
                    trainer = self.job.membership.trainer if self.job is not None else 1
                    self._out.append(Record({"trainer": trainer, **event}) if trainer > 1 else action)
                case Probe():
                    self._out.append(action)
                case StepDown(reason):
                    return self._step_down(reason)

    def _inform(self) -> None:
        """Send the pending cluster state to the agents that lack it."""
        update, self._unsent = self._unsent, None
        if update is not None:
            self._publish(update, [caller for caller in self.agents.values() if caller.knows is not update.cluster])

    def _publish(self, update: Publish, agents: list[AgentCaller]) -> None:
        """Send a cluster state. An agent that has an earlier one from this stream gets only the changes."""
        groups: dict[int, list[AgentCaller]] = {}
        for caller in agents:
            groups.setdefault(caller.knows.number if caller.knows is not None else -1, []).append(caller)
        for callers in groups.values():
            known = callers[0].knows
            self._send(update.cluster if known is None else ClusterChange.of(known, update.cluster), callers)
            for caller in callers:
                caller.knows = update.cluster
        if replace(update.topology, number=self._topology.number) != self._topology:
            self._topology = update.topology
        late = [
            caller for caller in agents if caller.placed is not self._topology and caller.host.index in update.hosts
        ]
        self._send(self._topology, late)
        for caller in late:
            caller.placed = self._topology

    def _send_to_hosts(self, hosts: Iterable[int], order: AgentOrder) -> None:
        """Send an order to those agents of `hosts` that are connected."""
        self._send(order, [self.agents[host] for host in hosts if host in self.agents])

    def _send(self, order: RankOrder | AgentOrder, callers: Collection[Caller]) -> None:
        if callers:
            self._out.append(Send(order, tuple(caller.stream for caller in callers)))

    def _end(self, stream: Any, refusal: str = "") -> None:
        self._callers.pop(stream, None)
        self._out.append(End(stream, refusal))


def _outage_ns(job: Job, now_ns: int) -> int:
    """How long the current outage has lasted, or 0. Agents pass it on, in case this leader does not see its end."""
    starts = [host.missed_ns or host.heard_ns for host in job.book.live().values() if not host.answers]
    return now_ns - min([job.recoveries.began_ns or now_ns, *starts])
