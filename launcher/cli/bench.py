"""`holdfast bench NAME [ROW]`: run a row of a benchmark in a process of its own.

The benchmarks are installed as `holdfast.benchmarks`.
"""

from __future__ import annotations

import argparse
import os
import shlex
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
        "lost_time": Row("recovery.lost_time:main", "goodput under kills, against torchrun with DCP and torchft"),
        "job": Row("recovery.job:main", "an entire job under the recommended command, against torchrun"),
        "recovery": Row("recovery.lost_rank:recovery", "a pipeline's recovery from a killed rank, against torchrun"),
        "protect": Row("recovery.lost_rank:protect", "recovery of a DDP loop under protect(), against torchrun"),
        "startup": Row("recovery.lost_rank:startup", "recovery of transformers' Trainer and of a compiled model"),
        "sharded": Row("recovery.sharded:main", "recovery of transformers with FSDP2, against torchrun"),
        "host_failure": Row("recovery.lost_host:host_failure", "recovery from a killed host (needs root)"),
        "spare": Row("recovery.lost_host:spare", "time until a spare replaces a large host (needs root)"),
        "tls": Row("recovery.lost_host:tls", "recovery and step with TLS, against plain connections (needs root)"),
        "goodput": Row("recovery.goodput:main", "the goodput that holdfast advise predicts, against a chaos run"),
    },
    "step_cost": {
        "step_cost": Row("throughput.step_cost:main", "a step with the recommended command, against torchrun"),
        "overhead": Row("throughput.overhead:main", "a protected step of a 135 M model, against an unprotected one"),
        "commit": Row("throughput.commit:main", "time of a commit without a snapshot or a record"),
        "protection_cost": Row("throughput.protection_cost:main", "CPU time of snapshots, parity and a restore"),
        "protect_guard": Row("throughput.protect_guard:main", "CPU time of the check for non-finite state"),
        "audit": Row("throughput.audit:main", "what --audit-every adds to a script"),
        "real_size": Row("throughput.real_size:main", "step, memory and recovery at 1.5 GB, against DDP and FSDP2"),
        "engine": Row("throughput.engine:engine", "the pipeline engine, against torch.distributed.pipelining"),
        "swap": Row("throughput.engine:swap", "swapped stages (CheckFree+) on emulated devices, against 1F1B"),
        "transport": Row("throughput.transport:main", "step time of the demo over gloo, against the sockets"),
    },
    "checkpoints": {
        "checkpoints": Row("checkpoint.__main__:main", "conversion, saving and loading, against DeepSpeed and DCP"),
        "stop": Row("checkpoint.stop:main", "SIGTERM to a complete checkpoint, against a plain write"),
        "compression": Row("checkpoint.compression:main", "size and speed of zstd checkpoints, against raw"),
        "per_rank": Row("checkpoint.per_rank:main", "export of per-rank FSDP files, against torch"),
    },
    "parity": {
        "erasure": Row("throughput.erasure:main", "erasure coding rates, against memcpy, pyeclib and zfec"),
        "parity_rebuild": Row("recovery.parity_rebuild:main", "rate at which a lost host's snapshot is rebuilt"),
        "survival": Row("scale.survival:main", "the host and rack failures that each redundancy survives"),
    },
    "elastic": {
        "shrink": Row("scale.shrink:main", "throughput after a rank is lost permanently, against torchft"),
        "experts": Row("scale.experts:main", "expert slices against ZeRO-3, and a resize against a restart"),
        "stages": Row("recovery.fewer_stages:stages", "a torch pipeline with fewer stages, against a restart from DCP"),
    },
    "scale": {
        "coordinator": Row("scale.coordinator:main", "the coordinator's cost of a failure among thousands of ranks"),
        "planner": Row("scale.planner:main", "run time and plan quality of the elastic planner"),
        "rebuild": Row("recovery.group_rebuild:main", "time to rebuild the communication groups, against torch"),
        "weak_scaling": Row("scale.weak_scaling:main", "step time at 4 to 32 ranks on emulated devices"),
        "long_report": Row("scale.long_report:main", "time, memory and page size of holdfast report for long runs"),
    },
    "convergence": {
        "convergence": Row("convergence.__main__:main", "loss under failures with the inexact recovery modes"),
    },
    "compare": {
        "compare": Row("compare:main", "Holdfast against torchrun, torchft, lm-resiliency and DeepSpeed"),
    },
    "gpu": {
        "gpu": Row("gpu:main", "GPU-to-host copy rates and, in a checkout, the tests that need a GPU"),
    },
    "campaign": {
        "campaign": Row("campaigns.kills:main", "faults at every point of a step; runs must end bit-identical"),
        "soak": Row("campaigns.soak:main", "mixed faults on four hosts; it must end bit-identical (needs root)"),
        "cycles": Row("campaigns.cycles:main", "200 kills; file descriptors, threads and memory must not grow"),
    },
    "all": {
        "all": Row("published:main", "in a checkout, every benchmark of the performance page"),
    },
}
"""The rows of each benchmark. The first is its default."""
SUMMARIES: Final = {
    "lost_time": "the time that failures cost, against torchrun with DCP and torchft",
    "step_cost": "the time and memory of a step without failures",
    "checkpoints": "conversion, saving, loading and compression",
    "parity": "erasure coding, rebuilds, and the failures that each code survives",
    "elastic": "throughput and pauses when a job changes its size",
    "scale": "large and long jobs, on emulated ranks and devices",
    "campaign": "long series of faults, which pass or fail",
}
"""Of the benchmarks that have several rows."""
ROWS: Final = {name: row for rows in BENCHMARKS.values() for name, row in rows.items()}
"""A row's name also works without its benchmark's, because earlier releases ran it that way."""
ALIASES: Final = {
    "guard": ("protect_guard",),
    "replicas": ("real_size", "--only", "replicas_2"),
    "zero1": ("real_size", "--only", "model_sharded"),
}
"""The names of removed benchmarks, with the nearest remaining measurement."""

