"""Measure the CPU time that Holdfast takes from a step without a snapshot, under the README's command.

Two replicas train many tiny parameters with AdamW. The result is a rank's share: the hooks in its main thread, its
other threads, and half of the daemons. The last two also grow with the step's duration, so use an idle machine.
harness/own_cpu.py has the method. A Trainer's own forward, backward, reduction and update do not count.

The default steps follow the start-up checks, and lie between two multiples of 64, where `auto` takes its snapshots.
The goal is a total of at most 0.5 ms.
"""

import argparse
import itertools
from collections.abc import Iterator

from holdfast.benchmarks.harness import own_cpu
from holdfast.benchmarks.harness.environments import require
from holdfast.benchmarks.harness.launch import HOLDFAST_RUN, RECOMMENDED, job_command
from holdfast.benchmarks.harness.logged import LoggedJob
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.throughput.step_cost import RANKS

APIS = ("protect", "transformers", "lightning", "trainer")
SCRIPT = "benchmarks.baselines.many_parameters"


def measure(api: str, tensors: int, first: int, last: int) -> Line:
    launcher = (*HOLDFAST_RUN, *RECOMMENDED, "--standalone")
    with LoggedJob() as job:
        own_cpu.request(job.folder, first, last)
        job.start(job_command(SCRIPT, api, tensors, 2 * last, ranks=RANKS, launcher=launcher))
        return {"api": api, "tensors": tensors, **job.wait(lambda: own_cpu.read(job.folder, RANKS))}


@row(
    option("--only", nargs="+", choices=APIS, default=list(APIS)),
    option("--tensors", nargs="+", type=int, choices=range(10, 10**5), metavar="N", default=[300, 3000]),
    option("--after", type=int, choices=range(5, 1000), metavar="STEP", default=138, help="default %(default)s"),
    option("--steps", type=int, choices=range(1, 1000), metavar="N", default=50, help="default %(default)s"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    for package in {"transformers", "lightning"}.intersection(arguments.only):
        require(package, "this benchmark")
    for api, tensors in itertools.product(arguments.only, arguments.tensors):
        yield measure(api, tensors, arguments.after, arguments.after + arguments.steps)


if __name__ == "__main__":
    exec_row("step_cpu")
