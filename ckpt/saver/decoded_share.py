"""A lost rank's share of a checkpoint, which is read twice: to describe it, and to write it.

It is decoded once into memory if this host can spare that. Invariant: otherwise memory holds only the ranges that are
being written, so a host needs no room for the state of a lost one.
"""

from collections.abc import Callable
from typing import Final

import xxhash

from ..memory.memfd import room
from ..memory.metadata import unmarked
from ..memory.table import HEADER_BYTES, ArenaEntry
from ..parity.reader import LostSnapshot

_ROOM_FACTOR: Final = 4
"""The share's rank may still move to this host, and then needs room for two snapshots and its own state."""


class DecodedShare:
    """Stands in for a Taken. The constructor verifies all data, and calls `check` between blocks."""

    def __init__(self, snapshot: LostSnapshot, check: Callable[[], None]) -> None:
        self._snapshot = snapshot
        self.slot: Final = snapshot.record.slot
        self.step: Final = snapshot.table.step
        self.entries: Final = snapshot.table.entries
        self.metadata: Final = unmarked(snapshot.table.metadata)
        if _ROOM_FACTOR * snapshot.record.image_bytes <= room().available_bytes:
            snapshot.load(check)
        in_order = sorted(self.entries, key=lambda entry: entry.offset)
        self._digests = {entry: self._measure(entry, check) for entry in in_order}

    def view(self, entry: ArenaEntry, start: int = 0, stop: int | None = None) -> memoryview:
        """Decode the bytes of one entry, or a range of them."""
        first = entry.offset - HEADER_BYTES
        return self._read(first + start, first + (entry.nbytes if stop is None else stop))

    def digest(self, entry: ArenaEntry) -> bytes:
        """Return the digest of one entry."""
        return self._digests[entry]

    def _read(self, start: int, stop: int) -> memoryview:
        data = memoryview(bytearray(stop - start))
        done = 0
        for piece in self._snapshot.read(start, stop):
            data[done : done + len(piece)] = piece
            done += len(piece)
        return data

    def _measure(self, entry: ArenaEntry, check: Callable[[], None]) -> bytes:
        state = xxhash.xxh3_128()
        start = entry.offset - HEADER_BYTES
        for piece in self._snapshot.read(start, start + entry.nbytes):
            check()
            state.update(piece)
        return state.digest()
