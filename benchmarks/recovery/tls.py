"""Measure what TLS costs in the recovery from a lost rank, in the recovery from a lost host, and in a healthy step.

Three variants take turns: without TLS, with TLS on the control plane (the default), and with --encrypt-transfers.
Holdfast has no option for the first, so this benchmark replaces its secure channels with plain ones. Each job runs on
emulated hosts, which need root, with one rank each and XOR parity. Ranks are killed one after another, and then a host.
A recovery lasts from the SIGKILL to the next committed step.

Goal: a recovery with TLS takes at most 1.15 times as long as without.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

from holdfast.benchmarks.harness.hosts import host_folder, start_job
from holdfast.benchmarks.harness.launch import await_line
from holdfast.benchmarks.testing.report import BenchmarkReport, add_output_options, lines, spread
from holdfast.launcher.chaos.namespaces import EmulatedHosts

HOSTS, HEALTHY_STEPS, STEPS_BETWEEN = 3, 16, 5
GOAL = 1.15
VARIANTS = {"plain": [], "control": [], "transfers": ["--encrypt-transfers"]}
WITHOUT_TLS = """
import grpc
from holdfast.proto.net.tls import channels

channels.open_channel = lambda address, token, options=(): grpc.insecure_channel(address, [*channels.CHANNEL, *options])
channels.open_async_channel = lambda address, token: grpc.aio.insecure_channel(address, channels.CHANNEL)
channels.add_port = lambda server, bind, token: server.add_insecure_port(bind)
"""


def measure(variant: str, preset: str, kills: int) -> dict[str, list[float]]:
    """Run one job, and return its seconds for each "step", lost "rank" and lost "host"."""
    with tempfile.TemporaryDirectory() as name, EmulatedHosts(HOSTS) as hosts:
        folder, environment = Path(name), {"HOLDFAST_TOKEN": os.urandom(16).hex()}
        if variant == "plain":
            (folder / "sitecustomize.py").write_text(WITHOUT_TLS)
            environment["PYTHONPATH"] = os.pathsep.join(filter(None, (name, os.environ.get("PYTHONPATH"))))
        steps, events = folder / "steps.jsonl", host_folder(folder, 0) / "events.jsonl"
        script = ["examples.pretrain", "--preset", preset, "--steps", 10_000, "--step-log", steps]
        options = ["--redundancy", "xor", *VARIANTS[variant]]
        agent = start_job(hosts, folder, *script, options=options, env=environment)[0]
        await_line(events, lambda line: line["event"] == "protected", agent)
        await_line(steps, lambda line: line["step"] >= HEALTHY_STEPS, agent)
        found = {"step": [line["seconds"] for line in lines(steps)[4:]], "rank": []}

        def recovery_s(kill: Callable[[], None]) -> float:
            seen, killed_ns = lines(events), time.monotonic_ns()
            kill()
            event = await_line(events, lambda line: line["event"] == "recovery" and line not in seen, agent)
            return (event["causes"][0]["detected_ns"] + event["total_ms"] * 1e6 - killed_ns) / 1e9

        def kill_rank() -> None:
            started = [line for line in lines(events) if line["event"] == "rank_started" and line["rank"] == 1]
            os.kill(started[-1]["pid"], signal.SIGKILL)

        for _ in range(kills):
            found["rank"].append(recovery_s(kill_rank))
            settled = lines(steps)[-1]["step"] + STEPS_BETWEEN
            await_line(steps, lambda line: line["step"] >= settled, agent)  # noqa: B023
        return found | {"host": [recovery_s(hosts[HOSTS - 1].kill)]}


def main() -> int:
    """Run the rounds and print the ratios of the medians."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--kills", type=int, default=6, help="ranks killed in each job (6)")
    parser.add_argument("--preset", default="demo")
    add_output_options(parser)
    arguments = parser.parse_args()
    if (reason := EmulatedHosts.available()) is not None:
        print(f"not run: {reason}")
        return 2
    report = BenchmarkReport.from_options(arguments, "Cost of TLS")
    seconds: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for number in range(arguments.rounds):
        for variant in (list(VARIANTS) * 2)[number % len(VARIANTS) :][: len(VARIANTS)]:
            for what, values in measure(variant, arguments.preset, arguments.kills).items():
                seconds[what][variant] += values
            print(f"round {number + 1}: {variant}", file=sys.stderr, flush=True)
    for what, variants in seconds.items():
        plain = statistics.median(variants["plain"])
        line: dict[str, Any] = {"benchmark": "tls", "measured": what, "preset": arguments.preset}
        line |= {f"{variant}_s": spread(values) for variant, values in variants.items()}
        line |= {f"{one}_ratio": round(statistics.median(variants[one]) / plain, 3) for one in ("control", "transfers")}
        report.line(line | ({} if what == "step" else {"goal_ratio": GOAL}))
    report.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
