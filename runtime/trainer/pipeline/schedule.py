"""Pipeline schedules: the order in which each rank runs its forward and backward passes. No I/O.

    rank 0  F0 F1 F2 F3 B0 F4 B1 F5 B2 B3 B4 B5      "1f1b" with 4 stages and 6 microbatches: one warm-up forward
    rank 1     F0 F1 F2 B0 F3 B1 F4 B2 F5 B3 ..      per later stage, then alternating forwards and backwards,
    rank 2        F0 F1 B0 F2 B1 F3 B2 F4 B3 ..      then the remaining backwards
    rank 3           F0 B0 F1 B1 F2 B2 F3 B3 ..

    plan ──▶ order for each rank ──▶ simulation in integer ticks ──▶ makespan, and when to wait for sends (`reap`)

Ranks that share microbatches, directly or indirectly, are scheduled together. Independent replicas are scheduled
separately. The algorithm depends on the paths:

- "1f1b" where all microbatches visit the same ranks in the same rounds: classical 1F1B, interleaved as in Megatron if
  there are several rounds.
- "1f1b" where microbatches alternate between two orders of the same ranks: swapped_schedule.py, provided that its
  result is about as short as the schedule of a single order.
- "1f1b" with any other paths (rerouted or uneven): greedy list scheduling with a limit on each rank's forwards in
  flight. Actions nearest to the loss go first. Ties go to the oldest microbatch, or rotate evenly over the routes.
- "zero_bubble": the order of "1f1b", in which a backward pass (B) leaves its weights' gradients to a later action (W).
  A rank runs its oldest W when it would wait, or when too many are pending. A `roomy` schedule holds up to twice the
  activations and pending W actions, so that a late transfer or a slow pass does not stall the other ranks.
- "gpipe": the same greedy algorithm without limits, and with no backward on a rank before its last forward. Backwards
  run in ascending microbatch order, not in reverse, so that siblings in the gradient tree are merged early.

Invariants, which tests/support/schedules.py checks for a given schedule:

- All per-rank lists are consistent with one global order of actions, so blocking receives cannot deadlock.
- For every plan, messages from one rank to another are consumed in the order in which they are sent.
- In the global order, a send in reap[i] is consumed before action i starts, so waiting for it there cannot deadlock.
- An in-flight limit is exceeded only where respecting it would deadlock. peak_in_flight is the actual maximum.
"""

import heapq
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from itertools import accumulate, groupby
from typing import Literal

from holdfast.proto.errors import ConfigError
from holdfast.proto.planning.plan import Path, Plan
from holdfast.proto.planning.planner import to_ticks

from .launch_order import Launch, TimedPass, order_launches
from .swapped_schedule import TURN, Stop, weave

EXTRA_IN_FLIGHT = (0, 1, 2, 3, 4)
"""In-flight allowances that the greedy planner tries beyond a rank's depth: more memory for less idle time."""
WORTH_MEMORY = 1.03
"""The planner picks the schedule with the least memory within 3% of the fastest, since further memory gains little."""
INTERLEAVED_MAX = 1.1
"""The greedy planner is used if a swapped schedule is longer than this multiple of plain 1F1B."""


@dataclass(frozen=True, slots=True)
class Action:
    """One pass of a microbatch: forward ("F"), backward ("B"), or the weight gradients that B has left ("W").

    `hop` is an index into the microbatch's path. A B without a W computes all gradients.
    """

    kind: Literal["F", "B", "W"]
    microbatch: int
    hop: int

    def __str__(self) -> str:
        return f"{self.kind}{self.microbatch}.{self.hop}"


@dataclass(frozen=True, slots=True)
class RankSchedule:
    """One rank's actions. Before actions[i], the rank may wait for the sends of actions[j] for each j in reap[i]."""

    actions: tuple[Action, ...]
    reap: tuple[tuple[int, ...], ...]
    peak_in_flight: int
    """The largest number of (microbatch, hop) pairs whose forward has run and whose backward has not."""
    launches: tuple[tuple[Launch, ...], ...] = ()
    """The transfers before each action, and those after the last, for a transport that needs one order."""


@dataclass(frozen=True, slots=True)
class Schedule:
    """The schedules of all ranks. `makespan` is in the unit of the costs, and assumes free communication."""

    ranks: tuple[RankSchedule, ...]
    makespan: float


