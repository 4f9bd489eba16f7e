"""The leader's state of a job. The functions in generation/ and events/ change it. No I/O."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from holdfast.proto.messages.agent import Term

from ..messages import FIRST, LEASE_NS, ClusterState
from .placement.cluster_publisher import ClusterPublisher
from .placement.handover import Handover
from .placement.parity_placement import ParityPlacements
from .placement.planned_change import PlannedChange
from .placement.rank_assignment import RankAssignment
from .placement.repartition import Partitioner
from .recovery.hangs import HangDetector
from .recovery.host_wait import HostWait
from .recovery.tracker import RecoveryTracker
from .recovery.waits import WaitReporter
from .script.restart import ScriptRestart
from .state.hosts import HostBook
from .state.membership import Membership, State
from .state.quorum import configurations


class Job:
    """The components of the state, each of which uses only those before it.

    Not thread-safe: one event loop owns the instance.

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
        searches: Whether the ranks search for unprotected state, which the verdict of a recovery otherwise mentions.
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
        searches: bool = True,
    ) -> None:
        self.membership = membership = Membership(max(world_size, max_ranks), generation=generation, members=members)
        self.book = book = HostBook(lease_ns)
        self.partitioner = partitioner = Partitioner(world_size)
        self.assignment = assignment = RankAssignment(
            membership, book, partitioner, spread=spread, wait_ns=wait_ns, min_ranks=min_ranks
        )
        self.planned = PlannedChange(partitioner)
        self.recoveries = RecoveryTracker(membership, searches=searches)
        self.parity = parity = ParityPlacements(membership, book, partitioner, redundancy)
        self.publisher = publisher = ClusterPublisher(
            membership, book, partitioner, assignment, parity, self.recoveries.avoided_step
        )
        self.handover = Handover(book, partitioner, assignment, parity)
        self.restart = ScriptRestart(membership, assignment, publisher)
        self.host_wait = HostWait(book)
        self.hangs = HangDetector(membership, book, assignment)
        self.waits = WaitReporter(membership, book, assignment)
        self.ranks = membership.ranks
        self.quorum = publisher.quorum
        self.stopped = False
        """Whether a bad step has stopped the job. Other ranks may still report it."""
        self.skipped = (0, 0)
        """The trainer and the step of the newest update that a rank has reported as skipped."""
        self.stuck_links: tuple[int, set[frozenset[int]]] = (0, set())
        """When data was last stuck in a hang, and between which hosts."""
        self.script_is_blamed = False
        """Whether an error has followed its rank to another device. Other ranks may still report it."""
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
        job.restart.pending = cluster.policy.coordinated and not job.assignment.waiting.keys().isdisjoint(
            cluster.members
        )
        job.parity.take_over(cluster)
        job.publisher.take_over(term, cluster)
        return job

    def recall(self, now_ns: int, cluster: ClusterState) -> None:
        """Restore hosts and ranks from the previous coordinator's cluster state. Its event log has only the members."""
        self.membership.policy = max(self.membership.policy, cluster.policy)
        self.managed |= cluster.policy.coordinated  # restarted ranks cannot connect until all of them have started
        for batch in cluster.global_batches:
            self.membership.global_batches.setdefault(batch.trainer, batch)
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

    def trains_on_one_host(self) -> bool:
        """Whether the job has only ever had one host, and a generation is running."""
        return len(self.book.all) == 1 and self.membership.state is State.RUNNING

    def is_alone(self, now_ns: int) -> bool:
        """Whether other hosts may have elected another leader, which would declare the hosts here lost after a lease.

        Agents terminate their ranks 0.8 leases after the last heartbeat that was not marked as alone.
        """
        return not self.quorum.decides(self.heard(now_ns), self.book.dead())

    def heard(self, now_ns: int) -> set[int]:
        """The hosts that were heard so recently that they count for the renewal of leases."""
        return self.book.reachable(now_ns, 6)
