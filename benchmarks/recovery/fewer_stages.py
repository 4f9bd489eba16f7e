"""Hosts are network namespaces with one rank each, which need root. The systems take turns."""

import argparse
import random
import time
from collections.abc import Callable, Iterator

from holdfast.benchmarks.harness.hosts import LONG_LEASES, on_host, rendezvous, require_hosts
from holdfast.benchmarks.harness.launch import TORCHRUN
from holdfast.benchmarks.harness.logged import LoggedJob
from holdfast.benchmarks.harness.rows import Line, option, row
from holdfast.benchmarks.recovery.faults import Fault, Figures, Side, in_turns
from holdfast.benchmarks.recovery.lost_rank import RECORDED_RUN
from holdfast.launcher.cli.values import at_least
from holdfast.launcher.trial.faults.namespaces import EmulatedHosts

HOSTS = 3
HEALTHY_STEPS = 5


def _until_fewer_train(job: LoggedJob, fault: Fault) -> Figures:
    first = [job.await_step(lambda step: step["ranks"] < HOSTS, rank) for rank in range(HOSTS - 1)]
    return {"recovery_s": fault.seconds_until(max(step["ns"] for step in first))}


@row(
    option("--rounds", type=at_least(1), default=3),
    option("--gigabytes", type=float, default=1.0, help="the state of the complete model"),
)
def stages(arguments: argparse.Namespace) -> Iterator[Line]:
    """Measure the time from the loss of a torch pipeline's last host until two stages train in place of three.

    Holdfast continues from the other hosts' snapshots and parity. torchrun's job is ended and started again on two
    hosts at the very moment of the loss, and loads a DCP checkpoint from the page cache. Its lost steps are not counted
    against it. Goal: at most a third of torchrun's time.
    """

    def lose_host(job: LoggedJob, side: Side, kill: Callable[[], None], chance: random.Random) -> list[Figures]:
        job.train(HEALTHY_STEPS)
        time.sleep(chance.uniform(0.0, 0.5))
        return [side.fail(job, HOSTS - 1, kill)]

    def side_of(launcher: tuple[str, ...], system: str) -> Side:
        script = ("benchmarks.baselines.staged", system, "--gigabytes", arguments.gigabytes)
        return Side(launcher=launcher, script=script, clock=_until_fewer_train, ranks=1)

    def holdfast(job: LoggedJob, chance: random.Random) -> list[Figures]:
        side = side_of(tuple(RECORDED_RUN), "holdfast")
        hosts = job.enter_context(EmulatedHosts(HOSTS))
        for host in hosts:
            options = [*rendezvous(hosts), "--nnodes", f"{HOSTS - 1}:{HOSTS}", *LONG_LEASES]
            options += ["--events", f"host{host.index}.jsonl"] if host.index else []
            side.start(job, *options, prefix=on_host(host))
        job.wait(lambda: job.events("protected"))
        return lose_host(job, side, hosts[HOSTS - 1].kill, chance)

    def torchrun(job: LoggedJob, chance: random.Random) -> list[Figures]:
        side = side_of(tuple(TORCHRUN), "dcp")
        hosts = job.enter_context(EmulatedHosts(HOSTS))

        def start(count: int) -> None:
            for host in hosts:
                host.kill()
            job.launchers.clear()
            for host in list(hosts)[:count]:
                options = [*rendezvous(hosts), "--nnodes", str(count), "--local-addr", host.address]
                side.start(job, *options, prefix=on_host(host))

        start(HOSTS)
        return lose_host(job, side, lambda: start(HOSTS - 1), chance)

    require_hosts()
    return in_turns({"torchrun": torchrun, "holdfast": holdfast}, arguments.rounds)
