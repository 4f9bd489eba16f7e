"""A lost rank's share of a checkpoint, which is decoded from parity twice: to describe it, and to write it.

Invariant: memory holds only the ranges that are being written, so a host needs no room for the state of a lost one.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

import xxhash

from holdfast.proto.errors import SnapshotCorrupt

from ..memory.digest import DIGEST_BLOCK_BYTES, block_count, block_term, digest_from
from ..memory.metadata import unmarked
from ..memory.table import HEADER_BYTES, ArenaEntry
from ..parity.reader import LostSnapshot


class DecodedShare:
    """Stands in for a Taken. The constructor verifies all data, and calls `check` between blocks."""

    def __init__(self, snapshot: LostSnapshot, check: Callable[[], None]) -> None:
        self._snapshot = snapshot
        self.slot: Final = snapshot.record.slot
        self.step: Final = snapshot.table.step
        self.entries: Final = snapshot.table.entries
        self.metadata: Final = unmarked(snapshot.table.metadata)
        self._digests = self._measure(check)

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

    def _measure(self, check: Callable[[], None]) -> dict[ArenaEntry, bytes]:
        """Digest the entries and all data in one pass. Only the latter covers the entries outside the stripes."""
        record = self._snapshot.record
        states = {entry: xxhash.xxh3_128() for entry in self.entries}
        pending = deque(sorted(self.entries, key=lambda entry: entry.offset))
        total = 0
        for block in range(block_count(record.data_bytes)):
            check()
            start = block * DIGEST_BLOCK_BYTES
            data = self._read(start, min(start + DIGEST_BLOCK_BYTES, record.data_bytes))
            total += block_term(data, block)
            while pending:
                offset = pending[0].offset - HEADER_BYTES - start
                end = offset + pending[0].nbytes
                states[pending[0]].update(data[max(offset, 0) : max(end, 0)])
                if end > len(data):
                    break
                pending.popleft()
        if digest_from(total).hex() != record.data_digest:
            raise SnapshotCorrupt("the decoded snapshot does not match its seal record", slot=self.slot, step=self.step)
        return {entry: state.digest() for entry, state in states.items()}
