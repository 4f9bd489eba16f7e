"""Decides which coordinator an agent follows and what it sends there. No I/O: client.py has the threads and stream.

    walk():  Knock at a coordinator ─▶ Dial it ─▶ opened(), on_order(), ... ─▶ stream ends ─▶ retry, or try the next

A coordinator that was restarted or has taken over from a lost one has no record of this host. So a new stream starts
with a hello that lists every rank that is not lost and carries the newest cluster state, followed by the messages that
could not be sent and by the finished ranks. If the leader is silent, the agent tries the hosts in the order of the
cluster state. That order is the same for all agents, so they reach the same coordinator. Invariants:

* A rank's exit is always reported: the rank is missing from the hello, or its exit is among the messages after it.
* A host's lease counts from the last heartbeat of a coordinator that had just heard a quorum. Any other coordinator
  that declares this host lost started counting later.
* An agent that has promised a term accepts nothing from a coordinator of an older term.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from dataclasses import dataclass, replace
from typing import Final

from holdfast.proto.messages import (
    AgentWelcome,
    Beat,
    HeldBefore,
    Learnt,
    Leaving,
    Promise,
    Promised,
    RankExited,
    RankStarted,
    Retire,
)

from ...messages import (
    FIRST,
    SILENT_NS,
    AgentHello,
    AgentMessage,
    AgentOrder,
    ClusterChange,
    ClusterState,
    Host,
    Notice,
    Topology,
    WarmRanks,
)
from .startup_deadlines import StartupDeadlines

RETRY_NS: Final = 250_000_000
LEADER_RETRY_NS: Final = 2_000_000_000
"""A live agent restarts its coordinator in less time. After this, the other coordinators are tried."""
STANDBY_NS: Final = 4_000_000_000
"""A follower accepts or rejects an agent in less time."""
RESTART_WALK_PROBABILITY: Final = 0.75
"""The probability of asking the first reachable coordinator again instead of the next, so that all agents gather there.
"""


@dataclass(frozen=True, slots=True)
class Pause:
    """Wait for RETRY_NS, or until the leader's address is no longer `address`."""

    address: str


@dataclass(frozen=True, slots=True)
class Knock:
    """Check whether something accepts connections at `address`."""

    address: str


@dataclass(frozen=True, slots=True)
class Dial:
    """Open a stream to the coordinator at `address`, and return when it has ended."""

    address: str


@dataclass(frozen=True, slots=True)
class Led:
    """There is a new leader at `address`."""

    address: str


@dataclass(frozen=True, slots=True)
class HangUp:
    """Close the stream, because that coordinator must not be followed."""


Deed = Promised | Learnt | Leaving | AgentOrder | Led | HangUp | Knock
"""A message to send or an action to take on this host. Most are the coordinator's orders."""

Walk = Generator[Pause | Knock | Dial, tuple[int, bool], None]
"""Each step is answered with the current time and, for a Knock, whether the connection was accepted."""


def candidates(leader: str, cluster: ClusterState) -> list[str]:
    """The addresses to try: the last leader, then the coordinator of every host in the order of the host numbers."""
    others = [host.coordinator for host in sorted(cluster.hosts, key=lambda host: host.index) if not host.lost]
    return list(dict.fromkeys([leader, *(address for address in others if address)]))


