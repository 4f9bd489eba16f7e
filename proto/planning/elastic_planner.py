"""Plans which rank trains which layers after ranks are permanently lost, or join. No I/O.

    stages, remaining ranks ──▶ reroute:     the same cut; a lost rank's microbatches go to the others of its stage
                            ──▶ repartition: a new cut over all ranks; among the fastest, the one that moves least
    stages, costs           ──▶ step_seconds, moved_bytes: a plan's step time, and the cost of switching to it

    PP=2 x DP=2, 16 layers:  0 1 | 2 3     rank 1 is lost:   reroute       0 | 2 3      0.53 of the throughput
                             8   | 8                         repartition   5 | 11       0.77

A *cut* divides the layers into stages. A step takes the time of one microbatch through all
stages, plus the remaining microbatches of the busiest rank:

    seconds = sum of all layers + max over ranks of (microbatches - 1) x its layers          (1F1B; ranks of speed 1)

The sum is the same for every cut, so the search minimizes only the second term. A bound on that term determines how
many microbatches of which layers each rank can take, and a cut is then a path from the first layer and rank to the last
ones. The ranks form a *line* in the order of their layers, so that neighbours take over from each other and ranks far
from a loss keep their layers. Stages are kept similar in size (SMALLEST); for such stages, the formula is mostly within
7 % of the schedule's makespan, which is up to 16 % longer if many stages differ in their ranks. The formula ignores
transfers and the gradient sum.

Invariants:

* The result depends only on the arguments.
* Every rank of a plan is a member, is in one stage, and has at least one microbatch.
"""

import heapq
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, chain, pairwise
from types import MappingProxyType
from typing import Final

import numpy as np
import numpy.typing as npt

from .plan import Stage
from .planner import to_ticks

WORTH_MOVING: Final = 1.02
"""A plan that moves fewer bytes is preferred if its step takes at most this multiple of the shortest."""
WORTH_MOVING_FEW: Final = 1.006
"""The same limit for at most FEW ranks, where few can be disturbed. Their plan is within 1 % of the best."""
PRECISION: Final = 1.003
"""Relative precision of the search for the shortest step."""
SMALLEST: Final = 4
"""A stage has at least 1/SMALLEST of the largest stage's work. Otherwise one rank of a small stage would feed many
ranks of a large one: each would wait for its turn, and many microbatches would be in flight.
"""
FEW: Final = 8
"""Up to this many ranks may be divided in any way, because no rank can then feed many others."""
EQUAL: Final[Mapping[int, float]] = MappingProxyType({})
"""The speeds when all ranks are equally fast."""
UNLIMITED: Final[Mapping[int, int]] = MappingProxyType({})

Floats = npt.NDArray[np.float64]
Integers = npt.NDArray[np.int64]
Cut = list[tuple[int, slice]]
"""For each stage, its number of layers and its slice of the line of ranks."""
Window = tuple[float, float]
"""Lower and upper bound on the work of a stage."""


@dataclass(frozen=True, slots=True)
class Costs:
    """The costs of a model's layers."""

    seconds: tuple[float, ...]
    """Per layer, the time for the forward and backward pass of one microbatch on a rank of speed 1."""
    nbytes: tuple[int, ...]
    """Per layer, the size of its weights and optimizer state."""


def reroute(
    stages: Sequence[Stage], members: Collection[int], *, speeds: Mapping[int, float] = EQUAL
) -> tuple[Stage, ...] | None:
    """Keep the cut but drop the ranks that are not members, so no state moves. None if a stage cannot continue."""
    there, found = set(members), []
    for stage in stages:
        left = tuple(rank for rank in stage.ranks if rank in there)
        microbatches = sum(stage.microbatches)
        if not 1 <= len(left) <= microbatches:
            return None
        found.append(Stage(stage.layers, left, _deal(microbatches, left, speeds, least=1)))
    return tuple(found)


