"""Which ranks the job has, and on which hosts: ranks wait for a host, leave and come back. Pure.

    trains ── drained ──▶ leaving ── its state is kept ──▶ waiting ── a host has room ──▶ coming ── ready ──▶ trains
       └───── its host or its device is lost ────────────────┘

The job goes on without ranks that are waiting or coming if at least --min-ranks others are left. Not here: when a host
counts as lost, quorum and parity (job.py); who trains which layers (partitioner.py). Invariant: rank 0 always exists.

A job that starts with fewer than MAX hosts has *extra* ranks, which are waiting from the start. `world_size` counts
them; `partitioner.world_size` is the size that the job started with.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages import Adopt, Announce, HeldBefore, JobDone, Join, Pace, Restored, Retire, StopJob

from ..messages import LEASE_NS, Host, Notice
from .actions import Action, Record, Tell
from .hosts import HostBook, assign
from .membership import Membership, State
from .recovery_record import Recovery
from .repartition import Partitioner

GATHER_NS: Final = 500_000_000
"""A stop notice waits this long for those of other hosts: a job that is stopped as a whole is not divided anew."""
FLUSHES: Final = 3
"""Generations that may be spent on a snapshot of the newest step before a planned change."""


@dataclass(slots=True)
class Planned:
    """When a generation begins that nothing forces: ranks are back, or leave; layers or parity are divided anew.

        wanted ─┬─ every rank holds a step of the generation that stands ──▶ now
                └─ not yet: only the memory of ranks has its state       ──▶ once rank 0 tells of a further step

    A rank that is cut off between two steps goes on from a snapshot. Invariant: what is planned costs no step that was
    kept, and no job.
    """

    reason: str = ""
    """Of the generation that is wanted; empty: none is."""
    is_kept: bool = False
    _first: int = NO_STEP

    def begun(self) -> None:
        """Another generation begins, whatever for: it does what was wanted."""
        self.reason, self.is_kept = "", False

    def committed(self, step: int, *, first: bool) -> None:
        """`first`: of its generation, which some rank may not have seen yet."""
        if first:
            self._first = step
        elif step > self._first:
            self.is_kept = True

    @property
    def is_due(self) -> bool:
        """Whether the generation that is wanted may begin."""
        return self.is_kept and bool(self.reason)


class ElasticMembership(Membership, ABC):
    """See the module's docstring."""

    def __init__(
        self,
        world_size: int,
        *,
        generation: int = 0,
        members: Mapping[int, int] | None = None,
        lease_ns: int = LEASE_NS,
        spread: bool = True,
        wait_ns: int = 600_000_000_000,
        min_ranks: int = 0,
        max_ranks: int = 0,
    ) -> None:
        """`spread`: ranks of a lost host go to the others if no host has room; else a host is waited for, `wait_ns`.

        `min_ranks`: the job goes on without them as long as so many are left, until a host comes; 0: never.
        `max_ranks`: it grows from `world_size` to at most so many when hosts come.
        """
        super().__init__(max(world_size, max_ranks), generation=generation, members=members)
        self.partitioner = Partitioner(world_size)
        self._extra = range(world_size, max_ranks)
        self.book = HostBook(lease_ns)
        self._spread = spread
        self._wait_ns = wait_ns
        self._waiting: dict[int, int] = {}  # rank without a host -> until when one is waited for
        self._min_ranks = min_ranks
        self._coming: set[int] = set()  # absent ranks that have a host again, and are not ready yet
        self._leaving: set[int] = set()  # ranks that are to go, once what they have is kept
        self._ready: set[int] = set()  # of those that are on their way back: they wait for a generation
        self._planned = Planned()
        self._noticed: dict[int, int] = {}  # host -> when its stop notice was first heard
        self._flushes = 0
        self._flushing: set[int] = set()  # ranks that have not begun the snapshot that a planned change waits for
        self._store = ""  # where ranks that started together find each other
        self._starts = False  # all ranks are to start anew, once each has a host
        self._unplaced = False  # parity has to wait for the next generation
        for rank in {*self._extra} - self.members.keys():
            self._gives_up(0, rank)

    @abstractmethod
    def tell(self) -> Tell:
        """What agents and protectors must know now."""

    def on_agent_failed(self, index: int, reason: str, *, waits: bool = False) -> list[Action]:
        """A host cannot go on, and the job with it. `waits`: it is to be told so, too."""
        name = self.book.all[index].name if index in self.book.all else str(index)
        return [StopJob(1, f"host {name}: {reason}", but=-1 if waits else index)]

    def _begin(self, now_ns: int, reason: str, cause: dict[str, object] | None = None) -> list[Action]:
        self._planned.begun()
        self._coming -= {rank for rank in self._ready if self.ranks[rank].connected}
        self._ready, self._flushing = set(), set()
        trained = self.together and (cause is not None or bool(self.members))
        actions = super()._begin(now_ns, reason, cause)
        return [*actions, *self._start_all(now_ns)] if trained else actions

    def _place_waiting(self, now_ns: int) -> list[Action]:
        """Give ranks without a host to one, if there is one for them."""
        if not self._waiting:
            return []
        holders = {rank: record.host for rank, record in self.ranks.items() if rank not in self._waiting}
        able = {i: host for i, host in self.book.live().items() if host.connected}
        absent, actions = {*self.absent()}, list[Action]()
        spread = self._spread and not self._min_ranks
        headless = 0 in self._waiting and not self.together and self._may_go_on(self._waiting)
        while headless and (last := self._makes_way(holders, able)) is not None:
            actions += self._retire(now_ns, last)
            del holders[last]
        wanted = self._waiting.keys() - self._late(self._waiting) - (self._workless() if self._grows() else self._new())
        for rank, index in assign(wanted, holders, able, spread=spread).items():
            del self._waiting[rank]
            self._coming |= {rank} & absent
            record = self.ranks[rank]
            record.host = index
            actions += [] if self.together else self._orders([rank])
            moved = {"rank": rank, "incarnation": record.incarnation, "host": index}
            actions.append(Record({"event": "rank_moved", **moved}))
        if not self._starts or not self._can_start():
            return actions
        # Their generation ended with the coordinator before this one, if it stands here.
        return [*actions, *(self._begin(now_ns, "all ranks start") if self.members else self._start_all(now_ns))]

    # ---- fewer ranks, and more again --------------------------------------------------------------------

    def absent(self) -> Collection[int]:
        """See Membership. Those that no host has room for, and those that are on their way back; never rank 0."""
        if not self._waiting and not self._coming:
            return ()
        gone = self._waiting.keys() | self._coming
        return gone - {0} if self._may_go_on(gone) else self._late(gone) | (gone & self._new())

    def _workless(self) -> set[int]:
        """Extra ranks for which the Trainer has no microbatch."""
        known = not self.together and self.partitioner.home is not None
        return {*range(self.partitioner.most_ranks(), self.world_size)} if known else set()

    def _new(self) -> set[int]:
        """Extra ranks that have no part in the training: the job never waits for them."""
        return (
            ({*self._extra} - self.partitioner.members(self.partitioner.now)) | self._workless()
            if self._extra
            else set()
        )

    def _grows(self) -> bool:
        """Whether new ranks may start. Not after the first Trainer: they would lack its result."""
        return bool(
            self._min_ranks and self.step > 0 and self.trainer == 1 and (self.together or self.partitioner.home)
        )

    def _has_room(self) -> bool:
        """Whether some host could take another rank; after a takeover some are not connected yet."""
        places = sum(host.capacity - host.drained for host in self.book.live().values())
        return places > self.world_size - len(self._waiting)

    def _grow(self, now_ns: int) -> list[Action]:
        """Give new ranks to hosts that came before the job could use them."""
        if not self._waiting or not self._has_room():
            return []
        if self.partitioner.home is None and not self.together:  # after a takeover; rank 0 tells it when it joins
            self._planned.reason = "a host has room for more ranks"
        placed = self._place_waiting(now_ns)
        return [*placed, self.tell()] if placed else []

    def _dismiss(self, now_ns: int, ranks: Collection[int]) -> list[Action]:
        """Retire ranks that have joined and that the job has no use for."""
        actions = [action for rank in sorted(ranks) for action in self._retire(now_ns, rank)]
        return [*actions, *self._form_if_waiting(now_ns), self.tell(), *([JobDone()] if self.is_over() else [])]

    def _may_go_on(self, without: Collection[int]) -> bool:
        """Whether the other ranks are enough, as far as is known."""
        left = self.world_size - len(without)
        return bool(self._min_ranks) and (self.together or self.partitioner.home != ()) and left >= self._min_ranks

    def _homeless(self) -> list[tuple[int, int]]:
        """Ranks without which the job cannot go on and for which there is no host, and how long one is waited for."""
        absent = self.absent()
        return [(rank, until) for rank, until in self._waiting.items() if rank not in absent]

    def _makes_way(self, holders: Mapping[int, int], able: Mapping[int, Host]) -> int | None:
        """Who leaves its place to rank 0: whoever looks there for news is to find it. None: there is room, or none."""
        load = Counter(holders.values())
        room = {index: host.capacity - host.drained - load[index] for index, host in able.items()}
        if max(room.values(), default=0) > 0:
            return None
        # A host has more ranks than places while a drain is under way: then several leave.
        there = [rank for rank, index in holders.items() if index in room and room[index] + load[index] > 0]
        return max(there, key=lambda rank: (room[holders[rank]], rank in self._leaving, rank), default=None)

    def _gives_up(self, now_ns: int, rank: int) -> None:
        """A rank has no host any more."""
        record = self.ranks[rank]
        record.alive = record.connected = False
        record.begin_anew()
        record.incarnation += 1
        record.host = -1
        # An elastic job has not been waiting for those that it went on without.
        self._waiting |= dict.fromkeys([*(self._waiting if self._min_ranks else ()), rank], now_ns + self._wait_ns)
        self._coming.discard(rank)
        self._leaving.discard(rank)
        self.partitioner.stragglers.forget(rank)

    def _retire(self, now_ns: int, rank: int) -> list[Action]:
        """Have a rank's process end, and nobody take its place but on another host, or when there is room again."""
        order = Retire(self.ranks[rank].host, rank, self.ranks[rank].incarnation)
        self._gives_up(now_ns, rank)
        self._joins.pop(rank, None)
        return [order, Record({"event": "rank_retired", "rank": rank, "incarnation": order.incarnation})]

    def on_rank_failed(
        self, now_ns: int, index: int, rank: int, reason: str, held: tuple[HeldBefore, ...] = ()
    ) -> list[Action]:
        """A host, which has these snapshots, cannot have that rank any more. The job goes on without it, or ends."""
        host, record = self.book.all.get(index), self.ranks[rank]
        if host is None:
            return []
        host.held = held  # also if a coordinator that took over has given the rank away already
        if record.host != index:
            return []
        host.drained += 1
        host.drained_ranks |= {rank}
        actions = self._retire(now_ns, rank)
        if not self._may_go_on(self._waiting) and not self._has_room():
            return self.on_agent_failed(index, reason, waits=True)
        self._starts = self.together  # those that started when it exited wait for it
        done = [JobDone()] if self.is_over() else []
        return [*actions, *self._place_waiting(now_ns), *self._form_if_waiting(now_ns), self.tell(), *done]

    def on_drain(self, now_ns: int, target: str, *, undo: bool) -> tuple[list[Action], str, str]:
        """`target`: a rank, or a host by name. Actions; why it cannot be, or ""; what happens, in words."""
        named = [host for host in self.book.live().values() if host.name == target]
        ranks = [r for r, record in self.ranks.items() if record.host in {host.index for host in named}]
        if target.isdecimal() and int(target) in self.ranks:
            ranks = [int(target)] if self.ranks[int(target)].host in self.book.all else []
            named = [self.book.all[self.ranks[rank].host] for rank in ranks]
        if undo:
            return self._undo_drain(now_ns, target, named)
        left = self.world_size - len({*self.absent(), *ranks})
        if not ranks:
            return [], f"there is no rank and no host {target!r} that trains", ""
        if not self._may_go_on({*self.absent(), *ranks}):
            least = f"--min-ranks {self._min_ranks}" if self._min_ranks else "it was started without --min-ranks"
            return [], f"the job cannot go on with {left} ranks: {least}", ""
        for host in named:
            own = {rank for rank in ranks if self.ranks[rank].host == host.index}
            host.drained += len(own)
            host.drained_ranks |= own
        self._leaving |= {*ranks}
        self._planned.reason = f"rank {', '.join(map(str, ranks))} of {named[0].name} leaves"
        told = f"{self._planned.reason}; {left} ranks go on"
        return self._go_over(now_ns), "", told

    def _undo_drain(self, now_ns: int, target: str, named: list[Host]) -> tuple[list[Action], str, str]:
        """See on_drain. `named`: the hosts of that name, or the present host of that rank. An empty target means all.

        A rank's present host need not be the one that it was drained from: rank 0 always takes another rank's place.
        """
        hosts = list(self.book.live().values())
        if target.isdecimal() and int(target) in self.ranks:
            named = [host for host in hosts if int(target) in host.drained_ranks] or named
        elif target and not named:
            return [], f"there is no rank and no host {target!r} in the job; see holdfast status", ""
        back = [host for host in named or hosts if host.drained and not host.notice]
        for host in back:
            host.drained, host.drained_ranks = 0, frozenset()
        self._leaving -= {rank for rank in self._leaving if self.ranks[rank].host in {host.index for host in back}}
        told = f"{', '.join(host.name for host in back)} is used again" if back else "nothing is drained there"
        return [*self._place_waiting(now_ns), self.tell()], "", told

    def on_leaving(self, now_ns: int, index: int) -> list[Action]:
        """A host has a stop notice. It says so with every beat, and each time its handover goes as far as it can."""
        host = self.book.all.get(index)
        if host is None or host.lost or host.notice in ("released", "refused"):
            return []
        heard_ns = self._noticed.setdefault(index, now_ns)
        if not host.notice:
            host.drained = host.capacity
            return [*self._answer(host, "heard"), *self.on_leaving(now_ns, index)]
        ranks = {rank for rank, record in self.ranks.items() if record.host == index}
        needless = not ranks and self.state is State.RUNNING and self._planned.is_kept
        places = sum(max(0, one.capacity - one.drained) for one in self.book.live().values())
        if not self._may_go_on(range(places, self.world_size)) or self._is_done():
            return self._answer(host, "released" if needless else "refused")
        if needless and not self._planned.reason:
            return self._answer(host, "released")
        if not ranks or now_ns - heard_ns < GATHER_NS:
            return []
        actions = [action for rank in sorted(ranks & self._coming) for action in self._retire(now_ns, rank)]
        self._leaving |= ranks - self._waiting.keys()
        if self._leaving and self.state is State.RUNNING:
            self._planned.reason = f"host {host.name} has a stop notice"
        if actions or host.notice != "draining":
            actions += [*self._place_waiting(now_ns), *self._answer(host, "draining")]
        return [*actions, *self._go_over(now_ns)]

    def _answer(self, host: Host, notice: Notice) -> list[Action]:
        host.notice = notice
        event = Record({"event": "stop_notice", "host": host.index, "name": host.name, "state": notice})
        said = [Announce(f"host {host.name} has handed over and leaves")] if notice == "released" else []
        return [event, *said, self.tell()]

    def on_ready(self, now_ns: int, rank: int) -> list[Action]:
        """See Membership: the job goes on with it."""
        if rank not in self._coming:
            return []
        if self._late([rank]):
            return [JobDone()] if self.is_over() else []
        if self._is_done():
            self._coming.discard(rank)
            return self._begin(now_ns, f"rank {rank} is back")
        self._ready.add(rank)
        does = "joins" if rank in self._extra else "is back"
        self._planned.reason = f"rank {', '.join(map(str, sorted(self._ready)))} {does}"
        return self._go_over(now_ns)

    def _is_done(self) -> bool:
        """Whether the last step is."""
        return any(record.has_left(self.trainer) for record in self.ranks.values())

    def _late(self, ranks: Collection[int]) -> set[int]:
        """Those of them that would come back when there is nothing left to do, and no state of their own."""
        return {*ranks} - self.partitioner.members(self.partitioner.now) if self._is_done() else set()

    def on_join(self, now_ns: int, rank: int, generation: int, joined: Join) -> list[Action]:
        """See Membership."""
        if rank == 0:
            self.partitioner.home = joined.stages  # who is absent depends on it
        if joined.trainer < self.trainer and rank in self._new() - self._waiting.keys():
            return self._dismiss(now_ns, [rank])
        if rank in self._coming and (self.state is State.RUNNING or self._late([rank])):
            return self.on_ready(now_ns, rank)  # the others did not wait for it
        self._coming.discard(rank)
        return super().on_join(now_ns, rank, generation, joined)

    def _form_if_complete(self, now_ns: int) -> list[Action]:
        """See Membership. Whoever leaves does so once all have joined: what it has is kept then."""
        if self.together:
            return super()._form_if_complete(now_ns)
        if self.partitioner.home == ():
            self._leaving = set()  # when they were to, that was not known
        if not self._all_joined():
            return super()._form_if_complete(now_ns)
        if useless := self._late(self._joins) | (self._workless() & self._joins.keys()):
            return self._dismiss(now_ns, useless)
        if self._flushes < FLUSHES and self._costs_steps():
            return self._flush(now_ns)
        self._flushes = 0
        if not self._leaving or not self._leaving <= self._joins.keys():
            return super()._form_if_complete(now_ns)
        leaving, self._leaving = sorted(self._leaving), set()
        self._by_hand += tuple(sorted({self._joins[rank].by_hand for rank in leaving} - {""}))
        for index in {self.ranks[rank].host for rank in leaving}:
            # All reports count: a rank may have joined before the snapshot of the one beside it was whole.
            told = [self._joins[rank] for rank in leaving if self.ranks[rank].host == index]
            held = [one for joined in told for one in (HeldBefore(joined.held_under, joined.held), *joined.before)]
            self.book.all[index].held = tuple(held)
        actions = [action for rank in leaving for action in self._retire(now_ns, rank)]
        reason = f"rank {', '.join(map(str, leaving))} has left"
        return [*actions, *self._place_waiting(now_ns), *self._begin(now_ns, reason), self.tell()]

    def _costs_steps(self) -> bool:
        """Whether a planned change would go back to an older step: while parity lags, ranks leave snapshots out."""
        now = self.partitioner.now
        members = self.partitioner.members(now)
        if not members <= self._joins.keys() or not (self._leaving or self._better or len(members) < len(self._joins)):
            return False
        live = {rank for rank in members if self._joins[rank].live_step > 0}
        lends = all(self._joins[rank].replicates for rank in members)  # to one that has just been replaced
        if live != members and not (lends and all(live & {*stage.ranks} for stage in self.partitioner.stages(now))):
            return False
        step = max(self._joins[rank].live_step for rank in members)  # those cut off at its barrier have it ready
        return any(step not in self._joins[rank].under(now.number).get(rank, ()) for rank in members)

    def _flush(self, now_ns: int) -> list[Action]:
        """Put the change off by one generation of the ranks as they were, which begins with a snapshot."""
        self._flushes, self._flushing = self._flushes + 1, {*self.partitioner.members(self.partitioner.now)}
        self._ready = self._joins.keys() - self._flushing
        self._coming |= self._ready
        self._joins = {rank: self._joins[rank] for rank in self._flushing}
        better, self._better = self._better, None
        actions = super()._form_if_complete(now_ns)
        self._better = better
        return actions

    def on_restored(self, rank: int, restored: Restored) -> list[Action]:
        """See Membership. A rank that has restored has begun its snapshot, and joins only when that is whole."""
        actions = super().on_restored(rank, restored)
        if restored.generation != self.generation or rank not in self._flushing:
            return actions
        self._flushing.remove(rank)
        return actions if self._flushing else [*actions, *self._begin(restored.restored_ns, "the last step is kept")]

    def _give_up(self, now_ns: int, reason: str) -> list[Action]:
        """See Membership. Ranks that are coming are waited for first: their hosts may hold what is missing."""
        if not self._coming or self._is_done():
            return super()._give_up(now_ns, reason)
        self._coming = set()
        return self._start_all(now_ns) if self.together else []

    def _recovered(self, recovery: Recovery, step: int | None, committed_ns: int) -> list[Action]:
        """See Membership. Now is the time for what makes later steps faster, or safer."""
        if step is not None and self.partitioner.home:
            if self._unplaced:
                self._planned.reason = "parity is placed anew"
            self._rebalance("layers are divided anew")
        return super()._recovered(recovery, step, committed_ns)

    def _rebalance(self, reason: str) -> None:
        """Plan another partition of the same ranks, if the job is elastic and that makes steps shorter."""
        self._better = self.partitioner.better() if self._min_ranks and self.partitioner.home else None
        if self._better is not None:
            self._planned.reason = reason

    def on_pace(self, now_ns: int, rank: int, pace: Pace) -> list[Action]:
        """A rank says how fast it computes. A straggler is named, and in an elastic job it is given less."""
        stragglers = self.partitioner.stragglers
        if pace.generation != self.generation or not stragglers.heard(rank, pace):
            return []
        row = self._straggler_row(rank)
        does = f"takes {row['slowdown']} times as long as expected" if rank in stragglers.slow else "is no longer slow"
        line = f"rank {rank} on {row['host']} {does}"
        if not self._is_done():
            self._rebalance(line)
        return [Record({"event": "straggler", **row}), Announce(line), *self._go_over(now_ns)]

    def _straggler_row(self, rank: int) -> dict[str, object]:
        host, slowdown = self.book.all.get(self.ranks[rank].host), self.partitioner.stragglers.slow.get(rank, 1.0)
        return {"rank": rank, "host": host.name if host is not None else "", "slowdown": slowdown}

    def on_committed(
        self, rank: int, generation: int, step: int, committed_ns: int, loss: float, first: bool
    ) -> list[Action]:
        """See Membership. What is planned may be due now."""
        actions = super().on_committed(rank, generation, step, committed_ns, loss, first)
        if generation == self.generation:
            self._planned.committed(step, first=first)
            actions += self._grow(committed_ns) if self._extra and rank == 0 else []
        if self.together and (self._coming or self._leaving) and not self._planned.reason:
            self._planned.reason = "all ranks start anew on the hosts that the job has now"
        return [*actions, *self._go_over(committed_ns)]

    def _go_over(self, now_ns: int) -> list[Action]:
        """Begin the generation that is planned, if it is due."""
        if not self._planned.is_due or self.state is not State.RUNNING or self._recovery is not None:
            return []
        reason = self._planned.reason
        return self._begin(now_ns, reason, {"rank": None, "reason": reason, "planned": True, "detected_ns": now_ns})

    # ---- ranks that start anew together ---------------------------------------------------------------

    def _start_all(self, now_ns: int) -> list[Action]:
        """Have all ranks start anew, first that whose host opens the store in which they find each other."""
        self._starts, self._store, self._joins = False, "", {}
        actions = [action for rank in sorted(self._leaving) for action in self._retire(now_ns, rank)]
        actions += self._place_waiting(now_ns)
        self._starts, self._coming = not self._can_start(), set()
        if self._starts:
            return actions
        actions += self._close_gaps(now_ns)
        incarnation = 1 + max(record.incarnation for record in self.ranks.values())
        for record in self.ranks.values():
            record.begin_anew()
            record.incarnation, record.alive, record.connected = incarnation, False, False
        return [*actions, *([self.tell()] if self._min_ranks else []), *self._orders([0])]

    def _can_start(self) -> bool:
        return self._waiting.keys() <= self._new() or self._may_go_on(self._waiting)

    def _close_gaps(self, now_ns: int) -> list[Action]:
        """torch numbers ranks from 0 without gaps: the last ranks leave their places to those that have no host."""
        size, actions = self.world_size - len(self._waiting), list[Action]()
        gaps = sorted(rank for rank in self._waiting if rank < size)
        last = [rank for rank in range(size, self.world_size) if rank not in self._waiting]
        for gap, rank in zip(gaps, last, strict=True):
            self.ranks[gap].host = self.ranks[rank].host
            del self._waiting[gap]
            actions += self._retire(now_ns, rank)
        return actions

    def _orders(self, ranks: Collection[int]) -> list[Action]:
        """Have a process started for each of them."""
        records = {rank: self.ranks[rank] for rank in ranks}
        if not self.together or not ranks:
            return [Adopt(record.host, rank, record.incarnation) for rank, record in records.items()]
        absent = self.absent()
        load = Counter(each.host for number, each in self.ranks.items() if number not in absent)
        on_hosts = {host: (load[host], place, len(load)) for place, host in enumerate(sorted(load))}
        size = load.total()
        return [
            Adopt(record.host, rank, record.incarnation, True, self._store, on_hosts[record.host], size)
            for rank, record in records.items()
        ]

    def on_store(self, store: str) -> list[Action]:
        """The first of them has started, and the others find each other there."""
        if store == self._store:
            return []  # the others have started there
        self.together, self._store = True, store
        absent = self.absent()
        return self._orders([rank for rank, record in self.ranks.items() if not record.alive and rank not in absent])
