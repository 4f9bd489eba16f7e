"""Measure the time from SIGTERM to a complete checkpoint, against a plain write of as many bytes with fsync.

The signal arrives during a step, when the previous one has its snapshot. The plain write is one file from memory in
blocks of 16 MB, on the same file system, and the two take turns at going first. The saver's memory is the peak of its
private memory and page tables, without the mapped snapshots. Goals: at most 1.3 times the plain write, and 256 MB.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from holdfast.benchmarks.harness.launch import await_line, job_command
from holdfast.benchmarks.testing.report import BenchmarkReport, add_output_options, format_spread, spread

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


def private_bytes(pid: int) -> int:
    """Return a process's own memory, or 0 once it has exited."""
    with contextlib.suppress(OSError):
        rows = map(str.split, Path(f"/proc/{pid}/status").read_text().splitlines())
        return sum(1024 * int(row[1]) for row in rows if row[0] in ("RssAnon:", "VmPTE:"))
    return 0


def stop_job(folder: Path, gigabytes: float) -> tuple[float, int]:
    """Return the seconds from the signal until "latest" names the checkpoint, and the saver's peak memory."""
    step_s = 1 + gigabytes
    steps = folder / "steps.jsonl"
    script = ["--gigabytes", gigabytes, "--step-seconds", step_s, "--step-log", steps]
    options = ["--checkpoint-dir", "saved", "--checkpoint-grace", "1h", "--events", "events.jsonl"]
    command = job_command("benchmarks.testing.large_state", *script, ranks=1, options=options)
    with subprocess.Popen(command, cwd=folder, env=os.environ | {"HOLDFAST_REPORT": "0"}) as agent:
        try:
            saver = await_line(folder / "events.jsonl", lambda line: line["event"] == "saver_started", agent)["pid"]
            await_line(steps, lambda line: line["step"] >= 3, agent)
            time.sleep(0.7 * step_s)
        finally:
            agent.terminate()
        began = time.monotonic()
        peak_bytes = 0
        while not (folder / "saved/latest").exists() and agent.poll() is None:
            peak_bytes = max(peak_bytes, private_bytes(saver))
            time.sleep(0.005)
        seconds = time.monotonic() - began
    if not (folder / "saved/latest").exists():
        raise RuntimeError(f"the job exited with code {agent.returncode} and saved nothing")
    return seconds, peak_bytes


def main() -> int:
    """Run the rounds and print the ratios."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--gigabytes", type=float, nargs="+", default=[0.4, 4.0])
    parser.add_argument("--folder", help="write below this folder (default: the temporary folder)")
    add_output_options(parser)
    arguments = parser.parse_args()
    report = BenchmarkReport.from_options(arguments, "SIGTERM to a complete checkpoint")
    rows = []
    for gigabytes in arguments.gigabytes:
        stops: list[tuple[float, int]] = []
        plain: list[float] = []
        for turn in range(2 * arguments.rounds):
            os.sync()
            with tempfile.TemporaryDirectory(dir=arguments.folder) as name:
                if turn % 4 in (0, 3):
                    stops.append(stop_job(Path(name).absolute(), gigabytes))
                else:
                    plain.append(plain_write(Path(name), gigabytes))
        figures = {
            "holdfast_s": spread(seconds for seconds, _ in stops),
            "plain_s": spread(plain),
            "ratio": spread(ours / theirs for (ours, _), theirs in zip(stops, plain, strict=True)),
            "saver_mb": spread((peak / 1e6 for _, peak in stops), 0),
        }
        report.line({"benchmark": "stop", "gigabytes": gigabytes, "rounds": arguments.rounds, **figures})
        rows.append([gigabytes, *map(format_spread, figures.values())])
    report.table(["GB", "Holdfast s", "plain write s", "ratio", "saver MB"], rows)
    report.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
