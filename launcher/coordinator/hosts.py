"""Hosts of a job: who is reachable, who is given up, who takes over the ranks of a lost one. Pure.

    hello, beat ──▶ heard          stream ends or falls silent ──▶ Probe its port ──▶ refused: its agent is dead
                                                                                 └──▶ else: lost when its lease ends

A *liveness port* is a listening socket that the agent keeps open as long as it lives. If the kernel of a host refuses a
connection to it, the agent is dead, and its ranks with it (they hold its lifeline): that is proof. Silence is
none: the host may be cut off and still computing. It is given up when its lease has run out, which it counts
itself from the last word of a coordinator, and ends its ranks by then. Invariants:

* a number is never given to a second host, and a host that was given up has no ranks under it any more;
* a liveness port is an agent's own as long as it lives: by it an agent is known again, whatever number it has now;
* of two sides that cannot hear each other at most one has a quorum.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from ..messages import SILENT_NS, Host

PROBE_NS = 250_000_000
RETURN_LEASES = 3
"""A job that cannot resume without a silent host waits until that host has been silent for so many leases."""


def has_quorum(voters: Mapping[int, int], heard: Collection[int], dead: Collection[int]) -> bool:
    """Whether those who are heard may decide for the job.

    `voters`: rank -> host of the last generation's members. Hosts that are proven dead cannot decide anything
    elsewhere and do not count. Of the others more than half must be heard; exactly half is enough for the
    side that has the lowest rank.
    """
    counted = {rank: host for rank, host in voters.items() if host not in dead}
    heard_ranks = {rank for rank, host in counted.items() if host in heard}
    if 2 * len(heard_ranks) == len(counted):
        return not counted or min(counted) in heard_ranks
    return 2 * len(heard_ranks) > len(counted)


def assign(
    lost: Collection[int], holders: Mapping[int, int], hosts: Mapping[int, Host], *, spread: bool
) -> dict[int, int]:
    """Rank -> host for the ranks of lost hosts; ranks without a place are left out.

    `holders`: rank -> host of all other ranks. A host with room for all of them comes first (a spare, or one that
    came back), then hosts with any room; then, if `spread`, whoever has the least work for its capacity.
    """
    load = {index: 0 for index in hosts}
    for host in holders.values():
        if host in load:
            load[host] += 1
    placed: dict[int, int] = {}
    for rank in sorted(lost):
        room = {index: host.capacity - host.drained - load[index] for index, host in hosts.items()}
        left = len(lost) - len(placed)
        free = [index for index in sorted(hosts) if room[index] > 0]
        fitting = [index for index in free if room[index] >= left]
        if fitting:
            chosen = min(fitting, key=lambda index: (room[index], index))
        elif free:
            chosen = max(free, key=lambda index: (room[index], -index))
        elif spread and hosts:
            chosen = min(hosts, key=lambda index: (load[index] / max(1, hosts[index].capacity), index))
        else:
            break
        placed[rank] = chosen
        load[chosen] += 1
    return placed


class HostBook:
    """All hosts that ever said hello, and their leases."""

    def __init__(self, lease_ns: int) -> None:
        self.lease_ns = lease_ns
        self.reserved = 0
        """Numbers below this are for the hosts that the job starts with: a spare may say hello before them."""
        self.all: dict[int, Host] = {}

    def live(self) -> dict[int, Host]:
        """Hosts that are not given up."""
        return {index: host for index, host in self.all.items() if not host.lost}

    def same(self, indices: Collection[int]) -> set[int]:
        """These numbers, and all that their agents had before or have now."""
        ports = {self.all[index].liveness_port for index in indices if index in self.all} - {""}
        return {*indices, *(index for index, host in self.all.items() if host.liveness_port in ports)}

    def heard(self, now_ns: int, part: int = 2) -> set[int]:
        """Numbers of agents that are connected and spoke in the last `part`th of a lease."""
        return self.same(self.present(now_ns, part))

    def present(self, now_ns: int, part: int = 2) -> set[int]:
        """The same without the numbers that these agents had before."""
        return {i for i, h in self.live().items() if h.connected and now_ns - h.heard_ns <= self.lease_ns // part}

    def dead(self) -> set[int]:
        """Numbers of agents whose death is certain."""
        return self.same({index for index, host in self.all.items() if host.proven})

    def gone(self) -> dict[int, str]:
        """Hosts that can be given up at once, and why: their ranks have ended for certain."""
        newest = {
            host.liveness_port: index
            for index, host in sorted(self.all.items())
            if host.connected and host.liveness_port
        }
        found = {index: "its agent is gone" for index, host in self.live().items() if host.proven}
        for index, host in self.live().items():
            if index < newest.get(host.liveness_port, -1):
                found[index] = "it ended its ranks itself"
        return found

    def failed_names(self) -> list[str]:
        """Names of the lost hosts, except those that left after a stop notice."""
        return [host.name for host in self.all.values() if host.lost and host.notice != "released"]

    def lost_founder(self) -> bool:
        """Whether one of the hosts that the job started with is lost."""
        return any(host.lost for host in self.all.values() if host.index < self.reserved)

    def may_return(self, now_ns: int) -> list[Host]:
        """Hosts that were given up for their silence alone, a short while ago: they may only be cut off."""
        known = {host.liveness_port for host in self.all.values() if host.proven or not host.lost}
        lost = [host for host in self.all.values() if host.liveness_port not in known and host.notice != "released"]
        return [host for host in lost if now_ns - host.heard_ns <= RETURN_LEASES * self.lease_ns]

    def protectors(self) -> dict[int, str]:
        """Where to ask for what a host keeps, by every number that it is known under."""
        ports = {
            host.liveness_port: host.protector for host in self.live().values() if host.liveness_port and host.protector
        }
        now = {index: host.protector for index, host in self.live().items() if host.protector}
        return {
            index: ports[host.liveness_port] for index, host in self.all.items() if host.liveness_port in ports
        } | now

    def hello(self, now_ns: int, told: Host) -> Host | None:
        """An agent introduces itself; None if that number was given up, or is another's. A new one gets the next."""
        index = told.index if told.index >= 0 else max([self.reserved - 1, *self.all]) + 1
        known = self.all.get(index)
        if known is not None and (known.lost or known.liveness_port != told.liveness_port):
            return None  # a liveness port is an agent's own as long as it lives
        told.index, told.connected, told.heard_ns = index, True, now_ns
        if known is not None:
            told.drained, told.held, told.notice = known.drained, known.held, known.notice
            told.drained_ranks = known.drained_ranks
        self.all[index] = told
        return told

    def beat(self, now_ns: int, index: int) -> None:
        """Its agent said something."""
        if index in self.all:
            self.all[index].heard_ns = now_ns

    def to_ask(self, now_ns: int) -> list[Host]:
        """Hosts whose liveness port should be tried now."""
        due = []
        for host in self.live().values():
            silent = not host.connected or now_ns - host.heard_ns > SILENT_NS
            if silent and now_ns - host.asked_ns >= PROBE_NS:
                host.asked_ns = now_ns
                due.append(host)
        return due

    def expired(self, now_ns: int) -> list[Host]:
        """Hosts whose lease has run out."""
        return [host for host in self.live().values() if now_ns - host.heard_ns > self.lease_ns]

    def next_tick_ns(self) -> int | None:
        """When something may be due by itself."""
        dues = []
        for host in self.live().values():
            since = host.heard_ns + SILENT_NS if host.connected else host.heard_ns
            dues.append(min(max(since, host.asked_ns + PROBE_NS), host.heard_ns + self.lease_ns + 1))
        return min(dues, default=None)
