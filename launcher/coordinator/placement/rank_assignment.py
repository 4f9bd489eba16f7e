"""Assigns ranks to hosts, and decides which ranks the job can continue without. No I/O.

    training ─ drained ─▶ leaving ─ state snapshotted ─▶ waiting ─ a host has room ─▶ coming ─ ready ─▶ training
       └───── its host or its device is lost ──────────────┘

The job continues without the ranks that are waiting or coming if at least --min-ranks others remain. Invariant: rank 0
always exists. The ranks of a tensor-parallel group leave and return together. To keep a global batch, ranks also
wait although a host has room, until their number fits the batch.

A job that starts with fewer than its maximum number of hosts has *extra* ranks, which are waiting from the start.
`Membership.world_size` includes them; `Partitioner.world_size` is the size that the job started with.
"""

from collections import Counter
from collections.abc import Collection, Mapping

from holdfast.proto.global_batch import largest_fit
from holdfast.proto.messages.agent import Adopt, JobDone, Retire

from ...messages import ClusterState, Host
from ..state.actions import Action, Record
from ..state.hosts import HostBook, assign
from ..state.membership import Membership
from .repartition import Partitioner


class RankAssignment:
    """Tracks the ranks that are leaving a host, waiting for one, or starting on a new one.

    Args:
        spread: If no host has room for the ranks of a lost host, overload the surviving hosts instead of waiting.
        wait_ns: How long to wait for a host for a rank that the job cannot continue without.
        min_ranks: Continue without unassigned ranks while at least this many others remain; 0 means never.
    """

    def __init__(
        self,
        membership: Membership,
        book: HostBook,
        partitioner: Partitioner,
        *,
        spread: bool,
        wait_ns: int,
        min_ranks: int,
    ) -> None:
        self._membership, self._ranks, self._book, self._partitioner = membership, membership.ranks, book, partitioner
        self._spread, self._wait_ns = spread, wait_ns
        self.min_ranks = min_ranks
        self.fitting_ranks = 0
        """The fewest ranks whose memory holds the ZeRO shards, according to the latest Joins."""
        self.extra = range(partitioner.world_size, membership.world_size)
        self.leaving: set[int] = set()
        """Ranks that will be retired once their state is snapshotted."""
        self.waiting: dict[int, int] = {}
        """Rank without a host -> the deadline for finding one."""
        self._waited: dict[int, int] = {}  # the deadlines that were running when ranks were last assigned
        self.coming: set[int] = set()
        """Absent ranks that have a host again but have not been admitted to a generation."""
        self.ready: set[int] = set()
        """The coming ranks that have finished their setup."""
        for rank in {*self.extra} - membership.members.keys():
            self.unassign(0, rank)

    def recall(self, now_ns: int, cluster: ClusterState) -> None:
        """Restore the assignment from the previous coordinator's cluster state."""
        for rank, record in self._ranks.items():
            record.incarnation = max(record.incarnation, cluster.incarnations.get(rank, 0))
            record.host = cluster.holders.get(rank, -1)
            self.waiting.pop(rank, None)  # an extra rank may have a host by now
            if record.host < 0 or (record.host in self._book.all and self._book.all[record.host].lost):
                record.incarnation += 1  # the rank may have been assigned since, to a host that is not recorded
                self.waiting[rank] = now_ns + self._wait_ns
            elif cluster.members and rank not in cluster.members and rank:
                self.coming.add(rank)

    # ---- queries ------------------------------------------------------------------------------------

    def absent(self) -> Collection[int]:
        """The waiting and coming ranks that the job continues without. Rank 0 is never one of them."""
        if not self.waiting and not self.coming:
            return ()
        gone = self.waiting.keys() | self.coming
        if not self.can_continue_without(gone):
            return self.too_late(gone) | (gone & self.unused())
        return gone - self.with_groups({0} | (self.with_groups(gone) - gone))

    def with_groups(self, ranks: Collection[int]) -> set[int]:
        """These ranks, and the other members of their tensor-parallel groups."""
        size = self._partitioner.group_size
        members = (rank - rank % size + index for rank in ranks for index in range(size))
        return {member for member in members if member in self._ranks}

    def present_count(self) -> int:
        """Number of ranks that are not absent."""
        return self._membership.world_size - len(self.absent())

    def can_continue_without(self, ranks: Collection[int]) -> bool:
        """Whether the other ranks are enough, as far as is known."""
        left = self.usable(self._membership.world_size - len(ranks))
        left -= left % self._partitioner.group_size
        resizable = not self._membership.policy.owns_step or self._partitioner.home != ()
        return bool(self.min_ranks) and resizable and left >= max(self.min_ranks, self.fitting_ranks)

    def usable(self, count: int) -> int:
        """How many of `count` ranks can share the global batch, if the job keeps that."""
        return largest_fit(self._membership.global_batches.values(), count)

    def surplus(self) -> list[int]:
        """The highest ranks that have a host, if an elastic job must do without them to keep its global batch."""
        held = sorted(self.holders())
        usable = self.usable(len(held))
        return held[usable:] if 0 < self.min_ranks <= usable else []

    def memory_limit(self) -> str:
        """Why the job cannot shrink to --min-ranks; empty if it can."""
        is_limited = self.fitting_ranks > self.min_ranks > 0
        return f"its ZeRO shards need the memory of {self.fitting_ranks} ranks" if is_limited else ""

    def holders(self) -> dict[int, int]:
        """Rank -> host, for the ranks that have a host."""
        return {rank: record.host for rank, record in self._ranks.items() if rank not in self.waiting}

    def deadlines(self) -> list[tuple[int, int]]:
        """(Rank, deadline) for each waiting rank that the job cannot continue without."""
        absent = self.absent()
        return [(rank, until) for rank, until in self.waiting.items() if rank not in absent]

    def workless(self) -> set[int]:
        """The extra ranks for which the Trainer has no microbatch."""
        known = self._membership.policy.owns_step and self._partitioner.home is not None
        return {*range(self._partitioner.most_ranks(), self._membership.world_size)} if known else set()

    def unused(self) -> set[int]:
        """The extra ranks that take no part in training. The job never waits for them."""
        if not self.extra:
            return set()
        return ({*self.extra} - self._partitioner.members(self._partitioner.now)) | self.workless()

    def too_late(self, ranks: Collection[int]) -> set[int]:
        """Those of `ranks` that would return after the last step and have no state of their own."""
        return {*ranks} - self._partitioner.members(self._partitioner.now) if self._membership.is_done() else set()

    def has_room(self) -> bool:
        """Whether some host could take another rank. Counts hosts that have not reconnected after a takeover."""
        places = sum(host.places for host in self._book.live().values())
        return places > self._membership.world_size - len(self.waiting)

    def ranks_of(self, index: int) -> set[int]:
        """The ranks that have not finished on that host."""
        return {rank for rank, host in self.holders().items() if host == index and not self._ranks[rank].finished}

    def can_move_leaving(self) -> bool:
        """Whether other hosts have room for all leaving ranks."""
        homes = {self._ranks[rank].host for rank in self.leaving}
        others = {index: host for index, host in self._book.live().items() if index not in homes}
        return len(assign(self.leaving, self.holders(), others, spread=False)) == len(self.leaving)

    def has_spare_for(self, count: int) -> bool:
        """Whether a connected host without ranks can take this many."""
        used = {*self.holders().values()}
        return any(host.answers and host.places >= count for i, host in self._book.live().items() if i not in used)

    def is_over(self) -> bool:
        """Whether every rank that is not absent has exited successfully."""
        absent = self.absent()
        return all(record.ended for rank, record in self._ranks.items() if rank not in absent)

    def done_if_over(self) -> list[Action]:
        """JobDone if the job is over, otherwise nothing."""
        return [JobDone()] if self.is_over() else []

    # ---- changes ------------------------------------------------------------------------------------

    def assign_waiting(self, now_ns: int) -> list[Action]:
        """Assign waiting ranks to the hosts that can take them, and start them unless all ranks restart together."""
        if not self.waiting:
            return []
        coordinated, holders = self._membership.policy.coordinated, self.holders()
        able = {index: host for index, host in self._book.live().items() if host.connected}
        absent, actions = {*self.absent()}, list[Action]()
        alone = not coordinated and self._partitioner.group_size == 1
        lacks_rank_0 = 0 in self.waiting and alone and self.can_continue_without(self.waiting)
        while lacks_rank_0 and (displaced := self._displaced_by_rank_0(holders, able)) is not None:
            actions += self.retire(now_ns, [displaced])
            del holders[displaced]
        needless = self.too_late(self.waiting) | (self.workless() if self._may_grow() else self.unused())
        if stranded := self._stranded(holders, able, needless):
            actions += self.retire(now_ns, stranded & holders.keys())
            holders, needless = self.holders(), needless | stranded
        spread = self._spread and not self.min_ranks
        placed = assign(self.waiting.keys() - needless, holders, able, spread=spread, device=self._book.device())
        if not self.min_ranks and len(placed) < len(self.waiting.keys() - needless):  # A complete host may yet come.
            placed = {rank: index for rank, index in placed.items() if not able[index].bad_devices}
        if self.min_ranks:
            needed = max(self.usable(len(holders) + len(placed)) - len(holders), 0)
            placed = dict(list(placed.items())[:needed])
        for rank, index in placed.items():
            self._waited[rank] = self.waiting.pop(rank)
            if rank in absent:
                del self._waited[rank]
            self.coming |= {rank} & absent
            record = self._ranks[rank]
            record.host = index
            actions += [] if coordinated else self.start_orders([rank])
            moved = {"rank": rank, "incarnation": record.incarnation, "host": index}
            actions.append(Record({"event": "rank_moved", **moved}))
        return actions

    def start_orders(self, ranks: Collection[int]) -> list[Action]:
        """Orders to start each of `ranks` on its host, independently of the other ranks."""
        records = {rank: self._ranks[rank] for rank in ranks}
        return [Adopt(record.host, rank, record.incarnation, fired=record.fired) for rank, record in records.items()]

    def unassign(self, now_ns: int, rank: int) -> None:
        """Take a rank off its host and let it wait for another one."""
        record = self._ranks[rank]
        record.advance_to(record.incarnation + 1)
        record.alive, record.connected, record.host = False, False, -1
        # An elastic job was not blocked by the ranks that it continued without, so their deadlines start again too.
        self.waiting |= dict.fromkeys([*(self.waiting if self.min_ranks else ()), rank], now_ns + self._wait_ns)
        self.coming.discard(rank)
        self.leaving.discard(rank)
        self._partitioner.stragglers.forget(rank)

    def resume_wait(self, ranks: Collection[int]) -> None:
        """Restore the deadlines of ranks whose new host was unfit. A scheduler may restart that host for ever."""
        self.waiting |= {rank: self._waited[rank] for rank in ranks if rank in self._waited}

    def unassign_stranded(self, now_ns: int) -> None:
        """Take the ranks off lost hosts that were left there because they had exited successfully."""
        lost = self._book.all.keys() - self._book.live().keys()
        for rank in [rank for rank, record in self._ranks.items() if record.host in lost]:
            self.unassign(now_ns, rank)

    def retire(self, now_ns: int, ranks: Collection[int]) -> list[Action]:
        """Terminate the processes of `ranks`. They are replaced only on another host, or when there is room again."""
        actions: list[Action] = []
        for rank in sorted(ranks):
            order = Retire(self._ranks[rank].host, rank, self._ranks[rank].incarnation)
            self.unassign(now_ns, rank)
            self._membership.joins.pop(rank, None)
            actions += [order, Record({"event": "rank_retired", "rank": rank, "incarnation": order.incarnation})]
        return actions

    def admit_ready(self) -> None:
        """Make the ready ranks that are still connected part of the next generation."""
        self.coming -= {rank for rank in self.ready if self._ranks[rank].connected}
        self.ready = set()

    def defer(self, ranks: set[int]) -> None:
        """Leave ranks that have joined out of the generation that is being formed; they join the one after it."""
        self.ready = ranks
        self.coming |= ranks

    def close_gaps(self, now_ns: int) -> list[Action]:
        """Give the hosts of the highest ranks to lower ranks that have none, because torch numbers ranks from 0."""
        most = self._membership.world_size
        size, actions = most - len(self.waiting), list[Action]()
        gaps = sorted(rank for rank in self.waiting if rank < size)
        highest = [rank for rank in range(size, most) if rank not in self.waiting]
        for gap, rank in zip(gaps, highest, strict=True):
            self._ranks[gap].host = self._ranks[rank].host
            del self.waiting[gap]
            actions += self.retire(now_ns, [rank])
        return actions

    def _stranded(self, holders: Mapping[int, int], able: Mapping[int, Host], needless: set[int]) -> set[int]:
        """The tensor-parallel groups that cannot have all their ranks, if the job can continue without them.

        Their remaining places complete rank 0's group first, and then the groups that lack the fewest.
        """
        size, most = self._partitioner.group_size, self._membership.world_size
        if size == 1 or self._membership.is_done():
            return set()
        places = len(holders) + len(assign(self.waiting.keys() - needless, holders, able, spread=False))
        held = Counter(rank // size for rank in holders)
        order = sorted(range(most // size), key=lambda group: (group > 0, -held[group], group * size in needless))
        stranded = self._ranks.keys() - self.with_groups([group * size for group in order[: places // size]])
        return stranded if self.can_continue_without(stranded) else set()

    def _may_grow(self) -> bool:
        """Whether unused ranks may start. They may not after the first Trainer, because they would lack its result."""
        membership = self._membership
        resizable = not membership.policy.owns_step or self._partitioner.home
        return bool(self.min_ranks and membership.step > 0 and membership.trainer == 1 and resizable)

    def _displaced_by_rank_0(self, holders: Mapping[int, int], able: Mapping[int, Host]) -> int | None:
        """The rank that gives its place to rank 0, from which scripts usually report their progress.

        Returns None if a host has room already, or if no rank can make room.
        """
        load = Counter(holders.values())
        room = {index: host.places - load[index] for index, host in able.items()}
        if max(room.values(), default=0) > 0:
            return None
        # During a drain a host has more ranks than places, so several ranks may have to leave.
        candidates = [rank for rank, index in holders.items() if index in room and room[index] + load[index] > 0]
        return max(candidates, key=lambda rank: (room[holders[rank]], rank in self.leaving, rank), default=None)
