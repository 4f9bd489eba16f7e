"""Which coordinator an agent follows, and what it says there. Pure: session.py has the threads and the stream.

    walk():  Knock at a coordinator ─▶ Dial it ─▶ opened(), on_order(), ... ─▶ its stream ended ─▶ again, or the next

A coordinator that was restarted, or that takes over from one whose host is lost, knows nothing of this host: a new
stream begins with a hello that names every rank that is not lost and brings the newest cluster state, then what could
not be sent, then which ranks are finished. Without a word from the coordinator the hosts are asked in the order of the
cluster state, which is the same for all agents, so that they meet. Invariants:

* a rank's end is in the hello, as a rank that is missing there, or among what follows it: never in neither;
* a host's lease counts from the last beat of a coordinator that heard a quorum just before: another one that gives
  this host up began later;
* an agent that promised a term takes nothing from a coordinator of an older one.

Not here: what orders mean (supervisor.py).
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
)
from .startup_deadlines import StartupDeadlines

RETRY_NS: Final = 250_000_000
LEADER_RETRY_NS: Final = 2_000_000_000
"""A coordinator whose agent lives is restarted in less; after this the others are asked."""
STANDBY_NS: Final = 4_000_000_000
"""A coordinator that is not in charge answers in less, one way or the other."""
RESTART_WALK_PROBABILITY: Final = 0.75
"""How often the first coordinator that answers is asked again, not the next: all agents come to it."""


@dataclass(frozen=True, slots=True)
class Pause:
    """Wait for RETRY_NS, or until the coordinator in charge is not at `address`."""

    address: str


@dataclass(frozen=True, slots=True)
class Knock:
    """Find out whether something takes connections there."""

    address: str


@dataclass(frozen=True, slots=True)
class Dial:
    """Open a stream to the coordinator there, and come back when it has ended."""

    address: str


@dataclass(frozen=True, slots=True)
class Led:
    """Another coordinator is in charge, at `address`."""

    address: str


@dataclass(frozen=True, slots=True)
class HangUp:
    """End the stream: whoever is there is not to be followed."""


Deed = Promised | Learnt | Leaving | AgentOrder | Led | HangUp | Knock
"""What to say, what to do on this host: mostly what was ordered."""

Walk = Generator[Pause | Knock | Dial, tuple[int, bool], None]
"""Each step is answered with the time and, of a Knock, whether somebody is there."""


def candidates(leader: str, cluster: ClusterState) -> list[str]:
    """Whom to ask, in this order: the last leader, then every host's coordinator, in the order of their numbers."""
    others = [host.coordinator for host in sorted(cluster.hosts, key=lambda host: host.index) if not host.lost]
    return list(dict.fromkeys([leader, *(address for address in others if address)]))


