"""Measure the time from the loss of a host with a large state until a spare trains in its place.

Two hosts with one rank each mirror their snapshots, and a third is the spare. They are network namespaces, which need
root, and share this machine's memory: it needs about 17 times a host's state. The time ends when the first step of
the new processes begins. With --baseline, another version of Holdfast takes turns with this one.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from pathlib import Path

from holdfast.benchmarks.harness.hosts import LONG_LEASES, PORT, host_folder, start_on
from holdfast.benchmarks.harness.launch import await_line, job_command, rendezvous_options
from holdfast.benchmarks.testing.report import BenchmarkReport, add_output_options, format_spread, lines, spread
from holdfast.launcher.chaos.namespaces import EmulatedHosts


def lose_host(gigabytes: float, environment: dict[str, str]) -> float:
    """Run one job, kill its second host late in a step, and return the seconds until training resumes."""
    with tempfile.TemporaryDirectory() as name, EmulatedHosts(3) as hosts:
        folder = Path(name)
        steps = folder / "steps.jsonl"
        events = host_folder(folder, 0) / "events.jsonl"
        step_s = 1 + 4 * gigabytes
        script = ["--gigabytes", gigabytes, "--step-seconds", step_s, "--step-log", steps]
        options = [*rendezvous_options(2, f"{hosts[0].address}:{PORT}"), *LONG_LEASES, "--events", "events.jsonl"]
        agents = []
        for host, role in zip(hosts, ([], [], ["--spare"]), strict=True):
            command = job_command("benchmarks.testing.large_state", *script, ranks=1, options=options + role)
            agents.append(start_on(host, command, folder, environment))
        await_line(events, lambda line: line["event"] == "host_joined" and line["host"] == 2, agents[0])
        await_line(events, lambda line: line["event"] == "protected", agents[0])
        last = lines(steps)[-1]
        await_line(steps, lambda line: line["step"] > last["step"], agents[0])
        time.sleep(0.9 * step_s)
        killed_ns = time.monotonic_ns()
        hosts[1].kill()
        resumed = await_line(steps, lambda line: line["pid"] != last["pid"], agents[0])
    return (resumed["ns"] - killed_ns) / 1e9


def main() -> int:
    """Run the rounds and print the times."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--gigabytes", type=float, default=1.2, help="the state of each host")
    parser.add_argument("--baseline", type=Path, metavar="DIR", help="a folder with another version's `holdfast`")
    add_output_options(parser)
    arguments = parser.parse_args()
    if (reason := EmulatedHosts.available()) is not None:
        print(f"not run: {reason}")
        return 2
    report = BenchmarkReport.from_options(arguments, "Loss of a host until a spare trains")
    sides: dict[str, dict[str, str]] = {"holdfast_s": {}}
    if arguments.baseline:
        sides["baseline_s"] = {"PYTHONPATH": str(arguments.baseline.absolute())}
    rounds = [{side: lose_host(arguments.gigabytes, sides[side]) for side in sides} for _ in range(arguments.rounds)]
    figures = {side: spread(times[side] for times in rounds) for side in sides}
    if arguments.baseline:
        figures["ratio"] = spread(times["holdfast_s"] / times["baseline_s"] for times in rounds)
    report.line({"benchmark": "spare", "gigabytes": arguments.gigabytes, "rounds": arguments.rounds, **figures})
    report.table(list(figures), [list(map(format_spread, figures.values()))])
    report.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
