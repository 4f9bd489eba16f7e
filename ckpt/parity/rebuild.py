"""Rebuilds a slot by copying it from a host that holds it, or by having the survivors decode it (windows.py).

Sources are tried in order: the local snapshot manager, a copy on another host, then parity, newest placement first.
Several windows of the image are in flight at once. The buffer, with its table and tail, is sealed once the digest of
all data matches the record.

If a source fails, the next one continues at the window where it stopped. The caller chooses the step. Invariants:

- The buffer is FILLING from the first byte to the last. A sealed buffer matches the record's block digests and overall
  digest, computed from the destination memory after the bytes were stored.
- There is a result by the deadline, and an error names what is missing. No thread writes to the buffer after that.
"""

import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field

from holdfast.proto.errors import SnapshotCorrupt, SnapshotError, SnapshotIncomplete

from ..memory.arena import ArenaBuffer
from ..memory.client import BufferInfo, ManagerClient
from ..memory.digest import DIGEST_BLOCK_BYTES, RunningDigest
from ..memory.table import HEADER_BYTES, Table, arena_bytes
from ..util.madvise import populate
from .client import Rebuilt
from .peers import LOST, Sealed
from .seal_record import BlockDigests
from .store import ParityStore
from .stripe_reader import Sources, StripeShard
from .survey import SnapshotHost, Survey, SurveyedStripes, check_tail, counts, survey
from .windows import Window, fetch_all


@dataclass(slots=True)
class RebuildCounters:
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

    def room(self, blocks: BlockDigests) -> memoryview:
        """Return a writable view of a range of the image, which must then be verified again."""
        self.done = min(self.done, blocks.start)
        populate(self.buffer.memory, HEADER_BYTES + blocks.start, HEADER_BYTES + blocks.stop)
        return self.buffer.memory[HEADER_BYTES + blocks.start : HEADER_BYTES + blocks.stop]

    def mark_verified(self, stop: int) -> None:
        """Record that all blocks up to `stop` match their digests."""
        self.running_digest.add(self.done, stop - stop % DIGEST_BLOCK_BYTES)
        self.done = stop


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
    await_new_host: Callable[[SlotRebuild], bool] = lambda rebuild: False
    """Waits while another host decodes the snapshot, and returns whether one may have."""
    _used: dict[str, None] = field(default_factory=dict)
    _failed: list[str] = field(default_factory=list)
    _target: _Target | None = None

    def give_up(self) -> None:
        """Make run() start no further window. Thread-safe."""
        self.deadline = 0.0

    def run(self, before_seal: Callable[[], object] = lambda: None) -> Rebuilt:
        """Fill a buffer, call `before_seal`, and seal it. Raises SnapshotError."""
        began = time.monotonic()
        held = self._held_here()
        if held is not None:
            return Rebuilt(held[0], held[1], "held", (), time.monotonic() - began)
        source = self._fetch()
        seconds = time.monotonic() - began
        target = self._target
        assert target is not None
        before_seal()
        self.check_deadline()
        self._seal(target)
        self.counters.rebuilt_bytes += target.sealed.record.data_bytes
        return Rebuilt(target.index, target.sealed.record.data_bytes, source, tuple(self._used), seconds)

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
        if self.slot not in found.slots and self.await_new_host(self):
            found = survey(self.sources, self.step)
            if self._copy(found):
                return "parity"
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
            self.check_deadline()
            found = survey(self.sources, self.step, thorough=True)

    def _copy(self, found: Survey) -> str:
        """Copy from a host that holds the snapshot. Returns "copy", or "" if no host supplies all of it."""
        for holder in found.slots.get(self.slot, []):
            if holder.host == found.me:
                continue
            header = {"op": "record", "slot": self.slot, "step": self.step, "token": holder.token}
            try:
                sealed = self._checked(self.sources.peers.fetch_sealed(holder.host, header))
                self._fill(
                    self._begin(sealed), (self._copied(blocks, holder) for blocks in sealed.record.chunks), found
                )
            except LOST as error:
                self._failed.append(f"host {holder.host} slot {self.slot}: {error}")
                self.check_deadline()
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

    def _copied(self, blocks: BlockDigests, holder: SnapshotHost) -> Window:
        name = f"host {holder.host} slot {self.slot}"
        shard = StripeShard(0, holder.host, self.slot, self.step, holder.token, blocks, name)
        length = blocks.stop - blocks.start
        named = {"slot": self.slot, "step": self.step}
        return Window(
            k=1, m=1, column=0, wanted=blocks, shards=(shard,), lengths={0: length}, padded_bytes=length, named=named
        )

    def _decode(self, found: Survey) -> str:
        """Decode from parity, trying the newest placement first. Returns "parity", or "" if none suffices."""
        for number in sorted(found.parity, reverse=True):
            try:
                layout = SurveyedStripes.of(self.sources, self.store, found, number)
                target = self._begin(sealed := self._checked(layout.mirrored(self.slot)))
                self._fill(target, layout.chunks_of(self.slot), found)
                if target.done < sealed.record.image_bytes:
                    raise SnapshotIncomplete("the snapshot is larger than its stripes", slot=self.slot)
            except LOST as error:
                self._failed.append(f"placement {number}: {error}")
                self.check_deadline()
                continue
            return "parity"
        return ""

    def _fill(self, target: _Target, chunks: Iterable[Window], found: Survey) -> None:
        """Fill the rest of the target."""
        done = target.done

        def missing() -> Iterator[tuple[Window, memoryview]]:
            for window in (chunk.part(number) for chunk in chunks for number in range(chunk.parts)):
                if window.wanted.stop > done:
                    self.check_deadline()
                    yield window, target.room(window.wanted)

        with contextlib.closing(fetch_all(self.sources, missing(), found.avoid)) as fetched:
            for window, used in fetched:
                target.mark_verified(window.wanted.stop)
                self._used |= dict.fromkeys(used)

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

    def check_deadline(self) -> None:
        """Raise SnapshotIncomplete if it has passed."""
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

    def is_running(self, slot: int, step: int) -> bool:
        """Whether that snapshot is being rebuilt."""
        with self._changed:
            return slot in self._running and self._running[slot][1] == step

    @contextlib.contextmanager
    def turn(self, rebuild: SlotRebuild) -> Iterator[None]:
        """Hold the slot for a `with` block. Raises SnapshotIncomplete if another step has been requested since."""
        slot, step = rebuild.slot, rebuild.step
        with self._changed:
            order = next(self._orders)
            while slot in self._running:
                rebuild.check_deadline()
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
