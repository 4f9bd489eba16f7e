"""Run every command of docs/performance.md at one commit, and record the results in the checkout.

    holdfast bench all                         takes hours, and needs root and 20 GB of memory
    holdfast bench all --skip convergence      leaves out the longest part
    holdfast bench all --list                  only prints the commands

A command that fails does not stop the others, and makes the exit code 1. `convergence` writes to holdfast-runs/, and
the others to benchmarks/results/. The figures on the page itself are then updated from those files. `convergence` needs
the text that benchmarks/README.md names, as input.txt in the checkout.
"""

from __future__ import annotations

import argparse
import shlex
import subprocess
import sys
import time
from pathlib import Path

from holdfast.benchmarks.harness.launch import HOLDFAST
from holdfast.benchmarks.testing.report import find_checkout

COMMANDS = (
    "lost_time --only holdfast_ddp --pairs 60",
    "lost_time --only dcp_ddp torchft",
    "step_cost --only short --allocator default --launches 2 --rounds 50",
    "step_cost --only emulated --allocator default --launches 2 --rounds 25",
    "step_cost --only ddp --allocator retained --launches 1 --rounds 40",
    "step_cost --only ddp --allocator default --launches 1 --rounds 24",
    "step_cost --only fsdp2 --allocator retained --launches 1 --rounds 32",
    "step_cost --start --only ddp --allocator default --launches 3",
    "commit",
    "overhead --seconds 160",
    "compare --only ddp --rounds 3",
    "startup --only trainer --rounds 3 --sides torchrun warm passive",
    "startup --only compiled --rounds 1 --sides torchrun warm passive",
    "sharded --rounds 1 --kills 10 --torchrun-kills 5",
    "real_size --only growth",
    "spare --rounds 2",
    "tls --rounds 2 --kills 6 --preset tiny",
    "real_size --only model_replicas",
    "real_size --only model_pipeline",
    "real_size --only model_sharded",
    "real_size --only model_sliced",
    "real_size --only model_capacity",
    "real_size --only replicas_32 --rounds 9",
    "protection_cost",
    "protect_guard",
    "transport --rounds 16",
    "erasure --codes 4,2 6,2",
    "shrink --rounds 1 --layer-ms 6",
    "experts --rounds 2",
    "planner",
    "coordinator --ranks 1024 4096 --parity",
    "rebuild --rounds 25",
    "weak_scaling",
    "compare --only convert",
    "compare --only export",
    "checkpoints --only save load verify",
    "per_rank",
    "stop",
    "compression --rounds 2",
    "convergence --out DIR --to-target input.txt",
    "convergence --out DIR --pretrained EleutherAI/pythia-14m --seeds 1",
)
"""The arguments of `holdfast bench` in the last column of the page."""
PUBLISHING = ("lost_time", "overhead", "compare", "real_size")
"""These benchmarks also rewrite their tables in benchmarks/results/README.md."""
OUTPUTS = ("benchmarks/results", "docs", "README.md")
"""Changes to these paths do not affect a measurement."""


def arguments_of(command: str) -> list[str]:
    """Add the options that make a command record its results."""
    name, *words = shlex.split(command)
    if "DIR" in words:
        words[words.index("DIR")] = f"holdfast-runs/{name}-{time.strftime('%Y%m%d-%H%M%S')}"
        return [name, *words]
    return [name, *words, *(["--publish"] if name in PUBLISHING else ["--results", f"{OUTPUTS[0]}/{name}.jsonl"])]


def clean_commit(checkout: Path) -> str | None:
    """Return the checkout's commit, or None if anything but the outputs differs from it."""
    changed = subprocess.run(["git", "diff", "--quiet", "HEAD", "--", *(f":!{one}" for one in OUTPUTS)], cwd=checkout)
    if changed.returncode:
        return None
    return subprocess.check_output(["git", "describe", "--always"], cwd=checkout, text=True).strip()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    names = list(dict.fromkeys(command.split()[0] for command in COMMANDS))
    parser.add_argument("--only", nargs="+", choices=names, default=names, metavar="NAME", help="run only these")
    parser.add_argument("--skip", nargs="+", choices=names, default=[], metavar="NAME", help="leave these out")
    parser.add_argument("--list", action="store_true", help="only print the commands")
    arguments = parser.parse_args()
    chosen = [one for one in COMMANDS if one.split()[0] in set(arguments.only) - set(arguments.skip)]
    if arguments.list:
        print("\n".join(f"holdfast bench {shlex.join(arguments_of(command))}" for command in chosen))
        return 0
    checkout = find_checkout(Path.cwd())
    if checkout is None or (commit := clean_commit(checkout)) is None:
        parser.exit(2, "holdfast: error: bench all needs a checkout of Holdfast without uncommitted changes\n")
    failed = []
    for number, command in enumerate(chosen, 1):
        print(f"\n[{number} of {len(chosen)}] holdfast bench {command}", file=sys.stderr, flush=True)
        path = checkout / OUTPUTS[0] / f"{command.split()[0]}.jsonl"
        earlier = set(path.read_text().splitlines(keepends=True)) if path.exists() else set()
        if subprocess.run([*HOLDFAST, "bench", *arguments_of(command)], cwd=checkout).returncode:
            failed.append(command)
        if clean_commit(checkout) != commit:
            parser.exit(1, f"holdfast: error: the source changed during `{command}`; run the benchmarks again\n")
        if path.exists():  # The results of the previous commands make git call the checkout dirty.
            now = path.read_text().splitlines(keepends=True)
            path.write_text("".join(one if one in earlier else one.replace(f"{commit}-dirty", commit) for one in now))
    print("".join(f"failed: holdfast bench {command}\n" for command in failed), end="", file=sys.stderr)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
