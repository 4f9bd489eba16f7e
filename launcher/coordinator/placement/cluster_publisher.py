"""Publishes the cluster state to the agents, and holds a Form back until they have acknowledged it. No I/O.

The cluster state contains everything that another coordinator needs to take over, and every change of it is sent to
every agent. Invariant: ranks act on new hosts or a new placement only after the agents that could elect the next
coordinator have acknowledged them (quorum.py).
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final

from holdfast.ckpt.parity.placement.redundancy import Placement
from holdfast.proto.messages.agent import Term
from holdfast.proto.messages.rank import Form

from ...messages import FIRST, ClusterState, Topology, placement_message
from ..state.actions import Action, Publish
from ..state.hosts import HostBook
from ..state.membership import Membership
from ..state.quorum import JointQuorum
from .parity_placement import PLACEMENTS_KEPT, ParityPlacements
from .rank_assignment import RankAssignment
from .repartition import Partitioner

TERM_BITS: Final = 32
"""The term is in the high bits of a cluster state's number, so a leader's numbers exceed all of its predecessor's."""


@dataclass(eq=False)
class ClusterPublisher:
    """The leader's term, the numbering of cluster states, and the membership change that awaits its commit."""

    membership: Membership
    book: HostBook
    partitioner: Partitioner
    assignment: RankAssignment
    parity: ParityPlacements
    avoided_step: Callable[[], int]
    """See Replacements."""

    def __post_init__(self) -> None:
        self.term = FIRST
        self.quorum = JointQuorum()
        self.number = 0
        """Number of the newest cluster state."""
        self._held: Form | None = None  # sent once its members are committed
        self._committed: Placement | None = None  # parity services use this one until the next is committed
        self._encoded: dict[int, tuple[Placement, Any]] = {}  # by number: recent placements and their messages

    def take_over(self, term: Term, cluster: ClusterState) -> None:
        """Continue from the previous coordinator's cluster state."""
        self.term, self.number = term, max(cluster.number, term.number << TERM_BITS)
        self.quorum.tie_epoch = cluster.tie_epoch
        if len(self.quorum.committed) > 1:  # it is unknown whether ranks already act on the newest membership
            self.quorum.propose(self.quorum.committed[-1], self.number + 1)
        self._committed = self.parity.current

    def awaits_founders(self) -> bool:
        """Whether a *founder*, one of the hosts that met at the rendezvous, has yet to connect to a new job.

        Until all have connected, the hosts of the ranks are unknown, so no host is declared lost. The agents put a
        deadline on this wait.
        """
        return not self.quorum.newest and any(index not in self.book.all for index in range(self.book.reserved))

    def publish(self) -> Publish:
        """Make the next cluster state for the agents, and the topology for their parity services."""
        membership, book = self.membership, self.book
        self.number += 1
        cluster = ClusterState(
            number=self.number,
            generation=membership.generation,
            step=membership.step,
            members=self.quorum.newest,
            incarnations={rank: record.incarnation for rank, record in membership.ranks.items()},
            holders=self.assignment.holders(),
            hosts=tuple(replace(host) for host in book.all.values()),
            placements=tuple(map(self._message, self.parity.recent)),
            lacks_parity=self.parity.current is None,
            before=self.quorum.before,
            term=self.term,
            tie_epoch=self.quorum.tie_epoch,
            policy=membership.policy,
            global_batches=tuple(membership.global_batches.values()),
            partitions=tuple(self.partitioner.known.values()),
        )
        committed = self._message(self._committed) if self._committed is not None else None
        is_resizing = self.assignment.waiting.keys() - self.assignment.unused()
        replacements = None if is_resizing else self.parity.replacements(self._committed, self.avoided_step())
        topology = Topology(self.number, book.parity_services(), committed, replacements)
        return Publish(cluster, topology, tuple(book.live()))

    def propose(self, form: Form) -> list[Action]:
        """Publish a generation's members. Its Form is sent at once only if hosts and placement are unchanged."""
        voters = {member.rank: member.host for member in form.members}
        unchanged = self.quorum.committed == (voters,) and self.parity.current == self._committed
        self.quorum.propose(voters, self.number + 1)
        if unchanged or len(self.book.all) < 2:
            self._commit()
            return [self.publish(), form]
        self._held = form
        return [self.publish()]

    def withdraw(self) -> None:
        """Drop the proposal and its Form, because the generation has ended."""
        self._held = None
        self.quorum.withdraw()

    def on_agent_acknowledged(self, index: int, term: Term, number: int) -> list[Action]:
        """Record that an agent has acknowledged a cluster state, which it will pass to the next coordinator."""
        if term != self.term or index not in self.book.all:
            return []
        self.quorum.acknowledged[index] = max(number, self.quorum.acknowledged.get(index, 0))
        return self.commit_if_acknowledged()

    def commit_if_acknowledged(self) -> list[Action]:
        """Commit the proposal and send its Form, if all required agents have acknowledged it."""
        quorum, book = self.quorum, self.book
        if quorum.proposed is None or quorum.waits(book.all):
            return []
        if not quorum.is_acknowledged(book.live(), book.same(quorum.knowing()), book.dead()):
            return []
        self._commit()
        form, self._held = self._held, None
        return [self.publish(), *([form] if form is not None else [])]

    def _commit(self) -> None:
        self.quorum.commit()
        self._committed = self.parity.current

    def _message(self, placement: Placement) -> Any:
        """Encode a placement only once: its size grows with the job, and it is part of every cluster state."""
        if self._encoded.get(placement.number, (None,))[0] is not placement:
            self._encoded = dict([*self._encoded.items()][-PLACEMENTS_KEPT:])
            self._encoded[placement.number] = placement, placement_message(placement)
        return self._encoded[placement.number][1]
