"""What a coordinator does with its streams: whom it hears, when it is in charge, who is told what. Pure.

    standby ── enough agents say hello, and promise ──▶ in charge ── no quorum any more, or a later promise ──▶ standby
       └─ not within ELECT_NS: their streams end, they ask another host's coordinator

Every host has a coordinator; the first host's leads from the start, the others stand by. Agents that lose the leader
ask the next host in the order of the cluster state, so that they meet. Whoever is told that state by enough members of
the last generation, who promise to follow nobody from before, goes on from there. Invariants:

* who is not in charge says nothing that might be taken for a leader's word, no beat either;
* what is said before somebody is in charge here is heard afterwards, in its order;
* orders go to the newest stream of a rank or a host.

Not here: decisions (quorum.py, job.py); gRPC, sockets and timers (server.py).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any, Final

from holdfast.proto.messages import (
    Address,
    Addresses,
    Adopt,
    AgentFailed,
    AgentWelcome,
    Announce,
    Beat,
    Committed,
    Fence,
    Fingerprint,
    Form,
    Goodbye,
    Hello,
    Holds,
    InjectOrder,
    JobDone,
    Join,
    Keep,
    Learnt,
    Leaving,
    Pace,
    Promise,
    Promised,
    RankExited,
    RankMessage,
    RankOrder,
    RankStarted,
    Ready,
    Restored,
    Retire,
    Retired,
    StopJob,
    Suspect,
    Term,
    WhereAre,
)

from ..messages import BEAT_NS, FIRST, AgentHello, AgentMessage, AgentOrder, ClusterChange, ClusterState, Host, Topology
from .actions import Action, Probe, Record, StepDown, Tell, WelcomeAgent
from .hosts import PROBE_NS
from .job import Job
from .quorum import Ask, Elected, Election, Try

ELECT_NS: Final = 3_000_000_000
"""How long whoever calls waits for somebody to be in charge here."""
INFORM_NS: Final = 4_000_000
"""For each host, between two cluster states before the first generation: hundreds that were told with every beat
would leave no time to hear those that still come."""


@dataclass(frozen=True, slots=True)
class Send:
    """An order for whoever opened these streams."""

    order: RankOrder | AgentOrder
    streams: tuple[Any, ...]
    ranks: tuple[int, ...] = ()
    """Theirs, if they are ranks'."""


@dataclass(frozen=True, slots=True)
class End:
    """That stream is over. `refusal`: why its caller must not come again."""

    stream: Any
    refusal: str = ""


Output = Send | End | Probe | Record


@dataclass(slots=True, eq=False)
class Caller:
    """Whoever opened a stream, which is whatever the carrier knows it by."""

    stream: Any
    until_ns: int  # it waits for somebody to be in charge
    backlog: list[Any] = field(default_factory=list, kw_only=True)  # what it said meanwhile


@dataclass(slots=True, eq=False)
class RankCaller(Caller):
    """A rank."""

    hello: Hello


@dataclass(slots=True, eq=False)
class AgentCaller(Caller):
    """An agent: see quorum.Asking."""

    told: Host
    ranks: tuple[RankStarted, ...] = ()
    cluster: ClusterState = field(default_factory=ClusterState)
    promised: Term = FIRST
    asked: Term = FIRST
    knows: ClusterState | None = None  # what it was told last on this stream
    placed: Topology | None = None


