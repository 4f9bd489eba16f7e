"""Makes the plan for a regular grid of stages and replicas from the numbers of ranks, layers and microbatches.

    costs   3 1 1 1 2 2 2          partition(costs, 3) ──▶ [0,2) [2,5) [5,7)      largest part: 4
    8 microbatches, 3 replicas     share(8, 3)         ──▶ 0..2  3..5  6..7
    7 layers, 3 stages x 2 replicas, 8 microbatches    grid_plan(...)             rank = replica * 3 + stage

The planner decides which rank hosts which layers and microbatches. The order of execution is decided in
runtime/trainer/pipeline/schedule.py, and layouts after failures in elastic_planner.py. No I/O. Invariants:

* The result depends only on the arguments, so every rank computes the same plan.
* Every stage gets at least one layer, and every replica at least one microbatch.
* No partition has a smaller largest part. Among the best ones, layer counts are as even as possible.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import get_args

from ..errors import ConfigError
from .plan import Hop, Path, Plan, ScheduleKind

TICKS = 1 << 32
"""Resolution of costs: the largest one becomes this integer, so 0.1 + 0.2 == 0.3 and ties are ties."""


def to_ticks(costs: Sequence[float]) -> list[int]:
    """Convert costs to integers relative to the largest, so that their sums do not depend on the order."""
    for index, cost in enumerate(costs):
        if not (math.isfinite(cost) and cost >= 0):
            raise ConfigError("a cost must be a finite number, at least 0", index=index, cost=cost)
    _, exponent = math.frexp(max(costs, default=0.0))  # scaling by a power of two is exact: 2 + 2 + 2 stays 4 + 2
    return [round(math.ldexp(cost, -exponent) * TICKS) for cost in costs]


def partition(
    costs: Sequence[float], stages: int, sizes: Sequence[int] | None = None, size_max: float = math.inf
) -> tuple[tuple[int, int], ...]:
    """Cut layers into `stages` runs [begin, end) whose largest cost is the least possible.

    Ties prefer even counts, then longer runs first: equal layers are cut 3/3/2, never 4/3/1. The `sizes` of a run add
    up to at most `size_max`, which some partition must allow.
    """
    layers = len(costs)
    _at_least_one("stages", stages)
    if stages > layers:
        raise ConfigError(f"{stages} stages need at least {stages} layers, the model has {layers}")
    cost_before = [0, *accumulate(to_ticks(costs))]
    size_before = [0, *accumulate(sizes or [0] * layers)]

    def reach(bound: int, begin: int) -> int:
        """The end of the longest run from `begin` that costs at most `bound`."""
        by_cost = bisect_right(cost_before, cost_before[begin] + bound)
        return min(by_cost, bisect_right(size_before, size_before[begin] + size_max)) - 1

    def suffices(bound: int) -> bool:
        end = 0
        for _ in range(stages):
            end = reach(bound, end)
        return end == layers

    least = bisect_left(range(cost_before[-1] + 1), True, key=suffices)
    return _evenest([reach(least, begin) for begin in range(layers)], stages)


def _evenest(reaches: Sequence[int], stages: int) -> tuple[tuple[int, int], ...]:
    """Among the cuts whose runs end within `reaches`, choose the least sum of squared counts, then long runs first."""
    layers = len(reaches)
    # unevenness[begin] of the best cut of layers begin.. into the number of stages handled so far.
    unevenness: dict[int, int] = {layers: 0}
    choices: list[dict[int, int]] = []
    for stage in reversed(range(stages)):
        rest, unevenness, choice = unevenness, {}, {}
        for begin in range(stage, layers - (stages - stage) + 1):
            for end in range(begin + 1, reaches[begin] + 1):
                if end not in rest:
                    continue
                value = (end - begin) ** 2 + rest[end]
                if value <= unevenness.get(begin, value):
                    unevenness[begin], choice[begin] = value, end
        choices.append(choice)
    ends = [0]
    for choice in reversed(choices):
        ends.append(choice[ends[-1]])
    return tuple(pairwise(ends))


def share(microbatches: int, replicas: int) -> tuple[range, ...]:
    """Distribute microbatches to replicas in contiguous blocks that are as equal as possible, larger ones first.

    An aligned contiguous block sums to few nodes of the gradient tree, which leaves less to exchange.
    """
    _at_least_one("replicas", replicas)
    if replicas > microbatches:
        raise ConfigError(f"{replicas} replicas need at least {replicas} microbatches a step, there are {microbatches}")
    size, larger = divmod(microbatches, replicas)
    edges = accumulate((size + (replica < larger) for replica in range(replicas)), initial=0)
    return tuple(range(begin, end) for begin, end in pairwise(edges))


def choose_grid(world_size: int, stages: int | None, replicas: int | None) -> tuple[int, int]:
    """Return (stages, replicas) that use every rank, deriving missing values. The default is one long pipeline."""
    _at_least_one("ranks", world_size)
    for name, value in (("stages", stages), ("replicas", replicas)):
        if value is not None:
            _at_least_one(name, value)
    if stages is not None and replicas is not None:
        needed = stages * replicas
        if needed != world_size:
            raise ConfigError(f"{world_size} ranks cannot hold {replicas} replicas of {stages} stages: {needed} needed")
        return stages, replicas
    given = stages if stages is not None else replicas
    if given is None:
        return world_size, 1
    quotient, remainder = divmod(world_size, given)
    if quotient == 0 or remainder:
        what = f"replicas of {given} stages" if stages is not None else f"{given} replicas"
        near = [n for n in (quotient * given, (quotient + 1) * given) if n]
        raise ConfigError(f"{world_size} ranks do not divide into {what}: use {' or '.join(map(str, near))} ranks")
    return (given, quotient) if stages is not None else (quotient, given)


def grid_plan(
    *,
    layers: int,
    stages: int,
    replicas: int,
    microbatches: int,
    interleave: int = 1,
    schedule: ScheduleKind = "1f1b",
    costs: Sequence[float] | None = None,
    split: Sequence[int] | None = None,
) -> Plan:
    """Plan of `replicas` equal pipelines: rank = replica * stages + stage.

    With interleave v every rank hosts v chunks that are `stages` apart, so hop i is at stage i % stages.
    Layers are cut by `split` (their number in each chunk), else by `costs` (one each), else evenly.
    """
    for name, value in (("stages", stages), ("replicas", replicas), ("interleave", interleave)):
        _at_least_one(name, value)
    if schedule not in get_args(ScheduleKind):
        raise ConfigError(f"unknown schedule {schedule!r}: use 'zero_bubble', '1f1b' or 'gpipe'")
    if interleave > 1 and stages == 1:
        raise ConfigError("interleave needs at least 2 stages; add stages or set interleave=1")
    chunks = _chunks(layers, stages * interleave, costs, split)
    paths: list[Path] = []
    for replica, block in enumerate(share(microbatches, replicas)):
        hops = tuple(
            Hop(replica * stages + i % stages, tuple(range(begin, end))) for i, (begin, end) in enumerate(chunks)
        )
        paths += [Path(hops)] * len(block)
    return Plan(stages * replicas, layers, tuple(paths), schedule)


def _chunks(
    layers: int, chunks: int, costs: Sequence[float] | None, split: Sequence[int] | None
) -> tuple[tuple[int, int], ...]:
    """Cut the layers as requested, with a specific error for each kind of invalid request."""
    if split is not None and costs is not None:
        raise ConfigError("costs and split both specify how to cut the layers: pass only one of them")
    if costs is not None and len(costs) != layers:
        raise ConfigError(f"{len(costs)} costs for {layers} layers: pass one cost per layer")
    if split is None:
        return partition(costs if costs is not None else [1.0] * layers, chunks)
    if len(split) != chunks:
        raise ConfigError(f"split has {len(split)} parts, but the plan has {chunks}", split=tuple(split))
    if min(split) < 1:
        raise ConfigError("split leaves a part without layers", split=tuple(split))
    if sum(split) != layers:
        raise ConfigError(f"split adds up to {sum(split)} layers, the model has {layers}", split=tuple(split))
    return tuple(pairwise(accumulate(split, initial=0)))


def _at_least_one(name: str, value: int) -> None:
    if value < 1:
        raise ConfigError(f"{name} must be at least 1, not {value}")
