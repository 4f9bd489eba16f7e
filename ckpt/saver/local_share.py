"""This host's shares of a checkpoint, which the saver reads in place while the ranks retain their snapshots.

    take ──▶ Reading: write, with a check for an overwrite before each block ──┬──▶ finish() ──▶ commit
                      meanwhile, compare the data with its sealed digest ──────┘

A small state is copied and verified first instead, so that its ranks need not wait for the storage. Invariant: once
finish() has returned, all bytes that were read belong to the snapshots that were sealed.
"""

import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Any, Final, Self

from holdfast.proto.errors import SnapshotCorrupt, SnapshotIncomplete

from ..memory import metadata as blob
from ..memory.arena import BufferState
from ..memory.client import BufferInfo, ManagerClient
from ..memory.digest import digest_of, digest_while
from ..memory.memfd import RESERVE_BYTES, MappedBuffer
from ..memory.metadata import unmarked
from ..memory.table import HEADER_BYTES, ArenaEntry, Table
from ..universal.errors import StorageError

COPY_BYTES_MAX: Final = RESERVE_BYTES // 4


class Overwritten(SnapshotIncomplete):
    """A rank has needed a buffer before the saver was done with it. A later step can be saved instead."""


@dataclass(frozen=True, slots=True)
class Taken:
    """One slot's share of the state after a step."""

    slot: int
    table: Table
    memory: memoryview
    source: MappedBuffer | None
    """The snapshot buffer that `memory` is part of, or None for a verified copy."""

    @property
    def step(self) -> int:
        return self.table.step

    @property
    def entries(self) -> tuple[ArenaEntry, ...]:
        return self.table.entries

    @property
    def metadata(self) -> Any:
        """The metadata, still encoded."""
        return unmarked(self.table.metadata)

    def confirm(self) -> None:
        """Raise Overwritten unless the buffer still holds the snapshot."""
        if self.source is not None:
            try:
                self.source.buffer.confirm(self.table)
            except SnapshotIncomplete as error:
                raise Overwritten(error.message, slot=self.slot, step=self.step) from None

    def view(self, entry: ArenaEntry, start: int = 0, stop: int | None = None) -> memoryview:
        """Return the bytes of one entry, or a range of them."""
        first = entry.offset - HEADER_BYTES
        return self.memory[first : first + entry.nbytes][start:stop]

    def data(self, entry: ArenaEntry) -> memoryview:
        """Return the bytes of one entry for the checkpoint writer."""
        return self.view(entry)

    def digest(self, entry: ArenaEntry) -> bytes:
        """Return the digest of one entry, which is used to compare two copies of a state."""
        return digest_of(self.view(entry))


def take(client: ManagerClient, step: int, buffers: Iterable[BufferInfo], slots: Iterable[int]) -> list[Taken]:
    """Open the shares of all `slots` after `step`. Raises SnapshotIncomplete if one was overwritten."""
    # Prefer a main buffer to a spare, which its rank may clear at any time.
    ordered = sorted(buffers, key=lambda buffer: -buffer.index)
    where = {buffer.slot: buffer for buffer in ordered if buffer.step == step and buffer.whole}
    wanted = sorted(slots)
    if missing := [slot for slot in wanted if slot not in where]:
        raise SnapshotIncomplete("the snapshot is not on this host or was overwritten", step=step, slots=missing)
    is_small = sum(where[slot].nbytes for slot in wanted) <= COPY_BYTES_MAX
    taken: list[Taken] = []
    try:
        for slot in wanted:
            taken.append(_take(client, where[slot], copies=is_small))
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
    """Release the shares. If a view still exists, as in a traceback, its memory is released with that view."""
    for share in taken:
        share.memory.release()
        if share.source is not None:
            share.source.close()


class Reading:
    """A context in which shares are read for one checkpoint. It verifies them in the background, and frees them."""

    def __init__(self, client: ManagerClient | None, taken: Sequence[Taken], on_progress: Callable[[], None]) -> None:
        """`client` is None only if no share is read in place."""
        self._taken = taken
        self._on_progress = on_progress
        self._ended = threading.Event()
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="checkpoint-verify")
        self._verdicts = [
            self._pool.submit(_verify, client, share, lambda: not self._ended.is_set())
            for share in taken
            if share.source is not None
        ]
        self.is_in_place: Final = bool(self._verdicts)
        """Whether the ranks must retain the snapshots until finish() has returned."""

    def advance(self) -> None:
        """Call before each block is read (any thread). Raises SnapshotError as soon as the write is in vain."""
        self._confirm()
        for verdict in self._verdicts:
            if verdict.done():
                verdict.result()
        self._on_progress()

    def finish(self) -> None:
        """Call after the last byte was read, and before the commit. Raises SnapshotError."""
        for verdict in self._verdicts:
            verdict.result()
        self._confirm()
        self._ended.set()

    def _confirm(self) -> None:
        for share in self._taken:
            share.confirm()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        try:
            if isinstance(error, Exception) and not isinstance(error, StorageError) and not self._ended.is_set():
                self._confirm()  # Bytes that change under a reader can cause any error.
        finally:
            self._ended.set()
            self._pool.shutdown(cancel_futures=True)
            free(self._taken)


def _take(client: ManagerClient, held: BufferInfo, *, copies: bool) -> Taken:
    mapped = client.open(held.slot, held.index)
    try:
        share = Taken(held.slot, mapped.buffer.read(held.step), mapped.buffer.data(), mapped)
    except BaseException:
        mapped.close()
        raise
    if not copies:
        return share
    with mapped:
        share = replace(share, memory=memoryview(bytearray(share.memory)))
        _verify(client, share, lambda: True)
    return replace(share, source=None)


def _verify(client: ManagerClient | None, share: Taken, is_wanted: Callable[[], bool]) -> None:
    """Compare the share with the digest that its buffer was sealed with, if it is sealed yet."""
    assert client is not None
    assert share.source is not None
    found = digest_while(share.memory, is_wanted)
    state = share.source.buffer.state  # read the state first, because the manager stores the digest first
    sealed = share.source.buffer.sealed_digest()
    share.confirm()
    if state is BufferState.CORRUPT:
        raise SnapshotCorrupt("the snapshot buffer is marked corrupt", slot=share.slot, step=share.step)
    if state is BufferState.SEALED and found not in (sealed, None):
        client.corrupt(share.slot, share.source.index, share.step)
        raise SnapshotCorrupt("the data does not match its sealed digest", slot=share.slot, step=share.step)
