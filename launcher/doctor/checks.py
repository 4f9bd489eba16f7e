"""The checks that every host runs, in order.

Several hosts meet through an ordinary `holdfast run` of this module, with one rank on each. The module reads
FOLDER/settings.json, and appends a line to FOLDER/checks.jsonl for each check. If it stops because a host is lost, it
writes the reason to FOLDER/lost.txt.
"""

import json
import os
import signal
import sys
import time
from collections.abc import Generator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Final

from holdfast.ckpt.memory.memfd import room
from holdfast.proto.log import without_secrets

from ..agent import memlock, oom_group
from ..trial.runner import RUN_COMMAND, complete_lines, interruptible, log_tail, started
from . import collectives, jobs, machine, network, storage, verdicts
from .peers import POLL_S, Peers
from .settings import Settings
from .verdicts import Check, Result

SETTINGS: Final = "settings.json"
CHECKS: Final = "checks.jsonl"
LOST: Final = "lost.txt"
START_S: Final = 120.0
"""Allowed beyond --host-wait for a host's processes to start."""
HOSTS_REMEDY: Final = (
    "run the same command on every host, and check the rendezvous options, the secret and the firewall"
)


def examine(peers: Peers, settings: Settings, folder: Path) -> Generator[Check]:
    """Yield each check when all hosts have finished it."""
    if peers.count > 1:
        hosts = peers.gather(
            lambda: {"--no-jobs": not settings.jobs, "--checkpoint-dir": bool(settings.checkpoint_dir)}
        )

        def disagreement(one: Result) -> str:
            options = [name for name in one if name != "host" and one[name] != hosts[0][name]]
            return f"only some hosts have {' and '.join(options)}" if options else ""

        if failed := verdicts.failure("hosts", hosts, "pass the same options on every host", disagreement):
            yield failed
            return
        yield Check("hosts", "pass", f"all {peers.count} hosts have arrived", hosts=hosts)
    hosts = peers.gather(lambda: machine.versions(folder, settings.timeout_s))
    yield verdicts.versions(hosts)
    hosts = peers.gather(lambda: asdict(room()) | {"ranks": settings.ranks, "oom_group": oom_group.is_set()})
    yield verdicts.with_warning(verdicts.memory(hosts, settings.state_bytes), "oom_group", oom_group.WARNING)
    yield verdicts.locked_memory(peers.gather(machine.locked_memory), memlock.REMEDY)
    hosts = peers.gather(lambda: machine.devices(folder, settings.timeout_s))
    yield (devices := verdicts.devices(hosts))
    unusable = "the devices failed their check" if devices.status == "fail" else ""
    no_jobs = unusable or ("" if settings.jobs else "--no-jobs was given")
    yield (
        Check("copy rate", "skip", unusable) if unusable else verdicts.rate("copy rate", hosts, settings.copy_gb_per_s)
    )
    if peers.count > 1:
        yield verdicts.rate("network rate", network.measure(peers), settings.network_gb_per_s)
    else:
        yield Check("network rate", "skip", "there is one host (--nnodes)")
    if peers.count > 1 and not no_jobs:
        yield verdicts.collectives(collectives.measure(peers, folder, settings.timeout_s), settings.network_gb_per_s)
    else:
        yield Check("collectives", "skip", no_jobs or "there is one host (--nnodes)")
    if place := settings.checkpoint_dir:
        yield verdicts.checkpoints(storage.try_location(peers, place, settings.timeout_s), place)
    else:
        yield Check("checkpoints", "skip", "no --checkpoint-dir was given")
    for api, name in (("trainer", "Trainer"), ("protect", "protect()")):
        if no_jobs:
            yield Check(name, "skip", no_jobs)
        else:
            yield verdicts.recovery(name, jobs.try_recovery(peers, api, settings, folder))


def examine_with_others(options: Sequence[str], wait_s: float, settings: Settings, folder: Path) -> Generator[Check]:
    """Like `examine`, after meeting the other hosts with these options of `holdfast run`."""
    (folder / SETTINGS).write_text(json.dumps(asdict(settings)))
    own = [jobs.PATIENT, "--nproc-per-node=1", "--max-restarts=0", "--checkpoint-dir=none", f"--log-dir={folder}"]
    log = folder / "hosts.log"
    until = time.monotonic() + wait_s + START_S
    count = 0
    code = None
    command = [*RUN_COMMAND, *options, *own, "-m", __name__, str(folder)]
    with started(command, log, jobs.environment_in(folder)) as process:
        while code is None and (count or time.monotonic() < until):
            time.sleep(POLL_S)
            code = process.poll()
            lines = list(complete_lines(folder / CHECKS))
            yield from (Check(**json.loads(line)) for line in lines[count:])
            count = len(lines)
        if code != 0 or not count:
            what = "a host left before the checks were complete" if count else "not all hosts arrived (--host-wait)"
            result = without_secrets(jobs.failed(what, log_tail(log)))
            if (folder / LOST).exists():
                result["error"] = f"{what}: {(folder / LOST).read_text()}"
            yield Check("hosts", "fail", result["error"], HOSTS_REMEDY, [result])


def main(folder: Path) -> None:
    """Run the checks as this host's rank."""
    from torch.distributed import rendezvous

    settings = Settings(**json.loads((folder / SETTINGS).read_text()))
    peers = Peers(*next(rendezvous("env://")), wait_s=settings.timeout_s + START_S)

    def stop(reason: str) -> None:
        (folder / LOST).write_text(reason)
        os.kill(os.getpid(), signal.SIGTERM)

    with interruptible(), peers.together(stop), (folder / CHECKS).open("w") as file:
        for check in examine(peers, settings, folder):
            print(json.dumps(asdict(check)), file=file, flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
