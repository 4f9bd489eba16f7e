"""Divides hosts into groups, within which stripes are then placed. No I/O.

    hosts 0..11, 4+2  ──▶  {0, 2, 4, 6, 8, 10}, {1, 3, 5, 7, 9, 11}      each group protects the slots on its hosts

Groups are about as small as the code allows, because every distinct set of hosts that shares a stripe is another set
whose joint failure loses state. If pipeline stages are given, hosts of adjacent stages go into different groups
(place.py explains why). Invariants:

- A group has at least k+m hosts, k of them with data, as long as enough hosts exist.
- Each failure domain is spread evenly over the groups.
- The same inputs in any order produce the same groups.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from .redundancy import HostInfo, Redundancy, SlotInfo, chunk_count


@dataclass(frozen=True)
class HostGroup:
    """Hosts that share stripes, and the slots on them that provide the data."""

    hosts: tuple[HostInfo, ...]
    slots: tuple[SlotInfo, ...]
    k: int
    m: int
    domains: Mapping[str, int] = field(init=False)
    width: int = field(init=False)
    """Data chunks per stripe: k, or fewer if that is needed to leave m separate hosts for parity."""
    cap_least: int = field(init=False)
    """The smallest limit on shards per domain that still fits width + m shards."""

    def __post_init__(self) -> None:
        domains = Counter(host.domain for host in self.hosts)
        holders = len({slot.host for slot in self.slots})
        width = max(1, min(self.k, holders, len(self.hosts) - self.m))
        fullest = max(domains.values())
        fits = (t for t in range(1, fullest) if sum(min(t, size) for size in domains.values()) >= width + self.m)
        object.__setattr__(self, "domains", domains)
        object.__setattr__(self, "width", width)
        object.__setattr__(self, "cap_least", next(fits, fullest))

    def shape(self, chunk: int) -> tuple[int, int]:
        """Return the number of stripes and the limit on shards per domain.

        Memory has priority over spread: the limit is the lowest one that needs no more stripes than a limit of m.
        """
        domain_of = {host.host: host.domain for host in self.hosts}
        by_host: Counter[int] = Counter()
        for slot in self.slots:
            by_host[slot.host] += chunk_count(slot.nbytes, chunk)
        by_domain: Counter[str] = Counter()
        for host, count in by_host.items():
            by_domain[domain_of[host]] += count
        least = max(max(by_host.values()), -(-by_host.total() // self.width))

        def stripes(cap: int) -> int:
            return max(least, *(-(-count // min(cap, self.domains[name])) for name, count in by_domain.items()))

        most = max(self.cap_least, self.m)
        goal = stripes(most)
        return goal, next(cap for cap in range(self.cap_least, most + 1) if stripes(cap) == goal)


def parts(
    slots: Sequence[SlotInfo], hosts: Sequence[HostInfo], redundancy: Redundancy, beside: Beside
) -> Iterator[list[HostGroup]]:
    """Yield the groups of each replica set that is wide enough to store its own parity, then those of all other slots.

    The images of a set are about equally large, so their stripes need little padding. The other slots use all hosts,
    and so does a set that would violate the domain rule on its own.
    """
    rest: list[SlotInfo] = [slot for slot in slots if slot.replicas < 0]
    of_set: dict[int, list[SlotInfo]] = {}
    for slot in slots:
        of_set.setdefault(slot.replicas, []).append(slot)
    for replicas in sorted(of_set.keys() - {-1}):
        members = of_set[replicas]
        homes = {slot.host for slot in members}
        if len(homes) >= redundancy.k + redundancy.m:
            part = _cut(members, [host for host in hosts if host.host in homes], redundancy, beside)
            if all(group.cap_least <= redundancy.m for group in part):
                yield part
                continue
        rest += members
    if rest:
        yield _cut(sorted(rest, key=lambda slot: slot.slot), hosts, redundancy, beside)


def _cut(
    slots: Sequence[SlotInfo], hosts: Sequence[HostInfo], redundancy: Redundancy, beside: Beside
) -> list[HostGroup]:
    """Form groups of at least k+m hosts, k with data: as many as satisfy the domain rule, or violate it least."""
    by_host: dict[int, list[SlotInfo]] = {}
    for slot in slots:
        by_host.setdefault(slot.host, []).append(slot)
    most = max(1, min(len(hosts) // (redundancy.k + redundancy.m), len(by_host) // redundancy.k))
    best: list[HostGroup] = []
    worst = 0
    for count in range(most, 0, -1):
        part = [
            HostGroup(
                tuple(members),
                tuple(slot for host in members for slot in by_host.get(host.host, ())),
                redundancy.k,
                redundancy.m,
            )
            for members in _apart(_deal(hosts, by_host.keys(), count, beside), by_host.keys(), beside)
        ]
        cap = max(redundancy.m, *(group.cap_least for group in part))
        if not best or cap < worst:
            best, worst = part, cap
        if cap == redundancy.m:
            break
    return best


def _deal(hosts: Sequence[HostInfo], holders: Collection[int], count: int, beside: Beside) -> list[list[HostInfo]]:
    """Distribute hosts over `count` groups, spreading each domain evenly. The last groups may have one host more.

    Within a domain, and across single-host domains, hosts are assigned in stage order, which separates neighbours.
    """
    sizes = Counter(host.domain for host in hosts)
    stage = {host: i for i, host in enumerate(beside)}

    def order(host: HostInfo) -> tuple[int, str, int, int]:
        alone = bool(stage) and sizes[host.domain] == 1
        return -sizes[host.domain], "" if alone else host.domain, stage.get(host.host, 0), host.host

    groups: list[list[HostInfo]] = [[] for _ in range(count)]
    with_data = [host for host in hosts if host.host in holders]
    for i, host in enumerate(sorted(with_data, key=order)):
        groups[count - 1 - i % count].append(host)
    for host in sorted(hosts, key=order):
        if host.host not in holders:
            there = [sum(other.domain == host.domain for other in group) for group in groups]
            groups[min(range(count), key=lambda g: (len(groups[g]), there[g], -g))].append(host)
    return groups


Beside = Mapping[int, frozenset[int]]
"""Maps each host, in stage order, to the hosts that have a stage adjacent to one of its own."""


def stages_beside(slots: Sequence[SlotInfo], stages: Mapping[int, int]) -> Beside:
    """Find the hosts with adjacent stages. `stages` maps slots to stages, where known."""
    hosts_of: dict[int, set[int]] = {}
    for slot in slots:
        if slot.slot in stages:
            hosts_of.setdefault(stages[slot.slot], set()).add(slot.host)
    found: dict[int, set[int]] = {}
    for stage in sorted(hosts_of):
        for host in sorted(hosts_of[stage]):
            near = hosts_of.get(stage - 1, set()) | hosts_of.get(stage + 1, set())
            found.setdefault(host, set()).update(near - {host})
    return {host: frozenset(near) for host, near in found.items()}


def _apart(groups: list[list[HostInfo]], holders: Collection[int], beside: Beside) -> list[list[HostInfo]]:
    """Swap hosts between groups for as long as a swap separates hosts of adjacent stages.

    Either both swapped hosts hold data or neither does, and a swap never concentrates a domain further. Each swap
    reduces the number of adjacent pairs within groups, so the loop terminates.
    """

    def close(group: Sequence[HostInfo], to: HostInfo) -> int:
        return sum(other.host in beside.get(to.host, ()) for other in group if other is not to)

    def same(group: Sequence[HostInfo], as_: HostInfo) -> int:
        return sum(other.domain == as_.domain for other in group if other is not as_)

    def gain(a: HostInfo, of: Sequence[HostInfo], b: HostInfo, other: Sequence[HostInfo]) -> int:
        """Return how many adjacent pairs swapping `a` and `b` separates, or 0 if the swap is not allowed."""
        left, right = [h for h in of if h is not a], [h for h in other if h is not b]
        clumps = same(left, b) - same(left, a) + same(right, a) - same(right, b)
        if clumps > 0 or (a.host in holders) != (b.host in holders):
            return 0
        return close(left, a) + close(right, b) - close(left, b) - close(right, a)

    traded = bool(beside)
    while traded:
        traded = False
        for of in groups:
            for i, a in enumerate(of):
                if not close(of, a):
                    continue
                offers = [
                    (gain(a, of, b, other), -g, -j)
                    for g, other in enumerate(groups)
                    if other is not of
                    for j, b in enumerate(other)
                ]
                most, g, j = max(offers, default=(0, 0, 0))
                if most > 0:
                    of[i], groups[-g][-j] = groups[-g][-j], a
                    traded = True
    return groups
