"""Interleaves two routes through the same ranks into a schedule that is about as short as plain 1F1B. No I/O.

    route a  0 1 2 3   microbatches 0 2 4 ..     rank 0  Fa Fb Bb··· Ba···       this cycle of two microbatches
    route b  1 0 3 2   microbatches 1 3 5 ..     rank 1  Fb Fa Ba··· Bb···       repeats, and no rank is idle
                                                 rank 2  Ba··· Fa Fb Bb···
                                                 rank 3  Bb··· Fb Fa Ba···

List scheduling places one action at a time, and leaves gaps where the routes cross in opposite directions (measured at
a third of a step). This module places entire microbatches on a time grid where a forward takes 1 and a backward 2. Each
microbatch gets the earliest start at which all of its actions can run back to back. Where the routes split or merge (a
`joint`), a microbatch may pause for one cycle of 3; otherwise two microbatches that are one slot apart at one end would
collide at the other.

Hops much shorter than the others are `brief`. They take no time on the grid and may delay only their own microbatch. A
brief first hop runs its forward early and its backward late, because no other action constrains them.

The result is only an order; at run time, each action starts as soon as it can. For 4 to 12 stages, the measured length
is 0.95 to 1.05 times that of plain 1F1B, with up to two more microbatches in flight. schedule.py falls back to its
greedy planner if the result is too long. Invariants:

- The lists are consistent with one global order that respects all dependencies, so they cannot deadlock.
- Messages from one rank to another are received in the order in which they are sent; otherwise no result is returned.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise, product

FORWARD, BACKWARD = 1, 2
TURN = FORWARD + BACKWARD
JOINTS_MAX = 2
"""Maximum number of points where the routes split or merge. Each one quadruples the search."""


@dataclass(frozen=True, slots=True)
class Stop:
    """One hop of a microbatch: its rank, and whether its duration is negligible."""

    rank: int
    brief: bool = False


Chain = tuple[Stop, ...]
Placed = tuple[int, bool, int, bool, int]
"""An action's sort key: start, whether it takes time, microbatch, backward, and position within the microbatch."""


@dataclass(frozen=True, slots=True)
class Interleaving:
    """Each rank's list of (microbatch, hop, backward), and the schedule's length on the grid."""

    orders: Mapping[int, Sequence[tuple[int, int, bool]]]
    length: int


def weave(chains: Mapping[int, Chain]) -> Interleaving | None:
    """Schedule these microbatches in ascending order. Returns None unless they visit the same ranks in two orders."""
    joints = _joints(list(dict.fromkeys(chains.values())))
    if joints is None:
        return None
    tried = sorted(product((0, TURN), repeat=2 * len(joints)), key=sum)
    full: dict[int, set[int]] = defaultdict(set)
    since: dict[Chain, int] = {}
    placed: dict[int, list[tuple[Placed, tuple[int, int, bool]]]] = defaultdict(list)
    length = 0
    for microbatch, chain in sorted(chains.items()):
        plans = [_steps(chain, joints, waits) for waits in tried]
        starts = [_start(plan, full, since.get(chain, 0)) for plan in plans]
        start, plan = min(zip(starts, plans, strict=True), key=lambda found: found[0])
        since[chain] = start
        for at, rank, takes, hop, backward in plan:
            full[rank].update(range(start + at, start + at + takes))
            # Nothing precedes the first forward or follows the last backward, so this slack is free.
            early = 0 if takes or hop else (1 if backward else -1)
            key = (start + at + early, takes > 0, microbatch, backward, -hop if backward else hop)
            placed[rank].append((key, (microbatch, hop, backward)))
            length = max(length, start + at + takes)
    orders = {rank: [action for _, action in sorted(items)] for rank, items in placed.items()}
    return Interleaving(orders, length) if _in_order(chains, orders) else None


def _joints(ways: Sequence[Chain]) -> list[int] | None:
    """Return where two routes split or merge, as indices among their non-brief hops; None for unsupported routes."""
    if len(ways) != 2:
        return None
    first, second = ([stop.rank for stop in way if not stop.brief] for way in ways)
    if sorted(first) != sorted(second) or len(set(first)) < len(first):
        return None
    same = [a == b for a, b in zip(first, second, strict=True)]
    joints = [i + 1 for i, (before, after) in enumerate(pairwise(same)) if before != after]
    return joints if len(joints) <= JOINTS_MAX else None


Step = tuple[int, int, int, int, bool]
"""An action: start relative to its microbatch's start, rank, duration, hop, backward."""


def _steps(chain: Chain, joints: Sequence[int], waits: Sequence[int]) -> list[Step]:
    """Lay out a microbatch's actions. It pauses at joint i for waits[2i] forwards, and for waits[2i + 1] backwards."""
    ahead = {joint: waits[2 * i] for i, joint in enumerate(joints)}
    back = {joint: waits[2 * i + 1] for i, joint in enumerate(joints)}
    steps: list[Step] = []
    now = longs = 0
    for hop, stop in enumerate(chain):
        takes = 0 if stop.brief else FORWARD
        now += 0 if stop.brief else ahead.get(longs, 0)
        longs += 0 if stop.brief else 1
        steps.append((now, stop.rank, takes, hop, False))
        now += takes
    for hop, stop in reversed(list(enumerate(chain))):
        takes = 0 if stop.brief else BACKWARD
        now += 0 if stop.brief else back.get(longs, 0)
        longs -= 0 if stop.brief else 1
        steps.append((now, stop.rank, takes, hop, True))
        now += takes
    return steps


def _start(steps: Sequence[Step], full: Mapping[int, set[int]], since: int) -> int:
    """Return the earliest start, not before `since`, at which the time slots of all actions are free."""
    needed = [(at + i, full[rank]) for at, rank, takes, _, _ in steps for i in range(takes)]
    start = since
    while any(start + at in taken for at, taken in needed):
        start += 1
    return start


def _in_order(chains: Mapping[int, Chain], orders: Mapping[int, Sequence[tuple[int, int, bool]]]) -> bool:
    """Whether every rank consumes each other rank's messages in the order in which they are sent."""
    place = {action: index for order in orders.values() for index, action in enumerate(order)}
    taken: dict[tuple[int, int], list[int]] = defaultdict(list)
    for rank, order in orders.items():
        for receiver, action in _received(chains, rank, order):
            taken[rank, receiver].append(place[action])
    return all(places == sorted(places) for places in taken.values())


def _received(
    chains: Mapping[int, Chain], rank: int, order: Sequence[tuple[int, int, bool]]
) -> Iterator[tuple[int, tuple[int, int, bool]]]:
    """Yield (receiver, consuming action) for each message that `rank` sends, in sending order."""
    for microbatch, hop, backward in order:
        chain, then = chains[microbatch], hop - 1 if backward else hop + 1
        if 0 <= then < len(chain) and chain[then].rank != rank:
            yield chain[then].rank, (microbatch, then, backward)
