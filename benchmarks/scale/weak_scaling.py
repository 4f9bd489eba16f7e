"""Measure the overhead of a step without failures at 4 to 32 ranks, on emulated devices.

The job has four stages of one layer each, and each replica runs four microbatches. Every size therefore has the same
ideal step of 4 + 3 forward and backward passes. The remainder is overhead: transfers, gradient sums, the barrier and
snapshots. With fewer cores than ranks, the ranks also wait for a core; `cpu_ms`, rank 0's CPU time per step, excludes
that wait. Goal: the step time stays within 2 %.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator

from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.scale.shrink import run, step_s, times_of

STAGES, MICROBATCHES, WARM, STEPS = 4, 4, 2, 9


@row(
    option("--ranks", type=int, choices=range(STAGES, 257, STAGES), metavar="N", nargs="+", default=[4, 8, 16, 32]),
    option("--layer-ms", type=float, default=50.0, help="duration of one layer's forward pass"),
    option("--rounds", type=int, default=1),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    ideal_s = (MICROBATCHES + STAGES - 1) * 3 * arguments.layer_ms / 1e3
    for _ in range(arguments.rounds):
        first_s = 0.0
        for ranks in arguments.ranks:
            replicas = ranks // STAGES
            steps, _ = run(STAGES, replicas, arguments.layer_ms, MICROBATCHES * replicas, STEPS, {}, layers=1)
            wall_s = step_s(times_of(steps), WARM, STEPS)
            cpu_ms = round(1e3 * step_s(times_of(steps, "cpu_ns"), WARM, STEPS), 1)
            first_s = first_s or wall_s
            found = {"step_s": wall_s, "over_ideal": wall_s / ideal_s, "over_first": wall_s / first_s}
            yield {"ranks": ranks, **{name: round(value, 3) for name, value in found.items()}, "cpu_ms": cpu_ms}


if __name__ == "__main__":
    exec_row("weak_scaling")
