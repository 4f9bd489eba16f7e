"""Moves ranks off a host without losing a step, for `holdfast drain` or after a stop notice (preemption). No I/O.

stop notice ─▶ heard ─▶ draining ─▶ released     or refused, if the job cannot continue without the host

placement/handover.py keeps the state under parity until the release.
"""

from typing import Final

from holdfast.proto.messages.agent import Announce
from holdfast.proto.messages.bad_device import BadDevice
from holdfast.proto.messages.rank import HeldBefore

from ...messages import Host, Notice
from ..generation import start
from ..job import Job
from ..state.actions import Action, Record
from ..state.membership import State
from .bad_devices import clear

GATHER_NS: Final = 500_000_000
"""How long a stop notice waits for those of other hosts, so that a job stopped on all hosts is not repartitioned."""


def _devices_named(target: str, host: Host) -> list[BadDevice]:
    """The bad devices of `host` that `drain TARGET --undo` clears. A number is a rank, and never a GPU's index."""
    if target.isdecimal():
        return [bad for bad in host.bad_devices if bad.rank == int(target)]
    return [bad for bad in host.bad_devices if target in ("", host.name, bad.device, f"{host.name}/{bad.device}")]


def on_drain(job: Job, now_ns: int, target: str, *, undo: bool) -> tuple[list[Action], str, str]:
    """Drain `target`, a rank number or a host name, or undo that.

    Returns:
        The actions, the reason for a refusal (empty if accepted), and a description for the operator.
    """
    records = job.ranks
    named = [host for host in job.book.live().values() if host.name == target]
    ranks = [rank for rank, record in records.items() if record.host in {host.index for host in named}]
    if target.isdecimal() and int(target) in records:
        ranks = [int(target)] if records[int(target)].host in job.book.all else []
        named = [job.book.all[records[rank].host] for rank in ranks]
    if undo:
        return _undo(job, now_ns, target, named)
    without = {*job.assignment.absent(), *job.assignment.with_groups(ranks)}
    left = job.assignment.usable(job.membership.world_size - len(without))
    fewest = job.assignment.min_ranks
    if not ranks:
        return [], f"{target!r} is not an active rank or host; see holdfast status", ""
    if not job.assignment.can_continue_without(without):
        least = f"it needs --min-ranks {fewest}" if fewest else "it was started without --min-ranks"
        return [], f"the job cannot continue with {left} ranks: {job.assignment.memory_limit() or least}", ""
    for host in named:
        own = {rank for rank in ranks if records[rank].host == host.index}
        host.drained += len(own)
        host.drained_ranks |= own
    job.assignment.leaving.update(job.assignment.with_groups(ranks) - job.assignment.waiting.keys())
    job.planned.reason = f"rank {', '.join(map(str, ranks))} on {named[0].name} is leaving"
    description = f"{job.planned.reason}; {left} ranks continue"
    return start.begin_planned(job, now_ns), "", description


def _undo(job: Job, now_ns: int, target: str, named: list[Host]) -> tuple[list[Action], str, str]:
    """Undo a drain, and clear bad devices. `target` may also be HOST/DEVICE or a device; empty means all hosts.

    `named` holds the hosts of that name, or that rank's current host. A rank's current host may differ from the one
    that it was drained from: rank 0 takes another rank's place.
    """
    records = job.ranks
    leaving = job.assignment.leaving
    hosts = list(job.book.live().values())
    repaired = [(host, chosen) for host in hosts if (chosen := _devices_named(target, host))]
    if target.isdecimal() and int(target) in records:
        named = [host for host in hosts if int(target) in host.drained_ranks] or named or hosts
    elif target and not named and not repaired:
        return [], f"{target!r} is not a rank or host of this job, nor a bad device; see holdfast status", ""
    back = [host for host in (named if target else hosts) if host.drained and not host.notice]
    for host in back:
        host.drained = 0
        host.drained_ranks = frozenset()
        host.excluded = 0
    leaving -= {rank for rank in leaving if records[rank].host in {host.index for host in back}}
    actions = [action for host, chosen in repaired for action in clear(host, chosen.__contains__)]
    actions += [job.publisher.publish()] if repaired else []  # an agent chooses a rank's place by this list
    devices = [f"{host.name}/{bad.device}" for host, chosen in repaired for bad in chosen]
    names = ", ".join([*(host.name for host in back), *devices])
    description = f"{names} is available again" if names else "nothing is drained there"
    return [*actions, *start.place_waiting(job, now_ns), job.publisher.publish()], "", description


def on_leaving(job: Job, now_ns: int, index: int, *, urgent: bool = False) -> list[Action]:
    """Advance the handover of a host with a stop notice. Its agent repeats the notice with every heartbeat."""
    membership = job.membership
    assignment = job.assignment
    host = job.book.all.get(index)
    if host is None or host.lost or host.notice in ("released", "refused"):
        return []
    noticed_ns = job.handover.noticed_ns.setdefault(index, now_ns)
    if urgent:
        job.handover.urgent.add(index)
    if not host.notice:
        host.drained = host.capacity
        return [*_answer(job, host, "heard"), *on_leaving(job, now_ns, index)]
    ranks = {rank for rank, record in membership.ranks.items() if record.host == index}
    needless = not ranks and membership.state is State.RUNNING and job.planned.is_snapshotted
    places = sum(one.places for one in job.book.live().values())
    if not assignment.can_continue_without(range(places, membership.world_size)) or membership.is_done():
        return _answer(job, host, "released" if needless else "refused")
    if needless and not job.planned.reason and not job.handover.needs(host):
        host.awaits_checkpoint = bool(host.held) and not job.parity.is_expected()
        return _answer(job, host, "released")
    if not ranks or now_ns - noticed_ns < GATHER_NS:
        return []
    actions = assignment.retire(now_ns, ranks & assignment.coming)
    assignment.leaving.update(assignment.with_groups(ranks) - assignment.waiting.keys())
    if assignment.leaving and membership.state is State.RUNNING:
        job.planned.reason = f"host {host.name} has a stop notice"
    if actions or host.notice != "draining":
        actions += [*start.place_waiting(job, now_ns), *_answer(job, host, "draining")]
    return [*actions, *start.begin_planned(job, now_ns)]


def on_retired(job: Job, index: int, held: tuple[HeldBefore, ...]) -> list[Action]:
    """Record what a host holds after a rank of a `protect()` script has left it."""
    host = job.book.all[index]
    host.held = held
    if not host.notice:
        return []
    host.parity = job.parity.known_on(index) or host.parity
    return [job.publisher.publish()]


def _answer(job: Job, host: Host, notice: Notice) -> list[Action]:
    host.notice = notice
    event = Record({"event": "stop_notice", "host": host.index, "name": host.name, "state": notice})
    lines = [Announce(f"host {host.name} has handed over its ranks and is leaving")] if notice == "released" else []
    return [event, *lines, job.publisher.publish()]
