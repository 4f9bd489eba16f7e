"""Kill and recover repeatedly in one job. File descriptors, threads, processes and memory must not grow.

    holdfast bench campaign cycles [--cycles 200] [--out results.json]

Each cycle kills a seeded rank other than rank 0 and waits for the recovery. It then samples the descriptors, threads
and resident memory of rank 0, the agent, the coordinator and the snapshot manager, as well as the job's process count
and the host's shared memory. From the first to the last tenth of the cycles, the counts must not grow and memory may
grow by at most 5 %.
"""

import argparse
import json
import random
import statistics
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil

from holdfast.benchmarks.harness.logged import LoggedJob
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.recovery.lost_rank import pipeline
from holdfast.benchmarks.testing.report import spread

SIZES = ("--pretrain", "--microbatches", 4, "--microbatch-size", 1, "--context", 32)


def sample(processes: dict[str, psutil.Process], agent: psutil.Process) -> dict[str, int]:
    """Sample the resource usage of the watched processes."""
    found = {"processes": 1 + len(agent.children(recursive=True)), "shared_kib": psutil.virtual_memory().shared >> 10}
    for name, process in processes.items():
        with process.oneshot():
            found[f"{name}_fds"] = process.num_fds()
            found[f"{name}_threads"] = process.num_threads()
            found[f"{name}_rss_kib"] = process.memory_info().rss // 1024
    return found


def classify(agent: psutil.Process, rank_pid: int) -> dict[str, psutil.Process]:
    """Identify a job's long-lived processes by their command lines."""
    found = {"agent": agent, "rank0": psutil.Process(rank_pid)}
    for process in psutil.process_iter(["cmdline"]):
        command = " ".join(process.info["cmdline"] or [])
        if "holdfast.launcher.coordinator" in command and process.ppid() == agent.pid:
            found["coordinator"] = process
        if "holdfast.ckpt.memory.manager" in command and process.ppid() in (agent.pid, 1):
            found["snapshots"] = process
    return found


@row(option("--cycles", type=int, default=200), option("--seed", type=int, default=0), option("--out", type=Path))
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    chance = random.Random(arguments.seed)
    side = pipeline("holdfast", "tiny")
    samples = []
    with LoggedJob() as job:
        replace(side, script=(*side.script, *SIZES)).start(job, "--max-restarts", arguments.cycles + 10)
        job.train(side.healthy_steps)
        agent = job.launchers[0]
        processes = classify(agent, job.steps()[-1]["pid"])
        for _ in range(arguments.cycles):
            time.sleep(chance.uniform(0.05, 0.25))
            side.fail(job, chance.randrange(1, side.ranks))
            job.train(2)
            time.sleep(0.6)  # lets the next standby be forked, so that the sample is stable
            samples.append(sample(processes, agent))
        same_pid = job.steps()[-1]["pid"] == processes["rank0"].pid
        recovery_ms = spread(event["total_ms"] for event in job.events("recovery"))
    window = max(1, len(samples) // 10)
    first, last = samples[:window], samples[-window:]
    gauges: dict[str, Any] = {}
    grown = []
    for gauge in samples[0]:
        a, b = statistics.median(s[gauge] for s in first), statistics.median(s[gauge] for s in last)
        gauges[gauge] = [a, b]
        if b > (a * 1.05 if gauge.endswith("kib") else a):
            grown.append(gauge)
    line = {
        "benchmark": "cycles",
        "cycles": arguments.cycles,
        "rank0_same_pid": same_pid,
        "recovery_ms": recovery_ms,
        "grown": grown,
        "gauges_first_last": gauges,
    }
    yield {**line, "failed": bool(grown) or not same_pid}
    if arguments.out:
        arguments.out.write_text(json.dumps(line, indent=1) + "\n")


if __name__ == "__main__":
    exec_row("cycles")
