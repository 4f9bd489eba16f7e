"""In these rows of lost_time, hosts are network namespaces with one rank each, which need root. Systems take turns."""

from __future__ import annotations

import argparse
import os
import random
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from holdfast.benchmarks.harness.hosts import LONG_LEASES, on_host, rendezvous, require_hosts
from holdfast.benchmarks.harness.logged import LoggedJob
from holdfast.benchmarks.harness.rows import Line, option, row
from holdfast.benchmarks.recovery.faults import Figures, Side, in_turns, until_resumed
from holdfast.benchmarks.recovery.lost_rank import RECORDED_RUN, pipeline
from holdfast.launcher.chaos.namespaces import EmulatedHosts
from holdfast.launcher.cli.values import at_least

ROUNDS = option("--rounds", type=at_least(1), default=3)
PRESET = option("--preset", default="demo")
XOR = ("--redundancy", "xor")
STEPS_BETWEEN_KILLS = 5
TLS_VARIANTS = {"plain": XOR, "control": XOR, "transfers": (*XOR, "--encrypt-transfers")}
WITHOUT_TLS = """
import grpc
from holdfast.proto.net.tls import channels

channels.open_channel = lambda address, token, options=(): grpc.insecure_channel(address, [*channels.CHANNEL, *options])
channels.open_async_channel = lambda address, token: grpc.aio.insecure_channel(address, channels.CHANNEL)
channels.add_port = lambda server, bind, token: server.add_insecure_port(bind)
"""


def _start_agents(job: LoggedJob, side: Side, options: Sequence[str], size: int, spares: int = 0) -> EmulatedHosts:
    """Start Holdfast on new hosts, and wait until its healthy steps have run with parity."""
    hosts = job.enter_context(EmulatedHosts(size + spares))
    for host in hosts:
        own_options = [*rendezvous(hosts, spares), *LONG_LEASES, *options]
        if host.index:
            own_options += ["--events", f"host{host.index}.jsonl"]
        if host.index >= size:
            own_options.append("--spare")
        side.start(job, *own_options, prefix=on_host(host))
    job.wait(lambda: job.events("protected"))
    job.train(side.healthy_steps)
    return hosts


@row(ROUNDS, option("--hosts", type=at_least(2), default=3), PRESET)
def host_failure(arguments: argparse.Namespace) -> Iterator[Line]:
    """Measure the time from the loss of a host to the next committed step, against torchrun with DCP checkpoints.

    All processes of the last host are killed at once. Holdfast restarts the lost rank on another host and decodes its
    state from parity in memory. For torchrun, whose number of nodes is fixed, the host is restarted immediately and all
    ranks load the newest checkpoint from a shared disk.

    The steps that torchrun loses are listed but not counted against it. The step that Holdfast redoes is included in
    its time. Long leases do not delay detection, because the killed host's kernel closes its connections.
    Goal: at most 1/20 of torchrun's time.
    """
    last = arguments.hosts - 1

    def holdfast(job: LoggedJob, _: random.Random) -> list[Figures]:
        side = pipeline("holdfast", arguments.preset, ranks=1)
        hosts = _start_agents(job, side, XOR, arguments.hosts)
        return [side.fail(job, last, hosts[last].kill)]

    def torchrun(job: LoggedJob, _: random.Random) -> list[Figures]:
        side = pipeline("torchrun", arguments.preset, ranks=1)
        hosts = job.enter_context(EmulatedHosts(arguments.hosts))

        def restart(index: int) -> None:
            hosts[index].kill()
            # The hosts' names do not resolve, so torchrun needs their addresses.
            side.start(job, *rendezvous(hosts), "--local-addr", hosts[index].address, prefix=on_host(hosts[index]))

        for host in hosts:
            restart(host.index)
        job.train(side.healthy_steps)
        return [side.fail(job, last, partial(restart, last))]

    require_hosts()
    return in_turns({"torchrun": torchrun, "holdfast": holdfast}, arguments.rounds)


@row(
    ROUNDS,
    option("--gigabytes", type=float, default=1.2, help="the state of each host"),
    option("--baseline", type=Path, metavar="DIR", help="a folder with another version's `holdfast`"),
)
def spare(arguments: argparse.Namespace) -> Iterator[Line]:
    """Measure the time from the loss of a host with a large state until a spare trains in its place.

    Two hosts mirror their snapshots, and the second is killed late in a step. A third is the spare. They share this
    machine's memory: it needs about 17 times a host's state. The time ends when the first step of the new processes
    begins. With --baseline, another version of Holdfast takes turns with this one.
    """
    step_s = 1 + 4 * arguments.gigabytes
    sizes = ("--gigabytes", arguments.gigabytes, "--step-seconds", step_s)
    script = ("benchmarks.testing.large_state", *sizes, "--step-log", "steps-0.jsonl")

    def trial(env: dict[str, str], job: LoggedJob, _: random.Random) -> list[Figures]:
        side = Side(launcher=RECORDED_RUN, script=script, clock=until_resumed, ranks=1, env=env, healthy_steps=1)
        hosts = _start_agents(job, side, (), size=2, spares=1)
        job.wait(lambda: any(event["host"] == 2 for event in job.events("host_joined")))
        job.train(1)
        time.sleep(0.9 * step_s)
        return [side.fail(job, 0, hosts[1].kill)]

    require_hosts()
    trials = {}
    if arguments.baseline:
        trials["baseline"] = partial(trial, {"PYTHONPATH": str(arguments.baseline.absolute())})
    return in_turns({**trials, "holdfast": partial(trial, {})}, arguments.rounds)


@row(ROUNDS, option("--kills", type=at_least(1), default=6, help="ranks killed in each job (6)"), PRESET)
def tls(arguments: argparse.Namespace) -> Iterator[Line]:
    """Measure what TLS costs in the recovery from a lost rank, in that from a lost host, and in a healthy step.

    There are three variants: without TLS, with TLS on the control plane (the default), and with --encrypt-transfers.
    Holdfast has no option for the first, so this benchmark replaces its secure channels with plain ones. Each job has
    three hosts and XOR parity. Ranks are killed one after another, and then a host. A recovery lasts from the SIGKILL
    to the next committed step. Goal: a recovery with TLS takes at most 1.15 times as long as without.
    """

    def trial(variant: str, job: LoggedJob, _: random.Random) -> list[Figures]:
        env = {"HOLDFAST_TOKEN": os.urandom(16).hex()}
        if variant == "plain":
            (job.folder / "sitecustomize.py").write_text(WITHOUT_TLS)
            env["PYTHONPATH"] = os.pathsep.join(filter(None, (str(job.folder), os.environ.get("PYTHONPATH"))))
        side = replace(pipeline("holdfast", arguments.preset, ranks=1), env=env)
        hosts = _start_agents(job, side, TLS_VARIANTS[variant], size=3)
        recoveries = []
        while len(recoveries) < arguments.kills:
            recoveries.append(side.fail(job, 1))
            job.train(STEPS_BETWEEN_KILLS)
        return [*recoveries, {"host_recovery_s": side.fail(job, 2, hosts[2].kill)["recovery_s"]}]

    require_hosts()
    return in_turns({variant: partial(trial, variant) for variant in TLS_VARIANTS}, arguments.rounds)
