"""What a loss of hosts leaves, counted stripe by stripe: what placements are judged by, in tests and benchmarks."""

from __future__ import annotations

from collections.abc import Collection

from holdfast.ckpt.parity.placement.place import survivable
from holdfast.ckpt.parity.placement.redundancy import Placement


def tolerance(placement: Placement, lost: Collection[int] = ()) -> int:
    """Hosts that the weakest stripe can still lose; negative: it has lost too much. 0 and -1 without redundancy."""
    if placement.stripes:
        return min(survivable(placement, lost).values())
    gone = frozenset(lost)
    return -1 if any(slot.host in gone for slot in placement.slots) else 0


def lost_slots(placement: Placement, lost_hosts: Collection[int]) -> tuple[int, ...]:
    """Slots on lost hosts whose image cannot be rebuilt from parity, ascending."""
    gone = frozenset(lost_hosts)
    host_of = {slot.slot: slot.host for slot in placement.slots}
    absent = {slot for slot, host in host_of.items() if host in gone}
    if not placement.stripes:
        return tuple(sorted(absent))
    dead: set[int] = set()
    for stripe in placement.stripes:
        touched = {chunk.slot for chunk in stripe.data} & absent
        if touched and len(touched) + sum(host in gone for host in stripe.parity) > placement.m:
            dead |= touched
    return tuple(sorted(dead))
