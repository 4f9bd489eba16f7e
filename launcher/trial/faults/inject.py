"""Injects one fault into the job under test, confirms that it fired, reverts it, and waits for the job to recover.

    healthy ──▶ fault ──▶ confirmed ──▶ held, reverted ──▶ a step is committed ──▶ all hosts and parity are back

Only the job's own processes and namespaces are affected. A temporary fault is reverted even after an error.

A fault waits until the job has fully recovered, so the step that it hits depends on the machine's speed. Kinds are not
combined at one moment, and slow or lossy links are not emulated. `device` needs a spare or an elastic job, and a disk
fault needs a checkpoint that is due within --deadline. A burst can exceed the job's redundancy or break its quorum.
"""

import contextlib
import itertools
import os
import time
from dataclasses import dataclass, replace
from typing import Final

import psutil

from ..invariants import diagnoses, misdiagnosed
from ..live_job import JobUnderTest, Status
from .schedule import DIAGNOSED, OF_RANKS, ORDERED, PAUSES, PRELOADED, PlannedFault

STOPPED_S: Final = 0.06
RUNNING_S: Final = 0.02
"""A slow rank runs a quarter of the time. Each pause is far shorter than the timeout for a stopped rank."""
WRITE_DELAY_US: Final = 300_000
CLOCK_STEP_S: Final = 3600


@dataclass(slots=True)
class FaultOutcome:
    """The outcome of a planned fault."""

    fault: PlannedFault
    at_s: float
    """Seconds since the job first became healthy."""
    step: int
    fired: bool = False
    survived: bool = False
    lost_s: float = 0.0
    """From the beginning of the fault to the first step committed after its end."""
    generations: int = 0
    """New generations that the fault caused. 0 means that no rank was replaced and no step was repeated."""
    steps_in_pause: int = 0
    """Steps that the job has completed while its storage was paused, after any recovery in that time."""


def is_healthy(status: Status, hosts: int) -> bool:
    """Whether the job is training on at least `hosts` hosts and has its configured parity protection."""
    there = sum(host["connected"] and not host["lost"] for host in status["hosts"])
    protected = status["redundancy"] is None or status["redundancy"]["losses_tolerated"] > 0
    return bool(status["state"] == "running" and status["step"] >= 1 and there >= hosts and protected)


def aimed(fault: PlannedFault, status: Status, hosts: int) -> PlannedFault:
    """Map the fault to existing targets. A trace may come from a larger job, and an elastic job may lack ranks."""
    if fault.kind == "storage-pause":
        return replace(fault, targets=tuple(range(hosts)))
    there = [row["rank"] for row in status["ranks"] if row["alive"]] if fault.kind in OF_RANKS else range(hosts)
    count = len(status["ranks"]) if fault.kind in OF_RANKS else hosts
    targets = {min(((one - target) % count, one) for one in there)[1] for target in fault.targets}
    return replace(fault, targets=tuple(sorted(targets)))


def inject(job: JobUnderTest, number: int, outcome: FaultOutcome, before: Status, deadline_s: float) -> None:
    """Inject `outcome.fault` into a job whose status is `before`, and fill in the rest of `outcome`."""
    fault, began = outcome.fault, time.monotonic()
    if fault.kind in ORDERED:
        outcome.fired = _order(job, number, fault, before, deadline_s)
        after = job.await_status(lambda now: _recovered(now, before), deadline_s if outcome.fired else 0.0)
    else:
        if fault.kind in DIAGNOSED:
            outcome.fired = all(_diagnosed(job, number, fault.kind, rank, deadline_s) for rank in fault.targets)
        elif fault.kind in PAUSES:
            outcome.fired = _pause_storage(job, number, outcome, before, deadline_s)
        elif fault.kind in PRELOADED:
            outcome.fired = _preloaded(job, number, fault, deadline_s)
        elif fault.kind == "slow":
            outcome.fired = _slow(job, fault, before)
        elif fault.kind == "fd-full":
            outcome.fired = _fill_descriptors(job, fault)
        else:
            outcome.fired = _lose_hosts(job, fault, deadline_s)
        then = job.await_status(lambda now: True, deadline_s)
        after = job.await_status(lambda now: _advanced(now, then), deadline_s) if then else None
    outcome.lost_s = round(time.monotonic() - began, 3)
    if after is not None:
        outcome.survived, outcome.generations = outcome.fired, after["generation"] - before["generation"]


def _recovered(now: Status, before: Status) -> bool:
    return bool(now["state"] == "running" and now["recoveries"] != before["recoveries"])


def _advanced(now: Status, then: Status) -> bool:
    return bool(now["state"] == "running" and (now["trainer"], now["step"]) > (then["trainer"], then["step"]))


def _order(job: JobUnderTest, number: int, fault: PlannedFault, before: Status, deadline_s: float) -> bool:
    def replaced(now: Status) -> bool:
        return all(now["ranks"][rank]["incarnation"] > before["ranks"][rank]["incarnation"] for rank in fault.targets)

    accepted = [job.order(rank, fault.kind, number) for rank in fault.targets]
    return any(accepted) and job.await_status(replaced, deadline_s) is not None