class CoordinatorProtocol:
    """See the module's docstring. What happens is told to the on_ methods, which return what to do. Not thread-safe."""

    def __init__(self, world_size: int, job: Job | None, options: Mapping[str, Any]) -> None:
        """`job` None: stand by. `options`: of the job that goes on from a cluster state."""
        self.address = ""
        """Where this coordinator listens."""
        self.job = job
        self.agents: dict[int, AgentCaller] = {}
        self._ranks: dict[int, RankCaller] = {}
        self._world_size = world_size
        self._options = options
        self._callers: dict[Any, RankCaller | AgentCaller] = {}
        self._asking: list[RankCaller | AgentCaller] = []  # while nobody is in charge here
        self._election = Election()
        self._probed: dict[int, float] = {}  # host -> when it may be probed again; never before it has answered
        self._beat_ns = self._inform_ns = 0
        self._topology = Topology(-1, {})
        self._untold: Tell | None = None
        self._out: list[Output] = []

    # ---- what happens -------------------------------------------------------------------------------

    def on_message(self, now_ns: int, stream: Any, message: RankMessage | AgentMessage) -> list[Output]:
        """Something was said on a stream: first a hello."""
        caller = self._callers.get(stream)
        if caller is None:
            self._meet(now_ns, stream, message)
        elif caller not in self._asking:
            self._heed(now_ns, caller, message)
        elif isinstance(message, Promised) and isinstance(caller, AgentCaller):
            caller.promised = message.term
            self._elect(now_ns)
        else:
            caller.backlog.append(message)
        return self._taken()

    def on_end(self, now_ns: int, stream: Any) -> list[Output]:
        """Its caller ended a stream, or the connection broke."""
        caller = self._callers.pop(stream, None)
        if caller in self._asking:
            self._asking.remove(caller)
        elif self.job is not None and caller is not None and self._is_newest(caller):
            if isinstance(caller, AgentCaller):
                del self.agents[caller.told.index]
                self._do(self.job.on_agent_gone(now_ns, caller.told.index))
            else:
                del self._ranks[caller.hello.rank]
                self._do(self.job.on_session_lost(caller.hello.rank, caller.hello.incarnation))
        return self._taken()

    def on_probe(self, now_ns: int, host: int, *, refused: bool) -> list[Output]:
        """A host's liveness port was tried; only a refusal says something."""
        self._probed[host] = now_ns + PROBE_NS  # each answer would ask all the others again
        if self.job is not None:
            self._do(self.job.on_probe(now_ns, host, refused=refused))
        elif refused:
            self._election.dead.add(host)
            self._elect(now_ns)
        return self._taken()

    def on_inject(self, rank: int, kind: str, fault: str) -> list[Output]:
        """Pass a fault order on to the agent of the rank's host; nothing if there is none."""
        record = self.job.ranks.get(rank) if self.job is not None else None
        caller = self.agents.get(record.host) if record is not None else None
        if caller is None:
            return []
        ordered: dict[str, object] = {"event": "fault_ordered", "rank": rank, "kind": kind, "id": fault}
        return [Record(ordered), Send(InjectOrder(rank, kind), (caller.stream,))]

    def on_drain(self, now_ns: int, target: str, *, undo: bool) -> tuple[list[Output], str, str]:
        """Have a rank or a host leave, or come back. What to do; why it cannot be, or ""; what happens, in words."""
        if self.job is None:
            return [], "this coordinator is not in charge", ""
        actions, refused, told = self.job.on_drain(now_ns, target, undo=undo)
        self._do(actions)
        return self._taken(), refused, told

    def on_tick(self, now_ns: int) -> list[Output]:
        """Time passed; see next_tick_ns."""
        for caller in [caller for caller in self._asking if caller.until_ns <= now_ns]:
            self._asking.remove(caller)
            self._end(caller.stream)
        self._probed = {host: again_ns for host, again_ns in self._probed.items() if again_ns > now_ns}
        self._elect(now_ns)
        if self._beat_ns <= now_ns:
            self._beat_ns = now_ns + BEAT_NS
            if self._inform_ns <= now_ns:
                self._inform_ns = now_ns + len(self.agents) * INFORM_NS
                self._inform()
            if self.job is not None:
                self._tell(self.agents, Beat(self.job.is_alone(now_ns), self.job.managed, self.job.membership.together))
        if self.job is not None:
            self._do(self.job.on_tick(now_ns))
        return self._taken()

    def next_tick_ns(self) -> float:
        """When on_tick wants to be called."""
        if self.job is not None:
            return min(self._beat_ns, self.job.next_tick_ns() or inf)
        return min([*self._probed.values(), *(caller.until_ns for caller in self._asking)], default=inf)

    def _taken(self) -> list[Output]:
        out, self._out = self._out, []
        return out

    # ---- who calls ----------------------------------------------------------------------------------

    def _meet(self, now_ns: int, stream: Any, hello: RankMessage | AgentMessage) -> None:
        caller: RankCaller | AgentCaller
        if isinstance(hello, AgentHello):
            told = replace(hello.host)  # the job writes into it
            caller = AgentCaller(stream, now_ns + ELECT_NS, told, hello.ranks, hello.cluster, hello.promised)
            if self.job is not None and hello.promised > self.job.term:
                # Others may be led by somebody else already: whoever has a quorum now is to find out what stands.
                reason = f"host {told.name} promised to follow {hello.promised.leader}"
                self._leave_charge({"event": "coordinator_resigned", "reason": reason})
        elif not isinstance(hello, Hello):
            return self._end(stream, "the first message of a stream is a hello")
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
        """Whether it can be a rank of this job. Those of a script may have been started as fewer or more."""
        most: int = max(self._world_size, self._options.get("max_ranks", 0))
        if hello.together:
            return 0 <= hello.rank < hello.world_size <= most
        return 0 <= hello.rank < most and hello.world_size == self._world_size

    def _admit(self, now_ns: int, caller: RankCaller | AgentCaller) -> None:
        """Hear whoever calls, and what it has said until now."""
        job = self.job
        if job is None:
            return  # we were in charge for a moment only
        if isinstance(caller, AgentCaller):
            ranks = [(started.rank, started.incarnation, started.pid) for started in caller.ranks]
            job.recall(now_ns, caller.cluster)
            actions = job.on_agent_hello(now_ns, caller.told, ranks)
            index = caller.told.index
            if WelcomeAgent(index, fenced=True) in actions:  # under a number that may be another's
                return self._send(AgentWelcome(index, True, job.term), [caller])
            self.agents[index] = caller
            newest = {one.store for one in caller.ranks if one.incarnation == job.ranks[one.rank].incarnation} - {""}
            actions += [action for store in newest for action in job.on_store(store)]
        else:
            hello = caller.hello
            if hello.incarnation < job.ranks[hello.rank].incarnation:
                return self._end(caller.stream)  # it was replaced
            self._ranks[hello.rank] = caller
            actions = job.on_rank_hello(now_ns, hello)
        self._do(actions)
        for message in caller.backlog:
            self._heed(now_ns, caller, message)

    def _is_newest(self, caller: RankCaller | AgentCaller) -> bool:
        """Whether that rank or host has opened no other stream since, and is no stranger."""
        if isinstance(caller, AgentCaller):
            return self.agents.get(caller.told.index) is caller
        return self._ranks.get(caller.hello.rank) is caller

    def _heed(self, now_ns: int, caller: RankCaller | AgentCaller, message: Any) -> None:
        job = self.job
        if job is None or not self._is_newest(caller):
            return
        if isinstance(caller, AgentCaller):
            self._do(heed_agent(job, caller.told.index, message, now_ns, foreign=self._is_foreign(caller)))
        else:
            rank, incarnation = caller.hello.rank, caller.hello.incarnation
            foreign = self._is_foreign(self.agents.get(job.ranks[rank].host))
            self._do(heed_rank(job, rank, incarnation, message, now_ns, foreign=foreign))

    def _is_foreign(self, host: AgentCaller | None) -> bool:
        """Whether that host's clock is another than ours."""
        return host is not None and host.told.coordinator not in ("", self.address)

    # ---- who is in charge ---------------------------------------------------------------------------

    def _elect(self, now_ns: int) -> None:
        """Go on where the last coordinator stopped, if enough agents ask for it and promise to follow."""
        agents = [caller for caller in self._asking if isinstance(caller, AgentCaller)]
        if self.job is not None or not agents:
            return
        self._election.leader = self.address
        match self._election.next(agents):
            case Elected(term, cluster):
                self._take_over(now_ns, term, cluster)
            case Ask(term, indices):
                for index in indices:
                    agents[index].asked = term
                self._send(Promise(term), [agents[index] for index in indices])
            case Try(hosts):
                for host in hosts:
                    if host.index not in self._probed:
                        self._probed[host.index] = inf
                        self._out.append(Probe(host.index, host.liveness_port))

    def _take_over(self, now_ns: int, term: Term, cluster: ClusterState) -> None:
        self.job = Job.from_cluster(self._world_size, cluster, now_ns, term=term, **self._options)
        callers, self._asking = self._asking, []
        agents = [caller for caller in callers if isinstance(caller, AgentCaller)]
        agents.sort(key=lambda caller: caller.told.index)
        event = {"event": "coordinator_took_over", "generation": cluster.generation, "term": term.number}
        self._out.append(Record({**event, "hosts": [caller.told.index for caller in agents]}))
        for caller in agents:
            self._admit(now_ns, caller)
        for host in sorted(self._election.dead):
            if self.job is not None:
                self._do(self.job.on_probe(now_ns, host, refused=True))
        self._election = Election()
        for rank in callers:
            if isinstance(rank, RankCaller):
                self._admit(now_ns, rank)

    def _step_down(self, reason: str) -> None:
        """Without a quorum nothing may be decided here, and the ranks of these hosts must not wait for the others."""
        assert self.job is not None
        self._tell(self.agents, AgentWelcome(-1, True, self.job.term))
        self._leave_charge({"event": "coordinator_stepped_down", "reason": reason})

    def _leave_charge(self, event: dict[str, object]) -> None:
        self._out.append(Record(event))
        self.job, self.agents, self._ranks = None, {}, {}
        for stream in list(self._callers):
            self._end(stream)

    # ---- orders -------------------------------------------------------------------------------------

    def _do(self, actions: Iterable[Action]) -> None:
        for action in actions:
            match action:
                case Fence() | Form() | Addresses() | Keep():
                    there = [rank for rank in action.ranks if rank in self._ranks]
                    self._out.append(Send(action, tuple(self._ranks[rank].stream for rank in there), tuple(there)))
                case StopJob(exit_code, reason, but):
                    self._out.append(Record({"event": "stop", "exit_code": exit_code, "reason": reason}))
                    self._tell(self.agents.keys() - {but}, action)
                case Announce() | JobDone():
                    self._tell(self.agents, action)
                case Adopt(host) | Retire(host):
                    self._tell((host,), action)
                case WelcomeAgent(host, fenced):
                    assert self.job is not None
                    self._tell((host,), AgentWelcome(host, fenced, self.job.term))
                case Tell():
                    # Before a generation was formed nobody can be elected by it: with a later beat, for all that come.
                    self._untold = action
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
        """Each agent hears what is new to it: whoever has been told the last state, what has changed since."""
        tell, self._untold = self._untold, None
        if tell is None:
            return
        groups: dict[int, list[AgentCaller]] = {}
        for caller in self.agents.values():
            groups.setdefault(caller.knows.number if caller.knows is not None else -1, []).append(caller)
        for callers in groups.values():
            known = callers[0].knows
            self._send(tell.cluster if known is None else ClusterChange.of(known, tell.cluster), callers)
            for caller in callers:
                caller.knows = tell.cluster
        if replace(tell.topology, number=self._topology.number) != self._topology:
            self._topology = tell.topology
        late = [self.agents[host] for host in tell.hosts if host in self.agents]
        late = [caller for caller in late if caller.placed is not self._topology]
        self._send(self._topology, late)
        for caller in late:
            caller.placed = self._topology

    def _tell(self, hosts: Iterable[int], order: AgentOrder) -> None:
        """The agents of these hosts, as far as they are connected."""
        self._send(order, [self.agents[host] for host in hosts if host in self.agents])

    def _send(self, order: RankOrder | AgentOrder, callers: Collection[Caller]) -> None:
        if callers:
            self._out.append(Send(order, tuple(caller.stream for caller in callers)))

    def _end(self, stream: Any, refusal: str = "") -> None:
        self._callers.pop(stream, None)
        self._out.append(End(stream, refusal))