class AgentProtocol:
    """See the module's docstring. Not thread-safe."""

    def __init__(self, me: Host, world_size: int, chance: Callable[[], float]) -> None:
        """`chance` returns numbers from 0 to 1."""
        self.me = me
        self.address = ""
        """Where the coordinator in charge was last heard."""
        self.cluster = ClusterState()
        self.promised = FIRST
        self.leaving = False
        """This host has a stop notice."""
        self.last_beat = Beat()
        """Of a coordinator in charge."""
        self._world_size = world_size
        self._chance = chance
        self._live: dict[int, RankStarted] = {}
        self._finished: dict[int, RankExited] = {}
        self._asked = ""
        self._welcomed = False
        self._missed = self._back = False  # the leader took no connection; it does again
        self._probed_by = ""  # a coordinator in charge that looks for us, while we wait at one that stands by
        self._heard_ns = self._called_ns = self._leased_ns = 0

    def silence_ns(self, now_ns: int) -> int:
        """Since a coordinator in charge that hears a quorum was heard; 0 in a job of one host."""
        return now_ns - self._leased_ns if self._several() else 0

    def overdue(self, now_ns: int, deadlines: StartupDeadlines) -> str:
        """Why the job cannot start any more; empty while it can."""
        return deadlines.overdue(now_ns, self.cluster, heard_ns=self._heard_ns, managed=self.last_beat.managed)

    def lost_host(self, now_ns: int, deadlines: StartupDeadlines) -> str:
        """Which host of the rendezvous is known to be gone; empty if none is."""
        return deadlines.lost_host(now_ns, self.cluster, heard_ns=self._heard_ns)

    def notice(self) -> Notice:
        """The answer to this host's stop notice. A refusal of another host counts: the coordinator may have stopped."""
        answers = {host.index: host.notice for host in self.cluster.hosts if not host.lost}
        own = answers.get(self.me.index, "refused")
        return "refused" if own != "released" and "refused" in answers.values() else own

    def _several(self) -> bool:
        return len(self.cluster.hosts) > 1

    # ---- whom to ask --------------------------------------------------------------------------------

    def walk(self, now_ns: int) -> Walk:
        """The way to the coordinator in charge, without end."""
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
                    continue  # its agent lives, and restarts it
            turn = 0 if reached and self._chance() < RESTART_WALK_PROBABILITY else turn + 1
            asked = "" if turn % len(choices) else choices[0]  # a pause before each walk

    def moved(self, address: str) -> None:
        """Our own coordinator listens at `address` now; in a job of one host it is the one in charge."""
        self.me = replace(self.me, coordinator=address)
        if not self._several():
            self.address = address

    # ---- what is said -------------------------------------------------------------------------------

    def say(self, message: AgentMessage) -> None:
        """`message` is about to be sent: remember what the next coordinator has to hear of it."""
        match message:
            case RankStarted(rank):
                self._live[rank] = message
                self._finished.pop(rank, None)
            case RankExited(rank, finished=True):
                self._finished[rank] = message  # it stays in the hello: a rank that is missing there is given away
            case RankExited(rank):
                self._live.pop(rank, None)

    def fenced(self, held: tuple[HeldBefore, ...] = ()) -> None:
        """Our ranks have ended because nobody in charge was heard: from now on this is a host without any.

        `held`: its snapshots. The hello reports them, because the host may not be given a rank that would.
        """
        self._live.clear()
        self._finished.clear()
        self.me = replace(self.me, index=-1, held=held)

    def opened(self, now_ns: int, unsent: Iterable[AgentMessage]) -> list[AgentMessage]:
        """What a new stream begins with. `unsent`: what the last one did not take."""
        self._called_ns = now_ns
        late = [one for one in unsent if not isinstance(one, (AgentHello, Beat, Promised, Learnt))]  # of one stream
        # A rank with news tells its story in order (its death, then its replacement); the others are listed.
        news = {one.rank for one in late if isinstance(one, RankStarted)}
        ranks = tuple(started for rank, started in sorted(self._live.items()) if rank not in news)
        finished = [exited for exited in self._finished.values() if exited not in late]
        return [AgentHello(self.me, ranks, self._world_size, self.cluster, self.promised), *late, *finished]

    # ---- what is heard ------------------------------------------------------------------------------

    def on_order(self, now_ns: int, order: AgentOrder) -> list[Deed]:
        """An order came."""
        match order:
            case Promise(term):  # not from one in charge: no news of the job
                self.promised = max(self.promised, term)
                return [Promised(self.promised)]
            case AgentWelcome(term=term) if term < self.promised:
                self._welcomed = False
                return [HangUp()]
        self._heard_ns = now_ns
        match order:
            case AgentWelcome(index, fenced, term):  # once; again if its sender steps down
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
                self.cluster = order  # of one coordinator the last word comes last
                return [Learnt(order.term, order.number)]
            case ClusterChange(since, news):
                if news.term < self.cluster.term:
                    return []
                assert (news.term, since) == (self.cluster.term, self.cluster.number), (
                    "each stream begins with a whole one"
                )
                self.cluster = order.after(self.cluster)
                return [Learnt(news.term, news.number)]
            case Retire(_, rank, incarnation) if rank in self._live and self._live[rank].incarnation <= incarnation:
                del self._live[rank]  # the next coordinator is not to count on it
            case Topology():
                return [replace(order, me=self.me.index)]
            case Beat(alone):
                self.last_beat = order
                if not alone:
                    self._leased_ns = now_ns
                return []
        return [order]

    def on_beat(self, now_ns: int) -> list[Deed]:
        """Every BEAT_NS: say that we are there, and leave a coordinator that says nothing any more."""
        said: list[Deed] = [Beat(), Leaving()] if self.leaving else [Beat()]
        if self._several() and self._is_silent(now_ns):
            return [*said, HangUp()]
        return [*said, Knock(self.address)] if self._misses_leader() else said

    def on_answered(self) -> list[Deed]:
        """The leader took the connection of a Knock of on_beat(): leave the coordinator that stands by, and go back.

        That one would keep us waiting for an election for longer than our lease, after a cut of a second or two.
        """
        self._back = self._misses_leader()
        return [HangUp()] if self._back else []

    def on_probed(self, now_ns: int, leader: str) -> list[Deed]:
        """The coordinator at `leader` is in charge and misses this host: stop waiting at one that stands by.

        An agent that missed an election would otherwise ask the standbys in turn, for longer than its lease. Only a
        coordinator of the cluster state is ever called.
        """
        waits = not self._welcomed and now_ns - self._called_ns > SILENT_NS
        if not waits or leader == self._asked or leader not in candidates(self.address, self.cluster):
            return []
        self._probed_by = leader
        return [HangUp()]

    def _misses_leader(self) -> bool:
        return self._missed and not self._welcomed and self._asked != self.address

    def _is_silent(self, now_ns: int) -> bool:
        """Whether the coordinator that we talk to is cut off; one that is not in charge may take a while to be."""
        if self._welcomed:
            return now_ns - self._heard_ns > SILENT_NS
        return now_ns - max(self._heard_ns, self._called_ns) > STANDBY_NS
