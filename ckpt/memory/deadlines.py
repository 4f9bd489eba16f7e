"""Extends deadlines for work that grows with the size of the state."""

from typing import Final

SLOWEST_BYTES_PER_S: Final = 100_000_000
"""A quarter of the rate at which a small, busy virtual machine allocates memory, which is the slowest operation."""


def allowance_s(nbytes: int) -> float:
    """Seconds to add to a fixed deadline when `nbytes` are allocated, copied, digested, sent or written before it."""
    return nbytes / SLOWEST_BYTES_PER_S