def _diagnosed(job: JobUnderTest, number: int, kind: str, rank: int, deadline_s: float) -> bool:
    """Order a fault of one rank's device, and check the job's diagnosis. One at a time, so that each gets its own."""
    known = len(diagnoses(job.events()))
    if job.await_status(lambda now: now["state"] == "running", deadline_s) is None or not job.order(rank, kind, number):
        return False
    job.await_status(lambda now: diagnoses(job.events())[known:], deadline_s)
    found = diagnoses(job.events())[known:]
    if found or job.running():
        job.note(list(misdiagnosed(kind, rank, found)))
    return bool(found)


def _slow(job: JobUnderTest, fault: PlannedFault, before: Status) -> bool:
    pids = {before["ranks"][rank]["pid"] for rank in fault.targets}
    ranks = [process for process in job.processes() if process.pid in pids]
    until, seen = time.monotonic() + fault.hold_s, False
    while time.monotonic() < until:
        with contextlib.suppress(psutil.NoSuchProcess), contextlib.ExitStack() as stack:
            for rank in ranks:
                stack.callback(rank.resume)
                rank.suspend()
            time.sleep(STOPPED_S)
            seen |= any(rank.status() == psutil.STATUS_STOPPED for rank in ranks)
        time.sleep(RUNNING_S)
    return seen


def _preloaded(job: JobUnderTest, number: int, fault: PlannedFault, deadline_s: float) -> bool:
    """Hold the fault until it affects a call. A disk that is full only between two checkpoints would test nothing."""
    value = {"disk-full": 1, "slow-disk": WRITE_DELAY_US, "clock-step": CLOCK_STEP_S * (-1) ** number}[fault.kind]
    pages = [job.pages[host] for host in fault.targets]
    try:
        for page in pages:
            page["hits"], page[fault.kind] = 0, value
        job.watch(fault.hold_s)
        job.await_status(lambda now: any(page["hits"] for page in pages), deadline_s)
    finally:
        for page in pages:
            page[fault.kind] = 0
    return any(page["hits"] for page in pages)


def _pause_storage(job: JobUnderTest, number: int, outcome: FaultOutcome, before: Status, deadline_s: float) -> bool:
    """The pause is timed from the first call that it blocks. It does not wait for a recovery, which may need files."""
    fault = outcome.fault
    try:
        for page in job.pages:
            page["hits"] = 0
            page["storage-pause"] = 1
        first = job.await_status(lambda now: any(page["hits"] for page in job.pages), deadline_s)
        if first is None:
            return False
        until = time.monotonic() + fault.hold_s
        if fault.kind in OF_RANKS:
            accepted = [job.order(rank, "kill", number) for rank in fault.targets]
            if not any(accepted):
                return False
            first = job.await_status(lambda now: _recovered(now, before), fault.hold_s)
        job.watch(until - time.monotonic())
        if first is not None and (last := job.status()) is not None:
            outcome.steps_in_pause = max(0, last["step"] - first["step"])
    finally:
        for page in job.pages:
            page["storage-pause"] = 0
    if fault.kind in OF_RANKS:
        job.await_status(lambda now: _recovered(now, before), deadline_s)
    return True


def _fill_descriptors(job: JobUnderTest, fault: PlannedFault) -> bool:
    """Set each process's limit to its lowest free descriptor, so that it cannot open a file until it closes one."""
    limits: dict[psutil.Process, tuple[int, int]] = {}
    try:
        for process in [one for host in fault.targets for one in job.processes(host)]:
            with contextlib.suppress(psutil.NoSuchProcess, FileNotFoundError):
                used = set(map(int, os.listdir(f"/proc/{process.pid}/fd")))
                limits[process] = process.rlimit(psutil.RLIMIT_NOFILE)
                free = next(number for number in itertools.count() if number not in used)
                process.rlimit(psutil.RLIMIT_NOFILE, (free, limits[process][1]))
        job.watch(fault.hold_s)
    finally:
        # Two passes, because a process that starts during the first one inherits the low limit.
        for host in fault.targets * 2 if limits else ():
            for process in job.processes(host):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.rlimit(psutil.RLIMIT_NOFILE, limits.get(process, max(limits.values())))
    return bool(limits)


def _lose_hosts(job: JobUnderTest, fault: PlannedFault, deadline_s: float) -> bool:
    hosts = job.hosts
    assert hosts is not None
    if fault.kind == "partition":
        try:
            hosts.partition(set(fault.targets))
            # not job.watch(): polling an unreachable coordinator would extend the fault
            time.sleep(fault.hold_s)
        finally:
            hosts.heal()
        return True
    agents = [job.agents.pop(index) for index in fault.targets]
    for index in fault.targets:
        hosts[index].kill() if fault.kind == "host-kill" else hosts[index].power_off()
    codes = [agent.wait() for agent in agents]
    job.watch(fault.hold_s)
    for index in fault.targets:
        hosts[index].power_off()  # the host comes back with empty memory
        hosts[index].power_on()
    if job.await_status(lambda now: True, deadline_s) is not None:
        for index in fault.targets:
            job.start(index, join=True)
    return all(code < 0 for code in codes)
