"""Decides whether a device or the script is to blame when a rank keeps failing, and where the rank goes. No I/O.

    its check failed ──────────────────────────────────────────────────────────▶ excluded ── drain --undo ──▶ usable
    its check passed ──▶ suspected; the rank runs elsewhere ─┬─ training passes the step ──▶ excluded
                                                             └─ the error follows: the job ends ────────────▶ usable

The lists are part of each `Host`, so the next leader has them. Invariant: of the errors that a script can cause, one
is under suspicion at a time, and each excludes at most one device that passed its check in EXPIRY_STEPS steps.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace

from holdfast.proto.messages.agent import AgentFailed, Announce, StopJob
from holdfast.proto.messages.bad_device import BadDevice, contradicted_by

from ...messages import Host
from ..job import Job
from ..state.actions import Action, Record
from . import host_events


def clear(host: Host, chosen: Callable[[BadDevice], bool]) -> list[Action]:
    """Let ranks use the chosen devices of a host again."""
    cleared = [bad for bad in host.bad_devices if chosen(bad)]
    host.bad_devices = tuple(bad for bad in host.bad_devices if bad not in cleared)
    return [Record(_event("device_cleared", host, bad)) for bad in cleared if not bad.suspected]


def device_rows(hosts: Iterable[Host]) -> list[dict[str, object]]:
    """One row of `holdfast status` for each device that is excluded or suspected."""
    return [
        {"host": host.index, "name": host.name, "device": bad.device, "rank": bad.rank, "reason": bad.reason}
        | {"state": "suspected" if bad.suspected else "excluded", "places_left": host.places}
        for host in hosts
        for bad in host.bad_devices
    ]


def _event(kind: str, host: Host, bad: BadDevice) -> dict[str, object]:
    where = {"host": host.index, "name": host.name, "device": bad.device}
    return {"event": kind, **where, "rank": bad.rank, "reason": bad.reason}


def _announce(host: Host, bad: BadDevice) -> list[Action]:
    device = f"device {bad.device} of host {host.name}"
    if bad.suspected:
        line = f"{bad.reason}; {device} passed its check, so the job tries once without it"
        return [Record(_event("device_suspected", host, bad)), Announce(line)]
    return [Record(_event("device_excluded", host, bad)), Announce(f"{device} is excluded: {bad.reason}")]


def on_failed(job: Job, now_ns: int, index: int, failed: AgentFailed) -> list[Action]:
    """Take a rank off the device that its agent has excluded or suspects."""
    host = job.book.all.get(index)
    bad = failed.device
    assignment = job.assignment
    if host is None or bad is None or (bad.suspected and job.script_is_blamed):
        return []
    host.held = failed.held  # even if the rank was already reassigned after a takeover
    known = any(one.place == bad.place for one in host.bad_devices)
    bad = replace(bad, step=max(bad.step, job.membership.step))
    if bad.suspected and not known and (stop := _stop_if_it_followed(job, bad)):
        return stop
    if not known:
        host.bad_devices += (bad,)
    if job.ranks[bad.rank].host != index:
        return [*([] if known else _announce(host, bad)), job.publisher.publish()]
    retired = [*assignment.retire(now_ns, [bad.rank]), *_keep_together(job, now_ns, host)]
    stranded = not assignment.can_continue_without(assignment.waiting) and not assignment.has_room()
    if stranded and bad.suspected:  # the place that the agent saw has been taken meanwhile
        return [*clear(host, lambda one: one.suspected), job.publisher.publish(), StopJob(1, failed.reason)]
    actions = [*_announce(host, bad), *retired, job.publisher.publish()]
    if stranded and not host.liveness_port:  # no host can join a single-host job
        reason = f"rank {bad.rank} has no healthy device left: {summary(job)}"
        # A job that began with this device excluded would end in the same way every time that it is requeued.
        return [*actions, StopJob(1, reason, interrupted=not known)]
    actions += host_events.relocate(job, now_ns)
    if any(rank == bad.rank for rank, _ in assignment.deadlines()):
        actions.append(Announce(f"rank {bad.rank} is waiting for a host with a healthy device"))
    return actions


def _keep_together(job: Job, now_ns: int, host: Host) -> list[Action]:
    """Send a host's other ranks after the one that has left, if a spare takes all. A split host slows collectives."""
    assignment = job.assignment
    others = assignment.ranks_of(host.index)
    if not others or host.places > len(others) or job.membership.is_done():
        return []
    if not assignment.has_spare_for(len(others) + 1):
        return []
    line = Announce(f"all ranks of host {host.name} move to a spare, so that they stay together")
    if job.membership.policy.coordinated:
        return [line, *assignment.retire(now_ns, others)]
    assignment.leaving |= others  # They have live state.
    return [line]


def on_progress(job: Job, step: int) -> list[Action]:
    """Exclude a suspected device once training has passed the step in which its rank failed."""
    return _confirm(job, lambda bad: bad.is_passed(step))


def on_finished(job: Job, rank: int) -> list[Action]:
    """Exclude a suspected device whose rank has run to the end of the script elsewhere."""
    return _confirm(job, lambda bad: bad.rank == rank)


def is_short_since_launch(job: Job) -> bool:
    """Whether the job lacks only devices that earlier launches have excluded, as the next launch would too."""
    hosts = job.book.all.values()
    excluded = [bad for host in hosts for bad in host.bad_devices]
    has_changed = any(host.lost or host.drained or host.unfit for host in hosts)
    return bool(excluded) and all(bad.rank < 0 for bad in excluded) and not has_changed


def summary(job: Job) -> str:
    """The excluded devices, for the message that ends a job. Empty if there are none."""
    rows = [row for row in device_rows(job.book.live().values()) if row["state"] == "excluded"]
    return "; ".join("device {device} of host {name} is excluded ({reason})".format(**row) for row in rows)


def _stop_if_it_followed(job: Job, bad: BadDevice) -> list[Action]:
    hosts = job.book.live().values()
    earlier = contradicted_by(bad.error, bad.step, (one for host in hosts for one in host.bad_devices))
    if not earlier:
        return []
    job.script_is_blamed = True
    cleared = [action for host in hosts for action in clear(host, earlier.__contains__)]
    reason = f"{bad.reason}; two devices that passed their checks have failed, so the cause is not a device"
    return [*cleared, job.publisher.publish(), StopJob(1, reason)]


def _confirm(job: Job, is_settled: Callable[[BadDevice], bool]) -> list[Action]:
    actions: list[Action] = []
    for host in job.book.all.values():
        for bad in host.bad_devices:
            if bad.suspected and not host.lost and is_settled(bad):
                reason = f"{bad.reason}, and the error did not recur elsewhere"
                excluded = replace(bad, suspected=False, reason=reason)
                host.bad_devices = tuple(excluded if one is bad else one for one in host.bad_devices)
                actions += _announce(host, excluded)
    return [*actions, job.publisher.publish()] if actions else []
