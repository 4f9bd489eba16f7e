"""The goodput that `holdfast advise` predicts, against that of a job under `holdfast chaos`. Goal: within 5 %.

    python benchmarks/recovery/goodput.py [--failures 40] [--speedup 10] [--hosts 1] [--markdown FILE]
    python benchmarks/recovery/goodput.py --curves docs/images/goodput.png          the computed curves of
    docs/guides/capacity-planning.md

A short run with other faults gives advise its costs. Then a trace of an hour's failures, at seeded uniform times, is
replayed `--speedup` times as fast: at their real distance nearly any model would be within 5 %. advise is told the
trace's rate, and nothing that this second run measures. With `--hosts 4` (root) the failures are of whole hosts.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import subprocess
import sys
import tempfile
from itertools import pairwise
from pathlib import Path
from typing import Any

from holdfast.benchmarks.harness.environments import draw
from holdfast.benchmarks.harness.report import Report, add_markdown, markdown
from holdfast.launcher import goodput_model as goodput

from long.soak import HOLDFAST, chaos

HOUR_S, STEP_S, RANKS, GOAL = 3600.0, 1.0, 4, 0.05
HEALTHY_S, CALIBRATION_FAULTS = 30.0, 6


def replay(folder: Path, times: list[float], arguments: argparse.Namespace) -> dict[str, Any]:
    """The report of a run with failures at these times."""
    trace, kind = folder.with_suffix(".csv"), "kill" if arguments.hosts == 1 else "host-kill"
    trace.write_text("".join(f"{at},{kind},{number % RANKS},0\n" for number, at in enumerate(times)))
    script = ["--steps", str(int(times[-1] / STEP_S) + 30), "--step-seconds", str(STEP_S)]
    script += ["--snapshot-every", str(arguments.snapshot_every), "--times", str(folder / "times")]
    run = ["--nproc-per-node", str(RANKS // arguments.hosts), "--lost-host", "wait"]
    found = chaos(folder, ["--hosts", str(arguments.hosts), "--trace", str(trace)], run, script)
    if not found["passed"]:
        raise SystemExit("the chaos run failed")
    return found


def check(work: Path, arguments: argparse.Namespace) -> dict[str, Any]:
    """Calibrate, predict, and only then measure."""
    replay(work / "costs", [HEALTHY_S + 4.3 * n for n in range(CALIBRATION_FAULTS)], arguments)
    ends = [float(line) for line in (work / "costs" / "times").read_text().split()][3 : int(HEALTHY_S / STEP_S / 1.5)]
    step_s = (ends[-1] - ends[0]) / (len(ends) - 1)
    chance, length_s = random.Random(arguments.seed), HOUR_S / arguments.speedup
    times = [*sorted(chance.uniform(0, length_s) for _ in range(arguments.failures - 1)), length_s]
    options = {
        "hosts": arguments.hosts,
        "ranks-per-host": RANKS // arguments.hosts,
        "state": "300K",
        "step": step_s,
        "rank-failures" if arguments.hosts == 1 else "host-failures": len(times) / length_s * goodput.MONTH_S,
        "measured": work / "costs" / "events.jsonl",
        "redundancy": "auto",
        "snapshot-every": arguments.snapshot_every,
    }
    command = [*HOLDFAST, "advise", "--json", *(f"--{name}={value}" for name, value in options.items())]
    advice = json.loads(subprocess.check_output(command))
    found = replay(work / "hour", times, arguments)
    predicted, window = advice["best"]["goodput"], found["under_faults"]
    measured = window["steps"] * step_s / window["seconds"]
    figures = {"step_s": step_s, "predicted": predicted, "measured": measured, "ratio": predicted / measured}
    ends = [float(line) for line in (work / "hour" / "times").read_text().split()][: window["steps"] // 2]
    figures["step_then_s"] = statistics.median(b - a for a, b in pairwise(ends))  # tells whether the load has changed
    return {"faults": len(found["faults"]), **window, **{name: round(value, 3) for name, value in figures.items()}}


def curves(path: Path) -> None:
    """8 ranks and 16 GiB of state a host, steps of 10 s; a host is lost once a year, and loses a rank twice a year."""
    found: dict[str, list[dict[str, float]]] = {}
    sizes = (16, 128, 512, 2048, 6250, 12500)
    for hosts in sizes:
        failures = {"host_failures": hosts / 12, "rank_failures": hosts / 6}
        work = goodput.Workload(hosts=hosts, state=hosts << 34, step_s=10.0, **failures)
        for code in goodput.codes_for(hosts):
            best = goodput.best_of(goodput.estimates(work, goodput.UnitCosts(network_rate=12.5), [code]))
            point = {"ranks": work.ranks, "goodput": best.goodput, "survival": best.survival}
            found.setdefault(str(code), []).append(point)
    draw("curves", found, path)
    rows = [[code, *(f"{p['goodput']:.1%} / {p['survival']:.0%}" for p in points)] for code, points in found.items()]
    print(markdown(["ranks", *(f"{8 * hosts:,}" for hosts in sizes)], rows))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--failures", type=int, default=40, help="in the hour")
    parser.add_argument("--speedup", type=float, default=10.0)
    parser.add_argument("--hosts", type=int, choices=(1, 4), default=1)
    parser.add_argument("--snapshot-every", type=int, default=2)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--curves", type=Path, metavar="FILE", help="draw the computed curves there, and run nothing")
    add_markdown(parser)
    arguments = parser.parse_args()
    if arguments.curves:
        curves(arguments.curves)
        return 0
    report = Report(arguments.markdown, "Predicted goodput against a chaos run")
    with tempfile.TemporaryDirectory(prefix="holdfast-goodput-") as work:
        line = check(Path(work), arguments)
    met = abs(line["ratio"] - 1) <= GOAL
    report.line({"benchmark": "goodput", **line})
    report.table(list(line), [list(line.values())], f"Goal, within {GOAL:.0%}: {'met' if met else 'missed'}.")
    report.close()
    return 0 if met else 1


if __name__ == "__main__":
    sys.exit(main())
