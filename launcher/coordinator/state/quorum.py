"""Leader election, and the quorum that commits a membership change: joint consensus, as in Raft. No I/O.

    agents call a follower ─▶ Election: a quorum ─▶ Promise(term) ─▶ a quorum promised ─▶ leader, from their state
    leader: new members ─▶ JointQuorum: ClusterState sent ─▶ acknowledged by all live hosts and a quorum ─▶ Form

The cluster state is the only record of the job that outlives a coordinator, and only the agents store it. A leader is
therefore elected by the hosts of the newest cluster state that any of the voters has. Ranks act on new members (hosts,
placement) only once every agent that could elect the next leader has acknowledged them. Until then, every decision
needs a quorum in the previous memberships and in the new one.

An agent stores the cluster state and its promises in memory only, so they die with it. For that reason all live agents
must acknowledge a cluster state, not just a majority. For the same reason, a host that has terminated its ranks has a
full vote but cannot leave dead hosts out of the count: it may have missed a change that only they had seen.

Invariants:

* An agent that has promised a term follows no coordinator of an older term. The previous leader then has no quorum and
  no rank acts on its decisions, even though its leases on the new leader's hosts expire earlier.
* Every quorum that can elect a leader has the membership that ranks act on, or is part of that membership.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from holdfast.proto.messages.agent import Term

from ...messages import ClusterState, Host, newest
from .hosts import NO_VOTE, Casting, has_quorum
from .tie_break import Claim, Claimant, Verdict, side_of

Voters = Mapping[int, int]
"""Rank -> number of its host."""


def may_elect(
    voters: Voters, here: Collection[int], former: Collection[int], dead: Collection[int], casting: Casting = None
) -> bool:
    """Whether the calling agents are enough to elect a leader.

    `here` holds their current host numbers, and `former` the numbers that they gave up together with their ranks.
    """
    reachable = {*here, *former}
    if not has_quorum(voters, reachable, dead, casting):
        return False
    # The others may have evicted the hosts that terminated their ranks, continued, and then died. Only a majority of
    # all hosts, including dead ones, is then sure to have seen that.
    return not set(voters.values()).isdisjoint(here) or has_quorum(voters, reachable, (), casting)


def configurations(cluster: ClusterState) -> tuple[Voters, ...]:
    """The memberships that must each have a quorum, with the newest last."""
    return (*cluster.before, cluster.members) if cluster.members else ()


@dataclass(slots=True)
class JointQuorum:
    """The memberships whose quorums the leader needs, and the change that is waiting to be committed."""

    committed: tuple[Voters, ...] = ()
    proposed: Voters | None = None
    since: int = 0  # number of the cluster state that proposed it
    acknowledged: dict[int, int] = field(default_factory=dict)  # host -> newest cluster state that it acknowledged
    _unseen: list[int] = field(default_factory=list)  # hosts of the proposal that waits() has not yet seen acknowledge
    tie_epoch: int = 0  # see ClusterState
    has_claimed: bool = False  # whether the log may hold a claim of this epoch
    granted: frozenset[int] = NO_VOTE

    @property
    def casting(self) -> Casting:
        """The hosts that win a tie."""
        return self.granted if self.tie_epoch else None

    def memberships(self) -> tuple[Voters, ...]:
        """The committed memberships and the proposed one."""
        return self.committed if self.proposed is None else (*self.committed, self.proposed)

    def voters(self) -> set[int]:
        """The hosts of these memberships."""
        return {host for voters in self.memberships() for host in voters.values()}

    @property
    def newest(self) -> Voters:
        """Rank -> host, for the members that are published in the cluster state."""
        if self.proposed is not None:
            return self.proposed
        return self.committed[-1] if self.committed else {}

    @property
    def before(self) -> tuple[Voters, ...]:
        """The other memberships that are published with it."""
        return tuple(voters for voters in self.committed if voters != self.newest)

    def propose(self, voters: Voters, number: int) -> None:
        """Propose these members. `number` is the first cluster state that contains them."""
        self.proposed, self.since, self._unseen = voters, number, [*{*voters.values()}]
        # The job's first membership counts at once, because an agent that receives it may hold an election with it.
        self.committed = self.committed or (voters,)

    def withdraw(self) -> None:
        """Drop the proposal. No rank has acted on it, and none will."""
        self.proposed = None

    def decides(self, reachable: Collection[int], dead: Collection[int]) -> bool:
        """Whether the hosts in `heard` have a quorum in every membership."""
        return all(has_quorum(voters, reachable, dead, self.casting) for voters in self.committed)

    def may_evict(self, here: set[int], reachable: set[int], dead: Collection[int]) -> bool:
        """Whether hosts may be declared lost. `here` is the part of `heard` that is the agents' current numbers.

        This takes the quorum of an election, because a leader that was cut off may have been replaced.
        """
        return all(may_elect(voters, here, reachable - here, dead, self.casting) for voters in self.committed)

    def missing(self, live: Collection[int]) -> set[int]:
        """The live hosts whose agents have not acknowledged the proposal yet."""
        assert self.proposed is not None
        return {host for host in self.voters().intersection(live) if self.acknowledged.get(host, -1) < self.since}

    def waits(self, hosts: Mapping[int, Host]) -> bool:
        """True if some host is known to be `missing`. Called for every acknowledgement, so it avoids a full scan."""
        while self._unseen:
            index = self._unseen[-1]
            if index in hosts and not hosts[index].lost and self.acknowledged.get(index, -1) < self.since:
                return True
            self._unseen.pop()
        return False

    def is_acknowledged(self, live: Collection[int], know: Collection[int], dead: Collection[int]) -> bool:
        """Whether the proposal can be committed. `know` holds all numbers of the agents that acknowledged it."""
        assert self.proposed is not None
        return not self.missing(live) and all(
            has_quorum(voters, know, dead, self.casting) for voters in self.memberships()
        )

    def knowing(self) -> set[int]:
        """The hosts whose agents have acknowledged the proposal."""
        return {host for host, number in self.acknowledged.items() if number >= self.since}

    def commit(self) -> None:
        """Commit the proposal, which becomes the only membership."""
        assert self.proposed is not None
        self.committed, self.proposed = (self.proposed,), None


class Asking(Protocol):
    """An agent that has called a follower."""

    host: Host
    cluster: ClusterState
    promised: Term
    asked: Term


@dataclass(frozen=True, slots=True)
class Try:
    """There is no quorum yet. Probe these hosts: a refused connection removes a host from the count."""

    hosts: tuple[Host, ...] = ()
    claim: Claim | None = None  # would make a quorum of the half that has promised


@dataclass(frozen=True, slots=True)
class Ask:
    """The callers are a quorum. Ask them to promise not to follow an older coordinator."""

    term: Term
    indices: tuple[int, ...]  # positions in the list of callers


@dataclass(frozen=True, slots=True)
class Elected:
    """A quorum has promised, so this coordinator leads."""

    term: Term
    cluster: ClusterState
    claim: Claim | None = None  # has made a quorum of exactly half


class Election:
    """The campaign of the coordinator at address `leader`, until it is elected."""

    def __init__(self, leader: str = "") -> None:
        self.leader = leader
        self.term: Term | None = None  # the term that agents are asked to promise
        self.dead: set[int] = set()  # hosts whose liveness port refused a connection

    def next(self, asking: Sequence[Asking], claimant: Claimant | None = None) -> Try | Ask | Elected:
        """The next move, given the agents that are calling now."""
        cluster = newest(one.cluster for one in asking)
        if not cluster.members:
            return Try()  # before the first generation only the first coordinator may decide
        if not self._may(cluster, asking, wins_tie=True):
            return Try(self._silent(cluster, asking))
        highest = max(cluster.term, *(one.promised for one in asking))
        if self.term is None or highest > self.term:
            self.term = Term(highest.number + 1, self.leader)
        promised = [caller for caller in asking if caller.promised == self.term]
        if self._may(cluster, promised, wins_tie=False):
            return Elected(self.term, cluster)
        unasked = tuple(index for index, caller in enumerate(asking) if caller.asked < self.term)
        if unasked or not cluster.tie_epoch or not self._may(cluster, promised, wins_tie=True):
            return Ask(self.term, unasked)
        voters = {host for members in configurations(cluster) for host in members.values()}
        here, former = _numbers(cluster, promised)
        side = side_of(cluster.hosts, voters & (here | former))
        claim = Claim(side, (self.term, cluster.tie_epoch), (cluster.term, cluster.tie_epoch))
        if claimant is not None and claimant.verdict(claim) is Verdict.GRANTED:
            return Elected(self.term, cluster, claim)
        return Try(self._silent(cluster, asking), claim)

    def _silent(self, cluster: ClusterState, asking: Sequence[Asking]) -> tuple[Host, ...]:
        known = self._dead(cluster).union(*_numbers(cluster, asking))
        return tuple(host for host in cluster.hosts if host.index not in known)

    def _may(self, cluster: ClusterState, asking: Sequence[Asking], *, wins_tie: bool) -> bool:
        here, former = _numbers(cluster, asking)
        dead = self._dead(cluster) - here - former
        granted = frozenset(here | former) if wins_tie else NO_VOTE
        casting = granted if cluster.tie_epoch else None
        return all(may_elect(voters, here, former, dead, casting) for voters in configurations(cluster))

    def _dead(self, cluster: ClusterState) -> set[int]:
        ports = {host.liveness_port for host in cluster.hosts if host.proven or host.index in self.dead} - {""}
        return self.dead | {host.index for host in cluster.hosts if host.proven or host.liveness_port in ports}


def _numbers(cluster: ClusterState, asking: Sequence[Asking]) -> tuple[set[int], set[int]]:
    """The current and the former host numbers of these agents, as far as the cluster state lists them."""
    now = {(one.host.index, one.host.liveness_port) for one in asking}
    ports = {one.host.liveness_port for one in asking} - {""}
    here = {host.index for host in cluster.hosts if (host.index, host.liveness_port) in now}
    return here, {host.index for host in cluster.hosts if host.liveness_port in ports} - here
