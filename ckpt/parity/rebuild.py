"""Rebuilds a slot by copying it from a host that holds it, or by decoding any k intact shards of its stripes.

Sources are tried in order: the local snapshot manager, a copy on another host, then parity, newest placement first. The
image's blocks are fetched in order with several in flight, and each is digested in place while it is still in the
cache. The buffer, with its table and tail, is sealed once the digest of all data matches the record.

If a source fails, the next one continues at the block where it stopped. The caller chooses the step. Invariants:

- The buffer is FILLING from the first byte to the last. A sealed buffer matches the record's block digests and overall
  digest, computed from the destination memory after the bytes were stored.
- There is a result by the deadline, and an error names what is missing.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from holdfast.proto.errors import SnapshotCorrupt, SnapshotError, SnapshotIncomplete

from ..memory.arena import ArenaBuffer
from ..memory.client import BufferInfo, ManagerClient
from ..memory.digest import DIGEST_BLOCK_BYTES, RunningDigest
from ..memory.table import HEADER_BYTES, Table, arena_bytes
from ..util.madvise import populate
from .client import Rebuilt
from .peers import LOST, Sealed
from .seal_record import BlockDigests, digest_of_block
from .store import ParityStore
from .stripe_reader import Sources, StripeReader, StripeShard
from .survey import SnapshotHost, Survey, SurveyedStripes, check_tail, counts, survey

if TYPE_CHECKING:
    from .erasure import Code
    from .placement.redundancy import Chunk, Stripe


_AHEAD_BYTES: Final = 16 << 20
"""Pages are populated in batches of this size. A batch takes about a millisecond, during which the sockets fill."""


@dataclass(slots=True)
class RebuildCounters:
    rebuilt: int = 0
    rebuilt_bytes: int = 0


@dataclass(slots=True)
class _Target:
    """The buffer that is being filled, and the progress."""

    buffer: ArenaBuffer
    index: int
    memory: int
    """The number of the buffer's memory."""
    sealed: Sealed
    running_digest: RunningDigest
    done: int = 0
    """Length of the verified prefix of the image."""
    _mapped: int = 0

    def room(self, start: int, stop: int) -> memoryview:
        """Return a writable view of a byte range of the image."""
        if stop > self._mapped:
            self._mapped = stop + _AHEAD_BYTES
            populate(self.buffer.memory, HEADER_BYTES + start, HEADER_BYTES + self._mapped)
        return self.buffer.memory[HEADER_BYTES + start : HEADER_BYTES + stop]

    def mark_verified(self, stop: int) -> None:
        """Record that all blocks up to `stop` match their digests."""
        self.running_digest.add(self.done, stop - stop % DIGEST_BLOCK_BYTES)
        self.done = stop


@dataclass(slots=True)
class _ImagePart:
    """A range of the image and the reader that supplies it."""

    reader: StripeReader
    blocks: BlockDigests
    named: Mapping[str, object]
    code: Code | None = None
    """None if the range is copied without decoding."""
    column: int = 0
    _spare: memoryview | None = None

    def first(self, done: int) -> int | None:
        """Return the first block that ends after `done`."""
        return next((block for block, _, stop in self.blocks.spans() if stop > done), None)

    def take(self, block: int, room: memoryview) -> None:
        """Store one block in `room` and verify it there."""
        if self.code is None:
            self.reader.read(block, room)
            return
        size = self.reader.size(block)
        full_block = len(room) == size
        if full_block and self.code.k == 1:
            self.reader.read(block, room)  # a mirror's parity equals its data
        else:
            self._decode(self.code, block, room, size)
        if digest_of_block(room) != self.blocks.digest(block):
            raise SnapshotCorrupt("a decoded block does not match its seal record", block=block, **self.named)

    def _decode(self, code: Code, block: int, room: memoryview, size: int) -> None:
        from . import erasure

        have = self.reader.read(block)
        have.pop(self.column, None)
        if len(room) == size:
            erasure.decode(code, have, {self.column: room})
            return
        self._spare = self._spare or memoryview(bytearray(self.reader.size(0)))
        erasure.decode(code, have, {self.column: self._spare[:size]})
        room[:] = self._spare[: len(room)]