def make_schedule(
    plan: Plan,
    *,
    forward_cost: float = 1.0,
    backward_cost: float = 2.0,
    layer_costs: Sequence[float] | None = None,
    in_flight: Mapping[int, int] | None = None,
    roomy: bool = False,
) -> Schedule:
    """Order all actions of a step.

    A hop costs `forward_cost` or `backward_cost`, multiplied by the sum of its layers' `layer_costs` if those are
    passed. `in_flight` limits the forwards in flight by rank. Limited ranks, and the ranks that share microbatches with
    them, use the greedy planner. A limit that would deadlock is exceeded, so check peak_in_flight.
    """
    work = _Work.of(plan, forward_cost, backward_cost, layer_costs)
    limits = dict(in_flight or {})
    if limits and plan.schedule == "gpipe":
        raise ConfigError("gpipe keeps every forward in flight: in_flight cannot be given")
    for rank, limit in limits.items():
        if limit < 1 or not 0 <= rank < plan.world_size:
            raise ConfigError("in_flight needs ranks of the plan and at least 1", rank=rank, limit=limit)
    orders: dict[int, list[int]] = {rank: [] for rank in range(plan.world_size)}
    for ranks, microbatches in _islands(plan):
        rounds = _rounds(plan, microbatches)
        if plan.schedule == "gpipe":
            orders.update(_Greedy(work, ranks, microbatches, None).run()[1])
        elif rounds is not None and not ranks & limits.keys():
            runs, stages = rounds
            is_early = roomy if plan.schedule == "zero_bubble" else len(runs) > stages
            orders.update(_classical(work, runs, stages, microbatches, lead=2 if is_early else 1))
        else:
            interleaved = None if ranks & limits.keys() else _interleaved(work, len(ranks), microbatches)
            orders.update(interleaved or _least_memory(work, microbatches, limits))
        if plan.schedule == "zero_bubble" and len(ranks) > 1:
            orders.update(_with_weight_passes(work, {rank: orders[rank] for rank in ranks}, roomy=roomy))
    work = work.split(action for order in orders.values() for action in order)
    starts, ends = _replay(work, orders)
    launches = _launches(work, orders, starts, ends)
    ranks_done = tuple(
        replace(_rank_schedule(work, orders[rank], starts, ends), launches=launches[rank])
        for rank in range(plan.world_size)
    )
    return Schedule(ranks_done, max(ends.values(), default=0) * work.tick)


