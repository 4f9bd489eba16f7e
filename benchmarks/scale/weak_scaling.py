"""Overhead of a healthy step at 4 to 32 ranks, on the emulated devices of shrink.py.

    python benchmarks/scale/weak_scaling.py [--ranks 4 8 16 32] [--layer-ms 50] [--rounds 1] [--markdown FILE]

Four stages of one layer, and as many replicas as the ranks give, each with four microbatches. Every size has the same
ideal step: (4 + 3) forwards and backwards. The rest is overhead: transfers, gradient sums, barrier, snapshots. On a
machine with fewer cores than ranks they queue for the processor; `cpu_ms`, rank 0's processor time a step, is free of
that. Prints JSON lines. Goal: the step is flat within 2 %.
"""

from __future__ import annotations

import argparse

from holdfast.benchmarks.harness.report import Report, add_markdown
from holdfast.benchmarks.scale.shrink import run, step_s

STAGES, MICROBATCHES, WARM, STEPS = 4, 4, 2, 9


def main() -> None:
    """Measure the sizes in turn."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, nargs="+", default=[4, 8, 16, 32])
    parser.add_argument("--layer-ms", type=float, default=50.0, help="forward of one layer")
    parser.add_argument("--rounds", type=int, default=1)
    add_markdown(parser)
    arguments = parser.parse_args()
    if any(ranks < 1 or ranks % STAGES for ranks in arguments.ranks):
        parser.error(f"--ranks must be multiples of {STAGES}")
    report, rows = Report(arguments.markdown, "A healthy step on emulated devices"), []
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
