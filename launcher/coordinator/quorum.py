"""Elections of a coordinator, and the quorum by which a change of members stands: joint consensus, as in Raft. Pure.

    agents ask a standby ─▶ Election: a quorum ─▶ promise(term)? ─▶ a quorum promised ─▶ in charge, from what they know
    in charge: new members ─▶ JointQuorum: ClusterState told ─▶ learnt by all that live, a quorum ─▶ Form

The cluster state is the only record of the job that outlives a coordinator, and agents are the only ones who keep it.
So a coordinator is elected by hosts of the newest cluster state that any of them knows, and ranks act on other members
(hosts, placement) only once whoever could elect the next coordinator knows of them; until then both the memberships
before and the new one must agree to anything. Memory is all that an agent has: with it dies what it learnt and
promised. That is why all who live must learn a cluster state, not just most, and why a host that ended its ranks (it
may have missed something, and those who could tell may be dead) has a full vote but cannot speak for the dead.
Invariants:

* an agent that promised a term follows no coordinator of an older one: whoever led before has no quorum any more, and
  ranks act on nothing that it decides, though its leases on hosts that the new one leads end earlier;
* every quorum that can elect knows the members that ranks act on, or is one of them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from holdfast.proto.messages import Term

from ..messages import ClusterState, Host, newest
from .hosts import has_quorum

Voters = Mapping[int, int]
"""Rank -> number of its host."""


def may_elect(voters: Voters, here: Collection[int], former: Collection[int], dead: Collection[int]) -> bool:
    """Whether a coordinator may begin with those who ask for one.

    `here`: hosts under the numbers that they have; `former`: under numbers that they gave up with their ranks.
    """
    heard = {*here, *former}
    if not has_quorum(voters, heard, dead):
        return False
    # Others may have given up whoever ended its ranks, and gone on, and died: then only most of all know of it.
    return not set(voters.values()).isdisjoint(here) or has_quorum(voters, heard, ())


def configurations(cluster: ClusterState) -> tuple[Voters, ...]:
    """Memberships of which each must agree, the newest last."""
    return (*cluster.before, cluster.members) if cluster.members else ()


@dataclass(slots=True)
class JointQuorum:
    """The memberships that have a say in a job that is led."""

    standing: tuple[Voters, ...] = ()
    proposed: Voters | None = None
    since: int = 0  # number of the cluster state that proposed it
    learnt: dict[int, int] = field(default_factory=dict)  # host -> number of the newest state that its agent has
    _unseen: list[int] = field(default_factory=list)  # hosts of what is proposed that waits() has not passed yet

    @property
    def newest(self) -> Voters:
        """Rank -> host, of the members as they are told."""
        if self.proposed is not None:
            return self.proposed
        return self.standing[-1] if self.standing else {}

    @property
    def before(self) -> tuple[Voters, ...]:
        """What is told beside it."""
        return tuple(voters for voters in self.standing if voters != self.newest)

    def propose(self, voters: Voters, number: int) -> None:
        """The cluster state `number` is the first to tell of these members."""
        self.proposed, self.since, self._unseen = voters, number, [*{*voters.values()}]
        # The first of all: whoever is told may elect by it from then on, so it has a say from then on.
        self.standing = self.standing or (voters,)

    def withdraw(self) -> None:
        """Nobody acted on what was proposed, and nobody will."""
        self.proposed = None

    def decides(self, heard: Collection[int], dead: Collection[int]) -> bool:
        """Whether those who are heard may decide anything for the job."""
        return all(has_quorum(voters, heard, dead) for voters in self.standing)

    def may_evict(self, here: set[int], heard: set[int], dead: Collection[int]) -> bool:
        """Whether hosts may be declared lost. It takes the quorum of an election, because a coordinator that was cut
        off may have been replaced. `here`: those of `heard` that are the current numbers of their agents."""
        return all(may_elect(voters, here, heard - here, dead) for voters in self.standing)

    def missing(self, live: Collection[int]) -> set[int]:
        """Hosts, of those not given up, whose agents do not know yet of what is proposed."""
        assert self.proposed is not None
        concerned = {host for voters in (*self.standing, self.proposed) for host in voters.values()}
        return {host for host in concerned.intersection(live) if self.learnt.get(host, -1) < self.since}

    def waits(self, hosts: Mapping[int, Host]) -> bool:
        """True if some host is known to be `missing`. Each agent's answer asks this, so it does not go over all."""
        while self._unseen:
            index = self._unseen[-1]
            if index in hosts and not hosts[index].lost and self.learnt.get(index, -1) < self.since:
                return True
            self._unseen.pop()
        return False

    def is_learnt(self, live: Collection[int], know: Collection[int], dead: Collection[int]) -> bool:
        """Whether what is proposed may stand. `know`: all numbers of the agents that have learnt it."""
        assert self.proposed is not None
        sides = (*self.standing, self.proposed)
        return not self.missing(live) and all(has_quorum(voters, know, dead) for voters in sides)

    def knowing(self) -> set[int]:
        """Hosts whose agents have learnt what is proposed."""
        return {host for host, number in self.learnt.items() if number >= self.since}

    def settle(self) -> None:
        """It stands, alone."""
        assert self.proposed is not None
        self.standing, self.proposed = (self.proposed,), None


