"""Run minutes of mixed faults on four hosts. The job must survive, violate no invariant and end bit-identical.

    holdfast bench campaign soak [--minutes 10] [--layouts 4x1 2x2] [--seed 0]

This runs `holdfast chaos --hosts 4 --kinds all` on a small model whose steps sleep. The reference is the same script in
a single process. Every observed loss, and the final weights and optimizer state, must be bit-identical to it. Needs
root and a C compiler.
"""

import argparse
import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from holdfast.benchmarks.harness.launch import chaos
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.testing.final_state import differences, read_state

SCRIPT = ("-m", "holdfast.benchmarks.testing.small_job")
STEP_S = 0.5


def soak(work: Path, layout: str, seed: int, arguments: argparse.Namespace) -> dict[str, Any]:
    """Run one layout, and compare it with the uninterrupted run."""
    steps = ["--steps", str(int(60 * arguments.minutes / STEP_S) + 30)]
    unbroken = work / f"unbroken-{steps[1]}"
    if not (unbroken / "rank-0.json").exists():  # all layouts share one reference
        command, one_thread = [sys.executable, *SCRIPT, *steps, "--out", unbroken], {"OMP_NUM_THREADS": "1"}
        subprocess.run(command, env=os.environ | one_thread, stdout=subprocess.DEVNULL, check=True)
    losses = {f"1:{one['step']}": one["loss"] for one in json.loads((unbroken / "rank-0.json").read_text())}
    (work / "unbroken.json").write_text(json.dumps({"history": {"losses": losses, "ledgers": []}}))
    stages, replicas = layout.split("x")
    faults = ["--hosts", "4", "--kinds", arguments.kinds, "--every", "2s", "--duration", f"{arguments.minutes}m"]
    faults += ["--seed", str(seed), "--reference", str(work / "unbroken.json"), *shlex.split(arguments.chaos)]
    run = ["--checkpoint-dir", "ckpt", "--checkpoint-every", "5", *shlex.split(arguments.run)]
    script = [*steps, "--stages", stages, "--replicas", replicas, "--step-seconds", str(STEP_S)]
    found = chaos(work / layout, faults, run, [*script, "--out", work / layout / "out"])
    events = (work / layout / "events.jsonl").read_text().splitlines()
    return {
        "benchmark": "soak",
        "layout": f"PP={stages} x DP={replicas}",
        "survived": dict(Counter(one["fault"]["kind"] for one in found["faults"] if one["survived"])),
        "faults": len(found["faults"]),
        "from_disk": sum('"event":"recovery"' in line and '"disk":' in line for line in events),
        "differs": differences(read_state(work / layout / "out"), read_state(unbroken)),
        **{key: found[key] for key in ("seed", "passed", "violations", "under_faults", "steps_compared", "spans_ms")},
    }


@row(
    option("--minutes", type=float, default=10.0, help="duration of the faults for each layout"),
    option("--layouts", nargs="+", choices=("4x1", "2x2", "1x4"), default=["4x1", "2x2"]),
    option("--seed", type=int, default=0, help="seed of the first layout; each further layout adds 1"),
    option("--kinds", default="all"),
    option("--chaos", default="", metavar="OPTIONS", help="more options of holdfast chaos"),
    option("--run", default="", metavar="OPTIONS", help="more options of holdfast run"),
    option("--out", type=Path, metavar="FOLDER", help="keep the runs in this folder"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    with tempfile.TemporaryDirectory(prefix="holdfast-soak-") as scratch:
        work = Path(arguments.out or scratch).resolve()
        for seed, layout in enumerate(arguments.layouts, arguments.seed):
            line = soak(work, layout, seed, arguments)
            yield {**line, "failed": not line["passed"] or bool(line["differs"])}


if __name__ == "__main__":
    exec_row("soak")