def heed_rank(
    job: Job, rank: int, incarnation: int, message: RankMessage, now_ns: int, *, foreign: bool
) -> list[Action]:
    """What a rank said, to the job. `foreign`: the clock of its host is another than ours."""
    match message:
        case Join():
            return job.on_join(now_ns, rank, message.generation, message)
        case Address() | WhereAre():
            return job.on_address(rank, message)
        case Restored():
            return job.on_restored(rank, replace(message, restored_ns=now_ns) if foreign else message)
        case Committed(generation, step, loss, first):
            committed_ns = now_ns if foreign else message.committed_ns
            actions = job.on_committed(rank, generation, step, committed_ns, loss, first)
            actions += job.on_protected(message.protected_placement, message.protected_step)
            if rank == 0:
                actions += job.on_progress(now_ns, message)
            if message.replica_mismatch:
                actions += job.on_mismatch(rank, step, message.replica_mismatch)
            return actions
        case Suspect(generation, what):
            return job.on_suspect(now_ns, rank, generation, what)
        case Pace():
            return job.on_pace(now_ns, rank, message)
        case Ready():
            return job.on_ready(now_ns, rank)
        case Goodbye(_, step, ledger):
            return job.on_goodbye(now_ns, rank, incarnation, step, ledger)
        case Holds():
            actions = job.on_fingerprint(now_ns, rank, message.fingerprint) if message.fingerprint else []
            return [*actions, *job.on_holds(rank, message)]
        case Fingerprint():
            return job.on_fingerprint(now_ns, rank, message)
    return []


