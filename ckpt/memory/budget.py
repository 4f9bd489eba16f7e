"""The total memory that snapshots and parity need on one host, checked before any of it is allocated."""

from dataclasses import dataclass
from typing import Final

from holdfast.proto.errors import SnapshotError
from holdfast.proto.units import format_size

from .memfd import RESERVE_BYTES, Room

PARITY_SLOT: Final = (1 << 20) - 1
"""The snapshot manager's pseudo-slot that stores a host's parity."""
NO_ROOM_ADVICE: Final = "give the host more memory, run fewer ranks on it, or lower --redundancy or use --snapshots off"


@dataclass(frozen=True, slots=True)
class Budget:
    """A host's memory requirement. Sizes cover both buffers of each slot."""

    ranks: int
    snapshot_bytes: int
    parity_bytes: int
    held_bytes: int
    """The part of the requirement that is already allocated."""
    room: Room

    @property
    def needed_bytes(self) -> int:
        """The total for snapshots and parity."""
        return self.snapshot_bytes + self.parity_bytes

    @property
    def available_bytes(self) -> int:
        """The total memory available to snapshots and parity, including what they already hold."""
        return max(0, self.room.available_bytes - RESERVE_BYTES) + self.held_bytes

    def describe(self) -> str:
        """Return a one-line summary for the user."""
        parts = f"2 snapshots of {self.ranks} rank{'s' * (self.ranks != 1)}"
        if self.parity_bytes:
            parts += f" {format_size(self.snapshot_bytes)}, parity {format_size(self.parity_bytes)}"
        needed, available = format_size(self.needed_bytes), format_size(self.available_bytes)
        return f"protection needs {needed} of this host's memory ({parts}); {available} is available"

    def check(self) -> None:
        """Raise SnapshotError if the host does not have enough memory."""
        if self.needed_bytes > self.available_bytes:
            numbers = {"needed_bytes": self.needed_bytes, "available_bytes": self.available_bytes}
            raise SnapshotError(f"not enough memory: {self.describe()}", **numbers, limit=self.room.limit)


def with_margin(nbytes: int, *, has_grown: bool = False) -> int:
    """Return the size to allocate for `nbytes`, so that growing metadata rarely needs new memory.

    The margin follows the cost of replacing the buffer. A small buffer that has been outgrown before is doubled.
    """
    margin = max(nbytes // 128, min(nbytes, 64 << 20) if has_grown else 0)
    return nbytes + margin - margin % (64 << 10)
