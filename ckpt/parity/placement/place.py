"""Places each stripe's data and parity on hosts, and computes what survives a loss of hosts. No I/O.

    host      0     1     2     3        2+2 with one equal slot per host: there are 4 stripes, and each host
    stripe 0  d     P     d     p        has 2 data shards and 2 parity shards, and encodes (P) one stripe
    stripe 1  d     p     d     P
    stripe 2  P     d     p     d        2 (k+m) or more hosts are divided into independent groups of about k+m
    stripe 3  p     d     P     d

Data chunks are assigned round-robin, so that no host appears twice in a stripe (stripes.py). This module chooses the
hosts and the number of stripes. That number is the largest of: the chunks of the fullest host, all chunks / k, and a
domain's chunks / m. Fewer stripes would violate an invariant.

Hosts are grouped (groups.py) because every distinct set of hosts that shares a stripe is another set whose joint
failure loses state. For 6+2 on 128 hosts there are 16 such sets. Random placement would give 128, and three losses
would be fatal eight times as often (docs/adr/0023-parity-groups.md). Invariants:

- Every byte of every image is in exactly one data chunk. A stripe's data comes from distinct slots and hosts.
- A stripe has at most one shard per host if there are k+m hosts. With fewer hosts, stripes are shorter.
- No domain holds more than m shards of a stripe if the domains have room for k+m. Otherwise there is a warning.
- The same inputs in any order produce the same placement.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from holdfast.proto.errors import ConfigError

from .groups import Beside, HostGroup, parts, stages_beside
from .redundancy import (
    DOMAIN_CHARS_MAX,
    HOSTS_MAX,
    NONE,
    NUMBER_MAX,
    SLOTS_MAX,
    HostInfo,
    Placement,
    Redundancy,
    SlotInfo,
    Stripe,
    make_stripe,
)
from .stripes import Row, fill

ALIGN_BYTES: Final = 4096
"""Chunk sizes are multiples of the page size."""
_CUTS_LEAST: Final = 16
"""Candidate chunk sizes are (largest image) / (k q), for q up to 4 or until k q reaches this, whichever is more."""


def place(
    slots: Iterable[SlotInfo],
    hosts: Iterable[HostInfo],
    redundancy: Redundancy,
    number: int,
    *,
    stages: Mapping[int, int] | None = None,
) -> Placement:
    """Compute the parity placement for these slots.


    `stages` maps slots to pipeline stages. Hosts of adjacent stages then share no stripe, provided that this costs no
    memory and no domain spread. A lost stage can be recovered by its neighbours, but two adjacent stages that are lost
    together cannot.
    """
    ordered = tuple(sorted(slots, key=lambda slot: slot.slot))
    machines = tuple(sorted(hosts, key=lambda host: host.host))
    _check(ordered, machines, number)
    k, m = redundancy.k, redundancy.m
    if redundancy == NONE or not ordered:
        return Placement(number, k, m, ALIGN_BYTES, (), ordered, machines, ())
    beside = stages_beside(ordered, stages or {})
    longest = max(slot.nbytes for slot in ordered)
    groups, chunk = _grouped(ordered, machines, redundancy, beside, longest)
    if any(beside.values()) and k > 1:  # a mirror costs the same on any host
        plain, coarse = _grouped(ordered, machines, redundancy, {}, longest)
        if _parity_bytes(groups, chunk) > _parity_bytes(plain, coarse):
            groups, chunk = plain, coarse
    load: Counter[int] = Counter()
    duties: Counter[int] = Counter()
    rows = [row for g in groups for row in fill(g.hosts, g.slots, redundancy, chunk, g.shape(chunk), load, duties)]
    stripes = tuple([make_stripe(i, row.data, row.parity, chunk) for i, row in enumerate(rows)])
    weak = _weakest(rows, machines, redundancy)
    # Images smaller than k pages can never fill a stripe, and their cost is negligible.
    narrow = _narrow(rows, machines, redundancy) if chunk > ALIGN_BYTES else []
    close = _close(rows, beside) if redundancy.k == 1 else []
    return Placement(number, k, m, chunk, stripes, ordered, machines, (*weak, *narrow, *close))


def _grouped(
    slots: Sequence[SlotInfo],
    hosts: Sequence[HostInfo],
    redundancy: Redundancy,
    beside: Beside,
    longest: int,
) -> tuple[list[HostGroup], int]:
    """Return the groups, and the chunk size that wastes about the least memory across them."""
    groups = [group for part in parts(slots, hosts, redundancy, beside) for group in part]
    return groups, _chunk_bytes(groups, longest)


def _parity_bytes(groups: Sequence[HostGroup], chunk: int) -> int:
    """Return the memory that the parity of one step takes on all hosts together."""
    return groups[0].m * chunk * sum(group.shape(chunk)[0] for group in groups)


def _chunk_bytes(groups: Sequence[HostGroup], longest: int) -> int:
    """Return the largest chunk size within 1 % of the least waste. Small chunks fit better but round up more."""
    k = groups[0].k
    costs = {}
    for q in range(1, max(4, -(-_CUTS_LEAST // k)) + 1):
        chunk = max(ALIGN_BYTES, -(-longest // (k * q * ALIGN_BYTES)) * ALIGN_BYTES)
        costs[chunk] = _parity_bytes(groups, chunk)
    least = min(costs.values())
    return max(chunk for chunk, cost in costs.items() if cost <= 1.01 * least)


# ---- warnings for the operator -----------------------------------------------------------------------------


def _weakest(rows: Sequence[Row], hosts: Sequence[HostInfo], redundancy: Redundancy) -> list[str]:
    """Warn about the domain with the most shards of one stripe, if its loss would not be tolerated."""
    domain_of = {host.host: host.domain for host in hosts}
    fullest: Counter[str] = Counter()
    for row in rows:
        shards = [slot.host for slot, _ in row.data] + row.parity
        for domain, count in Counter(domain_of[host] for host in shards).items():  # |= would iterate over all domains
            fullest[domain] = max(fullest[domain], count)
    name, count = min(fullest.items(), key=lambda item: (-item[1], item[0]))
    if count <= redundancy.m:
        return []
    sizes = Counter(domain_of.values())
    fits = sum(min(size, redundancy.m) for size in sizes.values()) - redundancy.m
    offer = (
        f"rs:{fits}+{redundancy.m} would hold over these {len(sizes)} domains"
        if fits > 0
        else "more domains would help"
    )
    return [
        f"failure domain {name} holds {count} shards of a stripe and {redundancy} survives the loss of {redundancy.m}: "
        f"losing {name} loses state; {offer}"
    ]


def _narrow(rows: Sequence[Row], hosts: Sequence[HostInfo], redundancy: Redundancy) -> list[str]:
    """Warn if stripes are so short that parity takes 1.5 times the requested memory or more."""
    chunks, full = sum(len(row.data) for row in rows), redundancy.k
    if 2 * len(rows) * full < 3 * (chunks + full):
        return []
    return [
        f"{redundancy} has {chunks / len(rows):.1f} data chunks a stripe on these {len(hosts)} hosts, so parity costs "
        f"about {100 * redundancy.m * len(rows) / chunks:.0f} % of the snapshots, not {100 * redundancy.overhead:.0f} %"
    ]


def _close(rows: Sequence[Row], beside: Beside) -> list[str]:
    """Warn if a host stores the copy of a stage that is adjacent to its own."""
    pairs = sorted(
        (min(slot.host, keeper), max(slot.host, keeper))
        for row in rows
        for slot, _ in row.data
        for keeper in row.parity
        if keeper in beside.get(slot.host, ())
    )
    if not pairs:
        return []
    a, b = pairs[0]
    others = f" (and {len(set(pairs)) - 1} more such pairs)" if len(set(pairs)) > 1 else ""
    return [
        f"hosts {a} and {b} have adjacent stages and one keeps the other's copy{others}: losing both loses a stage and "
        f"its neighbour; four or more hosts, in domains of their own, would keep them apart"
    ]


def _check(slots: Sequence[SlotInfo], hosts: Sequence[HostInfo], number: int) -> None:
    """Raise ConfigError for inputs that allow no placement, or that a peer would refuse to parse."""
    known = {host.host for host in hosts}
    if not hosts or len(known) < len(hosts) or len(hosts) > HOSTS_MAX:
        raise ConfigError(
            f"placement over {len(hosts)} hosts, {len(known)} of them distinct: expected 1..{HOSTS_MAX} distinct hosts"
        )
    for host in hosts:
        if not 0 < len(host.domain) <= DOMAIN_CHARS_MAX or not host.domain.isprintable() or host.host < 0:
            raise ConfigError(
                f"host {host.host}: its failure domain must be 1..{DOMAIN_CHARS_MAX} printable characters"
            )
    previous = -1
    for slot in slots:
        if slot.slot == previous or not 0 <= slot.slot < SLOTS_MAX:
            raise ConfigError(f"slot {slot.slot} is listed twice or is not below {SLOTS_MAX}")
        if slot.host not in known:
            raise ConfigError(f"slot {slot.slot} is on host {slot.host}, which is not among the hosts")
        if not 0 <= slot.nbytes <= NUMBER_MAX or slot.replicas < -1:
            raise ConfigError(f"slot {slot.slot} has {slot.nbytes} bytes and replica set {slot.replicas}")
        previous = slot.slot
    if not 0 <= number <= NUMBER_MAX:
        raise ConfigError(f"placement {number}: its number must be 0..{NUMBER_MAX}")


# ---- after a host loss -------------------------------------------------------------------------------------


def survivable(placement: Placement, lost: Collection[int]) -> dict[int, int]:
    """Map each stripe to how many more arbitrary hosts it can lose. A negative value counts the shards it lacks.

    The value is m minus the missing shards if no host holds two shards of the stripe. Otherwise the hosts with the most
    shards are assumed to fail first.
    """
    host_of = {slot.slot: slot.host for slot in placement.slots}
    gone = frozenset(lost)
    return {stripe.number: _hosts_to_spare(stripe, host_of, placement.m, gone) for stripe in placement.stripes}


def decodable(
    placement: Placement,
    data: Mapping[int, frozenset[int]],
    parity: Mapping[tuple[int, int], frozenset[int]],
) -> dict[int, frozenset[int]]:
    """Map each slot to the steps at which all of its chunks are held by the slot itself or can be decoded.

    `data[slot]` lists the steps in the slot's own memory, and `parity[stripe, index]` those of a parity chunk. Shards
    of different steps are never combined, because they would decode to garbage.
    """
    nothing: frozenset[int] = frozenset()
    held = {slot.slot: data.get(slot.slot, nothing) for slot in placement.slots}
    steps = nothing.union(*held.values(), *parity.values())
    possible = {slot: (steps if placement.stripes else held[slot]) for slot in held}
    lacking = {slot for slot in held if held[slot] != steps}
    for stripe in placement.stripes:
        if lacking.isdisjoint([chunk.slot for chunk in stripe.data]):
            continue  # no chunk of this stripe needs decoding
        shards: Counter[int] = Counter()
        for chunk in stripe.data:
            shards.update(held[chunk.slot])
        for index in range(len(stripe.parity)):
            shards.update(parity.get((stripe.number, index), nothing))
        # A slot that lacks the step does not contribute to the count, so one count serves all such slots.
        enough = frozenset(step for step, count in shards.items() if count >= len(stripe.data))
        for chunk in stripe.data:
            possible[chunk.slot] &= enough | held[chunk.slot]
    return possible


def _hosts_to_spare(stripe: Stripe, host_of: Mapping[int, int], m: int, gone: Collection[int]) -> int:
    shards = Counter([host_of[chunk.slot] for chunk in stripe.data] + list(stripe.parity))
    spare = m - sum(count for host, count in shards.items() if host in gone)
    if spare < 0:
        return spare
    hosts = 0
    for count in sorted((count for host, count in shards.items() if host not in gone), reverse=True):
        spare -= count
        if spare < 0:
            break
        hosts += 1
    return hosts
