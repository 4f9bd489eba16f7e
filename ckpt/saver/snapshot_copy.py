"""Copy snapshots from the arenas into the saver's own memory, and verify each copy.

    open ▸ read the table ▸ copy ▸ compare with the sealed digest, if any ▸ check for an overwrite ▸ Taken

Ranks hold back their next snapshots only during this copy, so the saver does nothing else meanwhile. Composing and
writing read only the copy. Available memory is checked before it is allocated. Invariants:

* A Taken holds exactly the bytes that were sealed, or that the manager is about to seal, whatever the ranks do later.
* free() releases all of its memory.
"""

from __future__ import annotations

import contextlib
import mmap
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from holdfast.proto.errors import SnapshotCorrupt, SnapshotError, SnapshotIncomplete

from ..memory import metadata as blob
from ..memory.arena import ArenaBuffer, BufferState, HeaderWord
from ..memory.client import BufferInfo, ManagerClient
from ..memory.digest import digest_of, digest_while
from ..memory.memfd import RESERVE_BYTES, room
from ..memory.metadata import unmarked
from ..memory.table import HEADER_BYTES, ArenaEntry

_CHUNK_BYTES: Final = 16 << 20


@dataclass(frozen=True, slots=True)
class Taken:
    """One slot's share of the state after `step`, copied into the saver's memory."""

    slot: int
    step: int
    entries: tuple[ArenaEntry, ...]
    metadata: Any
    """The metadata, still encoded."""
    memory: mmap.mmap

    def view(self, entry: ArenaEntry, start: int = 0, stop: int | None = None) -> memoryview:
        """Return the bytes of one entry, or a range of them."""
        first = entry.offset - HEADER_BYTES
        return memoryview(self.memory)[first : first + entry.nbytes][start:stop]

    def data(self, entry: ArenaEntry) -> memoryview:
        """Return the bytes of one entry for the checkpoint writer."""
        return self.view(entry)

    def digest(self, entry: ArenaEntry) -> bytes:
        """Return the digest of one entry, which is used to compare two copies of a state."""
        return digest_of(self.view(entry))


def take(client: ManagerClient, step: int, buffers: Iterable[BufferInfo], slots: Iterable[int]) -> list[Taken]:
    """Copy the shares of all `slots` after `step`.

    Raises SnapshotIncomplete if one was overwritten, and SnapshotError if memory is short.
    """
    # Prefer a main buffer to a spare, which its rank may clear at any time.
    ordered = sorted(buffers, key=lambda buffer: -buffer.index)
    where = {buffer.slot: buffer for buffer in ordered if buffer.step == step and buffer.whole}
    wanted = sorted(slots)
    if missing := [slot for slot in wanted if slot not in where]:
        raise SnapshotIncomplete("the snapshot is not on this host or was overwritten", step=step, slots=missing)
    needed, have = sum(where[slot].nbytes for slot in wanted), room()
    if needed > have.available_bytes - RESERVE_BYTES:
        raise SnapshotError(
            "not enough memory to copy the snapshots", needed_bytes=needed, available_bytes=have.available_bytes
        )
    taken: list[Taken] = []
    try:
        for slot in wanted:
            taken.append(_take(client, where[slot]))
    except BaseException:
        free(taken)
        raise
    return taken


def ranks_of(client: ManagerClient, held: BufferInfo) -> list[int]:
    """Return the job's ranks at the time of a snapshot (empty means all). Raises SnapshotError if it is gone."""
    with client.open(held.slot, held.index) as mapped:
        table = mapped.buffer.read(held.step)
    extras = [None for entry in table.entries if entry.state == "extra"]
    found: list[int] = blob.decode(unmarked(table.metadata), extras, expand=False).get("origin", {}).get("ranks", [])
    return found


def free(taken: Iterable[Taken]) -> None:
    """Release the memory of all copies. If a view still exists, as in a traceback, it is released with that view."""
    for one in taken:
        with contextlib.suppress(BufferError):
            one.memory.close()


def _take(client: ManagerClient, held: BufferInfo) -> Taken:
    with client.open(held.slot, held.index) as mapped:
        buffer = mapped.buffer
        table = buffer.read(held.step)
        start, nbytes = HEADER_BYTES, buffer.word(HeaderWord.DATA_BYTES)
        if start + nbytes > buffer.nbytes:
            raise SnapshotCorrupt("the data extends beyond the arena", slot=held.slot, step=held.step)
        memory = mmap.mmap(-1, max(nbytes, 1))
        try:
            with memoryview(memory) as ours:
                for at in range(0, nbytes, _CHUNK_BYTES):
                    stop = min(at + _CHUNK_BYTES, nbytes)
                    ours[at:stop] = buffer.memory[start + at : start + stop]
                found = digest_while(ours[:nbytes], lambda: True)
            sealed = _seal(buffer, held)
            buffer.confirm(table)
            if sealed is not None and found != sealed:
                client.corrupt(held.slot, held.index, held.step)
                raise SnapshotCorrupt("the data does not match its sealed digest", slot=held.slot, step=held.step)
        except BaseException:
            memory.close()
            raise
        return Taken(held.slot, table.step, table.entries, unmarked(table.metadata), memory)


def _seal(buffer: ArenaBuffer, held: BufferInfo) -> bytes | None:
    """Return the digest that the buffer was sealed with, or None if it is not sealed yet."""
    state, *_ = buffer.peek()  # read the state first, because the writer stores the digest first
    if state is BufferState.CORRUPT:
        raise SnapshotCorrupt("the snapshot buffer is marked corrupt", slot=held.slot, step=held.step)
    return buffer.sealed_digest() if state is BufferState.SEALED else None
