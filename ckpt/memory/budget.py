"""The memory that protection needs on one host, checked as a whole before any of it is allocated."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from holdfast.proto.errors import SnapshotError

from .memfd import RESERVE_BYTES, Room

PARITY_SLOT: Final = (1 << 20) - 1
"""The pseudo-slot of the snapshot manager in which a host's parity lies."""
NO_ROOM_ADVICE: Final = "give the host more memory, run fewer ranks on it, or lower --redundancy or use --snapshots off"


@dataclass(frozen=True, slots=True)
class Budget:
    """Sizes are those of both halves together."""

    ranks: int
    snapshot_bytes: int
    parity_bytes: int
    held_bytes: int
    """How much of it is allocated already."""
    room: Room

    @property
    def needed_bytes(self) -> int:
        """Snapshots and parity."""
        return self.snapshot_bytes + self.parity_bytes

    @property
    def available_bytes(self) -> int:
        """What protection can have in total."""
        return max(0, self.room.available_bytes - RESERVE_BYTES) + self.held_bytes

    def describe(self) -> str:
        """One line for the user."""
        parts = f"2 snapshots of {self.ranks} rank{'s' * (self.ranks != 1)}"
        if self.parity_bytes:
            parts += f" {_size(self.snapshot_bytes)}, parity {_size(self.parity_bytes)}"
        needed, available = _size(self.needed_bytes), _size(self.available_bytes)
        return f"protection needs {needed} of this host's memory ({parts}); {available} is available"

    def check(self) -> None:
        """Raise SnapshotError unless it fits."""
        if self.needed_bytes > self.available_bytes:
            numbers = {"needed_bytes": self.needed_bytes, "available_bytes": self.available_bytes}
            raise SnapshotError(f"not enough memory: {self.describe()}", **numbers, limit=self.room.limit)


def _size(nbytes: int) -> str:
    return f"{nbytes / 1e9:.2f} GB" if nbytes >= 1e9 else f"{nbytes / 1e6:.1f} MB"
