"""The elastic planner: how long it takes after one rank is lost, and how far it is from the best of all plans.

    python benchmarks/scale/planner.py [--rounds 5] [--cases 300] [--markdown FILE]

Layers cost between 0.5 and 1.5, and a rank may hold twice its share. Small jobs (up to 4 ranks and 5 layers) are
compared with brute force, by the step time of the planner's own formula. Goals: 50 ms at 64 ranks, 1 s at 1,024 ranks
and 128 layers, within 1 % of brute force.
"""

from __future__ import annotations

import argparse
import random
import time
from pathlib import Path

from holdfast.benchmarks.harness.report import Report, add_markdown, shown, spread
from holdfast.proto.elastic_planner import Costs, repartition, step_seconds
from holdfast.proto.plan import Stage, stages_of
from holdfast.proto.planner import grid_plan

from property.test_elastic import every_plan

HERE = Path(__file__).resolve().parent


GRIDS = ((4, 2, 32), (8, 8, 64), (16, 16, 128), (16, 64, 128))
"""Stages, replicas, layers."""


def job(
    stages: int, replicas: int, layers: int, microbatches: int, draw: random.Random
) -> tuple[tuple[Stage, ...], Costs]:
    """Its stages, and what its layers cost."""
    full = stages_of(grid_plan(units=layers, stages=stages, replicas=replicas, microbatches=microbatches))
    return full, Costs(tuple(draw.uniform(0.5, 1.5) for _ in range(layers)), (1,) * layers)


def milliseconds(stages: int, replicas: int, layers: int, draw: random.Random) -> float:
    """For one plan."""
    full, costs = job(stages, replicas, layers, 4 * stages * replicas, draw)
    members = set(range(stages * replicas)) - {draw.randrange(stages * replicas)}
    began = time.perf_counter()
    assert repartition(full, members, costs, room=dict.fromkeys(members, 2 * layers // stages))
    return (time.perf_counter() - began) * 1e3


def over_the_best(draw: random.Random) -> float:
    """The step of the planner's plan for a small job, over the shortest that there is."""
    full, costs = job(draw.randint(1, 2), draw.randint(1, 2), draw.randint(2, 5), draw.randint(2, 16), draw)
    members = frozenset(draw.sample(range(4), draw.randint(1, 4)))
    found = repartition(full, members, costs)
    assert found is not None
    return step_seconds(found, costs) / min(step_seconds(plan, costs) for plan in every_plan(full, members))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--cases", type=int, default=300)
    add_markdown(parser)
    arguments = parser.parse_args()
    report, rows, draw = Report(arguments.markdown, "The planner"), [], random.Random(0)
    for stages, replicas, layers in GRIDS:
        took = spread([milliseconds(stages, replicas, layers, draw) for _ in range(arguments.rounds)], 1)
        report.line({"ranks": stages * replicas, "layers": layers, "ms": took})
        rows.append([stages * replicas, layers, shown(took)])
    worst = max(over_the_best(draw) for _ in range(arguments.cases))
    report.line({"cases": arguments.cases, "worst_over_brute_force": round(worst, 4)})
    report.table(
        ["ranks", "layers", "ms"], rows, f"Worst of {arguments.cases} small jobs: {worst:.4f} of the best step."
    )
    report.close()


if __name__ == "__main__":
    main()
