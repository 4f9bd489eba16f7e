"""Stripe-by-stripe checks of what a placement survives."""

from collections.abc import Collection

from holdfast.ckpt.parity.placement.place import survivable
from holdfast.ckpt.parity.placement.redundancy import Placement

from support.oracles import lost_slots

__all__ = ["lost_slots", "tolerance"]


def tolerance(placement: Placement, lost: Collection[int] = ()) -> int:
    """Return how many more hosts the weakest stripe can lose, or a negative number if state is already lost.

    Without redundancy the result is 0 or -1.
    """
    if placement.stripes:
        return min(survivable(placement, lost).values())
    gone = frozenset(lost)
    return -1 if any(slot.host in gone for slot in placement.slots) else 0
