"""Decides which coordinator an agent follows and what it sends there. No I/O: client.py has the threads and stream.

    walk():  PingAll ─▶ Dial the best that answers ─▶ opened(), on_order(), ... ─▶ stream ends ─▶ again

A coordinator that was restarted or has taken over from a lost one has no record of this host. So a new stream starts
with a hello that lists every rank that is not lost and carries the newest cluster state, followed by the messages that
could not be sent and by the finished ranks.

An agent without a leader pings several coordinators at once. An accepted connection proves nothing, because the kernel
of a frozen host accepts them too. The agent calls the newest leader that answers, or else the first follower in an
order that all agents share, and leaves that follower only for a better one. So all agents gather at one. Invariants:

* A rank's exit is always reported: the rank is missing from the hello, or its exit is among the messages after it.
* A host's lease counts from the last heartbeat of a coordinator that had just heard a quorum. Any other coordinator
  that declares this host lost started counting later.
* An agent that has promised a term accepts nothing from a coordinator of an older term.
"""

from collections.abc import Callable, Generator, Iterable
from dataclasses import dataclass, replace
from enum import Enum, auto
from itertools import accumulate, takewhile
from typing import Final

from holdfast.proto.messages.agent import (
    Acknowledged,
    AgentFailed,
    AgentWelcome,
    Beat,
    Leaving,
    Promise,
    Promised,
    RankExited,
    RankStarted,
    Retire,
)
from holdfast.proto.messages.rank import HeldBefore
from holdfast.proto.recovery.save_duty import SaveDuty

from ...messages import (
    BEAT_NS,
    FIRST,
    FOLLOWER,
    LEASE_NS,
    LONE_BEAT_NS,
    NOTABLE_NS,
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
    ping_timeout_ns,
)
from .startup_deadlines import StartupDeadlines

RETRY_NS: Final = 250_000_000
LEADER_RETRY_NS: Final = 2_000_000_000
"""A live agent restarts its coordinator in less time. After this, the other coordinators are tried."""
STANDBY_NS: Final = 4_000_000_000
"""A follower accepts or rejects an agent in less time."""
CUT_OFF_LEASES: Final = 2
"""After this long, another side with a quorum has normally elected a leader and declared this host lost."""
FIRST_PINGS: Final = 8
"""How many coordinators an agent pings at once when it has lost the leader."""
NO_LEADER_S: Final = 120.0
"""A host that has no leader for this long exits."""
MORE_PINGS: Final = 64
"""How many more it pings at once if none of those answers, or none is elected."""
PATIENT_FRACTION: Final = 0.25
"""Fraction of the grace period in which a leaving host's ranks may wait for parity before they move."""
DRAIN_FRACTION: Final = 0.5
"""Fraction of the grace period in which other hosts must take this host's ranks. Otherwise the rest is for saving."""
SERVE_FRACTION: Final = 0.9
"""Fraction of the grace period for which a host whose ranks were taken serves its snapshots and its parity."""


class Departure(Enum):
    """How a handover has ended."""

    RELEASED = auto()
    UNCOVERED = auto()  # The others train without this host, but time ran out before they had parity.
    FAILED = auto()  # This host must save its state.


@dataclass(frozen=True, slots=True)
class OwnWait:
    """What a host is waiting for and what happens next, if no leader says so."""

    waited_ns: int
    text: str


@dataclass(frozen=True, slots=True)
class Pause:
    """Wait for RETRY_NS, or until the leader's address is no longer `address`."""

    address: str


@dataclass(frozen=True, slots=True)
class Knock:
    """Check whether something accepts connections at `address`."""

    address: str


@dataclass(frozen=True, slots=True)
class Ping:
    """Ask the coordinator at `address` for its term, and call `on_answer` within `ping_timeout_ns`. Do not wait."""

    address: str


@dataclass(frozen=True, slots=True)
class PingAll:
    """Send these pings, and return once `has_surveyed` is true."""

    pings: tuple[Ping, ...]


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


