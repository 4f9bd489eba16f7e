"""Run minutes of mixed faults on four hosts. The job must survive, violate no invariant and end bit-identical.

    holdfast bench soak [--minutes 10] [--layouts 4x1 2x2] [--seed 0]

This runs `holdfast chaos --hosts 4 --kinds all` on a small model whose steps sleep. The reference is the same script in
a single process. Every observed loss, and the final weights and optimizer state, must be bit-identical to it. Needs
root and a C compiler.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path
from typing import Any

from holdfast.benchmarks.harness.launch import HOLDFAST
from holdfast.benchmarks.testing.final_state import differences, read_state
from holdfast.benchmarks.testing.report import BenchmarkReport, add_output_options

SCRIPT = ("-m", "holdfast.benchmarks.testing.small_job")
STEP_S = 0.5


def chaos(folder: Path, faults: list[str], run: list[str], script: list[str]) -> dict[str, Any]:
    """Run `holdfast chaos` on the script, and return its report. The steps stop sleeping after the last fault."""
    folder.mkdir(parents=True)
    command = [*HOLDFAST, "chaos", "--json", "chaos.json", *faults, "--", *HOLDFAST, "run", "--events", "events.jsonl"]
    command += [*run, *SCRIPT, *script, "--hurry", str(folder / "hurry"), "--out", str(folder / "out")]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        for line in process.stderr:
            print(line, end="", file=sys.stderr, flush=True)
            if "[chaos] no more faults" in line:
                (folder / "hurry").touch()
    if not (folder / "chaos.json").exists():
        raise SystemExit(process.returncode)
    return {**json.loads((folder / "chaos.json").read_text()), "passed": process.returncode == 0}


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
    run = ["--lost-host", "wait", "--checkpoint-dir", "ckpt", "--checkpoint-every", "5", *shlex.split(arguments.run)]
    script = [*steps, "--stages", stages, "--replicas", replicas, "--step-seconds", str(STEP_S)]
    found = chaos(work / layout, faults, run, script)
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


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=10.0, help="duration of the faults for each layout")
    parser.add_argument("--layouts", nargs="+", choices=("4x1", "2x2", "1x4"), default=["4x1", "2x2"])
    parser.add_argument("--seed", type=int, default=0, help="seed of the first layout; each further layout adds 1")
    parser.add_argument("--kinds", default="all")
    parser.add_argument("--chaos", default="", metavar="OPTIONS", help="more options of holdfast chaos")
    parser.add_argument("--run", default="", metavar="OPTIONS", help="more options of holdfast run")
    parser.add_argument("--out", type=Path, metavar="FOLDER", help="keep the runs in this folder")
    add_output_options(parser)
    arguments = parser.parse_args()
    report, good = BenchmarkReport.from_options(arguments, "Mixed chaos over four hosts"), True
    with tempfile.TemporaryDirectory(prefix="holdfast-soak-") as scratch:
        work = Path(arguments.out or scratch).resolve()
        lines = [soak(work, layout, seed, arguments) for seed, layout in enumerate(arguments.layouts, arguments.seed)]
    for line in lines:
        report.line(line)
        rows = [[span, *(f"{ms:.0f}" for ms in values.values())] for span, values in line["spans_ms"].items()]
        note = (
            f"{sum(line['survived'].values())} of {line['faults']} faults survived, of {len(line['survived'])} kinds; "
            f"{line['from_disk']} recoveries from disk; {len(line['violations'])} invariants violated; "
            f"the final state is {'NOT ' * bool(line['differs'])}bit-identical."
        )
        report.table([line["layout"], "p50 ms", "p99 ms", "worst ms"], rows, note)
        good &= line["passed"] and not line["differs"]
    report.close()
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
