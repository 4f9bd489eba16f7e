"""Excludes a host whose links keep failing, if the job can do without it. No I/O.

The evidence is a hang in which data does not arrive, or a lease that expires although the host's agent lives. An
excluded host counts as drained, so the next leader knows it and `holdfast drain --undo` returns it.
"""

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
"""A host that returns after losing contact this often within RECENT_NS gets no ranks."""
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
    return _exclude(host, "data was stuck on its links in two hangs")


def on_joined(job: Job, now_ns: int, host: Host) -> list[Action]:
    """Give no ranks to a host that returns after yet another loss of contact, unless the job is waiting for it."""
    book = job.book
    earlier = sorted(book.same([host.index]) - {host.index})
    if not earlier or job.assignment.deadlines():
        return []
    if book.all[earlier[-1]].excluded:
        return _exclude(host, "it was excluded before it lost contact")
    losses = sum(now_ns - book.lost_ns[index] <= RECENT_NS for index in earlier if index in book.lost_ns)
    if losses < LOSSES or not all(book.all[index].lost for index in earlier):
        return []
    return _exclude(host, f"it has lost contact {losses} times within an hour")


def readmit_if_needed(job: Job, now_ns: int) -> list[Action]:
    """Use the excluded hosts rather than wait for another."""
    if not job.assignment.deadlines():
        return []
    hosts = job.book.live().values()
    excluded = [host for host in hosts if host.excluded and not host.notice]
    if not excluded or not all(host.connected for host in hosts):  # A spare may still be finding a new leader.
        return []
    for host in excluded:
        host.drained -= host.excluded
        host.excluded = 0
    lines = [Announce(f"host {host.name} is no longer excluded, because the job needs a host") for host in excluded]
    return [*lines, *start.place_waiting(job, now_ns), job.publisher.publish()]


def _exclude(host: Host, reason: str) -> list[Action]:
    places = max(0, host.capacity - host.drained)
    host.excluded += places
    host.drained += places
    event = Record({"event": "host_excluded", "host": host.index, "name": host.name, "reason": reason})
    return [event, Announce(f"host {host.name} is excluded: {reason}; `holdfast drain {host.name} --undo` returns it")]