def repartition(
    stages: Sequence[Stage],
    members: Collection[int],
    costs: Costs,
    *,
    speeds: Mapping[int, float] = EQUAL,
    room: Mapping[int, int] = UNLIMITED,
) -> tuple[Stage, ...] | None:
    """Repartition the layers over the members for the shortest step, or nearly that with fewer bytes to move.

    A rank without work is left out. `room` limits the bytes that each rank can hold; the result is None if no cut fits.
    """
    if not members:
        return None
    line = _line_up(stages, members, costs, speeds)
    search = _Search(stages, line, costs, speeds, room)
    shortest = search.shortest()
    if shortest == math.inf:
        return None
    worth = WORTH_MOVING if len(members) > FEW else WORTH_MOVING_FEW
    # Try both time limits, because the faster cut is better if it moves no more bytes.
    cuts = chain(search.cuts(shortest * worth), search.cuts(shortest))
    plans = [_staffed(stages, cut, line, costs, speeds) for cut in cuts]
    stayed = reroute(stages, members, speeds=speeds)
    if stayed and _had(stayed).keys() == set(line) and _has_room(stayed, costs, room):
        plans.append(stayed)
    # Evaluate the plans again: with unequal speeds or stages, the search's estimate may be off in either direction.
    steps = [step_seconds(plan, costs, speeds=speeds) for plan in plans]
    good = [(_moved(stages, plan, costs), step, plan) for plan, step in zip(plans, steps, strict=True)]
    return min((plan for plan in good if plan[1] <= worth * min(steps)), key=lambda plan: plan[:2])[2]


def step_seconds(stages: Sequence[Stage], costs: Costs, *, speeds: Mapping[int, float] = EQUAL) -> float:
    """Expected time of a step."""
    once = [sum(costs.seconds[begin:end]) for begin, end in _spans(stages)]
    used = [speeds.get(rank, 1.0) for stage in stages for rank in stage.ranks]
    usual = sum(used) / len(used)
    rest = max(
        n * seconds / speeds.get(rank, 1.0) - seconds / usual
        for seconds, stage in zip(once, stages, strict=True)
        for rank, n in zip(stage.ranks, stage.microbatches, strict=True)
    )
    return sum(once) / usual + rest


def moved_bytes(before: Sequence[Stage], after: Sequence[Stage], costs: Costs) -> dict[int, int]:
    """Rank -> bytes of state that it must receive. Ranks that need none are left out."""
    until = [0, *accumulate(costs.nbytes)]
    had = _had(before)
    moved = {}
    for stage, (begin, end) in zip(after, _spans(after), strict=True):
        for rank in stage.ranks:
            first, last = had.get(rank, (0, 0))
            kept = until[max(first, min(last, end))] - until[min(last, max(first, begin))]
            need = until[end] - until[begin] - max(0, kept)
            if need:
                moved[rank] = need
    return moved


def _moved(before: Sequence[Stage], after: Sequence[Stage], costs: Costs) -> int:
    return sum(moved_bytes(before, after, costs).values())


def _has_room(stages: Sequence[Stage], costs: Costs, room: Mapping[int, int]) -> bool:
    return all(nbytes <= room.get(rank, math.inf) for rank, nbytes in moved_bytes((), stages, costs).items())


def _spans(stages: Sequence[Stage]) -> list[tuple[int, int]]:
    """Layers [begin, end) of each stage."""
    return list(pairwise(accumulate((stage.layers for stage in stages), initial=0)))


def _had(stages: Sequence[Stage]) -> dict[int, tuple[int, int]]:
    """Layers [begin, end) of each rank."""
    return {rank: span for stage, span in zip(stages, _spans(stages), strict=True) for rank in stage.ranks}


def _deal(microbatches: int, ranks: Sequence[int], speeds: Mapping[int, float], *, least: int) -> tuple[int, ...]:
    """How many microbatches each rank takes, so that the last rank finishes as early as possible."""
    speed = [speeds.get(rank, 1.0) for rank in ranks]
    # Each microbatch goes to the rank that would finish it first. Up to the mean, a division gives the same result.
    total = sum(speed)
    counts = [max(least, math.floor(microbatches * mine / total)) for mine in speed]
    if sum(counts) > microbatches:
        counts = [least] * len(ranks)
    queue = [((n + 1) / mine, at) for at, (n, mine) in enumerate(zip(counts, speed, strict=True))]
    heapq.heapify(queue)
    for _ in range(microbatches - sum(counts)):
        at = queue[0][1]
        counts[at] += 1
        heapq.heapreplace(queue, ((counts[at] + 1) / speed[at], at))
    return tuple(counts)


