"""Measure the elastic planner's run time after one rank is lost, and compare its plans with the optimum.

Layer costs lie between 0.5 and 1.5, and a rank may hold twice its share of the layers. Small jobs, with up to 4 ranks
and 5 layers, are compared with brute force using the planner's own formula for the step time.

Goals: 50 ms at 64 ranks, 1 s at 1,024 ranks and 128 layers, and plans within 1 % of the optimum.
"""

from __future__ import annotations

import argparse
import random
import time
from collections.abc import Iterator

from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.testing.oracles import every_plan
from holdfast.benchmarks.testing.report import spread
from holdfast.proto.planning.elastic_planner import Costs, repartition, step_seconds
from holdfast.proto.planning.plan import Stage, stages_of
from holdfast.proto.planning.planner import grid_plan

GRIDS = ((4, 2, 32), (8, 8, 64), (16, 16, 128), (16, 64, 128))
"""Stages, replicas, layers."""


def job(
    stages: int, replicas: int, layers: int, microbatches: int, draw: random.Random
) -> tuple[tuple[Stage, ...], Costs]:
    """Return the stages of a job, and random costs for its layers."""
    full = stages_of(grid_plan(layers=layers, stages=stages, replicas=replicas, microbatches=microbatches))
    return full, Costs(tuple(draw.uniform(0.5, 1.5) for _ in range(layers)), (1,) * layers)


def milliseconds(stages: int, replicas: int, layers: int, draw: random.Random) -> float:
    """Time one call of the planner."""
    full, costs = job(stages, replicas, layers, 4 * stages * replicas, draw)
    members = set(range(stages * replicas)) - {draw.randrange(stages * replicas)}
    began = time.perf_counter()
    assert repartition(full, members, costs, room=dict.fromkeys(members, 2 * layers // stages))
    return (time.perf_counter() - began) * 1e3


def over_the_best(draw: random.Random) -> float:
    """Return the planned step time of a small random job, divided by the optimal step time."""
    full, costs = job(draw.randint(1, 2), draw.randint(1, 2), draw.randint(2, 5), draw.randint(2, 16), draw)
    members = frozenset(draw.sample(range(4), draw.randint(1, 4)))
    found = repartition(full, members, costs)
    assert found is not None
    return step_seconds(found, costs) / min(step_seconds(plan, costs) for plan in every_plan(full, members))


@row(option("--rounds", type=int, default=5), option("--cases", type=int, default=300))
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    draw = random.Random(0)
    for stages, replicas, layers in GRIDS:
        took = spread([milliseconds(stages, replicas, layers, draw) for _ in range(arguments.rounds)], 1)
        yield {"ranks": stages * replicas, "layers": layers, "ms": took}
    worst = max(over_the_best(draw) for _ in range(arguments.cases))
    yield {"cases": arguments.cases, "worst_over_brute_force": round(worst, 4)}


if __name__ == "__main__":
    exec_row("planner")