class AgentProtocol:
    """The agent's side of the control protocol. Not thread-safe."""

    def __init__(self, me: Host, world_size: int, chance: Callable[[], float]) -> None:
        """`chance` returns random numbers between 0 and 1."""
        self.me = me
        self.address = ""
        """The address at which the leader was last heard."""
        self.cluster = ClusterState()
        self.promised = FIRST
        self.leaving = False
        """This host has received a stop notice."""
        self.last_beat = Beat()
        """The newest heartbeat from a leader."""
        self.own_beat = Beat()
        """The heartbeat that this agent sends."""
        self._world_size = world_size
        self._chance = chance
        self._warm = WarmRanks()
        self._live: dict[int, RankStarted] = {}
        self._finished: dict[int, RankExited] = {}
        self._asked = ""
        self._welcomed = False
        self._missed = self._back = False  # the leader refused a connection; it accepts them again
        self._probed_by = ""  # a leader that is looking for this host while the agent waits at a follower
        self._heard_ns = self._called_ns = self._leased_ns = 0

    def silence_ns(self, now_ns: int) -> int:
        """Time since a leader with a quorum was last heard. Always 0 in a single-host job."""
        return now_ns - self._leased_ns if self._several() else 0

    def overdue(self, now_ns: int, deadlines: StartupDeadlines) -> str:
        """Why the job can no longer start, or an empty string while it can."""
        return deadlines.overdue(now_ns, self.cluster, heard_ns=self._heard_ns, managed=self.last_beat.managed)

    def lost_host(self, now_ns: int, deadlines: StartupDeadlines) -> str:
        """Describe a host of the rendezvous that is known to be gone, or return an empty string."""
        return deadlines.lost_host(now_ns, self.cluster, heard_ns=self._heard_ns)

    def notice(self) -> Notice:
        """The answer to this host's stop notice. A refusal for another host counts too: the leader may have stopped."""
        answers = {host.index: host.notice for host in self.cluster.hosts if not host.lost}
        own = answers.get(self.me.index, "refused")
        return "refused" if own != "released" and "refused" in answers.values() else own

    def _several(self) -> bool:
        return len(self.cluster.hosts) > 1

    # ---- finding the leader-------------------------------------------------------------------------

    def walk(self, now_ns: int) -> Walk:
        """Yield the steps that find and follow the leader, forever."""
        self._heard_ns = self._leased_ns = failing_ns = now_ns
        asked, turn = "", 0
        while True:
            choices = candidates(self.address, self.cluster)
            if asked == choices[turn % len(choices)]:
                yield Pause(self.address)
                choices = candidates(self.address, self.cluster)
            self._asked = asked = choices[turn % len(choices)]
            reached = len(choices) == 1
            if not reached:
                now_ns, reached = yield Knock(asked)
            self._missed = not reached if asked == self.address else self._missed
            self._welcomed, self._back, self._probed_by = False, False, ""
            if reached:
                now_ns, _ = yield Dial(asked)
            if self._welcomed or self._back:
                asked, turn, failing_ns = "", 0, now_ns
                continue
            if self._probed_by in (choices := candidates(self.address, self.cluster)):
                asked, turn = "", choices.index(self._probed_by)
                continue
            if asked == self.address and now_ns - failing_ns <= LEADER_RETRY_NS:
                ports = [host.liveness_port for host in self.cluster.hosts if host.coordinator == asked]
                if not ports or (yield Knock(ports[0]))[1]:
                    continue  # its agent is alive and will restart it
            turn = 0 if reached and self._chance() < RESTART_WALK_PROBABILITY else turn + 1
            asked = "" if turn % len(choices) else choices[0]  # pause before each pass over the list

    def moved(self, address: str) -> None:
        """Record the new address of this host's own coordinator, which is the leader in a single-host job."""
        self.me = replace(self.me, coordinator=address)
        if not self._several():
            self.address = address

    # ---- outgoing messages--------------------------------------------------------------------------

    def say(self, message: AgentMessage) -> None:
        """Record from an outgoing message what the next coordinator will need to be sent."""
        match message:
            case RankStarted(rank):
                self._live[rank] = message
                self._finished.pop(rank, None)
            case RankExited(rank, finished=True):
                self._finished[rank] = message  # it stays in the hello, because a missing rank would be reassigned
            case RankExited(rank):
                self._live.pop(rank, None)
            case WarmRanks():
                self._warm = message

    def fenced(self, held: tuple[HeldBefore, ...] = ()) -> None:
        """Become a host without ranks, after the local ranks were killed because no leader was heard.

        `held` lists the host's snapshots. The hello reports them, because the host may not be given a rank that would.
        """
        self._live.clear()
        self._finished.clear()
        self.me = replace(self.me, index=-1, held=held)

    def opened(self, now_ns: int, unsent: Iterable[AgentMessage]) -> list[AgentMessage]:
        """The first messages of a new stream. `unsent` holds those that the previous stream did not take."""
        self._called_ns = now_ns
        late = [one for one in unsent if not isinstance(one, (AgentHello, Beat, Promised, Learnt))]  # per stream
        # A rank with an unsent start is reported in order (its death, then its replacement). The others are listed.
        news = {one.rank for one in late if isinstance(one, RankStarted)}
        ranks = tuple(started for rank, started in sorted(self._live.items()) if rank not in news)
        finished = [exited for exited in self._finished.values() if exited not in late]
        warm = [self._warm] if self._warm.ranks else []
        return [AgentHello(self.me, ranks, self._world_size, self.cluster, self.promised), *late, *finished, *warm]

    # ---- incoming orders----------------------------------------------------------------------------

    def on_order(self, now_ns: int, order: AgentOrder) -> list[Deed]:
        """Handle an order of the coordinator."""
        match order:
            case Promise(term):  # not from a leader, so it does not count as hearing one
                self.promised = max(self.promised, term)
                return [Promised(self.promised)]
            case AgentWelcome(term=term) if term < self.promised:
                self._welcomed = False
                return [HangUp()]
        self._heard_ns = now_ns
        match order:
            case AgentWelcome(index, fenced, term):  # sent once, and again if the sender steps down
                moved, self.address = self._asked != self.address, self._asked
                self._welcomed, self.promised = True, term
                if fenced:
                    return [order]
                if index != self.me.index:  # a new host, without ranks
                    self.me, self._leased_ns = replace(self.me, index=index), now_ns
                return [Led(self.address)] if moved else []
            case ClusterState():
                if order.term < self.cluster.term:
                    return []
                self._learn(order)  # one coordinator's messages arrive in order
                return [Learnt(order.term, order.number)]
            case ClusterChange(since, news):
                if news.term < self.cluster.term:
                    return []
                assert (news.term, since) == (self.cluster.term, self.cluster.number), (
                    "each stream begins with a complete cluster state"
                )
                self._learn(order.after(self.cluster))
                return [Learnt(news.term, news.number)]
            case Retire(_, rank, incarnation) if rank in self._live and self._live[rank].incarnation <= incarnation:
                del self._live[rank]  # the next coordinator must not count on this rank
            case Topology():
                return [replace(order, me=self.me.index)]
            case Beat(alone):
                self.last_beat = order
                if not alone:
                    self._leased_ns = now_ns
                return []
        return [order]

    def _learn(self, cluster: ClusterState) -> None:
        """Store a cluster state. The host's bad devices go into its next hello, in case it gets a new number."""
        self.cluster = cluster
        for host in cluster.hosts:
            if host.index == self.me.index and host.bad_devices != self.me.bad_devices:
                self.me = replace(self.me, bad_devices=host.bad_devices)

    def on_beat(self, now_ns: int) -> list[Deed]:
        """Called every BEAT_NS. Send a heartbeat, and leave a coordinator that has become silent."""
        messages: list[Deed] = [self.own_beat, Leaving()] if self.leaving else [self.own_beat]
        if self._several() and self._is_silent(now_ns):
            return [*messages, HangUp()]
        return [*messages, Knock(self.address)] if self._misses_leader() else messages

    def on_answered(self) -> list[Deed]:
        """The leader accepted a Knock from `on_beat`: leave the follower and return to the leader.

        After a network partition of a second or two, the follower would otherwise keep this agent waiting for an
        election for longer than its lease.
        """
        self._back = self._misses_leader()
        return [HangUp()] if self._back else []

    def on_probed(self, now_ns: int, leader: str) -> list[Deed]:
        """The leader at `leader` is looking for this host: stop waiting at a follower.

        An agent that missed an election would otherwise try the followers in turn for longer than its lease. Only a
        coordinator in the cluster state is ever contacted.
        """
        waits = not self._welcomed and now_ns - self._called_ns > SILENT_NS
        if not waits or leader == self._asked or leader not in candidates(self.address, self.cluster):
            return []
        self._probed_by = leader
        return [HangUp()]

    def _misses_leader(self) -> bool:
        return self._missed and not self._welcomed and self._asked != self.address

    def _is_silent(self, now_ns: int) -> bool:
        """Whether the connected coordinator is unreachable. A follower gets more time, since it may be taking over."""
        if self._welcomed:
            return now_ns - self._heard_ns > SILENT_NS
        return now_ns - max(self._heard_ns, self._called_ns) > STANDBY_NS
