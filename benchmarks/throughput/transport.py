"""Step time of the demo's pipeline over gloo, against the same job over Holdfast's sockets.

Both jobs stay alive and take turns of a few steps. Each ratio compares the two jobs' turns of one round. The exit code
is 1 if their losses differ in any bit.
"""

from __future__ import annotations

import argparse
import contextlib
from collections.abc import Iterator
from statistics import fmean

from holdfast.benchmarks.harness.launch import DECODER, job_command
from holdfast.benchmarks.harness.lockstep import Job
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.harness.timing import alternating_turns
from holdfast.benchmarks.testing.report import spread

RANKS = 4
STEPS_PER_TURN = 5
DEMO = "trainer demo --turns --pretrain --microbatches 4 --microbatch-size 2 --context 64"


@row(
    option("--rounds", type=int, default=20),
    option("--stages", type=int, default=RANKS, choices=(1, 2, 4), help="the other ranks are replicas (4)"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    script = (DECODER, *DEMO.split(), "--stages", arguments.stages)
    with contextlib.ExitStack() as stack:
        jobs = {}
        for name in ("sockets", "gloo"):
            command = job_command(*script, ranks=RANKS, options=("--transport", name))
            jobs[name] = stack.enter_context(Job(command, RANKS))
            jobs[name].advance(STEPS_PER_TURN)
        seconds = alternating_turns(jobs, arguments.rounds, lambda name: fmean(jobs[name].advance(STEPS_PER_TURN)))
        same = jobs["gloo"].losses() == jobs["sockets"].losses()
    ratios = [gloo / sockets for gloo, sockets in zip(seconds["gloo"], seconds["sockets"], strict=True)]
    steps = {f"{name}_step_s": spread(values) for name, values in seconds.items()}
    yield {"stages": arguments.stages, **steps, "gloo_over_sockets": spread(ratios), "same_losses": same}
    if not same:
        yield {"failed": "the losses differ"}


if __name__ == "__main__":
    exec_row("transport")
