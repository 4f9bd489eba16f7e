"""`holdfast bench NAME [ROW]`: run a row of a benchmark in a process of its own.

The benchmarks are installed as `holdfast.benchmarks`.
"""

import argparse
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from typing import Final, NamedTuple

from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.limits import excerpt

from .values import OneLineParser


class Row(NamedTuple):
    """One measurement of a benchmark."""

    target: str
    """Its "module:name" below `holdfast.benchmarks`."""
    summary: str


BENCHMARKS: Final = {
    "lost_time": {
        "job": Row("recovery.job:main", "the time that a long job loses at four failure rates, against torchrun"),
        "lost_host": Row("recovery.lost_host:lost_host", "a lost host on a slow network, against 0.8.0 (needs root)"),
    },
    "step_cost": {
        "step_cost": Row("throughput.step_cost:main", "a step with the recommended command, against torchrun"),
        "step_cpu": Row("throughput.step_cpu:main", "Holdfast's CPU time in a step without a snapshot, for each API"),
    },
    "pipeline": {
        "real": Row("throughput.pipeline:real", "a Trainer's step on two ranks, against torch's pipelining schedules"),
        "idle": Row("throughput.pipeline:idle", "the idle time of the same engines on 4 and 8 emulated devices"),
    },
    "parity": {
        "erasure": Row("throughput.erasure:main", "erasure coding rates, against memcpy, pyeclib and zfec"),
    },
    "tensors": {
        "tensors": Row("checkpoint.many_tensors:main", "the tools and a job's save with ten times as many tensors"),
    },
    "elastic": {
        "stages": Row("recovery.fewer_stages:stages", "a torch pipeline with fewer stages, against a restart from DCP"),
    },
    "convergence": {
        "convergence": Row("convergence.__main__:main", "loss under failures with the inexact recovery modes"),
    },
    "compare": {
        "compare": Row("compare:main", "Holdfast against torchrun, torchft, lm-resiliency and DeepSpeed"),
    },
    "gpu": {
        "gpu": Row("gpu.command:main", "a 1B model on one GPU, against torchrun with DCP; the tests that need a GPU"),
    },
    "campaign": {
        "campaign": Row("campaigns.kills:main", "faults at every point of a step; runs must end bit-identical"),
        "soak": Row("campaigns.soak:main", "mixed faults on four hosts; it must end bit-identical (needs root)"),
        "cycles": Row("campaigns.cycles:main", "200 kills; file descriptors, threads and memory must not grow"),
        "goodput": Row("campaigns.goodput:main", "holdfast advise must predict the goodput of a chaos run"),
    },
    "all": {
        "all": Row("published:main", "in a checkout, every benchmark of the performance page"),
    },
}
"""The rows of each benchmark. The first is its default."""
ROWS: Final = {name: row for rows in BENCHMARKS.values() for name, row in rows.items()}

SCRIPT: Final = "your own job: what protection and each failure cost it, and whether its result stays the same"
EXAMPLES: Final = """examples:
  holdfast bench script --steps 100 -- --nproc-per-node 2 train.py
  holdfast bench compare --short
  holdfast bench elastic stages --rounds 5 --results stages.jsonl
  holdfast bench step_cost --help
"""


def command_of(row: str) -> str:
    """Return the arguments of `holdfast bench` that select a row."""
    if row in BENCHMARKS:
        return row
    return next(f"{name} {row}" for name, rows in BENCHMARKS.items() if row in rows)


def resolved(name: str, options: Sequence[str]) -> list[str]:
    """Return the row to run and its options.

    Raises:
        ConfigError: The benchmark has no such row.
    """
    rows = BENCHMARKS[name]
    if not options or options[0].startswith("-"):
        return [next(iter(rows)), *options]
    if options[0] not in rows:
        raise ConfigError(f"the benchmark {name} has no row {excerpt(options[0])}: choose from {', '.join(rows)}")
    return list(options)


def main(argv: Sequence[str]) -> int:
    """Run `holdfast bench`, and return the benchmark's exit code."""
    if argv and argv[0] == "script":
        from . import bench_script

        return bench_script.main(argv[1:])
    benchmarks = "\n".join(f"  {command_of(name):<20} {row.summary}" for name, row in ROWS.items())
    epilog = f"benchmarks and their rows:\n  {'script':<20} {SCRIPT}\n{benchmarks}\n\n{EXAMPLES}"
    parser = OneLineParser("holdfast bench", "Run a benchmark on this machine.", epilog)
    parser.add_argument("name", choices=["script", *BENCHMARKS], metavar="NAME", help="the benchmark to run")
    parser.add_argument(
        "arguments", nargs=argparse.REMAINDER, help="a row (default: the first) and its options; see its --help"
    )
    arguments = parser.parse_args(list(argv))
    # Files in the working directory must not shadow installed packages.
    environment = os.environ | {"PYTHONSAFEPATH": "1"}
    name, *options = resolved(arguments.name, arguments.arguments)
    command = [sys.executable, "-m", "holdfast.benchmarks", name, *options]
    # Output that goes to no terminal is relayed, so that a closed pipe cannot crash the benchmark.
    output = None if sys.stdout.isatty() else subprocess.PIPE
    environment |= {"PYTHONIOENCODING": "utf-8"} if output else {}
    with subprocess.Popen(command, stdout=output, env=environment) as process:
        for number in (signal.SIGINT, signal.SIGTERM):  # The benchmark must end its jobs before this process exits.
            signal.signal(number, lambda *_: process.terminate())
        for line in process.stdout or ():
            print(line.decode(errors="replace"), end="", flush=True)
    return process.returncode
