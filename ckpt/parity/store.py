"""The parity on this host: two buffers of a pseudo-slot that are filled alternately, and the page that ranks read.

    open(step) ▸ FILLING with rows encoded here or pushed by other encoders ▸ all rows present ▸ finish, COPIED
      ▸ the manager seals ▸ the digest thread creates the record ▸ publish() writes (placement, step) to the page

The entry "stripe.N.I" is parity chunk I of stripe N, and "tail.S" is the part of slot S that is in no stripe. The
metadata holds the placement and the seal record of each slot in these stripes, so a parity buffer is self-describing.
Invariants:

- The buffer with the step marked by keep() is not overwritten. Neither is a buffer that is complete on all hosts, if
  the other buffer is not known to be.
- Bytes are stored only while their fill is open. One lock covers both the check and the write.
"""

import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from holdfast.proto.errors import SnapshotError, SnapshotIncomplete

from ..memory.arena import RESTORABLE, BufferState
from ..memory.budget import PARITY_SLOT
from ..memory.client import ManagerClient
from ..memory.memfd import MappedBuffer
from ..memory.table import HEADER_BYTES, ArenaEntry, arena_bytes
from .local_snapshots import Local, LocalBuffer
from .peers import Sealed
from .placement.redundancy import Placement
from .seal_record import BlockDigests, SealRecord, blocks_of, digest_of_block
from .shared_page import NO_DUTY, ProtectedPageWriter

_TAIL_BYTES = 64 << 10
_PLACEMENTS_KEPT = 4


@dataclass(frozen=True, slots=True)
class CompleteParity:
    """The identity of the complete parity in one buffer."""

    buffer: int
    placement: int
    step: int
    fill: int = 0


def choose_buffer(kept: Sequence[CompleteParity], keep: int, everywhere: Callable[[int, int], bool]) -> int:
    """Choose the buffer to overwrite.

    `keep` is the step to retain, or -1. `everywhere(placement, step)` returns whether all hosts have that parity.
    """
    taken = {one.buffer for one in kept}
    for buffer in (0, 1):
        if buffer not in taken:
            return buffer
    first, second = sorted(kept, key=lambda one: (one.placement, one.step))
    if (first.step == keep) != (second.step == keep):
        return second.buffer if first.step == keep else first.buffer
    # Both or neither must be retained. Overwrite the older, unless only the older is known to be complete everywhere.
    if everywhere(first.placement, first.step) and not everywhere(second.placement, second.step):
        return second.buffer
    if first.step == second.step == keep and not everywhere(second.placement, second.step):
        return second.buffer  # its placement is not complete yet, while the older one was when `keep` was set
    return first.buffer


@dataclass(slots=True)
class _Fill:
    """The open fill of a parity buffer."""

    number: int
    step: int
    buffer: int
    mapped: MappedBuffer
    entries: dict[str, ArenaEntry]
    remaining: set[tuple[int, int]]
    progress: int = 0
    stored: set[tuple[int, int, int]] = field(default_factory=set)
    """(stripe, index, offset) of each block so far. An attempt that keeps failing stores the same ones again."""
    before: LocalBuffer | None = None
    """The parity previously in this memory, if it has the same chunks at the same offsets."""


