"""Excludes a host whose links keep failing, if the job can do without it. No I/O.

The evidence is a hang in which data does not arrive, or a lease that expires although the host's agent lives. An
excluded host counts as drained, so the next leader knows it and `holdfast drain --undo` returns it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

from holdfast.proto.messages.agent import Announce

from ...messages import Host
from ..generation import start
from ..job import Job
from ..state.actions import Action, Record

RECENT_NS: Final = 3600 * 1_000_000_000
"""Failures that are further apart are unrelated."""
LOSSES: Final = 3
Link = frozenset[int]


def culprit(earlier: Collection[Link], latest: Collection[Link]) -> int | None:
    """The host that all stuck links of two hangs have in common. Of a single link's two ends, the higher number."""
    return max(frozenset.intersection(*earlier, *latest), default=None) if earlier and latest else None


def restart_after_hang(job: Job, now_ns: int, reason: str, cause: dict[str, object]) -> list[Action]:
    """Begin the next generation, without a host whose links were also stuck in the previous hang."""
    stall: dict[str, Any] = job.hangs.stall or {"links": ()}
    ends = (frozenset(job.ranks[rank].host for rank in link.values()) for link in stall["links"])
    links = {link for link in ends if len(link) == 2}
    earlier_ns, earlier = job.stuck_links
    if links:
        job.stuck_links = now_ns, links
    index = culprit(earlier, links) if now_ns - earlier_ns <= RECENT_NS else None
    actions = [] if index is None else _vacate(job, job.book.all[index])
    return [*actions, *start.begin(job, now_ns, reason, cause)]


def _vacate(job: Job, host: Host) -> list[Action]:
    assignment = job.assignment
    ranks = assignment.ranks_of(host.index)
    if not assignment.has_spare_for(len(ranks)):
        ranks = assignment.with_groups(ranks)
        if not assignment.can_continue_without({*ranks, *assignment.absent()}):
            return [Announce(f"a link of host {host.name} keeps failing, and no spare can take its ranks")]
    assignment.leaving |= ranks - assignment.waiting.keys()
    job.planned.skip_flush()  # That would need the link.
    job.hangs.forget()
    return _exclude(job, host, "data was stuck on its links in two hangs")


def on_joined(job: Job, now_ns: int, host: Host) -> list[Action]:
    """Give no ranks to a host that returns after yet another loss of contact, unless the job is waiting for it."""
    earlier = [job.book.all[index] for index in job.book.same([host.index]) - {host.index}]
    losses = sum(now_ns - former.heard_ns <= RECENT_NS for former in earlier)
    if losses < LOSSES or job.assignment.deadlines() or not all(former.lost for former in earlier):
        return []
    return _exclude(job, host, f"it has lost contact {losses} times within an hour")


def readmit_if_needed(job: Job, now_ns: int) -> list[Action]:
    """Use the hosts that this leader has excluded, rather than wait for another."""
    if not job.excluded_hosts or not job.assignment.deadlines():
        return []
    actions: list[Action] = []
    for host in job.book.live().values():
        if host.index in job.excluded_hosts and not host.notice:
            host.drained = 0
            actions.append(Announce(f"host {host.name} is no longer excluded, because the job needs a host"))
    job.excluded_hosts.clear()
    return [*actions, *start.place_waiting(job, now_ns), job.publisher.publish()]


def _exclude(job: Job, host: Host, reason: str) -> list[Action]:
    job.excluded_hosts.add(host.index)
    host.drained = host.capacity
    event = Record({"event": "host_excluded", "host": host.index, "name": host.name, "reason": reason})
    return [event, Announce(f"host {host.name} is excluded: {reason}; `holdfast drain {host.name} --undo` returns it")]
