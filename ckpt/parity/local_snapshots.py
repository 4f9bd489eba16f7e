"""Maps and seals the buffers of this host's snapshot manager, and keeps a seal record for each.

    manager ── watch ──▶ refresh(): changed buffers ──▶ digest thread: one pass ──▶ seal, record ──▶ notify waiters

A buffer is offered to readers only once it has a record, that is, after all of its bytes were digested here and matched
the seal. Invariants:

- Memory that the manager has replaced is dropped. Existing views of it stay valid while they are referenced.
- A buffer keeps its record until the next fill begins, even if some blocks are corrupt: the others are usable.
"""

import contextlib
import logging
import mmap
import threading
from dataclasses import dataclass, field
from typing import Final

from holdfast.proto.errors import SnapshotCorrupt, SnapshotError, SnapshotIncomplete

from ..memory.arena import BUFFERS, RESTORABLE, SPARES, ArenaBuffer, BufferState, HeaderWord
from ..memory.budget import PARITY_SLOT
from ..memory.client import BufferInfo, ManagerClient
from ..memory.digest import NO_PREFIX, Prefix, digest_of
from ..memory.table import HEADER_BYTES, Table
from .change_signal import ChangeCounter
from .options import BLOCK_BYTES
from .peers import Inventory
from .placement.redundancy import Placement
from .seal_record import SealRecord, blocks_of, cut, digest_of_block, image_end_of, measure

log = logging.getLogger("holdfast.protect")
_BUFFERS: Final = len(BUFFERS) + len(SPARES)


def is_spare(token: int) -> bool:
    """Whether this token refers to a fill in a spare buffer, which its rank may overwrite at any step."""
    return token % _BUFFERS in SPARES


@dataclass(slots=True, eq=False)
class LocalBuffer:
    """One fill of one snapshot buffer."""

    slot: int
    index: int
    memory: int
    buffer: ArenaBuffer
    state: BufferState
    step: int
    fill: int
    record: SealRecord | None = None
    tail: bytes = b""
    table: Table | None = None
    """Only that of a parity buffer."""
    frozen: Prefix = NO_PREFIX
    """The frozen blocks of the fill that `record` describes."""
    tried: int = -2
    """The number of the placement under which creating a record failed."""

    @property
    def key(self) -> tuple[int, int]:
        return self.slot, self.index

    @property
    def token(self) -> int:
        """Identifies this fill to peers. Includes the index: two buffers can have the same step and fill count."""
        return self.fill * _BUFFERS + self.index

    def current(self) -> bool:
        """Whether the buffer still holds this fill. If true after a read, the bytes read belong to this fill."""
        return self.buffer.holds(self.fill)

    def view(self, start: int, stop: int) -> memoryview:
        """Return a view of a byte range of the image."""
        if not 0 <= start <= stop <= self.buffer.nbytes - HEADER_BYTES:
            raise SnapshotIncomplete(
                "the byte range is outside the snapshot buffer", slot=self.slot, start=start, stop=stop
            )
        return self.buffer.memory[HEADER_BYTES + start : HEADER_BYTES + stop]

    def matches(self, record: SealRecord, start: int, stop: int) -> bool:
        """Whether a byte range of the data is as it was when `record` was created."""
        for chunk in record.chunks:
            first = max(start - chunk.start, 0) // BLOCK_BYTES
            for block in range(first, blocks_of(min(stop, chunk.stop) - chunk.start)) if start < chunk.stop else ():
                if digest_of_block(self.view(*chunk.span(block))) != chunk.digest(block):
                    return False
        start = max(start, record.image_bytes)
        if start >= stop:
            return True
        return self.view(start, stop) == memoryview(self.tail)[start - record.image_bytes : stop - record.image_bytes]


