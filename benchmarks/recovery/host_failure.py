"""Measure the time from the loss of a host to the next committed step, against torchrun with DCP checkpoints.

Hosts are network namespaces on this machine, which need root, with one rank each. The two systems take turns. In each
round all processes of the last host are killed at once. Holdfast restarts the lost rank on another host and decodes its
state from parity in memory. For torchrun, whose number of nodes is fixed, the host is restarted immediately and all
ranks load the newest checkpoint from a shared disk.

The steps that torchrun loses are listed but not counted against it. The step that Holdfast redoes is included in its
time. Long leases do not delay detection, because the killed host's kernel closes its connections. Ratios are computed
per round. Goal: at most 1/20 of torchrun's time.
"""

from __future__ import annotations

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from holdfast.benchmarks.harness.hosts import host_folder, rendezvous, start_job, start_on
from holdfast.benchmarks.harness.launch import TORCHRUN, TORCHRUN_ENVIRONMENT, await_line, job_command
from holdfast.benchmarks.testing.report import BenchmarkReport, add_output_options, format_spread, lines, spread
from holdfast.launcher.chaos.namespaces import EmulatedHosts

STEPS, WARM = 60, 12
GOAL = 0.05


def holdfast(size: int, preset: str) -> dict[str, float]:
    """Run one Holdfast job, and kill its last host."""
    with tempfile.TemporaryDirectory() as name, EmulatedHosts(size) as hosts:
        folder = Path(name)
        steps, events = folder / "steps.jsonl", host_folder(folder, 0) / "events.jsonl"
        arguments = ["--preset", preset, "--steps", STEPS, "--step-log", steps]
        agent = start_job(hosts, folder, "examples.pretrain", *arguments, options=["--redundancy", "xor"])[0]
        await_line(events, lambda line: line["event"] == "protected", agent)
        await_line(steps, lambda line: line["step"] >= WARM, agent)
        before, killed_ns = lines(steps)[-1]["step"], time.monotonic_ns()
        hosts[size - 1].kill()
        event = await_line(events, lambda line: line["event"] == "recovery", agent)
        committed_ns = event["causes"][0]["detected_ns"] + event["total_ms"] * 1e6
        seconds = [line["seconds"] for line in lines(steps) if 3 < line["step"] <= before]
    spans = {name: event[f"{name}_ms"] for name in ("reform", "restore", "resume")}
    return {"recovery_s": (committed_ns - killed_ns) / 1e9, "step_s": statistics.median(seconds), **spans}


def torchrun(size: int, preset: str) -> dict[str, float]:
    """Run the same job under torchrun, and restart the killed host immediately."""
    with tempfile.TemporaryDirectory() as name, EmulatedHosts(size) as hosts:
        folder = Path(name)

        def start(index: int) -> subprocess.Popen[bytes]:
            # The hosts' names do not resolve, so torchrun needs their addresses.
            options = [*rendezvous(hosts), "--max-restarts", 5, "--local-addr", hosts[index].address]
            script = ["benchmarks.baselines.torchrun_dcp", "--dir", folder, "--preset", preset, "--steps", STEPS]
            command = job_command(*script, "--every", 5, ranks=1, options=options, launcher=TORCHRUN)
            return start_on(hosts[index], command, folder, TORCHRUN_ENVIRONMENT)

        agents, log = [start(index) for index in range(size)], folder / "steps-0.jsonl"
        await_line(log, lambda line: line["step"] >= WARM, agents[0])
        old, before, killed_ns = lines(log)[-1]["pid"], lines(log)[-1]["step"], time.monotonic_ns()
        hosts[size - 1].kill()
        start(size - 1)
        first = await_line(log, lambda line: line["pid"] != old, agents[0])
    return {"recovery_s": (first["ns"] - killed_ns) / 1e9, "steps_lost": before - first["step"] + 1}


def main() -> int:
    """Run the rounds and print the ratio."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--hosts", type=int, default=3)
    parser.add_argument("--preset", default="demo")
    add_output_options(parser)
    arguments = parser.parse_args()
    reason = EmulatedHosts.available()
    if reason is not None:
        print(f"not run: {reason}")
        return 2
    report = BenchmarkReport.from_options(arguments, "Loss of a host to the next committed step")
    ours: list[dict[str, float]] = []
    theirs: list[dict[str, float]] = []
    for number in range(arguments.rounds):
        for run, results in ((holdfast, ours), (torchrun, theirs)):
            results.append(run(arguments.hosts, arguments.preset))
            print(f"round {number + 1} {run.__name__}: {results[-1]}", file=sys.stderr, flush=True)
    mine, peers = [r["recovery_s"] for r in ours], [r["recovery_s"] for r in theirs]
    line: dict[str, Any] = {
        "benchmark": "host_recovery",
        "rounds": arguments.rounds,
        "hosts": arguments.hosts,
        "preset": arguments.preset,
        "holdfast_s": spread(mine),
        "torchrun_dcp_s": spread(peers),
        "ratio": spread([a / b for a, b in zip(mine, peers, strict=True)], 4),
        "goal_ratio": GOAL,
        "step_s": spread([r["step_s"] for r in ours]),
        "beyond_one_step_s": spread([r["recovery_s"] - r["step_s"] for r in ours]),
        "spans_ms": {name: spread([r[name] for r in ours], 1) for name in ("reform", "restore", "resume")},
        "steps_lost_torchrun": [r["steps_lost"] for r in theirs],
    }
    report.line(line)
    ratio = line["ratio"]
    met = "met" if ratio["median"] <= GOAL else "missed"
    columns = ["hosts", "model", "step s", "Holdfast s", "beyond a step s", "torchrun + DCP s", "ratio", "goal"]
    cells = [format_spread(line[name]) for name in ("step_s", "holdfast_s", "beyond_one_step_s", "torchrun_dcp_s")]
    note = f"Steps that torchrun lost, which are not counted against it: {line['steps_lost_torchrun']}."
    report.table(
        columns, [[arguments.hosts, arguments.preset, *cells, format_spread(ratio), f"<= {GOAL}: {met}"]], note
    )
    report.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