class Asking(Protocol):
    """An agent that asks a coordinator which is not in charge."""

    told: Host
    cluster: ClusterState
    promised: Term
    asked: Term


@dataclass(frozen=True, slots=True)
class Try:
    """Somebody is missing: the liveness ports of these hosts may refuse."""

    hosts: tuple[Host, ...] = ()


@dataclass(frozen=True, slots=True)
class Ask:
    """These may decide: have them promise that they follow no older coordinator."""

    term: Term
    indices: tuple[int, ...]  # in the order of those who ask


@dataclass(frozen=True, slots=True)
class Elected:
    """They did."""

    term: Term
    cluster: ClusterState


class Election:
    """Of a coordinator at `leader`, until it is in charge."""

    def __init__(self, leader: str = "") -> None:
        self.leader = leader
        self.term: Term | None = None  # what is asked for
        self.dead: set[int] = set()  # numbers whose liveness port refused

    def next(self, asking: Sequence[Asking]) -> Try | Ask | Elected:
        """What to do with those who ask now."""
        cluster = newest(one.cluster for one in asking)
        if not cluster.members:
            return Try()  # before the first generation only the first coordinator may decide
        if not self._may(cluster, asking):
            known = self._known(cluster, asking)
            return Try(tuple(host for host in cluster.hosts if host.index not in known))
        highest = max(cluster.term, *(one.promised for one in asking))
        if self.term is None or highest > self.term:
            self.term = Term(highest.number + 1, self.leader)
        if self._may(cluster, [one for one in asking if one.promised == self.term]):
            return Elected(self.term, cluster)
        return Ask(self.term, tuple(i for i, one in enumerate(asking) if one.asked < self.term))

    def _may(self, cluster: ClusterState, asking: Iterable[Asking]) -> bool:
        here, former = _numbers(cluster, asking)
        dead = self._dead(cluster) - here - former
        return all(may_elect(voters, here, former, dead) for voters in configurations(cluster))

    def _known(self, cluster: ClusterState, asking: Iterable[Asking]) -> set[int]:
        here, former = _numbers(cluster, asking)
        return here | former | self._dead(cluster)

    def _dead(self, cluster: ClusterState) -> set[int]:
        ports = {host.liveness_port for host in cluster.hosts if host.proven or host.index in self.dead} - {""}
        return self.dead | {host.index for host in cluster.hosts if host.proven or host.liveness_port in ports}


def _numbers(cluster: ClusterState, asking: Iterable[Asking]) -> tuple[set[int], set[int]]:
    """Numbers that these agents have, and those that they had before, as far as the cluster state knows them."""
    asking = list(asking)
    now = {(one.told.index, one.told.liveness_port) for one in asking}
    ports = {one.told.liveness_port for one in asking} - {""}
    here = {host.index for host in cluster.hosts if (host.index, host.liveness_port) in now}
    return here, {host.index for host in cluster.hosts if host.liveness_port in ports} - here