@dataclass(frozen=True, slots=True)
class _Work:
    """A plan's visits, that is, its (microbatch, hop) pairs, numbered in that order.

    Action 2x is the forward of visit x, action 2x + 1 is its backward, and action ~x is its W. Actions are plain
    integers because the greedy planner handles each one about ten times.
    """

    first: tuple[int, ...]
    """The number of each microbatch's first visit, followed by the total number of visits."""
    rank: tuple[int, ...]
    microbatch: tuple[int, ...]
    hop: tuple[int, ...]
    left: tuple[int, ...]
    """For each visit, the number of later hops in its path."""
    ticks: tuple[int, ...]
    """Duration of each action. It is never 0, so an action always starts strictly after its dependencies start."""
    tick: float

    @staticmethod
    def of(plan: Plan, forward: float, backward: float, layers: Sequence[float] | None) -> _Work:
        """Number the visits, and convert costs to ticks."""
        if layers is not None and len(layers) != plan.layers:
            raise ConfigError(f"{len(layers)} layer costs for {plan.layers} layers: one each is needed")
        visits = [(m, h, hop) for m, path in enumerate(plan.paths) for h, hop in enumerate(path.hops)]
        weights = [1.0 if layers is None else sum(layers[layer] for layer in hop.layers) for _, _, hop in visits]
        costs = [weight * cost for weight in weights for cost in (forward, backward)]
        ticks = to_ticks(costs)
        dearest = max(range(len(ticks)), key=ticks.__getitem__, default=None)
        return _Work(
            first=tuple(accumulate((len(path.hops) for path in plan.paths), initial=0)),
            rank=tuple(hop.rank for _, _, hop in visits),
            microbatch=tuple(m for m, _, _ in visits),
            hop=tuple(h for _, h, _ in visits),
            left=tuple(len(plan.paths[m].hops) - 1 - h for m, h, _ in visits),
            ticks=tuple(max(1, duration) for duration in ticks),
            tick=costs[dearest] / ticks[dearest] if dearest is not None and ticks[dearest] else 0.0,
        )

    def split(self, actions: Iterable[int]) -> _Work:
        """Halve each backward whose W is among `actions`. A W takes as long as the rest of its backward."""
        ticks = list(self.ticks)
        for backward in (2 * ~action + 1 for action in actions if action < 0):
            ticks[backward] = max(1, ticks[backward] // 2)
        return replace(self, ticks=tuple(ticks))

    def duration(self, action: int) -> int:
        """The ticks of any action."""
        return self.ticks[2 * ~action + 1 if action < 0 else action]

    def before(self, action: int) -> int | None:
        """Return the action whose result this one needs. Its visit's earlier actions are implied."""
        if action < 0:
            return None
        visit, backward = divmod(action, 2)
        if backward:
            return action + 2 if self.left[visit] else action - 1
        return action - 2 if self.hop[visit] else None

    def after(self, action: int) -> int | None:
        """The action that needs this one's result."""
        if action < 0:
            return None
        visit, backward = divmod(action, 2)
        if backward:
            return action - 2 if self.hop[visit] else None
        return action + 2 if self.left[visit] else action + 1

    def queue(self, action: int) -> int:
        """Return an action's queue on its rank: the sending rank, -1 for dataset input, or -2 or -3 if it is local."""
        before, rank = self.before(action), self.rank[action >> 1]
        if before is None:
            return -1
        sender = self.rank[before >> 1]
        return sender if sender != rank else -2 - (action & 1)

    def public(self, action: int) -> Action:
        """Convert an action's number to an Action."""
        if action < 0:
            return Action("W", self.microbatch[~action], self.hop[~action])
        visit, backward = divmod(action, 2)
        return Action("B" if backward else "F", self.microbatch[visit], self.hop[visit])


def _islands(plan: Plan) -> list[tuple[set[int], list[int]]]:
    """Return the smallest groups of ranks that share no microbatch with each other, with their sorted microbatches."""
    islands: list[tuple[set[int], list[int]]] = []
    for path, group in groupby(range(plan.microbatches), key=lambda m: plan.paths[m]):
        ranks, microbatches = {hop.rank for hop in path.hops}, list(group)
        for island in [island for island in islands if island[0] & ranks]:
            islands.remove(island)
            ranks |= island[0]
            microbatches += island[1]
        islands.append((ranks, sorted(microbatches)))
    return islands


def _runs(path: Path) -> list[tuple[int, int]]:
    """Return a path as (rank, number of hops) pairs, merging consecutive hops on the same rank."""
    return [(rank, len(list(hops))) for rank, hops in groupby(path.hops, key=lambda hop: hop.rank)]


def _rounds(plan: Plan, microbatches: Sequence[int]) -> tuple[list[tuple[int, int]], int] | None:
    """Return (runs, stages) if these microbatches all visit the same distinct ranks in one or more full rounds."""
    ways = {tuple(_runs(path)) for path in {plan.paths[m] for m in microbatches}}
    runs = list(ways.pop())
    stages = len({rank for rank, _ in runs})
    regular = runs and len(runs) % stages == 0 and all(run[0] == runs[i % stages][0] for i, run in enumerate(runs))
    return (runs, stages) if regular and not ways else None


def _classical(
    work: _Work, runs: Sequence[tuple[int, int]], stages: int, microbatches: Sequence[int], *, lead: int
) -> dict[int, list[int]]:
    """Classical 1F1B: warm up, alternate, drain. With several rounds, microbatches run in groups of `stages`.

    An incomplete last group is padded with dummy microbatches, which are then removed from the lists. Removing actions
    cannot introduce a deadlock or reorder messages. Without the padding, Megatron's order for such a group can
    deadlock. A rank warms up with `lead` forwards for each later stage. Megatron's 2 leave time for transfers. With 1,
    no rank holds more activations than the first one does without interleaving.
    """
    rounds = len(runs) // stages
    slots = [*microbatches, *[None] * (-len(microbatches) % stages)]
    groups = [slots[i : i + stages] for i in range(0, len(slots), stages)]
    forwards = [(m, turn) for group in groups for turn in range(rounds) for m in group]
    backwards = [(m, turn) for group in groups for turn in reversed(range(rounds)) for m in group]
    offsets = list(accumulate((hops for _, hops in runs), initial=0))

    def actions(stage: int, microbatch: int | None, turn: int, backward: int) -> list[int]:
        if microbatch is None:
            return []
        begin, end = offsets[turn * stages + stage], offsets[turn * stages + stage + 1]
        visits = range(work.first[microbatch] + begin, work.first[microbatch] + end)
        return [2 * visit + backward for visit in (reversed(visits) if backward else visits)]

    orders: dict[int, list[int]] = {}
    for stage in range(stages):
        warm_up = min(len(forwards), lead * (stages - 1 - stage) + (rounds - 1) * stages)
        order = orders[runs[stage][0]] = []
        for turn in range(len(forwards) + warm_up):
            if turn < len(forwards):
                order += actions(stage, *forwards[turn], 0)
            if turn >= warm_up:
                order += actions(stage, *backwards[turn - warm_up], 1)
    return orders


def _interleaved(work: _Work, ranks: int, microbatches: Sequence[int]) -> dict[int, list[int]] | None:
    """Return the schedule for swapped stages, or None if it does not apply to these paths or is too long."""
    spans = {m: range(work.first[m], work.first[m + 1]) for m in microbatches}
    forwards = sorted(work.ticks[2 * visit] for visits in spans.values() for visit in visits)
    if not forwards:
        return None
    # The threshold is half the median, so that a stage that merely has fewer layers is not treated as free.
    brief = forwards[len(forwards) // 2] / 2
    chains = {m: tuple(Stop(work.rank[v], work.ticks[2 * v] < brief) for v in visits) for m, visits in spans.items()}
    interleaved = weave(chains)
    if interleaved is None or interleaved.length > INTERLEAVED_MAX * TURN * (len(microbatches) + ranks - 1):
        return None
    return {
        rank: [2 * (work.first[m] + hop) + backward for m, hop, backward in order]
        for rank, order in interleaved.orders.items()
    }


def _rotate_routes(work: _Work, microbatches: Sequence[int]) -> list[int]:
    """Order the microbatches so that all routes through the ranks progress at the same rate.

    In ascending order, a rank that feeds two others would leave the second idle until the first had all its work.
    """
    ways: dict[tuple[int, ...], list[int]] = defaultdict(list)
    for microbatch in microbatches:
        ways[work.rank[work.first[microbatch] : work.first[microbatch + 1]]].append(microbatch)
    turns = ((Fraction(2 * i + 1, len(way)), m) for way in ways.values() for i, m in enumerate(way))
    return [microbatch for _, microbatch in sorted(turns)]


def _depths(work: _Work, microbatches: Sequence[int]) -> dict[int, int]:
    """Return the number of forwards that each rank needs in flight to avoid idle time.

    As in 1F1B, this is one for each hop up to the loss, because that many start before the first one returns. A rank
    that can finish its own part several times in that period needs more, such as a small stage that feeds several large
    ones.
    """
    visits = [visit for m in microbatches for visit in range(work.first[m], work.first[m + 1])]
    loads, counts = defaultdict[int, int](int), defaultdict[int, int](int)
    for visit in visits:
        loads[work.rank[visit]] += work.ticks[2 * visit] + work.ticks[2 * visit + 1]
        counts[work.rank[visit]] += 1
    busiest, way, depths = max(loads.values(), default=1), 0, dict.fromkeys(loads, 0)
    for visit in reversed(visits):
        rank, left = work.rank[visit], work.left[visit]
        way = (way if left else 0) + work.ticks[2 * visit] + work.ticks[2 * visit + 1]
        depths[rank] = max(depths[rank], left + 1, -(-way * counts[rank] // busiest))
    return depths


def _least_memory(work: _Work, microbatches: Sequence[int], limits: dict[int, int]) -> dict[int, list[int]]:
    """Return the greedy order that uses the least memory among those that are close to the fastest."""
    depths = _depths(work, microbatches)
    turns = dict.fromkeys((tuple(microbatches), tuple(_rotate_routes(work, microbatches))))
    tried = [
        _Greedy(work, depths, turn, {r: d + extra for r, d in depths.items()} | limits).run()
        for extra in (EXTRA_IN_FLIGHT if depths.keys() - limits.keys() else (0,))
        for turn in turns
    ]
    fastest = min(end for end, _ in tried)
    return next(orders for end, orders in tried if end <= fastest * WORTH_MEMORY)


class _Greedy:
    """List scheduling of one group of ranks: an idle rank starts the best action at the head of one of its queues.

    A rank has one queue per sender, and only the head of a queue may start, so messages are received in the order in
    which they were sent. The head of a queue has all its inputs, so only an in-flight limit can block it. If limits
    block every action, the forward nearest to its loss starts anyway. The simulation therefore always terminates, and
    its order of completion proves that the lists cannot deadlock.
    """

    def __init__(
        self, work: _Work, ranks: Iterable[int], microbatches: Sequence[int], limits: Mapping[int, int] | None
    ) -> None:
        """`microbatches` is in priority order. `limits=None` selects GPipe: each rank runs all its forwards first."""
        self._work = work
        self._limits = limits
        self._orders: dict[int, list[int]] = {rank: [] for rank in sorted(ranks)}
        self._queues: dict[int, dict[int, deque[int]]] = {rank: defaultdict(deque) for rank in self._orders}
        self._in_flight = dict.fromkeys(self._orders, 0)
        self._forwards_left = dict.fromkeys(self._orders, 0)
        self._running: list[tuple[int, int]] = []
        self._busy: set[int] = set()
        self._turn = {microbatch: turn for turn, microbatch in enumerate(microbatches)}
        for microbatch in microbatches:
            visits = range(work.first[microbatch], work.first[microbatch + 1])
            for visit in visits:
                self._forwards_left[work.rank[visit]] += 1
            if visits:
                self._enqueue(2 * visits[0])

    def run(self) -> tuple[int, dict[int, list[int]]]:
        """Run the simulation. Returns the finish time and each rank's order."""
        now, changed = 0, set(self._orders)
        while True:
            for rank in sorted(changed - self._busy):
                self._start(self._best([rank], limited=True), now)
            if not self._running and not self._start(self._best(self._orders, limited=False), now):
                return now, self._orders
            now, changed = self._running[0][0], set()
            while self._running and self._running[0][0] == now:
                changed |= self._finish(heapq.heappop(self._running)[1])

    def _best(self, ranks: Iterable[int], *, limited: bool) -> int | None:
        """Choose among the queue heads that may start: the one nearest to the loss, then by microbatch priority.

        This applies to forwards and backwards alike, because work near the loss has the longest backward path ahead.
        """
        work, best = self._work, None
        for rank in ranks:
            full = limited and self._limits is not None and self._in_flight[rank] >= self._limits[rank]
            early = self._limits is None and self._forwards_left[rank] > 0
            for queue in self._queues[rank].values():
                if not queue:
                    continue
                visit, backward = divmod(queue[0], 2)
                if early if backward else full:
                    continue
                key = (work.left[visit], self._turn[work.microbatch[visit]], queue[0])
                if best is None or key < best:
                    best = key
        return None if best is None else best[2]

    def _start(self, action: int | None, now: int) -> bool:
        if action is None:
            return False
        rank = self._work.rank[action >> 1]
        self._queues[rank][self._work.queue(action)].popleft()
        self._in_flight[rank] += -1 if action & 1 else 1
        self._forwards_left[rank] -= 0 if action & 1 else 1
        self._orders[rank].append(action)
        self._busy.add(rank)
        heapq.heappush(self._running, (now + self._work.ticks[action], action))
        return True

    def _finish(self, action: int) -> set[int]:
        """Free the action's rank and queue its successor. Returns the ranks that may now be able to start something."""
        rank, after = self._work.rank[action >> 1], self._work.after(action)
        self._busy.remove(rank)
        if after is None:
            return {rank}
        self._enqueue(after)
        return {rank, self._work.rank[after >> 1]}

    def _enqueue(self, action: int) -> None:
        self._queues[self._work.rank[action >> 1]][self._work.queue(action)].append(action)


def _with_weight_passes(work: _Work, orders: Mapping[int, Sequence[int]], *, roomy: bool) -> dict[int, list[int]]:
    """Add the W actions to the orders of one group of ranks.

    A split has a cost, so a `roomy` schedule splits only each rank's last backwards if the step is then as short.
    """
    pending_max = len(orders) * (2 if roomy else 1)
    each = [[~(action >> 1) for action in order if action & 1] for order in orders.values()]
    counts = (pending_max, 2 * pending_max) if roomy else ()
    choices = [{weights for own in each for weights in own[-count:]} for count in (*counts, len(work.rank))]
    replays = (_replay(work.split(chosen), orders, chosen, pending_max) for chosen in choices)
    starts, _ = min(replays, key=lambda times: max(times[1].values()))
    found: dict[int, list[int]] = {rank: [] for rank in orders}
    for action in sorted(starts, key=starts.__getitem__):
        order = found[work.rank[~action if action < 0 else action >> 1]]
        is_useless = action < 0 and order[-1] == 2 * ~action + 1 and work.after(order[-1]) is None
        if not is_useless:  # No rank waits for the B of a first hop.
            order.append(action)
    return found


def _replay(
    work: _Work, orders: Mapping[int, Sequence[int]], weights: Collection[int] = (), pending_max: int = 0
) -> tuple[dict[int, int], dict[int, int]]:
    """Return each action's start and end tick if it runs as early as possible. This defines the global order.

    Each W among `weights` is added after its backward: when its rank would wait for at least half of its duration, or
    once `pending_max` are pending.
    """
    starts: dict[int, int] = {}
    ends: dict[int, int] = {}
    done = dict.fromkeys(orders, 0)
    free = dict.fromkeys(orders, 0)
    pending: dict[int, deque[int]] = {rank: deque() for rank in orders}

    def run(rank: int, action: int, earliest: int = 0) -> None:
        starts[action] = max(free[rank], earliest)
        ends[action] = free[rank] = starts[action] + work.duration(action)

    ready = deque(orders)
    while ready:
        rank = ready.popleft()
        order, postponed = orders[rank], pending[rank]
        while done[rank] < len(order):
            action = order[done[rank]]
            before, after = work.before(action), work.after(action)
            if before is not None and before not in ends:
                break
            arrival = 0 if before is None else ends[before]
            while postponed and (
                len(postponed) >= pending_max or 2 * (arrival - free[rank]) >= work.duration(postponed[0])
            ):
                run(rank, postponed.popleft())
            run(rank, action, arrival)
            if action & 1 and ~(action >> 1) in weights:
                postponed.append(~(action >> 1))
            done[rank] += 1
            if after is not None and work.rank[after >> 1] != rank:
                ready.append(work.rank[after >> 1])
    assert all(done[rank] == len(order) for rank, order in orders.items()), "the order deadlocks"
    for rank, postponed in pending.items():
        for action in postponed:
            run(rank, action)
    return starts, ends


def _launches(
    work: _Work, orders: Mapping[int, Sequence[int]], starts: Mapping[int, int], ends: Mapping[int, int]
) -> dict[int, tuple[tuple[Launch, ...], ...]]:
    """Place each rank's transfers between its actions."""
    passes = {a: TimedPass(rank, i, starts[a], ends[a]) for rank, order in orders.items() for i, a in enumerate(order)}
    pairs = ((one, passes[after]) for action, one in passes.items() if (after := work.after(action)) is not None)
    found = order_launches(passes.values(), [(one, to) for one, to in pairs if one.rank != to.rank])
    return {rank: tuple((*found.get((rank, i), ()),) for i in range(len(order) + 1)) for rank, order in orders.items()}


def _rank_schedule(
    work: _Work, order: Sequence[int], starts: Mapping[int, int], ends: Mapping[int, int]
) -> RankSchedule:
    """Build one rank's schedule, including when it may wait for each send and its peak number of forwards in flight."""
    sent: list[tuple[int, int]] = []
    reap: list[tuple[int, ...]] = []
    for index, action in enumerate(order):
        reaped: list[int] = []
        while sent and sent[0][0] <= starts[action]:
            reaped.append(heapq.heappop(sent)[1])
        reap.append(tuple(sorted(reaped)))
        after = work.after(action)
        if after is not None and work.rank[after >> 1] != work.rank[action >> 1]:
            heapq.heappush(sent, (ends[after], index))
    held = accumulate(-1 if action & 1 else 1 for action in order if action >= 0)
    return RankSchedule(tuple(work.public(action) for action in order), tuple(reap), max(held, default=0))
