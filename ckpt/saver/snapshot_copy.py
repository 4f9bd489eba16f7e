"""Out of the arenas into memory of our own, and only then is it ours: verified, and of one fill from end to end.

    open ▸ table ▸ copy of the data ▸ digest of the copy == what was sealed, if it was yet ▸ still that fill? ▸ Taken

The copy is the only thing that ranks wait for with their next snapshots, so nothing else happens meanwhile; what
comes after (composing, writing) reads only our own memory. Memory is asked for before it is taken. Invariants:

* a Taken holds exactly the bytes that were sealed, or, where the manager has not judged them yet, those that it will
  judge, whatever the ranks do after;
* free() gives all of it back.
"""

from __future__ import annotations

import contextlib
import mmap
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from holdfast.proto.errors import SnapshotCorrupt, SnapshotError, SnapshotIncomplete

from ..memory import metadata as blob
from ..memory.arena import Half, HalfState, HeaderWord
from ..memory.client import HalfInfo, SmpClient
from ..memory.digest import digest_of, digest_while
from ..memory.memfd import RESERVE_BYTES, room
from ..memory.metadata import unmarked
from ..memory.table import HEADER_BYTES, ArenaEntry

_CHUNK_BYTES: Final = 16 << 20


@dataclass(frozen=True, slots=True)
class Taken:
    """One slot's share of the state after `step`, in our memory."""

    slot: int
    step: int
    entries: tuple[ArenaEntry, ...]
    metadata: Any
    """As it was encoded."""
    memory: mmap.mmap

    def view(self, entry: ArenaEntry) -> memoryview:
        """The bytes of one entry."""
        start = entry.offset - HEADER_BYTES
        return memoryview(self.memory)[start : start + entry.nbytes]

    def data(self, entry: ArenaEntry) -> memoryview:
        """The same, for who writes it."""
        return self.view(entry)

    def digest(self, entry: ArenaEntry) -> bytes:
        """Of the bytes of one entry: two copies of a state are compared by it."""
        return digest_of(self.view(entry))

    def free(self) -> None:
        """Give the memory back; if somebody still holds a view (an error's traceback may), when that goes."""
        with contextlib.suppress(BufferError):
            self.memory.close()


def take(client: SmpClient, step: int, halves: Iterable[HalfInfo], slots: Iterable[int]) -> list[Taken]:
    """The shares of all `slots` after `step`. SnapshotIncomplete: overwritten meanwhile, or there is no memory."""
    # A half is preferred to a spare buffer, which its rank may clear at any time.
    ordered = sorted(halves, key=lambda half: -half.half)
    where = {half.slot: half for half in ordered if half.step == step and half.whole}
    wanted = sorted(slots)
    if missing := [slot for slot in wanted if slot not in where]:
        raise SnapshotIncomplete("not held here, or no longer", step=step, slots=missing)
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


def ranks_of(client: SmpClient, held: HalfInfo) -> list[int]:
    """The ranks of the job when that snapshot was made; empty: all. SnapshotError: it is there no more."""
    with client.open(held.slot, held.half) as mapped:
        table = mapped.half.read(held.step)
    extras = [None for entry in table.entries if entry.state == "extra"]
    found: list[int] = blob.decode(unmarked(table.metadata), extras).get("origin", {}).get("ranks", [])
    return found


def free(taken: Iterable[Taken]) -> None:
    """Give the memory of all back."""
    for one in taken:
        one.free()


def _take(client: SmpClient, held: HalfInfo) -> Taken:
    with client.open(held.slot, held.half) as mapped:
        half = mapped.half
        table = half.read(held.step)
        start, nbytes = HEADER_BYTES, half.word(HeaderWord.DATA_BYTES)
        if start + nbytes > half.nbytes:
            raise SnapshotCorrupt("the data does not lie in the arena", slot=held.slot, step=held.step)
        memory = mmap.mmap(-1, max(nbytes, 1))
        try:
            with memoryview(memory) as ours:
                for at in range(0, nbytes, _CHUNK_BYTES):
                    stop = min(at + _CHUNK_BYTES, nbytes)
                    ours[at:stop] = half.memory[start + at : start + stop]
                found = digest_while(ours[:nbytes], lambda: True)
            sealed = _seal(half, held)
            half.confirm(table)
            if sealed is not None and found != sealed:
                client.corrupt(held.slot, held.half, held.step)
                raise SnapshotCorrupt("the data is not what was sealed", slot=held.slot, step=held.step)
        except BaseException:
            memory.close()
            raise
        return Taken(held.slot, table.step, table.entries, unmarked(table.metadata), memory)


def _seal(half: Half, held: HalfInfo) -> bytes | None:
    """The digest that the half's fill was sealed with; None as long as nobody has judged it."""
    state, *_ = half.peek()  # before the digest, which is stored first
    if state is HalfState.CORRUPT:
        raise SnapshotCorrupt("the half is marked corrupt", slot=held.slot, step=held.step)
    return half.sealed_digest() if state is HalfState.SEALED else None
