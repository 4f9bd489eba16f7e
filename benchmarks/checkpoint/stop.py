"""Measure the time from SIGTERM to a complete checkpoint, against a plain write of as many bytes with fsync.

The signal arrives during a step, when the previous one has its snapshot. The plain write is one file from memory in
blocks of 16 MB, on the same file system, and the two take turns at going first. The saver's memory is the peak of its
private memory and page tables, without the mapped snapshots. Goals: at most 1.3 times the plain write, and 256 MB.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterator
from pathlib import Path

import psutil

from holdfast.benchmarks.harness.launch import job_command
from holdfast.benchmarks.harness.lockstep import proc_bytes
from holdfast.benchmarks.harness.logged import LoggedJob
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.testing.report import spread

BLOCK_BYTES = 16_000_000


def plain_write(folder: Path, gigabytes: float) -> float:
    """Return the seconds that writing takes."""
    data = memoryview(b"x" * round(gigabytes * 1e9))
    began = time.monotonic()
    with (folder / "plain").open("wb") as file:
        for start in range(0, len(data), BLOCK_BYTES):
            file.write(data[start : start + BLOCK_BYTES])
        file.flush()
        os.fsync(file.fileno())
    return time.monotonic() - began


def stop_job(job: LoggedJob, gigabytes: float) -> tuple[float, int]:
    """Return the seconds from the signal until "latest" names the checkpoint, and the saver's peak memory."""
    step_s = 1 + gigabytes
    script = ["--gigabytes", gigabytes, "--step-seconds", step_s, "--step-log", "steps-0.jsonl"]
    options = ["--checkpoint-dir", "saved", "--checkpoint-grace", "1h", "--events", "events.jsonl"]
    command = job_command("benchmarks.testing.large_state", *script, ranks=1, options=options)
    agent = job.start(command, {"HOLDFAST_REPORT": "0"})
    saver = [psutil.Process(job.wait(lambda: job.events("saver_started"))[0]["pid"])]
    job.await_step(lambda step: step["step"] >= 3)
    time.sleep(0.7 * step_s)
    agent.terminate()
    began_s = time.monotonic()
    peak_bytes = 0
    latest = job.folder / "saved/latest"
    while not latest.exists() and agent.poll() is None:
        peak_bytes = max(peak_bytes, proc_bytes(saver, "status", "RssAnon") + proc_bytes(saver, "status", "VmPTE"))
        time.sleep(0.005)
    job.wait(latest.exists)
    return time.monotonic() - began_s, peak_bytes


@row(
    option("--rounds", type=int, default=3),
    option("--gigabytes", type=float, nargs="+", default=[0.4, 4.0]),
    option("--folder", help="write below this folder (default: the temporary folder)"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    for gigabytes in arguments.gigabytes:
        stops: list[tuple[float, int]] = []
        plain: list[float] = []
        for turn in range(2 * arguments.rounds):
            os.sync()
            with LoggedJob(arguments.folder) as job:
                if turn % 4 in (0, 3):
                    stops.append(stop_job(job, gigabytes))
                else:
                    plain.append(plain_write(job.folder, gigabytes))
        figures = {
            "holdfast_s": spread(seconds for seconds, _ in stops),
            "plain_s": spread(plain),
            "ratio": spread(ours / theirs for (ours, _), theirs in zip(stops, plain, strict=True)),
            "saver_mb": spread((peak / 1e6 for _, peak in stops), 0),
        }
        yield {"gigabytes": gigabytes, "rounds": arguments.rounds, **figures}


if __name__ == "__main__":
    exec_row("stop")
