"""Step time of the demo's pipeline over gloo, against the same job over Holdfast's sockets.

Both jobs stay alive and take turns of a few steps. Each ratio compares the two jobs' turns of one round. The exit code
is 1 if their losses differ in any bit.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import sys

from holdfast.benchmarks.harness.launch import job_command
from holdfast.benchmarks.harness.lockstep import Gate, Job
from holdfast.benchmarks.testing.report import BenchmarkReport, add_output_options, spread

RANKS, STEPS_PER_TURN = 4, 5
DEMO = "--preset demo --microbatches 4 --microbatch-size 2 --context 64 --steps 100000"


def train(stages: int) -> None:
    """One rank of either job."""
    from dataclasses import replace

    from holdfast.examples import pretrain

    arguments = pretrain.parse_arguments([*DEMO.split(), "--stages", str(stages)])
    config = replace(pretrain.PRESETS[arguments.preset], context=arguments.context)
    trainer, gate = pretrain.make_trainer(arguments, config, pretrain.load_tokens(None)), Gate()
    gate.wait(0, None)
    for step in trainer.steps(until=arguments.steps):
        if not gate.wait(step.number, step.run().loss):
            break


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--stages", type=int, default=RANKS, choices=(1, 2, 4), help="the other ranks are replicas (4)")
    parser.add_argument("--rank", action="store_true", help=argparse.SUPPRESS)
    add_output_options(parser)
    arguments = parser.parse_args()
    if arguments.rank:
        train(arguments.stages)
        return 0
    report = BenchmarkReport.from_options(arguments, "Transport")
    seconds: dict[str, list[float]] = {"sockets": [], "gloo": []}
    with contextlib.ExitStack() as stack:
        jobs = {}
        for name in seconds:
            script = ("benchmarks.throughput.transport", "--rank", "--stages", arguments.stages)
            command = job_command(*script, ranks=RANKS, options=("--transport", name))
            jobs[name] = stack.enter_context(contextlib.closing(Job(command, RANKS)))
            jobs[name].advance(STEPS_PER_TURN)
        for number in range(arguments.rounds):
            for name in sorted(jobs, reverse=number % 2 == 1):
                seconds[name].append(statistics.fmean(jobs[name].advance(STEPS_PER_TURN)))
        same = jobs["gloo"].losses() == jobs["sockets"].losses()
    ratios = [gloo / sockets for gloo, sockets in zip(seconds["gloo"], seconds["sockets"], strict=True)]
    steps = {f"{name}_step_s": spread(values) for name, values in seconds.items()}
    report.line({"stages": arguments.stages, **steps, "gloo_over_sockets": spread(ratios), "same_losses": same})
    report.close()
    return 0 if same else 1


if __name__ == "__main__":
    sys.exit(main())
