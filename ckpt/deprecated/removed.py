"""Released names that Holdfast itself no longer uses, implemented on top of what replaced them."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from ..parity.client import LIMITS
from ..parity.placement.place import survivable
from ..parity.placement.redundancy import Placement
from ..universal.model import Slab, TensorState

CONTROL_BYTES_MAX: Final = LIMITS.header_bytes
"""The maximum size of a control message of the parity service."""


@dataclass(frozen=True, slots=True)
class StatePlan(TensorState):
    """A tensor that will be written: a TensorState whose fifth positional argument is its role."""

    slabs: tuple[Slab, ...] = field(default=(), kw_only=True)


def tolerance(placement: Placement, lost: Collection[int] = ()) -> int:
    """How many more hosts the weakest stripe can lose; negative if it has already lost too many."""
    if placement.stripes:
        return min(survivable(placement, lost).values())
    return -1 if any(slot.host in lost for slot in placement.slots) else 0


def lost_slots(placement: Placement, lost_hosts: Collection[int]) -> tuple[int, ...]:
    """The slots on lost hosts that parity cannot rebuild, in ascending order."""
    absent = {slot.slot for slot in placement.slots if slot.host in lost_hosts}
    if placement.stripes:
        margins = survivable(placement, lost_hosts)
        absent &= {chunk.slot for stripe in placement.stripes if margins[stripe.number] < 0 for chunk in stripe.data}
    return tuple(sorted(absent))
