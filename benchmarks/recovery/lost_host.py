"""Hosts are network namespaces with one rank each, which need root and `tc`. It runs in a checkout.

In each round, each version starts a job of five hosts with `rs:4+1` and a spare, and loses one host. The ranks hold
different weights and compute next to nothing, so the links set the time. A job needs 10 GB of memory.
"""

import argparse
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path

from holdfast.benchmarks.harness.hosts import LONG_LEASES, on_host, rendezvous, require_hosts
from holdfast.benchmarks.harness.logged import LoggedJob
from holdfast.benchmarks.harness.rows import Line, option, row
from holdfast.benchmarks.recovery.faults import Fault, Figures, Side
from holdfast.benchmarks.recovery.lost_rank import RECORDED_RUN
from holdfast.benchmarks.testing.report import find_checkout, spread
from holdfast.launcher.cli.values import at_least
from holdfast.launcher.trial.faults.namespaces import EmulatedHost, EmulatedHosts

HOSTS = 5
RELEASE_0_8_0 = "1f8f99f6"
STEP_S = 0.5
HEALTHY_STEPS = 5


def _until_all_train(job: LoggedJob, fault: Fault) -> Figures:
    """Rank 0 logs a step when it begins, so its second one shows that all ranks have completed the first."""
    second = job.wait(lambda: list(filter(fault.precedes, job.steps()))[1:])[0]
    return {"recovery_s": fault.seconds_until(second["ns"])}


def _received_bytes(host: EmulatedHost) -> int:
    table = subprocess.check_output([*host.enter(), "cat", "/proc/net/dev"], text=True)
    return int(table.partition("eth0:")[2].split()[0])


def _throttle(hosts: EmulatedHosts, megabits: int) -> None:
    limit = ["root", "tbf", "rate", f"{megabits}mbit", "burst", "128kb", "latency", "100ms"]
    for host in hosts:
        for namespace, device in ((host.name, "eth0"), (hosts.switch, f"p{host.index}")):
            subprocess.run(["tc", "-n", namespace, "qdisc", "add", "dev", device, *limit], check=True)


def _lose_host(arguments: argparse.Namespace, env: dict[str, str]) -> Figures:
    script = ["benchmarks.testing.large_state", "--gigabytes", arguments.gigabytes, "--step-seconds", STEP_S]
    script += ["--step-log", "steps-0.jsonl"]
    side = Side(launcher=RECORDED_RUN, script=script, clock=_until_all_train, ranks=1, env=env)
    with EmulatedHosts(HOSTS + 1) as hosts, LoggedJob() as job:
        _throttle(hosts, arguments.megabits)
        spare = hosts[HOSTS]
        for host in hosts:
            if host is spare:
                job.wait(lambda: job.events("rank_started"))
            options = [*rendezvous(hosts, spares=1), *LONG_LEASES, "--redundancy", "rs:4+1"]
            options += ["--events", f"host{host.index}.jsonl"] if host.index else []
            side.start(job, *options, prefix=on_host(host))
        job.wait(lambda: job.events("protected") and "ready to take ranks" in (job.folder / "log").read_text())
        job.train(HEALTHY_STEPS)
        before = _received_bytes(spare)
        figures = side.fail(job, 0, hosts[HOSTS - 1].kill)
        return {**figures, "received": (_received_bytes(spare) - before) / arguments.gigabytes / 1e9}


def _unpack(revision: str, folder: Path) -> Path:
    """Extract a revision of the checkout, and return a folder from which it imports as `holdfast`."""
    if (checkout := find_checkout(Path.cwd())) is None:
        raise SystemExit("holdfast: error: this row needs a checkout of Holdfast")
    subprocess.run(["git", "-C", checkout, "archive", "-o", folder / "tree.tar", revision], check=True)
    with tarfile.open(folder / "tree.tar") as archive:
        archive.extractall(folder, filter="data")
    subprocess.run(["make", "--silent", "-C", folder, "links"], check=True)
    return folder / "build/links"


@row(
    option("--rounds", type=at_least(1), default=2),
    option("--gigabytes", type=float, default=0.08, help="the state of each host"),
    option("--megabits", type=at_least(1), default=100, help="the rate of each host's link, in each direction"),
    option("--baseline", default=RELEASE_0_8_0, help="the git revision to compare with; by default release 0.8.0"),
)
def lost_host(arguments: argparse.Namespace) -> Iterator[Line]:
    """Measure the time from the loss of a host until all ranks have completed a step, against an earlier release.

    `received` is all traffic into the spare in that time, including new parity, relative to the lost state.
    Goal: at most half of release 0.8.0's time.
    """
    require_hosts()
    with tempfile.TemporaryDirectory() as folder:
        earlier = _unpack(arguments.baseline, Path(folder))
        environments = {arguments.baseline: {"PYTHONPATH": str(earlier)}, "holdfast": {}}
        results: dict[str, list[Figures]] = {name: [] for name in environments}
        for number in range(1, arguments.rounds + 1):
            for name in reversed(environments) if number % 2 else environments:
                results[name].append(_lose_host(arguments, environments[name]))
                print(f"round {number} of {arguments.rounds}, {name}: {results[name][-1]}", file=sys.stderr, flush=True)
    for name, recoveries in results.items():
        pairs = zip(recoveries, results[arguments.baseline], strict=True)
        yield {
            "system": name,
            "recovery_s": spread(figures["recovery_s"] for figures in recoveries),
            "received": spread(figures["received"] for figures in recoveries),
            "baseline": arguments.baseline,
            "ratio": spread(own["recovery_s"] / other["recovery_s"] for own, other in pairs),
        }