def _staffed(
    before: Sequence[Stage], cut: Cut, line: tuple[int, ...], costs: Costs, speeds: Mapping[int, float]
) -> tuple[Stage, ...]:
    """The stages of a cut, without idle ranks. Among equal ranks, those that would receive the most state stay idle."""
    microbatches = sum(before[0].microbatches)
    groups = [line[ranks] for _, ranks in cut]
    need = moved_bytes(
        before, [Stage(layers, group, ()) for (layers, _), group in zip(cut, groups, strict=True)], costs
    )
    stages = []
    for (layers, _), group in zip(cut, groups, strict=True):
        ready = sorted(group, key=lambda rank: need.get(rank, 0))
        dealt = dict(zip(ready, _deal(microbatches, ready, speeds, least=0), strict=True))
        used = tuple(rank for rank in group if dealt[rank])
        stages.append(Stage(layers, used, tuple(dealt[rank] for rank in used)))
    return tuple(stages)


def _line_up(
    stages: Sequence[Stage], members: Collection[int], costs: Costs, speeds: Mapping[int, float]
) -> tuple[int, ...]:
    """Order the members by their layers. A rank without layers joins the stage with the most work per rank."""
    there = set(members)
    groups = [[rank for rank in stage.ranks if rank in there] for stage in stages]
    work = [sum(costs.seconds[begin:end]) for begin, end in _spans(stages)]
    power = [sum(speeds.get(rank, 1.0) for rank in group) for group in groups]
    for rank in sorted(there.difference(*groups)):
        at = max(range(len(groups)), key=lambda at: work[at] / power[at] if power[at] else math.inf)
        groups[at].append(rank)
        power[at] += speeds.get(rank, 1.0)
    return tuple(dict.fromkeys(chain(*groups)))  # with interleaving a rank is in several stages


