"""`holdfast bench NAME`: run a benchmark in a process of its own.

The benchmarks are installed as `holdfast.benchmarks`.
"""

from __future__ import annotations

import argparse
import os
import shlex
import subprocess
import sys
from collections.abc import Sequence
from typing import Final

from .values import OneLineParser

BENCHMARKS: Final = {
    "lost_time": ("recovery.lost_time", "goodput of a 135 M model under kills, against torchrun with DCP and torchft"),
    "overhead": ("throughput.overhead", "cost of a protected step of a 135 M model, against an unprotected one"),
    "step_cost": ("throughput.step_cost", "a step with the recommended command, against torchrun, in several launches"),
    "all": ("published", "in a checkout, every benchmark of the performance page"),
    "compare": ("compare", "Holdfast against torchrun with DCP, torchft, lm-resiliency, pipelining and DeepSpeed"),
    "recovery": ("recovery.rank_failure", "time from a killed rank to the next committed step, against torchrun"),
    "protect": ("recovery.protect", "recovery time of a DDP loop under protect(), against torchrun with DCP"),
    "startup": ("recovery.startup", "recovery of a transformers Trainer and of a compiled model, against torchrun"),
    "sharded": ("recovery.sharded", "recovery of transformers with FSDP2, against torchrun with its checkpoint"),
    "host_failure": ("recovery.host_failure", "time from a killed host to the next committed step (needs root)"),
    "spare": ("recovery.spare", "time until a spare trains in place of a host with a large state (needs root)"),
    "tls": ("recovery.tls", "recovery time and step time with TLS, against plain connections (needs root)"),
    "parity_rebuild": ("recovery.parity_rebuild", "rate at which a lost host's snapshot is rebuilt from parity"),
    "rebuild": ("recovery.group_rebuild", "time to rebuild the communication groups, against torch.distributed"),
    "goodput": ("recovery.goodput", "the goodput that holdfast advise predicts, against a chaos run"),
    "protection_cost": ("throughput.protection_cost", "CPU time of snapshots and parity, and the time of a restore"),
    "commit": ("throughput.commit", "time of a commit without a snapshot or a record"),
    "real_size": ("throughput.real_size", "step time, memory and recovery at 1.5 GB of state, against DDP and FSDP2"),
    "engine": ("throughput.engine", "the pipeline engine, against a plain 1F1B and torch.distributed.pipelining"),
    "swap": ("throughput.swap", "step time with swapped stages (CheckFree+) on emulated devices, against 1F1B"),
    "transport": ("throughput.transport", "step time of the demo over gloo, against the sockets"),
    "protect_guard": ("throughput.protect_guard", "CPU time of the check for non-finite state under protect()"),
    "erasure": ("throughput.erasure", "erasure coding rates, against memcpy, pyeclib and zfec"),
    "coordinator": ("scale.coordinator", "the coordinator's cost of one failure among thousands of emulated ranks"),
    "planner": ("scale.planner", "run time and plan quality of the elastic planner"),
    "experts": ("scale.experts", "expert slices against ZeRO-3 and transformers, and a resize against a restart"),
    "shrink": ("scale.shrink", "throughput after a rank is lost permanently, against torchft"),
    "weak_scaling": ("scale.weak_scaling", "step time at 4 to 32 ranks on emulated devices"),
    "survival": ("scale.survival", "the fraction of host and rack failures that each redundancy survives"),
    "long_report": ("scale.long_report", "time, memory and page size of holdfast report for long runs"),
    "checkpoints": ("checkpoint", "checkpoint conversion, saving and loading, against DeepSpeed, DCP and safetensors"),
    "stop": ("checkpoint.stop", "time and memory from SIGTERM to a complete checkpoint, against a plain write"),
    "compression": ("checkpoint.compression", "size and speed of zstd checkpoints of a trained model, against raw"),
    "per_rank": ("checkpoint.per_rank", "export of per-rank FSDP files, against concatenating them with torch"),
    "convergence": ("convergence", "loss under failures with CheckFree, CheckFree+, a stale stage and rollback"),
    "gpu": ("gpu", "GPU-to-host copy rates and, in a checkout, the tests that need a GPU"),
}
"""Name -> its module below `holdfast.benchmarks`, and its description."""
CAMPAIGNS: Final = {
    "campaign": ("campaigns.kills", "seeded faults at every point of a step; each run must end bit-identical"),
    "soak": ("campaigns.soak", "ten minutes of mixed faults on four hosts; it must end bit-identical (needs root)"),
    "cycles": ("campaigns.cycles", "200 kills in one job; file descriptors, threads and memory must not grow"),
}
"""The same for the benchmarks that pass or fail."""
ALIASES: Final = {
    "guard": ("protect_guard",),
    "replicas": ("real_size", "--only", "replicas_2"),
    "zero1": ("real_size", "--only", "model_sharded"),
}
"""The names of removed benchmarks, with the nearest remaining measurement."""

EXAMPLES: Final = """examples:
  holdfast bench lost_time --only holdfast_ddp dcp_ddp
  holdfast bench compare --short
  holdfast bench real_size --only replicas_2
  holdfast bench recovery --rounds 5 --results recovery.jsonl
  holdfast bench engine --help
"""


def resolved(name: str, options: Sequence[str]) -> list[str]:
    """Return the benchmark to run and its options. An alias drops the options that sized the removed benchmark."""
    if name not in ALIASES:
        return [name, *options]
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    for option in ("--results", "--markdown"):
        parser.add_argument(option)
    kept = [f"--{option}={path}" for option, path in vars(parser.parse_known_args(options)[0]).items() if path]
    return [*ALIASES[name], *kept, *(["--help"] if {"-h", "--help"} & {*options} else [])]


def main(argv: Sequence[str]) -> int:
    """Run `holdfast bench`, and return the benchmark's exit code."""
    benchmarks = "\n".join(f"  {name:<16} {text}" for name, (_, text) in BENCHMARKS.items())
    campaigns = "\n".join(f"  {name:<16} {text}" for name, (_, text) in CAMPAIGNS.items())
    epilog = f"benchmarks:\n{benchmarks}\n\npass/fail campaigns:\n{campaigns}\n\n{EXAMPLES}"
    parser = OneLineParser("holdfast bench", "Run a benchmark on this machine.", epilog)
    parser.add_argument(
        "name", choices=sorted([*BENCHMARKS, *CAMPAIGNS, *ALIASES]), metavar="NAME", help="the benchmark to run"
    )
    parser.add_argument("arguments", nargs=argparse.REMAINDER, help="the benchmark's options; --help lists them")
    arguments = parser.parse_args(list(argv))
    # Files in the working directory must not shadow installed packages.
    environment = os.environ | {"PYTHONSAFEPATH": "1"}
    name, *options = resolved(arguments.name, arguments.arguments)
    if name != arguments.name:
        print(
            f"holdfast bench {arguments.name} now runs: holdfast bench {shlex.join([name, *options])}", file=sys.stderr
        )
    command = [sys.executable, "-m", f"holdfast.benchmarks.{(BENCHMARKS | CAMPAIGNS)[name][0]}", *options]
    if sys.stdout.isatty():
        return subprocess.run(command, env=environment, check=False).returncode
    # Other output is relayed, so that a closed pipe cannot crash the benchmark.
    with subprocess.Popen(command, stdout=subprocess.PIPE, env={**environment, "PYTHONIOENCODING": "utf-8"}) as process:
        for line in process.stdout or ():
            print(line.decode(errors="replace"), end="", flush=True)
    return process.returncode