def heed_agent(job: Job, host: int, message: AgentMessage, now_ns: int, *, foreign: bool) -> list[Action]:
    """What an agent said, to the job."""
    job.book.beat(now_ns, host)
    match message:
        case RankStarted(rank, incarnation, pid, source, store):
            actions = job.on_rank_started(now_ns, rank, incarnation, pid, host, source)
            # Of an order that has been overtaken by the next one its store says nothing.
            return [*actions, *job.on_store(store)] if store and incarnation == job.ranks[rank].incarnation else actions
        case RankExited(detected_ns=detected_ns, last_progress_ns=progress_ns):
            if foreign:
                progress_ns = now_ns - (detected_ns - progress_ns) if progress_ns else 0
                message = replace(message, detected_ns=now_ns, last_progress_ns=progress_ns)
            return job.on_rank_exited(now_ns, message)
        case AgentFailed(reason, _, rank, held) if rank >= 0:
            return job.on_rank_failed(now_ns, host, rank, reason, held)
        case AgentFailed(reason, waits):
            return job.on_agent_failed(host, reason, waits=waits)
        case Retired(held):
            job.book.all[host].held = held
        case Leaving():
            return job.on_leaving(now_ns, host)
        case Learnt(term, number):
            return job.on_agent_learnt(host, term, number)
    return []
