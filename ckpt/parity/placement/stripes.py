"""Builds the stripes of one host group: data is assigned round-robin, and parity to the least loaded hosts. No I/O.

    chunks  h0 h0 h0 | h1 h1 h1 | h2 h2 | h3 h3 h3     in order of (domain, host, slot, chunk)
    chunk i goes to stripe i mod L:                    L = 4 stripes, width 3
    stripe 0  h0 h1 h3       stripe 2  h0 h2 h3        A host's chunks are consecutive, so if L is at least their
    stripe 1  h0 h1 h3       stripe 3  h1 h2           number, no stripe gets two of them.

A domain's chunks are also consecutive, so each stripe gets at most ceil(chunks / L) of them. The data layout therefore
depends only on L, which the caller chooses (place.py). Parity goes to m of the group's other hosts, one of which is the
encoder. Both choices are made greedily and then balanced. Invariants:

- A stripe's data is on distinct hosts. Its parity is on hosts without its data, if the group has any.
- No chain of moves can shift a parity chunk, or an encoder role, from one host to a host that has two fewer.
"""

from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from .redundancy import HostInfo, Redundancy, SlotInfo, chunk_count


@dataclass(eq=False)
class Row:
    """A stripe under construction."""

    data: list[tuple[SlotInfo, int]]
    """Slot and chunk index."""
    parity: list[int]


@dataclass(frozen=True)
class _Seats:
    """The group's hosts in assignment order, and the limit on shards per domain."""

    ring: list[int]
    domain_of: Mapping[int, str]
    cap: int

    def free(self, row: Row) -> list[int]:
        """Return the hosts without data of this stripe, or all hosts if each has some."""
        holders = {slot.host for slot, _ in row.data}
        return [host for host in self.ring if host not in holders] or self.ring

    def used(self, row: Row) -> Counter[str]:
        """Domain -> shards of the stripe."""
        return Counter([self.domain_of[host] for host in (*(slot.host for slot, _ in row.data), *row.parity)])


def fill(
    hosts: Sequence[HostInfo],
    slots: Sequence[SlotInfo],
    redundancy: Redundancy,
    chunk: int,
    shape: tuple[int, int],
    load: Counter[int],
    duties: Counter[int],
) -> list[Row]:
    """Build the group's stripes. `shape` is the number of stripes and the limit on shards per domain.

    `load` and `duties` count each host's parity chunks and encoder roles over all groups so far, so that groups that
    share hosts balance each other.
    """
    stripes, cap = shape
    domain_of = {host.host: host.domain for host in hosts}
    seats = _Seats(sorted(domain_of, key=lambda host: (domain_of[host], host)), domain_of, cap)
    rows = _deal(slots, seats.ring, chunk, stripes)
    for i, row in enumerate(rows):
        _give_parity(row, i, redundancy.m, seats, load)
    _level_parity(rows, seats, load)
    for row in rows:
        first = min(range(redundancy.m), key=lambda i: duties[row.parity[i]])
        row.parity = row.parity[first:] + row.parity[:first]
        duties[row.parity[0]] += 1
    _level(rows, seats.ring, duties, lambda row: row.parity[:1], lambda row, _: row.parity[1:], _move_encoder)
    return rows


def _deal(slots: Sequence[SlotInfo], ring: Sequence[int], chunk: int, stripes: int) -> list[Row]:
    seat = {host: i for i, host in enumerate(ring)}
    ordered = sorted(slots, key=lambda slot: (seat[slot.host], slot.slot))
    chunks = [(slot, index) for slot in ordered for index in range(chunk_count(slot.nbytes, chunk))]
    return [Row(chunks[first::stripes], []) for first in range(stripes)]


def _give_parity(row: Row, number: int, m: int, seats: _Seats, load: Counter[int]) -> None:
    """Choose m parity hosts. Prefer hosts with no shard of the stripe, then domains with room, then low load."""
    free, used, domain_of = seats.free(row), seats.used(row), seats.domain_of
    turn = number % len(free)
    free = free[turn:] + free[:turn]
    for _ in range(m):
        keeper = min(free, key=lambda h: (row.parity.count(h), used[domain_of[h]] >= seats.cap, load[h]))
        row.parity.append(keeper)
        used[domain_of[keeper]] += 1
        load[keeper] += 1


# ---- balancing --------------------------------------------------------------------------------------------


def _level_parity(rows: Sequence[Row], seats: _Seats, load: Counter[int]) -> None:
    free = {row: seats.free(row) for row in rows}
    used = {row: seats.used(row) for row in rows}
    domain_of = seats.domain_of

    def targets(row: Row, a: int) -> list[int]:
        """Hosts to which the stripe's parity chunk on `a` may move."""
        here, count = domain_of[a], used[row]
        return [
            h for h in free[row] if h not in row.parity and count[domain_of[h]] - (domain_of[h] == here) < seats.cap
        ]

    def move(row: Row, a: int, b: int) -> None:
        row.parity[row.parity.index(a)] = b
        used[row][domain_of[a]] -= 1
        used[row][domain_of[b]] += 1

    if any(len(free[row]) > len(row.parity) for row in rows):
        _level(rows, seats.ring, load, lambda row: row.parity, targets, move)


def _move_encoder(row: Row, a: int, b: int) -> None:
    row.parity.remove(b)
    row.parity.insert(0, b)


def _level(
    rows: Sequence[Row],
    hosts: Sequence[int],
    load: Counter[int],
    loads: Callable[[Row], Sequence[int]],
    targets: Callable[[Row, int], Sequence[int]],
    move: Callable[[Row, int, int], None],
) -> None:
    """Shift load along chains of moves until no chain leads from a host to one whose load is lower by two.

    Chains are needed because an overloaded host and an idle one may have no stripe in common. `loads` returns the hosts
    that a stripe loads, and `targets` the hosts that it could load instead. Each shift lowers the sum of squared loads,
    so the loop terminates.
    """
    at: dict[int, dict[Row, None]] = {}
    for row in rows:
        for host in loads(row):
            at.setdefault(host, {})[row] = None
    shifted = True
    while shifted:
        shifted = False
        enough = min(load[host] for host in hosts) + 2
        for start in sorted((host for host in at if load[host] >= enough), key=lambda host: (-load[host], host)):
            while chain := _chain(start, at, load, targets):
                for a, b, row in chain:
                    move(row, a, b)
                    del at[a][row]
                    at.setdefault(b, {})[row] = None
                load[start] -= 1
                load[chain[0][1]] += 1
                shifted = True


def _chain(
    start: int,
    at: Mapping[int, Mapping[Row, None]],
    load: Counter[int],
    targets: Callable[[Row, int], Sequence[int]],
) -> list[tuple[int, int, Row]]:
    """Find the shortest chain from `start` to a host with two less load: last move first, one move per stripe."""
    came: dict[int, tuple[int, Row]] = {}
    queue = deque([start])
    while queue:
        a = queue.popleft()
        for row in at.get(a, ()):
            for b in targets(row, a):
                if b == start or b in came:
                    continue
                came[b] = (a, row)
                queue.append(b)
                if load[b] <= load[start] - 2:
                    chain = [(a, b, row)]
                    while chain[-1][0] != start:
                        b, (a, row) = chain[-1][0], came[chain[-1][0]]
                        chain.append((a, b, row))
                    if len({row for _, _, row in chain}) == len(chain):
                        return chain
    return []