@dataclass(slots=True, eq=False)
class SlotRebuild:
    """One rebuild of one slot, run on a single thread."""

    sources: Sources
    store: ParityStore
    client: ManagerClient
    counters: RebuildCounters
    slot: int
    step: int
    partition: int
    buffers: Sequence[int]
    deadline: float
    _used: dict[str, None] = field(default_factory=dict)
    _failed: list[str] = field(default_factory=list)
    _target: _Target | None = None

    def give_up(self) -> None:
        """Make run() stop before its next write. Thread-safe."""
        self.deadline = 0.0

    def run(self) -> Rebuilt:
        began = time.monotonic()
        held = self._held_here()
        if held is not None:
            return Rebuilt(held[0], held[1], "held", (), time.monotonic() - began)
        source = self._fetch()
        target = self._target
        assert target is not None
        self._seal(target)
        self.counters.rebuilt += 1
        self.counters.rebuilt_bytes += target.sealed.record.data_bytes
        nbytes = target.sealed.record.data_bytes
        return Rebuilt(target.index, nbytes, source, tuple(self._used), time.monotonic() - began)

    def _held_here(self) -> tuple[int, int] | None:
        """Return (buffer, bytes) if the local manager has the snapshot. Opening a COPIED buffer seals it."""
        for info in self.client.list():
            if (info.slot, info.step, info.partition) == (self.slot, self.step, self.partition) and info.whole:
                try:
                    with self.client.open(info.slot, info.index) as mapped:
                        table = mapped.buffer.read(self.step)
                        mapped.buffer.verify()
                        return info.index, sum(entry.nbytes for entry in table.entries)
                except SnapshotCorrupt as error:
                    self.client.corrupt(info.slot, info.index, info.step)
                    self._failed.append(f"held here: {error}")
                except SnapshotError as error:
                    self._failed.append(f"held here: {error}")
        return None

    # ---- sources ----------------------------------------------------------------------------------------

    def _fetch(self) -> str:
        """Fill the target and return its source. Gives up only when the hosts have nothing new to offer.

        A survey can miss what the ranks have reported, because a busy service digests and answers late. It also goes
        stale: once another host has rebuilt this slot, the next placement's parity may overwrite what is being decoded.
        """
        found = survey(self.sources, self.step)
        tried = []
        while True:
            if (found.slots, found.parity) not in tried:
                tried.append((found.slots, found.parity))
                if source := self._copy(found) or self._decode(found):
                    return source
            elif found.behind:
                changes = self.sources.local.changes
                changes.wait(changes.count, self.sources.options.retry_s / 10)  # other hosts must be polled
            else:
                failed = self._failed or ["no host holds it, and there is no parity of that step"]
                raise SnapshotIncomplete(
                    "that snapshot cannot be rebuilt", slot=self.slot, step=self.step, failed=failed, **counts(found)
                )
            self._check_deadline()
            found = survey(self.sources, self.step, thorough=True)

    def _copy(self, found: Survey) -> str:
        """Copy from a host that holds the snapshot. Returns "copy", or "" if no host supplies all of it."""
        for holder in found.slots.get(self.slot, []):
            if holder.host == found.me:
                continue
            header = {"op": "record", "slot": self.slot, "step": self.step, "token": holder.token}
            try:
                sealed = self._checked(self.sources.peers.fetch_sealed(holder.host, header))
                parts = (self._copied_part(blocks, holder, found) for blocks in sealed.record.chunks)
                self._fill(self._begin(sealed), parts)
            except LOST as error:
                self._failed.append(f"host {holder.host} slot {self.slot}: {error}")
                self._check_deadline()
                continue
            return "copy"
        return ""

    def _checked(self, sealed: Sealed) -> Sealed:
        """Return `sealed` after validating its tail and its partition."""
        check_tail(sealed)
        if sealed.record.partition != self.partition:
            raise SnapshotIncomplete(
                "the snapshot belongs to another layer partition", slot=self.slot, found=sealed.record.partition
            )
        return sealed

    def _copied_part(self, blocks: BlockDigests, holder: SnapshotHost, found: Survey) -> _ImagePart:
        name = f"host {holder.host} slot {self.slot}"
        shard = StripeShard(0, holder.host, self.slot, self.step, holder.token, blocks, name)
        length = blocks.stop - blocks.start
        named = {"slot": self.slot, "step": self.step}
        reader = StripeReader(
            self.sources, [shard], k=1, chunk=length, lengths={0: length}, named=named, avoid=found.avoid
        )
        return _ImagePart(reader, blocks, named)

    def _decode(self, found: Survey) -> str:
        """Decode from parity, trying the newest placement first. Returns "parity", or "" if none suffices."""
        for number in sorted(found.parity, reverse=True):
            try:
                layout = SurveyedStripes.of(self.sources, self.store, found, number)
                target = self._begin(sealed := self._checked(layout.mirrored(self.slot)))
                self._fill(target, (decoded_part(layout, *place) for place in layout.chunks_of(self.slot)))
                if target.done < sealed.record.image_bytes:
                    raise SnapshotIncomplete("the snapshot is larger than its stripes", slot=self.slot)
            except LOST as error:
                self._failed.append(f"placement {number}: {error}")
                self._check_deadline()
                continue
            return "parity"
        return ""

    def _fill(self, target: _Target, parts: Iterator[_ImagePart]) -> None:
        """Fill the target part by part, prefetching the next part's first blocks."""
        following = next(parts, None)
        try:
            while (part := following) is not None:
                with part.reader:
                    part.reader.shun()
                    following = next(parts, None)
                    if following is not None and (first := following.first(target.done)) is not None:
                        following.reader.ask(first)
                    for block, start, stop in part.blocks.spans():
                        if stop > target.done:
                            self._check_deadline()
                            part.take(block, target.room(start, stop))
                            target.mark_verified(stop)
                    self._used |= part.reader.used
        finally:
            if following is not None:
                following.reader.close()

    # ---- the buffer-------------------------------------------------------------------------------------

    def _begin(self, sealed: Sealed) -> _Target:
        """Begin filling a buffer, or continue the current fill if it is for the same state."""
        if self._target is not None and self._target.sealed.record.same_state(sealed.record):
            return self._target
        record = sealed.record
        table = table_of(sealed)
        buffer = least_needed(self.buffers, [info for info in self.client.list() if info.slot == self.slot])
        with self.client.arena(self.slot, buffer, arena_bytes(table.entries, table.stored)) as mapped:
            number = mapped.memory_number
        local, plan = self.sources.local, bytes.fromhex(record.plan)
        # Use a private Half, which tracks the fill that it may finish: the slot's rank may begin this buffer later.
        mine = ArenaBuffer(local.mapping(self.slot, buffer, number).memory, local.job)
        placed = mine.begin(table.step, plan, table.incarnation, table.entries, table.stored)
        if tuple(placed) != table.entries:
            raise SnapshotCorrupt("the mirrored table has unexpected entry offsets", slot=self.slot, step=self.step)
        # Entries between the image and the table are in no stripe and come from the mirrored tail.
        extra = sealed.tail[: record.table_offset - record.image_end]
        mine.memory[record.image_end : record.table_offset] = extra
        self._target = _Target(mine, buffer, number, sealed, RunningDigest(mine.data()))
        return self._target

    def _seal(self, target: _Target) -> None:
        """Compare the buffer with the record, finish it, and have the manager seal it."""
        buffer, digest, wanted = target.buffer, target.running_digest.digest(), target.sealed.record.data_digest
        if digest.hex() == wanted:
            buffer.finish()
            if self.client.seal(self.slot, target.index, target.memory, buffer.peek()[2], digest):
                return
        buffer.begin(0, bytes(32), 0, (), None)  # invalidate the buffer, so that the wrong bytes are never served
        raise SnapshotCorrupt(
            "the rebuilt snapshot does not match its seal record", slot=self.slot, step=self.step, failed=self._failed
        )

    def _check_deadline(self) -> None:
        if time.monotonic() > self.deadline:
            named = {"slot": self.slot, "step": self.step, "failed": self._failed}
            raise SnapshotIncomplete("not rebuilt by the deadline", **named)


