"""Time the checkpoint tools and a job with few and with ten times as many tiny tensors.

The checkpoint is a job's, with a weight and Adam's two moments for each parameter. The two sizes take turns. Tools are
timed from fork to exit. `save` is the time from protect() to the end of a job of one step, and `resume` the time that
protect() takes in the next launch.

Goal: ten times the tensors take at most twelve times as long.
"""

import argparse
import functools
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from holdfast.benchmarks.harness.launch import HOLDFAST, job_command
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.harness.timing import alternating_turns
from holdfast.benchmarks.testing.report import spread

GOAL = 12
STEP = "job/step-00000001"
COMMANDS = {
    "convert": f"convert {STEP} whole",
    "convert to DCP": "convert whole dcp --to dcp:dp=2 --allow-lossy",
    "convert from DCP": "convert dcp from-dcp",
    "convert to ZeRO-3": "convert whole zero --to deepspeed:zero3,dp=2 --allow-lossy",
    "convert from ZeRO-3": "convert zero from-zero",
    "convert to torch": "convert whole file.pt --to torch --allow-lossy",
    "convert from torch": "convert file.pt from-torch",
    "reshard": "reshard zero three --to deepspeed:zero3,dp=3",
    "export": "export whole folder",
    "inspect": "inspect whole",
    "verify": "verify --full whole",
    "repair": "repair whole",
    "diff": f"diff {STEP} whole",
    "merge": f"merge {STEP} whole --out mean",
    "prune": "prune whole pruned",
    "slice": "slice whole --rank 0 --world 2 --out part",
    "adopt": "adopt dcp",
}


def _run(command: Sequence[str], folder: str) -> str:
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stdout}{done.stderr}")
    return done.stdout


def seconds_of_tasks(work: Path | None, tensors: int) -> dict[str, float]:
    """Run a job, every tool on its checkpoint, and the job again."""
    options = ("--standbys", 0, "--checkpoint-dir", "job", "--resume", "latest")
    job = job_command("benchmarks.checkpoint.many_tensors_rank", tensors // 3, ranks=1, options=options)
    with tempfile.TemporaryDirectory(dir=work) as folder:
        began_s = float(_run([*job, "1"], folder).split()[-2])
        seconds = {"save": time.monotonic() - began_s}
        for task, command in COMMANDS.items():
            began_s = time.monotonic()
            _run([*HOLDFAST, "ckpt", *command.split()], folder)
            seconds[task] = time.monotonic() - began_s
        return seconds | {"resume": float(_run([*job, "2"], folder).split()[-1])}


@row(
    option("--tensors", type=int, default=2000, help="the smaller number"),
    option("--rounds", type=int, default=3),
    option("--work", type=Path, help="where to write (default: the temporary folder)"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    sizes = (arguments.tensors, 10 * arguments.tensors)
    rounds = alternating_turns(sizes, arguments.rounds, functools.partial(seconds_of_tasks, arguments.work))
    for task in rounds[sizes[0]][0]:
        few, many = ([seconds[task] for seconds in rounds[size]] for size in sizes)
        ratios = [more / fewer for fewer, more in zip(few, many, strict=True)]
        times = {"few_s": spread(few), "many_s": spread(many), "ratio": spread(ratios, 1)}
        yield {"task": task, "tensors": list(sizes), **times, "failed": statistics.median(ratios) > GOAL}


if __name__ == "__main__":
    exec_row("tensors")
