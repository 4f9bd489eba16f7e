"""The order in which the ranks launch a step's transfers, for a transport whose operations block. No I/O.

    rank 0   F0 ▸1   F1 ⇄1   B0   F2 ⇄1   B1 ◂1   B2       ▸ send   ◂ receive   ⇄ both, in one operation
    rank 1   ◂0 F0   B0 ⇄0   F1   B1 ⇄0   F2   B2 ▸0

NCCL requires one order of operations on all devices. The schedule's simulated times give one: a transfer takes place
when the pass that produces it ends. Each rank runs its own part of that sequence, so all ranks of the earliest
unfinished operation have reached it. This holds even if every operation blocks the host, as the first launch of a
kernel or the freeing of memory can make it do. It still holds if both ends leave out the same transfers.
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple


class TimedPass(NamedTuple):
    """A forward or backward pass: its rank, its index among that rank's passes, and its simulated time."""

    rank: int
    position: int
    start: int
    end: int


@dataclass(frozen=True, slots=True)
class Launch:
    """One operation between two ranks. The numbers are indices into this rank's passes."""

    peer: int
    sends: int | None
    """The pass whose result is sent."""
    receives: int | None
    """The pass whose input is received."""


def order_launches(
    passes: Iterable[TimedPass], transfers: Iterable[tuple[TimedPass, TimedPass]]
) -> dict[tuple[int, int], list[Launch]]:
    """Map (rank, i) to the operations that the rank launches when it has run i passes.

    `transfers` are pairs of a producer and its consumer on another rank. Opposite transfers between two ranks become
    one operation if the first one's sender does nothing in between, and its receiver only computes other passes.
    """
    events: list[tuple[tuple[int, ...], TimedPass, TimedPass | None]] = [((one.start, 1), one, None) for one in passes]
    events += [((one.end, 0, *sorted((one.rank, to.rank)), one.rank), one, to) for one, to in transfers]
    launches: dict[tuple[int, int], list[Launch]] = defaultdict(list)
    done: dict[int, int] = defaultdict(int)
    latest: dict[int, list[Launch]] = defaultdict(list)  # the list that ends with each rank's latest operation
    for _, producer, consumer in sorted(events, key=lambda event: event[0]):
        if consumer is None:
            done[producer.rank] += 1
            continue
        sender, receiver = producer.rank, consumer.rank
        sent = received = None
        if _can_group(launches[receiver, done[receiver]], latest[sender], producer, receiver):
            sent, received = latest[receiver].pop().sends, latest[sender].pop().receives
        for rank, launch in (
            (sender, Launch(receiver, producer.position, received)),
            (receiver, Launch(sender, sent, consumer.position)),
        ):
            latest[rank] = launches[rank, done[rank]]
            latest[rank].append(launch)
    return launches


def _can_group(theirs: list[Launch], ours: list[Launch], producer: TimedPass, receiver: int) -> bool:
    """Whether both lists end with a transfer from `receiver` that is needed only after `producer`."""
    if not (theirs and ours and (theirs[-1].peer, ours[-1].peer) == (producer.rank, receiver)):
        return False
    return ours[-1].sends is None and (ours[-1].receives or 0) > producer.position
