"""Compare the goodput that `holdfast advise` predicts with that of a job under `holdfast chaos`.

    holdfast bench campaign goodput [--failures 40] [--speedup 10] [--hosts 1]
    holdfast bench campaign goodput --curves docs/images/goodput-clusters.png       only draw the computed curves

A short calibration run provides the recovery costs. Then an hour's failures, at seeded uniform times, are replayed
`--speedup` times faster, because at their real spacing almost any model would be accurate. The prediction uses the
failure rate and no measurement from this second run. With `--hosts 4`, which needs root, entire hosts fail.

Goal: the prediction is within 5 %. The exit code is 1 otherwise.
"""

import argparse
import json
import random
import statistics
import subprocess
import tempfile
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

from holdfast.benchmarks.harness.environments import draw
from holdfast.benchmarks.harness.launch import HOLDFAST, chaos
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.testing.report import markdown
from holdfast.launcher import goodput_model as goodput

HOUR_S, STEP_S, RANKS, GOAL = 3600.0, 1.0, 4, 0.05
HEALTHY_S, CALIBRATION_FAULTS = 30.0, 6


def replay(folder: Path, times: list[float], arguments: argparse.Namespace) -> dict[str, Any]:
    """Run the job with failures at these times, and return the report of `holdfast chaos`."""
    trace, kind = folder.with_suffix(".csv"), "kill" if arguments.hosts == 1 else "host-kill"
    trace.write_text("".join(f"{at},{kind},{number % RANKS},0\n" for number, at in enumerate(times)))
    script = ["--steps", int(times[-1] / STEP_S) + 30, "--step-seconds", STEP_S]
    script += ["--snapshot-every", arguments.snapshot_every, "--times", "times"]
    faults = ["--hosts", str(arguments.hosts), "--trace", str(trace)]
    report = chaos(folder, faults, (), script, ranks=RANKS // arguments.hosts)
    if not report["passed"]:
        raise RuntimeError("the chaos run failed; see its output above")
    return report


def check(work: Path, arguments: argparse.Namespace) -> dict[str, Any]:
    """Calibrate and predict first, then measure."""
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
    # shows whether the machine's load changed
    figures["step_then_s"] = statistics.median(b - a for a, b in pairwise(ends))
    return {"faults": len(found["faults"]), **window, **{name: round(value, 3) for name, value in figures.items()}}


def curves(path: Path) -> None:
    """Draw and print the computed goodput and survival for growing clusters.

    Each host has 8 ranks and 16 GiB of state, fails once a year, and loses a rank twice a year. A step takes 10 s.
    """
    found: dict[str, list[dict[str, float]]] = {}
    sizes = (16, 128, 512, 2048, 6250, 12500)
    for hosts in sizes:
        failures = {"host_failures": hosts / 12, "rank_failures": hosts / 6}
        work = goodput.Workload(hosts=hosts, state=hosts << 34, step_s=10.0, **failures)
        for code in goodput.codes_for(hosts):
            best = goodput.best_of(goodput.estimates(work, goodput.LayerCosts(network_rate=12.5), [code]))
            point = {"ranks": work.ranks, "goodput": best.goodput, "survival": best.survival}
            found.setdefault(str(code), []).append(point)
    draw("curves", found, path)
    rows = [[code, *(f"{p['goodput']:.1%} / {p['survival']:.0%}" for p in points)] for code, points in found.items()]
    print(markdown(["ranks", *(f"{8 * hosts:,}" for hosts in sizes)], rows))


@row(
    option("--failures", type=int, default=40, help="number of failures in the hour"),
    option("--speedup", type=float, default=10.0),
    option("--hosts", type=int, choices=(1, 4), default=1),
    option("--snapshot-every", type=int, default=2),
    option("--seed", type=int, default=0),
    option("--curves", type=Path, metavar="FILE", help="only draw the computed curves, into FILE"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    if arguments.curves:
        curves(arguments.curves)
        return
    with tempfile.TemporaryDirectory(prefix="holdfast-goodput-") as work:
        line = check(Path(work), arguments)
    yield {**line, "failed": abs(line["ratio"] - 1) > GOAL}


if __name__ == "__main__":
    exec_row("goodput")