class ParityStore:
    """This host's parity. Thread-safe."""

    def __init__(self, client: ManagerClient, local: Local, page: ProtectedPageWriter) -> None:
        self._client = client
        self._local = local
        self._page = page
        self._lock = threading.RLock()
        self._placement: Placement | None = None
        self._me = -1
        self._fill: _Fill | None = None
        self._mapped: dict[int, MappedBuffer] = {}
        self._last: dict[int, CompleteParity] = {}  # finished here; the manager's listing lags behind
        self._texts: dict[int, str] = {}
        self._stale: set[tuple[int, int]] = set()
        self.keep = -1
        self.everywhere: Callable[[int, int], bool] = lambda number, step: False
        self.gather: Callable[[int, int], None] = lambda number, step: None
        """Calls open() once the step's records have arrived. Raises SnapshotIncomplete if they do not arrive."""

    # ---- state --------------------------------------------------------------------------------------------

    def set_placement(self, placement: Placement | None, me: int) -> None:
        """Switch to a new placement, abandoning an open fill of the previous one."""
        texts = {} if placement is None else {placement.number: placement.to_json()}
        with self._lock:
            self._texts = dict(sorted((self._texts | texts).items())[-_PLACEMENTS_KEPT:])
            if placement != self._placement or me != self._me:
                self._fill = None
            self._placement, self._me = placement, me
        self.publish()

    def duty(self) -> tuple[tuple[int, int], ...]:
        """(stripe, index) of each parity chunk of this host."""
        with self._lock:
            return self._placement.parity_on(self._me) if self._placement is not None else ()

    def held(self) -> list[LocalBuffer]:
        """Return the digested parity buffers, including corrupt ones, since most of their blocks are still usable."""
        return [held for held in self._local.sealed() if held.slot == PARITY_SLOT]

    def find(self, number: int, step: int) -> LocalBuffer | None:
        """Return the parity buffer of this placement and step, if any."""
        return self._local.find(PARITY_SLOT, step, placement=number)

    def protected(self) -> int:
        """Return the newest step whose parity under the current placement is all sealed here, or -1."""
        with self._lock:
            number = self._placement.number if self._placement is not None else -1
            stale = set(self._stale)
        intact = [held for held in self.held() if held.state is not BufferState.CORRUPT]
        steps = [held.step for held in intact if held.record is not None and held.record.placement == number]
        return max([step for step in steps if (number, step) not in stale], default=-1)

    def publish(self) -> None:
        """Update the page that ranks read."""
        with self._lock:
            number = self._placement.number if self._placement is not None else -1
            idle = self._placement is not None and not self.duty()
            word = (number, NO_DUTY if idle else self.protected() if number >= 0 else -1)
            if self._page.load() != word:
                self._page.store(*word)

    def open_step(self) -> tuple[int, int]:
        """Return (step, progress) of the open fill, or (-1, 0) if there is none."""
        with self._lock:
            fill = self._fill
            return (-1, 0) if fill is None else (fill.step, fill.progress)

    def lacks(self, stripe: int, index: int) -> bool:
        """Whether the open fill still needs this chunk."""
        with self._lock:
            return self._fill is not None and (stripe, index) in self._fill.remaining

    def matches(self, number: int, step: int, sealed: Mapping[int, Sealed]) -> bool:
        """Whether the stored parity was computed from exactly these snapshots. A repeated step may have other bytes."""
        held = self.find(number, step)
        if held is None or held.state is BufferState.CORRUPT:
            return False
        ours = [record for record in records_of(held) if record.slot in sealed]
        same = all(record.same_state(sealed[record.slot].record) for record in ours)
        with self._lock:
            (self._stale.discard if same else self._stale.add)((number, step))
        return same

    # ---- filling ----------------------------------------------------------------------------------------

    def reserve(self, placement: Placement, me: int) -> int:
        """Allocate both buffers for `placement` and return their total size. Raises SnapshotError on failure."""
        duty = placement.parity_on(me)
        room = parity_room(placement, me) if duty else 0
        with self._lock:
            self._client.expect(PARITY_SLOT, room)
            self._client.admit()
        if not duty:
            return 0
        for buffer in (0, 1):
            with self._lock:
                used = self._fill is not None and self._fill.buffer == buffer
                held = self._local.at(PARITY_SLOT, buffer)
                # Replacing the memory would lose its content, so that waits until the buffer is overwritten anyway.
                if used or (held is not None and held.state in RESTORABLE):
                    continue
                self._map(buffer, room)
        return 2 * room

    def open(self, number: int, step: int, sealed: Mapping[int, Sealed]) -> None:
        """Begin the fill for `step` unless it is open. Raises SnapshotIncomplete if a newer one is open."""
        with self._lock:
            placement = self._placement
            if placement is None or placement.number != number:
                raise SnapshotIncomplete("the placement is not the current one", wanted=number)
            fill = self._fill
            if fill is not None and fill.step >= step:
                if fill.step > step:
                    raise SnapshotIncomplete("a newer step is being protected", step=step, newer=fill.step)
                return
            if self._is_complete(number, step):
                raise SnapshotIncomplete("that step is protected here already", step=step)
            self._fill = None
            entries, metadata = self._contents(placement, sealed)
            buffer = choose_buffer(self._kept(), self.keep, self.everywhere)
            mapped = self._map(buffer, arena_bytes(entries, metadata))
            self._last.pop(buffer, None)
            before = self._local.at(PARITY_SLOT, buffer)
            same = before is not None and before.memory == mapped.memory_number and before.current()
            placed = mapped.buffer.begin(step, placement.digest(), number, entries, metadata)
            named = {entry.name: entry for entry in placed}
            for slot, one in sealed.items():
                mapped.buffer.view(named[f"tail.{slot}"])[:] = one.tail
            self._fill = _Fill(number, step, buffer, mapped, named, set(self.duty()))
            if same and before is not None and before.table and before.table.plan_digest == placement.digest():
                self._fill.before = before

    def retained(self, number: int, step: int, row: tuple[int, int], data: Sequence[tuple[int, BlockDigests]]) -> int:
        """Count the leading blocks of a chunk that the open fill already holds because their data has not changed.

        `data` has the slot and digests of each data chunk of the stripe. Frozen weights come first in an image, so
        their parity is not recomputed. A block counts only if it still matches the digest that it was sealed with.
        """
        with self._lock:
            fill = self._need(number, step)
            before, entry = fill.before, fill.entries[f"stripe.{row[0]}.{row[1]}"]
            if before is None or before.record is None or before.table is None or entry not in before.table.entries:
                return 0
        records = {record.slot: record for record in records_of(before)}
        pairs = [(records[slot].chunk(blocks.start), blocks) for slot, blocks in data]
        parity = before.record.chunk(entry.offset - HEADER_BYTES)
        for block, start, stop in parity.spans():
            unchanged = all(old.digest(block) == new.digest(block) for old, new in pairs)
            if not unchanged or digest_of_block(before.view(start, stop)) != parity.digest(block):
                return block
        return blocks_of(entry.nbytes)

    def accept(self, number: int, step: int, stripe: int, index: int, offset: int, data: memoryview) -> None:
        """Store bytes that a stripe's encoder pushed. Raises SnapshotIncomplete if they are not needed."""
        if not self._is_open(number, step):
            self.gather(number, step)
        self.put(number, step, stripe, index, offset, data)

    def put(self, number: int, step: int, stripe: int, index: int, offset: int, data: memoryview) -> None:
        """Store bytes of a parity chunk. Raises SnapshotIncomplete if this step's fill is no longer open."""
        with self._lock:
            fill = self._need(number, step)
            entry = fill.entries.get(f"stripe.{stripe}.{index}")
            if entry is None or (stripe, index) not in fill.remaining or not 0 <= offset <= entry.nbytes - len(data):
                raise SnapshotIncomplete("the fill has no such open chunk", stripe=stripe, index=index, offset=offset)
            fill.mapped.buffer.view(entry)[offset : offset + len(data)] = data
            fill.progress += 1
            if (stripe, index, offset) not in fill.stored:
                fill.stored.add((stripe, index, offset))
                self._page.advance()

    def complete(self, number: int, step: int, stripe: int, index: int) -> None:
        """Mark a chunk as complete, and finish the buffer after its last chunk."""
        with self._lock:
            fill = self._need(number, step)
            fill.remaining.discard((stripe, index))
            fill.progress += 1
            if fill.remaining:
                return
            fill.mapped.buffer.finish()
            self._fill = None
            self._last[fill.buffer] = CompleteParity(fill.buffer, number, step, fill.mapped.buffer.peek()[2])
            self._stale.discard((number, step))
            self._client.copied(PARITY_SLOT, fill.buffer, step)

    # ---- called by peers--------------------------------------------------------------------------------

    def mirrored(self, number: int, step: int, slot: int) -> Sealed:
        """Return the copy of a slot's record and tail that is stored with its parity."""
        held = self.find(number, step)
        if held is None or held.table is None:
            raise SnapshotIncomplete("no such parity here", placement=number, step=step)
        record = next((record for record in records_of(held) if record.slot == slot), None)
        entry = next((entry for entry in held.table.entries if entry.name == f"tail.{slot}"), None)
        if record is None or entry is None:
            raise SnapshotIncomplete("that slot has no parity here", placement=number, step=step, slot=slot)
        return Sealed(record, bytes(held.buffer.view(entry)))

    def placement_text(self, number: int) -> str:
        """Return the JSON of a recent placement, or of one under which parity on this host was computed."""
        with self._lock:
            text = self._texts.get(number)
        if text is not None:
            return text
        for held in self.held():
            if held.record is not None and held.record.placement == number and held.table is not None:
                return str(held.table.metadata["layout"])
        raise SnapshotIncomplete("the placement is not known on this host", placement=number)

    # ---- internals--------------------------------------------------------------------------------------

    def _is_open(self, number: int, step: int) -> bool:
        with self._lock:
            fill = self._fill
            return fill is not None and (fill.number, fill.step) == (number, step)

    def _need(self, number: int, step: int) -> _Fill:
        if self._fill is None or not self._is_open(number, step):
            raise SnapshotIncomplete("that step is not being protected here", placement=number, step=step)
        return self._fill

    def _contents(self, placement: Placement, sealed: Mapping[int, Sealed]) -> tuple[list[ArenaEntry], Any]:
        # The chunks come first, so that their offsets do not depend on the tails.
        names = [f"stripe.{stripe}.{index}" for stripe, index in self.duty()]
        entries = [ArenaEntry(name, "parity", "U8", (placement.chunk,), 0, placement.chunk) for name in names]
        for slot, one in sorted(sealed.items()):
            entries.append(ArenaEntry(f"tail.{slot}", "tail", "U8", (len(one.tail),), 0, len(one.tail)))
        records = [one.record.to_json() for _, one in sorted(sealed.items())]
        return entries, {"placement": placement.number, "layout": placement.to_json(), "records": records}

    def _is_complete(self, number: int, step: int) -> bool:
        whole = any((kept.placement, kept.step) == (number, step) for kept in self._kept())
        return whole and (number, step) not in self._stale

    def _kept(self) -> list[CompleteParity]:
        """Return the complete, uncorrupted parity in both buffers."""
        kept = []
        for buffer in (0, 1):
            last, held = self._last.get(buffer), self._local.at(PARITY_SLOT, buffer)
            if last is not None and (held is None or held.fill != last.fill or held.state is not BufferState.CORRUPT):
                kept.append(last)
            elif held is not None and held.state in RESTORABLE and held.current():
                number = held.record.placement if held.record is not None else -1
                kept.append(CompleteParity(buffer, number, held.step, held.fill))
        return kept

    def _map(self, buffer: int, nbytes: int) -> MappedBuffer:
        """Map one buffer with at least `nbytes` bytes."""
        mapped = self._mapped.get(buffer)
        if mapped is None or mapped.nbytes < nbytes:
            larger = self._client.arena(PARITY_SLOT, buffer, nbytes)
            self._mapped[buffer] = larger
            if mapped is not None:
                mapped.close()
            mapped = larger
        return mapped


def parity_room(placement: Placement, me: int) -> int:
    """Return the buffer size for everything that this host stores under `placement`."""
    slots = {chunk.slot for stripe, _ in placement.parity_on(me) for chunk in placement.stripes[stripe].data}
    return placement.parity_bytes(me) + 2 * len(placement.to_json()) + _TAIL_BYTES * (2 + len(slots))


def records_of(held: LocalBuffer) -> list[SealRecord]:
    """Return the seal records in the metadata of a parity buffer."""
    if held.table is None:
        raise SnapshotError("the parity buffer's table has not been read", index=held.index)
    return [SealRecord.from_json(value) for value in held.table.metadata["records"]]
