"""Measure the overhead of a step without failures at 4 to 32 ranks, on emulated devices.

The job has four stages of one layer each, and each replica runs four microbatches. Every size therefore has the same
ideal step of 4 + 3 forward and backward passes. The remainder is overhead: transfers, gradient sums, the barrier and
snapshots. With fewer cores than ranks, the ranks also wait for a core; `cpu_ms`, rank 0's CPU time per step, excludes
that wait. Goal: the step time stays within 2 %.
"""

from __future__ import annotations

import argparse

from holdfast.benchmarks.scale.shrink import run, step_s
from holdfast.benchmarks.testing.report import BenchmarkReport, add_output_options

STAGES, MICROBATCHES, WARM, STEPS = 4, 4, 2, 9


def main() -> None:
    """Measure the sizes in turn."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, nargs="+", default=[4, 8, 16, 32])
    parser.add_argument("--layer-ms", type=float, default=50.0, help="duration of one layer's forward pass")
    parser.add_argument("--rounds", type=int, default=1)
    add_output_options(parser)
    arguments = parser.parse_args()
    if any(ranks < 1 or ranks % STAGES for ranks in arguments.ranks):
        parser.error(f"--ranks must be multiples of {STAGES}")
    report, rows = BenchmarkReport.from_options(arguments, "Step time on emulated devices"), []
    ideal_s = (MICROBATCHES + STAGES - 1) * 3 * arguments.layer_ms / 1e3
    for _ in range(arguments.rounds):
        first_s = 0.0
        for ranks in arguments.ranks:
            replicas = ranks // STAGES
            steps, _ = run(STAGES, replicas, arguments.layer_ms, MICROBATCHES * replicas, STEPS, {}, layers=1)
            wall_s, cpu_s = (step_s({row[0]: row[column] for row in steps}, WARM, STEPS) for column in (1, 2))
            first_s = first_s or wall_s
            found = {"step_s": wall_s, "over_ideal": wall_s / ideal_s, "over_first": wall_s / first_s}
            rows.append({"ranks": ranks, **{k: round(v, 3) for k, v in found.items()}, "cpu_ms": round(cpu_s * 1e3, 1)})
            report.line(rows[-1])
    report.table(list(rows[0]), [list(row.values()) for row in rows])
    report.close()


if __name__ == "__main__":
    main()