Deed = Promised | Acknowledged | Leaving | AgentOrder | Led | HangUp | Ping
"""A message to send or an action to take on this host. Most are the coordinator's orders."""

Walk = Generator[Pause | Knock | PingAll | Dial, tuple[int, bool]]
"""Each step is answered with the current time and, for a Knock, whether the connection was accepted."""


def candidates(leader: str, cluster: ClusterState) -> list[str]:
    """The addresses to try: the last leader, then the coordinator of every host in the order of the host numbers."""
    others = [host.coordinator for host in sorted(cluster.hosts, key=lambda host: host.index) if not host.lost]
    return list(dict.fromkeys([leader, *(address for address in others if address)]))


def all_coordinators(cluster: ClusterState) -> list[str]:
    """An order on which agents agree even if they differ on the last leader, or on which hosts are lost."""
    hosts = sorted(cluster.hosts, key=lambda host: host.index)
    return list(dict.fromkeys(host.coordinator for host in hosts if host.coordinator))


class AgentProtocol:
    """The agent's side of the control protocol. Not thread-safe."""

    def __init__(self, me: Host, world_size: int, chance: Callable[[], float], lease_ns: int = LEASE_NS) -> None:
        """`chance` returns random numbers between 0 and 1."""
        self.me = replace(me, is_new=True) if me.index < 0 else me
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
        self.ping_timeout_ns = ping_timeout_ns(lease_ns)
        self._sent_beat = Beat()
        self._noticed_ns = 0
        self._grace_ns = 0
        self._world_size = world_size
        self._chance = chance
        self._lease_ns = lease_ns
        self._warm = WarmRanks()
        self._failures: list[AgentFailed] = []  # the one whose answer this host awaits
        self._live: dict[int, RankStarted] = {}
        self._finished: dict[int, RankExited] = {}
        self._began_ns = 0
        self._asked = ""
        self._welcomed = False
        self._order: list[str] = []  # the coordinators of the current search, with the preferred ones first
        self._answers: dict[str, int | None] = {}  # the latest of each in this search; see on_answer()
        self._outage_ns = 0  # as of the heartbeat that last renewed the lease
        self._pinged: set[str] = set()  # those whose answer is outstanding
        self._heard_ns = self._called_ns = self._leased_ns = 0

    def silence_ns(self, now_ns: int) -> int:
        """Time since a leader with a quorum was last heard. Always 0 in a single-host job."""
        return now_ns - self._leased_ns if self._several() else 0

    def wait(self, now_ns: int) -> OwnWait | None:
        """The wait for a leader, or for a host without which no rank can reach the training loop."""
        silence_ns = self.silence_ns(now_ns)
        waited_ns = silence_ns + self._outage_ns
        if silence_ns > self._lease_ns or (silence_ns > SILENT_NS and waited_ns > NOTABLE_NS):
            then = f"after {NO_LEADER_S:g} s" if self.cluster.members else "when the start-up's deadline passes"
            text = f"waiting for a coordinator that reaches a majority of the ranks; this host exits {then}"
            return OwnWait(waited_ns, text)
        waited_ns = now_ns - self._began_ns
        if self.cluster.members or not self._heard_ns or waited_ns < NOTABLE_NS:
            return None
        hosts = sorted(self.cluster.hosts, key=lambda host: host.index)
        live = {host.liveness_port for host in hosts if not host.lost}
        if sum(host.capacity for host in hosts) < self._world_size:
            return OwnWait(waited_ns, "waiting for all hosts to connect; this host exits after --host-wait")
        firsts = accumulate((host.capacity for host in hosts), initial=0)
        founders = [host for host, first in zip(hosts, firsts, strict=False) if first < self._world_size]
        if not self.last_beat.managed and (lost := [host.name for host in founders if host.liveness_port not in live]):
            text = f"waiting for ranks that may need the lost host {lost[0]}; idle ones are stopped after --host-wait"
            return OwnWait(waited_ns, text)
        return None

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

    def leave(self, now_ns: int, grace_ns: int) -> None:
        """Begin to hand over, after a stop notice."""
        self.leaving = True
        self._noticed_ns = now_ns
        self._grace_ns = grace_ns

    def departure(self, now_ns: int) -> Departure | None:
        """How the handover has ended, or None while this host should stay."""
        notice = self.notice()
        if notice == "released":
            return Departure.RELEASED
        has_ranks = self.me.index in self.cluster.holders.values()
        if notice != "refused" and not self._has_used(now_ns, DRAIN_FRACTION if has_ranks else SERVE_FRACTION):
            return None
        is_replaced = notice == "draining" and self.me.index not in self.cluster.members.values()
        return Departure.UNCOVERED if is_replaced else Departure.FAILED

    def _has_used(self, now_ns: int, fraction: float) -> bool:
        return now_ns - self._noticed_ns >= self._grace_ns * fraction

    def save_duty(self, now_ns: int) -> SaveDuty:
        """Whether this host's saver should save now. In a job that waits, that falls to the first surviving member."""
        if self.silence_ns(now_ns) > CUT_OFF_LEASES * self._lease_ns:
            return SaveDuty.CUT_OFF
        if not self.last_beat.lacks_hosts:
            is_awaited = any(host.awaits_checkpoint and not host.lost for host in self.cluster.hosts)
            is_due = is_awaited and self.me.index in self.cluster.members.values()
            return SaveDuty.HANDED_OVER if is_due else SaveDuty.NONE
        numbers = set(self.cluster.members.values())
        members = {host.liveness_port for host in self.cluster.hosts if host.index in numbers}
        survivors = [host.index for host in self.cluster.hosts if not host.lost and host.liveness_port in members]
        return SaveDuty.WAITING if self.me.index == min(survivors, default=None) else SaveDuty.NONE

    def _several(self) -> bool:
        return len(self.cluster.hosts) > 1

    # ---- finding the leader-------------------------------------------------------------------------

    def walk(self, now_ns: int) -> Walk:
        """Yield the steps that find and follow the leader, forever."""
        self._began_ns = now_ns
        self._heard_ns = now_ns
        self._leased_ns = now_ns
        while True:
            self._welcomed = False
            self._answers.clear()
            now_ns = yield from self._search(now_ns)

    def _search(self, now_ns: int) -> Generator[Pause | Knock | PingAll | Dial, tuple[int, bool], int]:
        """Call coordinators until one welcomes this agent. Returns the time at which its stream ended."""
        lost_ns = now_ns
        start = int(self._chance() * len(self.cluster.hosts))  # spreads the agents' pings over a large job
        calls = 0
        while not self._welcomed:
            began_ns = now_ns
            self._asked = ""
            self._order = candidates(self.address, self.cluster)
            if calls:
                self._order = list(dict.fromkeys([*all_coordinators(self.cluster), self.address]))
            if len(self._order) > 1:
                now_ns = yield from self._survey(start + calls * MORE_PINGS if calls else None)
            refused = self._answers.get(self.address, FOLLOWER) is None and now_ns - began_ns < self.ping_timeout_ns
            if refused and not self._leaders() and now_ns - lost_ns <= LEADER_RETRY_NS:
                ports = [host.liveness_port for host in self.cluster.hosts if host.coordinator == self.address]
                if not ports or (yield Knock(ports[0]))[1]:  # its agent is alive and will restart it
                    now_ns, _ = yield Pause(self.address)
                    self._answers.pop(self.address, None)
                    continue
            # On an overloaded host every ping may time out. A stream gets more time, so the agent calls each in turn.
            self._asked = self._best() or self._order[calls % len(self._order)]
            now_ns, _ = yield Dial(self._asked)
            calls += 1
            if not self._welcomed and now_ns - began_ns < RETRY_NS:
                now_ns, _ = yield Pause(self.address)
            self._answers.pop(self._asked, None)
        return now_ns

    def _survey(self, start: int | None) -> Generator[PingAll, tuple[int, bool], int]:
        """Ping coordinators in order until one answers, and those from position `start` in case one of them leads."""
        order = self._order
        others = [] if start is None else [order[(start + i) % len(order)] for i in range(MORE_PINGS)]
        now_ns, _ = yield PingAll(self._ping([*order[:FIRST_PINGS], *others]))
        for first in range(FIRST_PINGS, len(order), MORE_PINGS):
            if self._leaders() or self._best() in order[:first]:
                break
            now_ns, _ = yield PingAll(self._ping(order[first : first + MORE_PINGS]))
        return now_ns

    def _ping(self, addresses: Iterable[str]) -> tuple[Ping, ...]:
        due = [address for address in dict.fromkeys(addresses) if address not in self._pinged]
        self._pinged.update(due)
        return tuple(map(Ping, due))

    def _leaders(self) -> list[tuple[int, str]]:
        return [(term, address) for address, term in self._answers.items() if term is not None and term != FOLLOWER]

    def _best(self) -> str:
        """The newest leader that has answered, or else the first follower. Empty if no coordinator has."""
        if leaders := self._leaders():
            return max(leaders)[1]
        return next((address for address in self._order if self._answers.get(address) is not None), "")

    def _ahead(self) -> Iterable[str]:
        """The coordinators that come before the first one that has answered."""
        return takewhile(lambda address: self._answers.get(address) is None, self._order)

    def has_surveyed(self) -> bool:
        """Whether no ping is worth waiting for. A coordinator that has missed one is not waited for again."""
        return bool(self._leaders()) or all(one in self._answers or one not in self._pinged for one in self._ahead())

    def moved(self, address: str) -> None:
        """Record the new address of this host's own coordinator, which is the leader in a single-host job."""
        self.me = replace(self.me, coordinator=address)
        if not self._several():
            self.address = address

    # ---- outgoing messages--------------------------------------------------------------------------

    def send(self, message: AgentMessage) -> None:
        """Record from an outgoing message what the next coordinator will need to be sent."""
        match message:
            case RankStarted(rank):
                self._live[rank] = message
                self._finished.pop(rank, None)
            case RankExited(rank, finished=True):
                self._finished[rank] = message  # it stays in the hello, because a missing rank would be reassigned
            case RankExited(rank):
                self._live.pop(rank, None)
            case AgentFailed(waits=True):
                self._failures = self._failures or [message]
            case WarmRanks():
                self._warm = message

    def report(self, beat: Beat) -> list[Deed]:
        """Send `beat` as the heartbeat from now on. A new policy goes out at once, ahead of any rank's exit."""
        before = self.own_beat
        self.own_beat = beat
        self.me.device = beat.device or self.me.device  # for the next leader
        return [beat] if beat.policy != before.policy else []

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
        late = [one for one in unsent if not isinstance(one, (AgentHello, Beat, Promised, Acknowledged))]  # per stream
        # A rank with an unsent start is reported in order (its death, then its replacement). The others are listed.
        news = {one.rank for one in late if isinstance(one, RankStarted)}
        ranks = tuple(started for rank, started in sorted(self._live.items()) if rank not in news)
        finished = [exited for exited in self._finished.values() if exited not in late]
        warm = [self._warm] if self._warm.ranks else []
        outage_ns = now_ns - self._leased_ns + self._outage_ns
        hello = AgentHello(self.me, ranks, self._world_size, self.cluster, self.promised, outage_ns)
        return [hello, *late, *finished, *warm, *(failed for failed in self._failures if failed not in late)]

    # ---- incoming orders----------------------------------------------------------------------------

    def on_order(self, now_ns: int, order: AgentOrder) -> list[Deed]:  # noqa: C901
        """Handle an order of the coordinator."""
        match order:
            case Promise(term):  # not from a leader, so it does not count as hearing one
                self.promised = max(self.promised, term)
                return [Promised(self.promised)]
            case AgentWelcome(term=term) if term < self.promised:
                self._welcomed = False
                return [HangUp()]
        # After such a gap this agent was frozen, and the order may be of any age. The next on_beat() hangs up.
        stale = self._several() and self._is_silent(now_ns - BEAT_NS)
        if not stale:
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
                return self._learn(order)  # one coordinator's messages arrive in order
            case ClusterChange(since, news):
                if news.term < self.cluster.term:
                    return []
                assert (news.term, since) == (self.cluster.term, self.cluster.number), (
                    "each stream begins with a complete cluster state"
                )
                return self._learn(order.after(self.cluster))
            case Retire(_, rank, incarnation) if rank in self._live and self._live[rank].incarnation <= incarnation:
                del self._live[rank]  # the next coordinator must not count on this rank
            case Topology():
                return [replace(order, me=self.me.index)]
            case Beat(alone):
                self.last_beat = order
                if order.step != self.cluster.step:
                    self.cluster = replace(self.cluster, step=order.step)
                if not alone and not stale:
                    self._leased_ns = now_ns
                    self._outage_ns = order.outage_ns
                return [self.own_beat] if self.rests() else []  # A new leader resumes a restart at a heartbeat.
        return [order]

    def _learn(self, cluster: ClusterState) -> list[Deed]:
        """Store a cluster state. The verdicts on this host go into its next hello, in case it gets a new number."""
        self.cluster = cluster
        for host in cluster.hosts:
            if host.index == self.me.index and host.bad_devices != self.me.bad_devices:
                self.me = replace(self.me, bad_devices=host.bad_devices)
            if host.index == self.me.index and self.me.is_new:
                self.me = replace(self.me, is_new=host.is_new, unfit=host.unfit)
        return [Acknowledged(cluster.term, cluster.number)]

    def rests(self) -> bool:
        """Whether it only answers the leader's heartbeats: the job runs on this host alone, and there is no news."""
        is_routine = self._welcomed and bool(self.cluster.members) and self.own_beat == self._sent_beat
        return is_routine and not self._several() and not self.leaving

    def hears_leader(self, now_ns: int) -> bool:
        """Whether the leader's heartbeats arrive on time."""
        return self._welcomed and not self._is_silent(now_ns - LONE_BEAT_NS * self.rests())

    def on_beat(self, now_ns: int) -> list[Deed]:
        """Called every BEAT_NS. Send a heartbeat, and leave a coordinator that has become silent."""
        if self.rests():
            return []
        self._sent_beat = self.own_beat
        messages: list[Deed] = [self.own_beat]
        if self.leaving:
            messages.append(Leaving(urgent=self._has_used(now_ns, PATIENT_FRACTION)))
        if self._several() and (self._is_silent(now_ns) or self._knows_better()):
            return [*messages, HangUp()]
        if self._welcomed or not self._asked or len(self._order) < 2:
            return messages
        return [*messages, *self._ping(list(self._ahead())[:FIRST_PINGS])]

    def on_answer(self, address: str, term: int | None) -> list[Deed]:
        """A ping has returned the number of the term in which that coordinator leads, FOLLOWER, or None if it failed.

        The agent leaves a follower for a better coordinator. After a short network partition, it would otherwise wait
        there for an election for longer than its lease.
        """
        self._pinged.discard(address)
        self._answers[address] = term
        return [HangUp()] if self._knows_better() else []

    def _knows_better(self) -> bool:
        return bool(self._asked) and not self._welcomed and self._best() not in ("", self._asked)

    def on_probed(self, leader: str) -> list[Deed]:
        """The leader at `leader` is looking for this host. Only a coordinator in the cluster state is contacted."""
        wanted = not self._welcomed and leader != self._asked and leader in all_coordinators(self.cluster)
        return [Ping(leader)] if wanted else []

    def _is_silent(self, now_ns: int) -> bool:
        """Whether the connected coordinator is unreachable. A follower gets more time, since it may be taking over."""
        if self._welcomed:
            return now_ns - self._heard_ns > SILENT_NS
        return now_ns - max(self._heard_ns, self._called_ns) > STANDBY_NS
