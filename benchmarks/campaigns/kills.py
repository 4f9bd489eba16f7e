"""Inject seeded faults at every point of a step and of a recovery. Each run must match the uninterrupted run.

    holdfast bench campaign [--seeds 10] [--kills 10] [--kinds kill] [--layouts PP=4 ...]

Each layout (PP=4, and DP=2 x PP=2 with and without ZeRO-1) runs once without faults, then once per seed with scripted
faults. A run passes if it exits with code 0, its parameters and optimizer state are bit-identical to the reference,
every fault fired, and only the affected ranks have a new pid. The exit code is 1 if any run fails. A run can be
reproduced from its seed.
"""

import argparse
import json
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.testing.report import spread
from holdfast.benchmarks.testing.scripted_faults import LAYOUTS, plan_faults, run_job, verify


@row(
    option("--seeds", type=int, default=5, help="runs per layout (5)"),
    option("--first-seed", type=int, default=0),
    option("--kills", type=int, default=10, help="faults per run (10)"),
    option("--kinds", default="kill", help="comma-separated fault kinds (kill)"),
    option("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS)),
    option("--out", type=Path, help="write the summary to this file"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    summary: dict[str, Any] = {"benchmark": "campaign", "kills": 0, "runs": 0, "failed": [], "points": Counter()}
    totals: list[float] = []
    for layout in arguments.layouts:
        reference = run_job(layout)
        if reference.code:
            raise RuntimeError(reference.output)
        for seed in range(arguments.first_seed, arguments.first_seed + arguments.seeds):
            faults = plan_faults(seed, layout, arguments.kills, tuple(arguments.kinds.split(",")))
            run = run_job(layout, faults)
            wrong = verify(run, reference, faults)
            print(
                f"{layout} seed {seed}: {len(faults)} faults, {run.seconds:.0f} s: {'; '.join(wrong) or 'equal'}",
                flush=True,
            )
            if wrong:
                summary["failed"].append({"layout": layout, "seed": seed, "faults": faults, "wrong": wrong})
                print(run.output[-3000:])
            summary["kills"] += len(faults)
            summary["runs"] += 1
            summary["points"].update(fault.split("at=")[1].split(",")[0].partition(":")[0] for fault in faults)
            totals += [event["total_ms"] for event in run.recoveries()]
    if totals:
        summary["recovery_ms"] = {"count": len(totals), **spread(totals)}
    yield summary
    if arguments.out:
        arguments.out.write_text(json.dumps(summary, indent=1) + "\n")


if __name__ == "__main__":
    exec_row("campaign")
