"""The buffers that a spare needs to replace any host of a job. No I/O.

Allocation takes about a second per GB, so a spare does it while it waits. The sizes come from the placement of parity,
so with `--redundancy none` it prepares nothing.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import zip_longest
from typing import Final

from ..memory.budget import with_margin
from .placement.redundancy import Placement, SlotInfo
from .store import parity_room

_TABLE_BYTES: Final = 2 << 20
"""Allows for a buffer's header, table and metadata, which a placement does not count."""


def replacement_buffers(placement: Placement, host: int) -> list[int]:
    """Return their sizes, the most needed first, or nothing if `host` has ranks.

    A replacement has two buffers for each of its ranks and for parity, and fetches the shares of its ranks' replicas.
    """
    by_host: dict[int, list[SlotInfo]] = {}
    for slot in placement.slots:
        by_host.setdefault(slot.host, []).append(slot)
    if host in by_host:
        return []
    ranks = _covering(by_host.values())
    shares = _covering(_replicas_elsewhere(placement, slots) for slots in by_host.values())
    chunks = Counter(keeper for stripe in placement.stripes for keeper in stripe.parity)
    parity = [parity_room(placement, keeper) for keeper, _ in chunks.most_common(1)]
    return [with_margin(nbytes + min(_TABLE_BYTES, nbytes)) for nbytes in 2 * ranks + 2 * parity + shares]


def _replicas_elsewhere(placement: Placement, own: list[SlotInfo]) -> list[SlotInfo]:
    sets = {slot.replicas for slot in own} - {-1}
    return [slot for slot in placement.slots if slot.replicas in sets and slot.host != own[0].host]


def _covering(choices: Iterable[list[SlotInfo]]) -> list[int]:
    """The smallest sizes that have room for any one of the choices."""
    ordered = {tuple(sorted((slot.nbytes for slot in slots), reverse=True)) for slots in choices}
    return [max(sizes) for sizes in zip_longest(*ordered, fillvalue=0)]