class _Search:
    """Searches for cuts of the layers over a line of ranks. Time is in ticks on a rank of mean speed."""

    def __init__(
        self,
        stages: Sequence[Stage],
        line: Sequence[int],
        costs: Costs,
        speeds: Mapping[int, float],
        room: Mapping[int, int],
    ) -> None:
        self._microbatches = sum(stages[0].microbatches)
        self._ranks = len(line)
        speed = [speeds.get(rank, 1.0) for rank in line]
        mean = sum(speed) / len(speed)
        kinds, self._of_kind = _tally(
            [(own / mean, room.get(rank, math.inf)) for rank, own in zip(line, speed, strict=True)]
        )
        self._speed, self._room = np.array(kinds).T
        had = _had(stages)
        spans, self._of_span = _tally([had.get(rank, (0, 0)) for rank in line])
        work = np.array([0, *accumulate(to_ticks(costs.seconds))], float)
        state = np.array([0, *accumulate(costs.nbytes)], float)
        # Indexed by [begin, end) of the layers: their work, their state, and the bytes that a rank with each previous
        # span would have to receive.
        self._work, self._state = work - work[:, None], state - state[:, None]
        kept = [
            np.maximum(0, np.minimum(state, state[last]) - np.maximum(state, state[first])[:, None])
            for first, last in spans
        ]
        self._need = np.stack([self._state - each for each in kept], axis=-1)
        self._total = float(work[-1])
        self._windows = [(0.0, self._total)]
        if self._ranks > FEW:
            most = [self._total / 2**halved for halved in range(min(self._ranks, len(work) - 1).bit_length())]
            self._windows = [(each / SMALLEST, each) for each in most]

    def shortest(self) -> float:
        """The time of the shortest step; infinite if the state does not fit."""
        found = self._shortest()
        if found == math.inf and self._ranks > FEW:
            # The layers are too uneven, or there is too little room, for stages of similar size.
            self._windows = [(0.0, self._total)]
            found = self._shortest()
        return found

    def _shortest(self) -> float:
        found = math.inf
        least = self._total * max(1.0, self._microbatches / self._ranks)
        most = self._total * (1 + self._microbatches / float(self._speed.min()))
        for window in self._windows:
            low, high = least, min(found / PRECISION, most)
            if high < low or not self._fits(high, window):
                continue
            while high > low * PRECISION:
                middle = math.sqrt(low * high)
                low, high = (low, middle) if self._fits(middle, window) else (middle, high)
            found = high
        return found

    def cuts(self, time: float) -> Iterator[Cut]:
        """For each window of stage sizes, the cut that achieves this step time and moves the fewest bytes."""
        return (self._cheapest(time, window) for window in self._windows if self._fits(time, window))

    def _takes(self, time: float, window: Window) -> Floats:
        """How many microbatches a rank can take, indexed by [begin, end) of its layers and by kind of rank."""
        rest = max(1.0, time - self._total)
        work = self._work[..., None]
        # (n - 1) x work / speed must not exceed `rest`; the first microbatch is in the sum that all cuts share.
        counts = np.floor(rest * self._speed / np.maximum(work, 1e-9) + self._speed + 1e-9)
        least, most = window
        inside = (self._work >= least * (1 - 1e-9)) & (self._work <= most * (1 + 1e-9))
        allowed = inside[..., None] & (self._state[..., None] <= self._room)
        limits: np.ndarray = np.where(allowed, np.minimum(counts, self._microbatches), 0.0)
        return limits

    def _fits(self, time: float, window: Window) -> bool:
        """Whether a step can be that short."""
        takes = self._takes(time, window)
        # needed[n] is the number of ranks from the line that the first n layers need.
        needed = np.full(len(takes), self._ranks + 1)
        needed[0] = 0
        if len(self._speed) == 1:  # the usual case, in which a stage's position in the line does not matter
            need = np.ceil(self._microbatches / np.maximum(takes[..., 0], 1e-9))
            for end in range(1, len(takes)):
                needed[end] = min(needed[end], (needed[:end] + need[:end, end]).min())
            return bool(needed[-1] <= self._ranks)
        for end in range(1, len(takes)):
            begins = np.flatnonzero((needed[:end] <= self._ranks) & takes[:end, end].any(axis=1))
            if len(begins):
                total = takes[begins, end] @ self._of_kind
                enough = total[np.arange(len(begins)), needed[begins]] + self._microbatches
                needed[end] = (total < enough[:, None]).sum(axis=1).min()
        return bool(needed[-1] <= self._ranks)

    def _cheapest(self, time: float, window: Window) -> Cut:
        """The cut that moves the fewest bytes. The caller has checked that one exists."""
        takes = self._takes(time, window)
        ranks = np.arange(self._ranks + 1)
        # Indexed by the numbers of leading layers and ranks: the fewest bytes moved, the first layer of the last stage,
        # and the most ranks that can be left to the stages before it.
        fewest = np.full((len(takes), len(ranks)), np.inf)
        fewest[0, 0] = 0
        first, left = np.zeros(fewest.shape, int), np.zeros(fewest.shape, int)
        for end in range(1, len(takes)):
            begins = np.flatnonzero((fewest[:end] < np.inf).any(axis=1) & takes[:end, end].any(axis=1))
            if len(begins):
                moved, most = self._need[begins, end] @ self._of_span, self._most_left(takes[begins, end])
                before = np.minimum.accumulate(fewest[begins] - moved, axis=1)
                rows = np.arange(len(begins))[:, None]
                total = np.where(most >= 0, before[rows, np.maximum(most, 0)] + moved, np.inf)
                best = total.argmin(axis=0)
                fewest[end], first[end], left[end] = total[best, ranks], begins[best], most[best, ranks]
        cut: Cut = []
        end, last = len(takes) - 1, self._ranks
        while end:
            begin, most_left = int(first[end, last]), int(left[end, last])
            moved = self._need[begin, end] @ self._of_span
            split = int((fewest[begin] - moved)[: most_left + 1].argmin())
            cut.append((end - begin, slice(split, last)))
            end, last = begin, split
        return cut[::-1]

    def _most_left(self, takes: Floats) -> Integers:
        """Per row and number of leading ranks, how many of them the last stage can spare. Negative if too few."""
        if len(self._speed) == 1:
            need = np.ceil(self._microbatches / takes)
            return (np.arange(self._ranks + 1) - need).astype(int)
        total = takes @ self._of_kind
        # Offset each row above the previous ones, so that one search covers all rows.
        rows = np.arange(len(total))[:, None]
        lifted = total + rows * (total.max() + self._microbatches + 1)
        found = np.searchsorted(lifted.ravel(), (lifted - self._microbatches).ravel(), side="right") - 1
        most: Integers = found.reshape(total.shape) - rows * total.shape[1]
        return most


def _tally[Kind: (tuple[int, int], tuple[float, float])](kinds: Sequence[Kind]) -> tuple[list[Kind], Floats]:
    """Return the distinct kinds, and how often each occurs among the first 0, 1, 2, ... items."""
    listed = sorted(set(kinds))
    counts = np.zeros((len(listed), len(kinds) + 1))
    counts[:, 1:] = np.cumsum([[kind == own for own in kinds] for kind in listed], axis=1)
    return listed, counts
