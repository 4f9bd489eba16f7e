"""The hosts of a job: which are reachable, which are lost, and which take over the ranks of a lost one. No I/O.

    hello, heartbeat ─▶ heard     stream ends or falls silent ─▶ Probe its port ─▶ refused: its agent is dead
                                                                               └─▶ else: lost when its lease expires

A *liveness port* is a listening socket that an agent keeps open for as long as it runs. If the host's kernel refuses a
connection to it, that proves that the agent is dead, and so are its ranks, which hold its lifeline. Silence proves
nothing: the host may be cut off from the network and still computing. A silent host is declared lost when its lease
expires. It counts the same lease from the last message of a coordinator, and terminates its ranks in time.

Invariants:

* A host number is never reused, and a number that was declared lost has no ranks.
* A liveness port identifies one agent for its lifetime, even if that agent gets a new host number.
* At most one side of a network partition has a quorum.
"""

from collections import Counter
from collections.abc import Collection, Mapping

from ...messages import SILENT_NS, Host

PROBE_NS = 250_000_000
RETURN_LEASES = 3
"""A job that cannot resume without a silent host waits until that host has been silent for this many leases."""
Casting = frozenset[int] | None
"""The hosts that were granted the casting vote (tie_break.py), or None in a job that has no rendezvous file."""
NO_VOTE = frozenset[int]()


def has_quorum(
    voters: Mapping[int, int], reachable: Collection[int], dead: Collection[int], casting: Casting = None
) -> bool:
    """Whether the `reachable` hosts may decide for the job.

    `voters` maps each member rank of the last generation to its host. Ranks on hosts that are proven dead do not count,
    because they cannot decide anything elsewhere. More than half of the others must be heard; exactly half is enough
    for the side with the `casting` vote, or in a job without one, for the side with the lowest rank.
    """
    counted = {rank: host for rank, host in voters.items() if host not in dead}
    reachable_ranks = {rank for rank, host in counted.items() if host in reachable}
    if not counted:
        return True
    if 2 * len(reachable_ranks) != len(counted):
        return 2 * len(reachable_ranks) > len(counted)
    if casting is None:
        return min(counted) in reachable_ranks
    holders = casting.difference(dead)
    return bool(holders) and holders.issubset(reachable)


def _may_overload(host: Host, load: int, device: str) -> bool:
    """Whether a host with `load` ranks may take one beyond its capacity. A rank that had its own GPU needs a free one.

    Until a rank has chosen its `device`, a host with one rank for each GPU is assumed to use them.
    """
    if host.bad_devices or host.unfit:
        return False
    own_gpus = host.capacity <= host.gpus if device == "gpu" else not device and host.capacity == host.gpus
    return not (own_gpus and host.gpus) or load + host.drained < host.gpus


def assign(
    lost: Collection[int], holders: Mapping[int, int], hosts: Mapping[int, Host], *, spread: bool, device: str = ""
) -> dict[int, int]:
    """Choose a host for each of the `lost` ranks. Ranks for which there is no place are left out of the result.

    `holders` maps all other ranks to their hosts. A host with room for all lost ranks (a spare, or one that has
    returned) is preferred, then any host with room, and then, with `spread`, the host with the least load for its
    capacity. `device` is what the job trains on, as in `Host.device`.
    """
    load = Counter(holders.values())
    placed: dict[int, int] = {}
    for rank in sorted(lost):
        room = {index: host.places - load[index] for index, host in hosts.items()}
        left = len(lost) - len(placed)
        free = [index for index in sorted(hosts) if room[index] > 0]
        fitting = [index for index in free if room[index] >= left]
        if fitting:
            chosen = min(fitting, key=lambda i: (hosts[i].places < hosts[i].capacity and not load[i], room[i], i))
        elif free:
            chosen = max(free, key=lambda index: (room[index], -index))
        elif spread and (able := [index for index in hosts if _may_overload(hosts[index], load[index], device)]):
            chosen = min(able, key=lambda index: (load[index] / max(1, hosts[index].capacity), index))
        else:
            break
        placed[rank] = chosen
        load[chosen] += 1
    return placed