class RebuildTurns:
    """Serializes the rebuilds of each slot, because two at once would write into the same buffer.

    A request for the same step waits and then finds the snapshot present. A request for another step is a newer
    decision, so it cancels the running rebuild.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._orders = itertools.count()
        self._running: dict[int, tuple[int, int, SlotRebuild]] = {}
        """Slot -> the request's sequence number, its step, and the running rebuild."""

    @contextlib.contextmanager
    def turn(self, rebuild: SlotRebuild) -> Iterator[None]:
        """Hold the slot for a `with` block. Raises SnapshotIncomplete if another step has been requested since."""
        slot, step = rebuild.slot, rebuild.step
        with self._changed:
            order = next(self._orders)
            while slot in self._running:
                rebuild._check_deadline()
                since, other, running = self._running[slot]
                if other != step and since > order:
                    raise SnapshotIncomplete("another step was requested since", slot=slot, step=step, other=other)
                if other != step:
                    running.give_up()
                self._changed.wait(rebuild.deadline - time.monotonic())
            self._running[slot] = order, step, rebuild
        try:
            yield
        finally:
            with self._changed:
                del self._running[slot]
                self._changed.notify_all()


def decoded_part(layout: SurveyedStripes, chunk: Chunk, stripe: Stripe, until: int | None = None) -> _ImagePart:
    """Prepare to decode a chunk, or its blocks before `until`."""
    from . import erasure

    # The target's record may come from a source with another placement and other chunk boundaries.
    placement = layout.placement
    blocks = layout.mirrored(chunk.slot).record.chunk(chunk.start)
    column = next(i for i, one in enumerate(stripe.data) if one == chunk)
    shards, lengths = layout.shards(stripe)
    named = {"slot": chunk.slot, "step": layout.found.step, "stripe": stripe.number, "missing": layout.missing(stripe)}
    reader = StripeReader(
        layout.sources,
        [shard for shard in shards if shard.index != column],
        k=placement.k,
        chunk=placement.chunk,
        lengths=lengths,
        named=named,
        avoid=layout.found.avoid,
        until=until,
    )
    return _ImagePart(reader, blocks, named, erasure.Code(placement.k, placement.m), column)


def least_needed(buffers: Iterable[int], held: Iterable[BufferInfo]) -> int:
    """Choose the buffer to fill: one without a complete snapshot, or else the older. `held` lists the slot's."""
    whole = {info.index: info.step for info in held if info.whole}
    return min(buffers, key=lambda buffer: (buffer in whole, whole.get(buffer, -1), buffer))


def table_of(sealed: Sealed) -> Table:
    """Parse the table in a mirrored tail. Raises SnapshotCorrupt."""
    record = sealed.record
    raw = sealed.tail[len(sealed.tail) - record.table_bytes :]
    try:
        table = Table.decoded(raw, HEADER_BYTES, HEADER_BYTES + record.data_bytes)
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise SnapshotCorrupt("the mirrored table cannot be read", slot=record.slot, reason=str(error)) from error
    if table.step != record.step or table.plan_digest.hex() != record.plan:
        raise SnapshotCorrupt("record and table disagree", slot=record.slot, step=record.step)
    return table