@dataclass(slots=True)
class Local:
    """The manager's buffers. Only the watch thread calls refresh(), and only the digest thread make_record()."""

    client: ManagerClient
    job: str
    changes: ChangeCounter
    placement: Placement | None = None
    error: str = ""
    _held: dict[tuple[int, int], LocalBuffer] = field(default_factory=dict)
    _mapped: dict[tuple[int, int], tuple[int, ArenaBuffer]] = field(default_factory=dict)
    """(slot, buffer) -> the memory's number and its only mapping in this process."""
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def all(self) -> list[LocalBuffer]:
        """Return every buffer, in any state."""
        with self._lock:
            return list(self._held.values())

    def sealed(self) -> list[LocalBuffer]:
        """Return every buffer that has a record and has not been overwritten, with spares last."""
        found = [held for held in self.all() if held.record is not None and held.current()]
        return sorted(found, key=lambda held: held.index in SPARES)

    def inventory(self, version: int = 0) -> Inventory:
        """List the sealed buffers in the form that is sent to other hosts."""
        slots, parity = {}, {}
        for held in self.sealed():
            assert held.record is not None
            if held.slot == PARITY_SLOT:
                parity[held.record.placement, held.step] = held.token
            elif held.index in BUFFERS or (held.slot, held.step) not in slots:
                slots[held.slot, held.step] = held.token, held.record.placement
        return Inventory(version, slots, parity)

    def is_behind(self, step: int) -> bool:
        """Whether the manager has a complete buffer of `step` that is still to appear in the inventory."""
        listed = [info for info in self.client.list() if info.whole and info.step == step]
        number = self.placement.number if self.placement is not None else -1
        digested = [held for held in self.all() if held.record is not None or held.tried == number]
        known = {(*held.key, held.memory, held.fill) for held in digested}
        return any((info.slot, info.index, info.memory, info.fill) not in known for info in listed)

    def at(self, slot: int, index: int) -> LocalBuffer | None:
        with self._lock:
            return self._held.get((slot, index))

    def find(self, slot: int, step: int, *, token: int = -1, placement: int | None = None) -> LocalBuffer | None:
        """Find a sealed buffer by slot and step, and optionally by fill token and placement."""
        for held in self.sealed():
            record = held.record
            if record is None or (held.slot, held.step) != (slot, step) or token not in (-1, held.token):
                continue
            if placement is None or record.placement == placement:
                return held
        return None

    # ---- the watch thread -------------------------------------------------------------------------------

    def refresh(self, listed: tuple[BufferInfo, ...]) -> None:
        """Update the buffers from the manager's listing."""
        keys = {(info.slot, info.index) for info in listed}
        with self._lock:
            for key in [key for key in self._held if key not in keys]:
                del self._held[key]
                self._mapped.pop(key, None)
        for info in listed:
            self._take(info)
        self.changes.bump()

    def _take(self, info: BufferInfo) -> None:
        key, state = (info.slot, info.index), BufferState[info.state]
        old = self.at(*key)
        if old is not None and (old.memory, old.step, old.fill) == (info.memory, info.step, info.fill):
            old.state = state
            return
        buffer = old.buffer if old is not None and old.memory == info.memory else self.mapping(*key, info.memory)
        held = LocalBuffer(info.slot, info.index, info.memory, buffer, state, info.step, info.fill)
        with self._lock:
            self._held[key] = held

    def mapping(self, slot: int, index: int, number: int) -> ArenaBuffer:
        """Return the mapping of memory `number`. Cached, because large mappings are slow to change. Thread-safe."""
        key = (slot, index)
        with self._lock:
            known, buffer = self._mapped.get(key, (-1, None))
            if buffer is not None and known == number:
                return buffer
        with self.client.arena(slot, index, 1) as mapped:
            number = mapped.memory_number
            # The mapping stays alive exactly as long as a view of it exists.
            buffer = ArenaBuffer(mmap.mmap(mapped.fd, mapped.nbytes, access=mmap.ACCESS_WRITE), self.job)
        with self._lock:
            known, other = self._mapped.get(key, (-1, None))
            if other is not None and known == number:
                return other
            self._mapped[key] = number, buffer
        return buffer

    # ---- the digest thread ------------------------------------------------------------------------------

    def undigested(self) -> list[LocalBuffer]:
        """Return complete buffers that need a record for the current placement. Parity is first: ranks wait for it."""
        number = self.placement.number if self.placement is not None else -1
        found = []
        for held in self.all():
            if held.state not in RESTORABLE or held.tried == number or not held.current():
                continue
            if held.record is None or (held.slot != PARITY_SLOT and held.record.placement != number):
                found.append(held)
        return sorted(found, key=lambda held: (held.slot != PARITY_SLOT, held.index in SPARES, -held.step, held.slot))

    def make_record(self, held: LocalBuffer) -> None:
        """Digest a buffer in one pass to create its record, and seal it if it is not sealed yet."""
        placement = self.placement
        number = placement.number if placement is not None else -1
        try:
            record, tail, table = self._measure(held, placement)
        except SnapshotCorrupt as error:
            held.tried = number
            if not held.current():  # overwritten while it was read
                return
            log.warning("slot %d buffer %d step %d does not match its seal: %s", *held.key, held.step, error)
            with contextlib.suppress(SnapshotIncomplete):  # it has been overwritten since
                self.client.corrupt(*held.key, held.step)
            return
        except SnapshotError as error:
            held.tried = number
            if not isinstance(error, SnapshotIncomplete):  # being overwritten or replaced is not an error
                self.error = str(error)
            return
        held.tail = tail
        held.table = table if held.slot == PARITY_SLOT else None
        held.record = record
        self.error = ""
        self.changes.bump()

    def _measure(self, held: LocalBuffer, placement: Placement | None) -> tuple[SealRecord, bytes, Table]:
        buffer = held.buffer
        table = buffer.read(held.step)
        offset, length, data_bytes = map(
            buffer.word, (HeaderWord.TABLE_OFFSET, HeaderWord.TABLE_BYTES, HeaderWord.DATA_BYTES)
        )
        planned = {slot.slot: slot.nbytes for slot in placement.slots} if placement is not None else {}
        image_end = image_end_of(table, offset, planned.get(held.slot))
        if held.slot == PARITY_SLOT:
            number = table.incarnation
            places = [(entry.offset - HEADER_BYTES, entry.nbytes) for entry in table.entries]
            ranges = [(start, start + nbytes) for start, nbytes in places]
        else:
            number = placement.number if placement is not None else -1
            chunks = [chunk for s in placement.stripes for chunk in s.data] if placement is not None else []
            ranges = cut([(c.start, c.stop) for c in chunks if c.slot == held.slot], image_end - HEADER_BYTES)
        frozen = buffer.frozen()
        same = (other.record for other in self.all() if other.slot == held.slot and other.frozen == frozen)
        # Another placement has other block boundaries, and bytes that are read again must also be verified.
        earlier = next(
            (one.chunks for one in same if one is not None and one.placement == number and frozen.blocks), ()
        )
        found, digest = measure(
            buffer.memory, ranges, first=HEADER_BYTES, data_bytes=data_bytes, frozen=frozen, earlier=earlier
        )
        tail = bytes(buffer.memory[image_end : offset + length])
        if not self.client.seal(*held.key, held.memory, held.fill, bytes.fromhex(digest)):
            if held.current():
                raise SnapshotCorrupt("the snapshot data does not match its seal", found=digest)
            raise SnapshotIncomplete(
                "the snapshot was overwritten while it was checksummed", slot=held.slot, step=held.step
            )
        record = SealRecord(
            slot=held.slot,
            step=held.step,
            fill=held.fill,
            plan=table.plan_digest.hex(),
            incarnation=table.incarnation,
            table_offset=offset,
            table_bytes=length,
            data_bytes=data_bytes,
            image_end=image_end,
            data_digest=digest,
            tail_digest=digest_of(tail).hex(),
            placement=number,
            chunks=found,
        )
        held.frozen = frozen
        return record, tail, table