class HostBook:
    """All hosts that have ever connected, and their leases."""

    def __init__(self, lease_ns: int) -> None:
        self.lease_ns = lease_ns
        self.reserved = 0
        """Numbers below this are reserved for the hosts that the job starts with, because a spare may connect first."""
        self.all: dict[int, Host] = {}
        self.last_lost: Host | None = None
        """The newest loss that this coordinator has declared."""
        self.lost_ns: dict[int, int] = {}
        """When this coordinator declared each loss. The times of earlier leaders' declarations are unknown."""

    def live(self) -> dict[int, Host]:
        """The hosts that have not been declared lost."""
        return {index: host for index, host in self.all.items() if not host.lost}

    def device(self) -> str:
        """What the job trains on: "gpu" if any rank does, otherwise "cpu", or empty if no rank has chosen yet."""
        reported = {host.device for host in self.all.values()}
        return next((device for device in ("gpu", "cpu") if device in reported), "")

    def same(self, indices: Collection[int]) -> set[int]:
        """`indices`, plus all other host numbers that the same agents have or had."""
        ports = {self.all[index].liveness_port for index in indices if index in self.all} - {""}
        return {*indices, *(index for index, host in self.all.items() if host.liveness_port in ports)}

    def reachable(self, now_ns: int, part: int = 2) -> set[int]:
        """Current and former numbers of the connected agents that sent a message within the last 1/`part` lease."""
        return self.same(self.present(now_ns, part))

    def present(self, now_ns: int, part: int = 2) -> set[int]:
        """Like reachable(), but only the current numbers."""
        return {i for i, h in self.live().items() if h.connected and now_ns - h.heard_ns <= self.lease_ns // part}

    def dead(self) -> set[int]:
        """Numbers of the agents that are proven dead."""
        return self.same({index for index, host in self.all.items() if host.proven})

    def gone(self) -> dict[int, str]:
        """Host -> reason, for hosts that can be declared lost at once because their ranks have certainly ended."""
        newest = {
            host.liveness_port: index
            for index, host in sorted(self.all.items())
            if host.connected and host.liveness_port
        }
        found = {index: "its agent is gone" for index, host in self.live().items() if host.proven}
        for index, host in self.live().items():
            if index < newest.get(host.liveness_port, -1):
                found[index] = "it terminated its own ranks"
        return found

    def failed_names(self) -> list[str]:
        """Names of the lost hosts, except those that left after a stop notice or were turned away."""
        return [host.name for host in self.all.values() if host.lost and host.notice != "released" and not host.unfit]

    def lost_founder(self) -> bool:
        """Whether one of the hosts that the job started with is lost."""
        return any(host.lost for host in self.all.values() if host.index < self.reserved)

    def may_return(self, now_ns: int) -> list[Host]:
        """Hosts that were recently declared lost only for their silence, and may just be cut off from the network."""
        known = {host.liveness_port for host in self.all.values() if host.proven or not host.lost}
        lost = [host for host in self.all.values() if host.liveness_port not in known and host.notice != "released"]
        return [host for host in lost if now_ns - host.heard_ns <= RETURN_LEASES * self.lease_ns]

    def parity_services(self) -> dict[int, str]:
        """The address of each host's parity service, under every number that the host has had."""
        ports = {
            host.liveness_port: host.parity_service
            for host in self.live().values()
            if host.liveness_port and host.parity_service
        }
        now = {index: host.parity_service for index, host in self.live().items() if host.parity_service}
        return {
            index: ports[host.liveness_port] for index, host in self.all.items() if host.liveness_port in ports
        } | now

    def hello(self, now_ns: int, reported: Host) -> Host | None:
        """Register an agent; a new one gets the next number. Returns None if its number is lost or is another's."""
        index = reported.index if reported.index >= 0 else max([self.reserved - 1, *self.all]) + 1
        known = self.all.get(index)
        if known is not None and (known.lost or known.liveness_port != reported.liveness_port):
            return None  # an agent keeps its liveness port for life
        reported.index, reported.connected, reported.heard_ns = index, True, now_ns
        if known is not None:
            reported.drained, reported.held, reported.notice = known.drained, known.held, known.notice
            reported.drained_ranks, reported.bad_devices = known.drained_ranks, known.bad_devices
            reported.excluded = known.excluded
            reported.parity = known.parity
            reported.awaits_checkpoint = known.awaits_checkpoint
            reported.is_new = known.is_new
            reported.unfit = known.unfit
        self.all[index] = reported
        return reported

    def beat(self, now_ns: int, index: int) -> None:
        """Renew a host's lease, because its agent has sent a message."""
        if index in self.all:
            self.all[index].heard_ns = now_ns

    def to_ask(self, now_ns: int) -> list[Host]:
        """The hosts whose liveness port is due for a probe. Records that they are probed now."""
        due = []
        for host in self.live().values():
            silent = not host.connected or now_ns - host.heard_ns > SILENT_NS
            if silent and now_ns - host.asked_ns >= PROBE_NS:
                host.asked_ns = now_ns
                due.append(host)
        return due

    def expired(self, now_ns: int) -> list[Host]:
        """The hosts whose lease has expired."""
        return [host for host in self.live().values() if now_ns - host.heard_ns > self.lease_ns]

    def next_tick_ns(self) -> int | None:
        """When the next probe or lease expiry is due."""
        dues = []
        for host in self.live().values():
            since = host.heard_ns + SILENT_NS if host.connected else host.heard_ns
            dues.append(min(max(since, host.asked_ns + PROBE_NS), host.heard_ns + self.lease_ns + 1))
        return min(dues, default=None)
