"""Does one fault to the job under test, proves that it fired, undoes it, and waits until the job is whole again.

    healthy ──▶ fault ──▶ proof ──▶ held, undone ──▶ a step is committed ──▶ all hosts back, parity whole

Invariants: only the job's own processes and namespaces are touched; what is undone is undone after an error too.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import threading
import time
from dataclasses import dataclass, replace
from typing import Final

import psutil

from .job import JobUnderTest, Status
from .schedule import OF_RANKS, ORDERED, PRELOADED, PlannedFault

STOPPED_S: Final = 0.06
RUNNING_S: Final = 0.02
"""A slow rank runs a quarter of the time, in turns far shorter than those after which a stopped one is replaced."""
WRITE_DELAY_US: Final = 300_000
CLOCK_STEP_S: Final = 3600


@dataclass(slots=True)
class FaultOutcome:
    """What became of a planned fault."""

    fault: PlannedFault
    at_s: float
    """Since the job was first healthy."""
    step: int
    fired: bool = False
    survived: bool = False
    lost_s: float = 0.0
    """From the beginning of the fault to the first step committed after its end."""
    generations: int = 0
    """That it cost; 0: nobody was replaced and no step was done again."""


def is_healthy(status: Status, hosts: int) -> bool:
    """Whether the job trains, on so many hosts, and has the parity that it was asked to keep."""
    there = sum(host["connected"] and not host["lost"] for host in status["hosts"])
    protected = status["redundancy"] is None or status["redundancy"]["losses_tolerated"] > 0
    return bool(status["state"] == "running" and status["step"] >= 1 and there >= hosts and protected)


def aimed(fault: PlannedFault, status: Status, hosts: int) -> PlannedFault:
    """The fault with targets that exist: a trace may be of a larger job, and an elastic job does without some ranks."""
    there = [row["rank"] for row in status["ranks"] if row["alive"]] if fault.kind in OF_RANKS else range(hosts)
    count = len(status["ranks"]) if fault.kind in OF_RANKS else hosts
    targets = {min(((one - target) % count, one) for one in there)[1] for target in fault.targets}
    return replace(fault, targets=tuple(sorted(targets)))


def inject(job: JobUnderTest, number: int, outcome: FaultOutcome, before: Status, deadline_s: float) -> None:
    """Do `outcome.fault` to a job whose status is `before`, and fill in what became of it."""
    fault, began = outcome.fault, time.monotonic()
    if fault.kind in ORDERED:
        outcome.fired = _order(job, number, fault, before, deadline_s)
        after = job.await_status(lambda now: _recovered(now, before), deadline_s if outcome.fired else 0.0)
    else:
        if fault.kind in PRELOADED:
            outcome.fired = _preloaded(job, number, fault, deadline_s)
        elif fault.kind == "slow":
            outcome.fired = _slow(job, fault, before)
        elif fault.kind == "fd-full":
            outcome.fired = _fill_descriptors(job, fault)
        else:
            outcome.fired = _lose_hosts(job, fault, deadline_s)
        then = job.await_status(lambda now: True, deadline_s)
        after = job.await_status(lambda now: _went_on(now, then), deadline_s) if then else None
    outcome.lost_s = round(time.monotonic() - began, 3)
    if after is not None:
        outcome.survived, outcome.generations = outcome.fired, after["generation"] - before["generation"]


def _recovered(now: Status, before: Status) -> bool:
    return bool(now["state"] == "running" and now["recoveries"] != before["recoveries"])


def _went_on(now: Status, then: Status) -> bool:
    return bool(now["state"] == "running" and (now["trainer"], now["step"]) > (then["trainer"], then["step"]))


def _order(job: JobUnderTest, number: int, fault: PlannedFault, before: Status, deadline_s: float) -> bool:
    def replaced(now: Status) -> bool:
        return all(now["ranks"][rank]["incarnation"] > before["ranks"][rank]["incarnation"] for rank in fault.targets)

    accepted = [job.order(rank, fault.kind, number) for rank in fault.targets]
    return any(accepted) and job.await_status(replaced, deadline_s) is not None


def _slow(job: JobUnderTest, fault: PlannedFault, before: Status) -> bool:
    pids = {before["ranks"][rank]["pid"] for rank in fault.targets}
    ranks = [process for process in job.processes() if process.pid in pids]
    until, seen = time.monotonic() + fault.hold_s, False
    while time.monotonic() < until:
        with contextlib.suppress(psutil.NoSuchProcess), contextlib.ExitStack() as stack:
            for rank in ranks:
                stack.callback(rank.resume)
                rank.suspend()
            threading.Event().wait(STOPPED_S)
            seen |= any(rank.status() == psutil.STATUS_STOPPED for rank in ranks)
        threading.Event().wait(RUNNING_S)
    return seen


def _preloaded(job: JobUnderTest, number: int, fault: PlannedFault, deadline_s: float) -> bool:
    """Lasts until a call has met it: a disk that is full between two checkpoints would show nothing."""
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


def _fill_descriptors(job: JobUnderTest, fault: PlannedFault) -> bool:
    """Each process' limit becomes its lowest free descriptor: it can open nothing until it closes something."""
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
        # Twice: what is started meanwhile inherits a low limit.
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
            threading.Event().wait(fault.hold_s)  # a question to a coordinator that is cut off would make it longer
        finally:
            hosts.heal()
        return True
    agents = [job.agents.pop(index) for index in fault.targets]
    for index in fault.targets:
        hosts[index].kill() if fault.kind == "host-kill" else hosts[index].power_off()
    codes = [agent.wait() for agent in agents]
    job.watch(fault.hold_s)
    for index in fault.targets:
        hosts[index].power_off()  # it comes back with nothing in its memory
        hosts[index].power_on()
    if job.await_status(lambda now: True, deadline_s) is not None:
        for index in fault.targets:
            job.start(index, join=True)
    return all(code < 0 for code in codes)