SCRIPT: Final = "your own job: what protection and each failure cost it, and whether its result stays the same"
EXAMPLES: Final = """examples:
  holdfast bench script --steps 100 -- --nproc-per-node 2 train.py
  holdfast bench lost_time --only holdfast_ddp dcp_ddp
  holdfast bench compare --short
  holdfast bench step_cost real_size --only replicas_2
  holdfast bench lost_time recovery --rounds 5 --results recovery.jsonl
  holdfast bench step_cost --help
"""


def command_of(row: str) -> str:
    """Return the arguments of `holdfast bench` that select a row."""
    if row in BENCHMARKS:
        return row
    return next(f"{name} {row}" for name, rows in BENCHMARKS.items() if row in rows)


def resolved(name: str, options: Sequence[str]) -> list[str]:
    """Return the row to run and its options. An alias drops the options that sized the removed benchmark.

    Raises:
        ConfigError: The benchmark has no such row.
    """
    if rows := BENCHMARKS.get(name):
        if not options or options[0].startswith("-"):
            return [next(iter(rows)), *options]
        if options[0] not in rows:
            raise ConfigError(f"the benchmark {name} has no row {excerpt(options[0])}: choose from {', '.join(rows)}")
        return list(options)
    if name not in ALIASES:
        return [name, *options]
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for option in ("--results", "--markdown"):
        parser.add_argument(option)
    kept = [f"--{option}={path}" for option, path in vars(parser.parse_known_args(options)[0]).items() if path]
    return [*ALIASES[name], *kept, *(["--help"] if {"-h", "--help"} & {*options} else [])]


def main(argv: Sequence[str]) -> int:
    """Run `holdfast bench`, and return the benchmark's exit code."""
    if argv and argv[0] == "script":
        from . import bench_script

        return bench_script.main(argv[1:])
    benchmarks = "\n".join(f"  {name:<16} {SUMMARIES.get(name) or ROWS[name].summary}" for name in BENCHMARKS)
    epilog = f"benchmarks:\n  {'script':<16} {SCRIPT}\n{benchmarks}\n\n{EXAMPLES}"
    parser = OneLineParser("holdfast bench", "Run a benchmark on this machine.", epilog)
    parser.add_argument(
        "name", choices=sorted({"script", *BENCHMARKS, *ROWS, *ALIASES}), metavar="NAME", help="the benchmark to run"
    )
    parser.add_argument(
        "arguments", nargs=argparse.REMAINDER, help="a row of the benchmark and its options; NAME --help lists both"
    )
    arguments = parser.parse_args(list(argv))
    # Files in the working directory must not shadow installed packages.
    environment = os.environ | {"PYTHONSAFEPATH": "1"}
    name, *options = resolved(arguments.name, arguments.arguments)
    if arguments.name in ALIASES:
        replacement = shlex.join([*command_of(name).split(), *options])
        print(f"holdfast bench {arguments.name} now runs: holdfast bench {replacement}", file=sys.stderr)
    if arguments.name in SUMMARIES and arguments.arguments in (["-h"], ["--help"]):
        rows = "\n".join(f"  {key:<16} {row.summary}" for key, row in BENCHMARKS[arguments.name].items())
        print(f"rows of holdfast bench {arguments.name} [ROW]; the first is the default:\n{rows}\n", flush=True)
    command = [sys.executable, "-m", "holdfast.benchmarks", name, *options]
    if sys.stdout.isatty():
        return subprocess.run(command, env=environment, check=False).returncode
    # Other output is relayed, so that a closed pipe cannot crash the benchmark.
    with subprocess.Popen(command, stdout=subprocess.PIPE, env={**environment, "PYTHONIOENCODING": "utf-8"}) as process:
        for line in process.stdout or ():
            print(line.decode(errors="replace"), end="", flush=True)
    return process.returncode
