"""The snapshot buffers that a manager holds, and the operations on them. This module uses no sockets.

    (slot, index) ──▶ MappedBuffer       slot: the rank whose state it is; index: 0 or 1 (alternating), or a spare

    create ──▶ EMPTY ── rank: begin ▸ FILLING ▸ finish ▸ COPIED ─┬─ parity service: digest ▸ seal() ─▶ SEALED
                                                                 └─ worker: digest ─▶ SEALED or CORRUPT

Each snapshot is digested once. The parity service does this if there is one, because it needs the block digests anyway.
The worker does it on a host without parity, and when a reader would otherwise have to wait. Any thread may call the
store: `changed` guards all state and is not held during the worker's slow operations. The store neither modifies
tensors nor interprets metadata. Invariants:

* a reader receives a buffer only when it is SEALED; FILLING and CORRUPT buffers are rejected;
* a buffer is replaced only by fully allocated memory, and never by one that holds an older step;
* memory that is in use stays mapped until its last user is done, even if it is replaced in the meantime.
"""

import contextlib
import os
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from holdfast.proto.errors import HoldfastError, SnapshotCorrupt, SnapshotError, SnapshotIncomplete
from holdfast.proto.host_memory import protection_bytes
from holdfast.proto.linux import lacks_seal

from .allocator import Allocator
from .arena import BUFFERS, RESTORABLE, SPARES, BufferState
from .budget import PARITY_SLOT, Budget, with_margin
from .digest import DigestWorker, digest_while
from .memfd import RESERVE_BYTES, MappedBuffer, read_only, room
from .table import HEADER_BYTES, aligned


@dataclass(slots=True)
class _Held:
    """One buffer and the number of its current users."""

    mapped: MappedBuffer
    users: int = 0
    retired: bool = False
    digesting: threading.Lock = field(default_factory=threading.Lock)
    """Held during a pass over the data, so that concurrent requests share one pass."""
    verified: tuple[int, int] = (-1, 0)
    """The fill that was last found intact, and when (time.monotonic_ns)."""


@dataclass(slots=True)
class Counters:
    created: int = 0
    adopted: int = 0
    copied: int = 0
    corrupt: int = 0
    digested_bytes: int = 0
    verified: int = 0
    """The number of verification passes that the manager made for readers."""


@dataclass(slots=True)
class ArenaStore:
    """All snapshot buffers of one trainer of a job on this host."""

    job: str
    worker: DigestWorker
    counters: Counters
    changed: threading.Condition
    allocator: Allocator
    version: int = 1
    """Incremented on every change that the manager observes. watch() waits for it to change."""
    _held: dict[tuple[int, int], _Held] = field(default_factory=dict)
    _expected: dict[int, int] = field(default_factory=dict)
    """The declared size of each buffer, by slot."""
    _budget: Budget | None = None
    """Set once the declared memory was found to fit."""
    _reported: bool = False
    _creating: dict[tuple[int, int], threading.Lock] = field(default_factory=dict)

    # ---- ranks --------------------------------------------------------------------------------------------

    def expect(self, slot: int, nbytes: int) -> None:
        """Declare that each buffer of `slot` will need `nbytes`."""
        with self.changed:
            self._expected[slot] = with_margin(nbytes)
            self.changed.notify_all()

    def admit(self, parity_wait_s: float, *, report: bool) -> str:
        """Raise SnapshotError unless all declared memory fits. After one success, the check is not repeated.

        Waits up to `parity_wait_s` for the parity service to declare its memory. Returns a line for the user to the
        first caller that passes `report`, and an empty string to all others.
        """
        with self.changed:
            self.changed.wait_for(lambda: PARITY_SLOT in self._expected or self._budget is not None, parity_wait_s)
            if self._budget is None or self._budget.needed_bytes != protection_bytes(sum(self._expected.values())):
                sizes = {slot: protection_bytes(nbytes) for slot, nbytes in self._expected.items()}
                parity = sizes.pop(PARITY_SLOT, 0)
                held_bytes = self._buffers_bytes() + self.allocator.prepared_bytes
                budget = Budget(len(sizes), sum(sizes.values()), parity, held_bytes, room())
                if self._budget is None:
                    budget.check()
                self._budget = budget
            first, self._reported = report and not self._reported, report or self._reported
            return self._budget.describe() if first else ""

    def expected_bytes(self) -> int:
        """Return the allocated size, or the declared size if that is larger."""
        with self.changed:
            return max(self.nbytes(), protection_bytes(sum(self._expected.values())))

    def _buffers_bytes(self) -> int:
        with self.changed:
            return sum(held.mapped.nbytes for (_, buffer), held in self._held.items() if buffer in BUFFERS)

    def arena(self, slot: int, buffer: int, nbytes: int, node: int | None = None) -> int:
        """Return a descriptor of the buffer, replacing it with new, empty memory if it is smaller than `nbytes`.

        New memory is on NUMA node `node` if possible. Raises SnapshotError if there is not enough memory.
        """
        try:
            fd = self._existing(slot, buffer, nbytes)
            if fd >= 0:
                return fd
            with self._creating.setdefault((slot, buffer), threading.Lock()):
                return self._create(slot, buffer, nbytes, node)
        except OSError as error:
            raise SnapshotError(
                "cannot allocate memory for a snapshot", needed_bytes=nbytes, reason=str(error)
            ) from error

    def _existing(self, slot: int, buffer: int, nbytes: int) -> int:
        with self.changed:
            held = self._held.get((slot, buffer))
            return os.dup(held.mapped.fd) if held is not None and held.mapped.nbytes >= nbytes else -1

    def _create(self, slot: int, buffer: int, nbytes: int, node: int | None) -> int:
        if (fd := self._existing(slot, buffer, nbytes)) >= 0:  # another thread has just created it
            return fd
        # A spare is optional, so it must leave room for the ranks of a lost host.
        reserve_bytes = RESERVE_BYTES + (self._buffers_bytes() if buffer in SPARES else 0)
        roomy = with_margin(nbytes, has_grown=(slot, buffer) in self._held)
        if roomy <= room().available_bytes + self.allocator.prepared_bytes - reserve_bytes:
            nbytes = roomy
        size = aligned(max(nbytes, 2 * HEADER_BYTES), HEADER_BYTES)
        fd = self.allocator.allocate(size, reserve_bytes=reserve_bytes, node=node)
        mapped = MappedBuffer(fd, self.job, slot=slot, index=buffer)
        mapped.buffer.format()
        with self.changed:
            self._put(slot, buffer, mapped)
            self.counters.created += 1
            return os.dup(mapped.fd)

    def copied(self, slot: int, buffer: int, step: int, *, digest: bool) -> None:
        """Record a rank's finished copy, or raise if the header disagrees. With `digest`, the worker seals it."""
        with self._use(slot, buffer) as held:
            state, found, *_ = held.mapped.buffer.peek()
            if state not in RESTORABLE or found != step:
                named = {"slot": slot, "index": buffer, "step": step, "found": found, "state": state.name}
                raise SnapshotIncomplete("the snapshot buffer does not hold the reported step", **named)
            self.counters.copied += 1
            self._change()
            if digest and state is BufferState.COPIED:
                self.worker.submit(lambda: self._digest_and_seal(slot, buffer))

    def adopt(self, slot: int, buffer: int, fd: int, *, digest: bool) -> bool:
        """Take over memory that a rank still maps. The store owns `fd` from this call on.

        Returns True if the store now holds this memory. Returns False if it holds a newer step in other memory, or a
        complete snapshot while the offer has none; the rank must then request that memory. Raises SnapshotCorrupt if
        the memory is not a buffer of this job or its size is not sealed.
        """
        with self.changed:
            held = self._held.get((slot, buffer))
            if held is not None and held.mapped.same_memory(fd):
                os.close(fd)
                return True
            if lacks_seal(fd):
                os.close(fd)
                raise SnapshotCorrupt(
                    "the offered snapshot buffer is not sealed against shrinking", slot=slot, index=buffer
                )
            mapped = MappedBuffer(fd, self.job, slot=slot, index=buffer)
            try:
                mapped.buffer.check()
                state, step, *_ = mapped.buffer.peek()
                if state in RESTORABLE:
                    mapped.buffer.read()
                if held is not None:
                    held_state, held_step, *_ = held.mapped.buffer.peek()
                    if held_state in RESTORABLE and (state not in RESTORABLE or step < held_step):
                        mapped.close()
                        return False
            except BaseException:
                mapped.close()
                raise
            self._put(slot, buffer, mapped)
            self.counters.adopted += 1
        if digest and state is BufferState.COPIED:
            self.worker.submit(lambda: self._digest_and_seal(slot, buffer))
        return True

    def drop(self, slot: int, buffer: int) -> None:
        """Remove a buffer. Its memory is freed when its last user is done."""
        with self.changed:
            held = self._held.pop((slot, buffer), None)
            if held is not None:
                self._retire(held)

    # ---- readers ------------------------------------------------------------------------------------------

    def listing(self) -> list[dict[str, Any]]:
        """Describe every buffer, sorted by slot and index."""
        rows = []
        with self.changed:
            for (slot, buffer), held in sorted(self._held.items()):
                state, step, fill, partition = held.mapped.buffer.peek()
                row = {"slot": slot, "index": buffer, "step": step, "state": state.name, "nbytes": held.mapped.nbytes}
                rows.append({**row, "fill": fill, "partition": partition, "memory": held.mapped.memory_number})
        return rows

    def open(self, slot: int, buffer: int) -> int:
        """Return a read-only descriptor of a SEALED buffer. A COPIED buffer is digested first."""
        with self._use(slot, buffer) as held:
            if held.mapped.buffer.state is BufferState.COPIED:
                self.worker.submit(lambda: self._digest_and_seal(slot, buffer), urgent=True).result()
            state, step, *_ = held.mapped.buffer.peek()
            named = {"slot": slot, "index": buffer, "step": step}
            if held.retired:
                raise SnapshotIncomplete("the snapshot buffer was replaced", **named)
            if state is BufferState.CORRUPT:
                raise SnapshotCorrupt("the snapshot is marked corrupt", **named)
            if state is not BufferState.SEALED:
                raise SnapshotIncomplete(f"the snapshot buffer is {state.name}", **named)
            try:
                return read_only(held.mapped.fd)
            except OSError as error:
                raise SnapshotError(
                    "cannot open the snapshot buffer for reading", **named, reason=str(error)
                ) from error

    def corrupt(self, slot: int, index: int, step: int) -> bool:
        """Check a reader's report that the snapshot of `step` is corrupt, because the reader itself may be faulty.

        Returns True if the buffer is CORRUPT, and False if it is intact or already holds another snapshot.
        """
        with self._use(slot, index) as held:
            buffer = held.mapped.buffer
            if buffer.state is BufferState.COPIED:  # not digested yet
                self.worker.submit(lambda: self._digest_and_seal(slot, index), urgent=True).result()
            state, found, fill, _ = buffer.peek()
            if state is not BufferState.SEALED or found != step:
                return state is BufferState.CORRUPT and found == step

            def is_corrupt() -> bool:
                try:
                    buffer.verify_extra(buffer.read())
                    buffer.verify()
                except SnapshotError as error:
                    return isinstance(error, SnapshotCorrupt)
                return False

            if not self.worker.submit(is_corrupt, urgent=True).result():
                return False
            self._condemn(held, fill)
            return True

    def verified(self, slot: int, buffer: int, fill: int) -> None:
        """Record that a reader has found all data of `fill` intact."""
        with self._use(slot, buffer) as held:
            held.verified = fill, time.monotonic_ns()

    def verify(self, slot: int, index: int, fill: int, since_ns: int) -> None:
        """Verify `fill`, unless a reader or this manager has found it intact after `since_ns`.

        Raises SnapshotCorrupt or SnapshotIncomplete.
        """
        with self._use(slot, index) as held, held.digesting:
            buffer = held.mapped.buffer

            def needed() -> bool:
                return held.verified[0] != fill or held.verified[1] < since_ns

            def digest() -> bytes | None:
                found = digest_while(buffer.data(), lambda: needed() and buffer.holds(fill))
                return found if needed() else buffer.sealed_digest()  # a reader finished first

            if not buffer.holds(fill):
                raise SnapshotIncomplete("the snapshot was overwritten while it was read", slot=slot, index=index)
            try:
                buffer.verify(digest)
            except SnapshotCorrupt:
                self._condemn(held, fill)
                raise
            if needed():
                self.counters.verified += 1
                held.verified = fill, time.monotonic_ns()

    def _condemn(self, held: _Held, fill: int) -> None:
        with self.changed:
            self.counters.corrupt += not held.mapped.buffer.judged(fill, BufferState.CORRUPT)
            held.mapped.buffer.condemn(fill)
            self._change()

    # ---- parity service-----------------------------------------------------------------------------------

    def seal(self, slot: int, index: int, memory: int, fill: int, digest: bytes) -> bool:
        """Seal `fill` with the digest that the parity service computed over `memory`, without reading it again.

        Returns False if the fill was overwritten or already sealed with another digest. Raises SnapshotIncomplete if
        the memory was replaced, because fill numbers restart in new memory.
        """
        with self._use(slot, index) as held, self.changed:
            buffer = held.mapped.buffer
            if held.mapped.memory_number != memory:
                raise SnapshotIncomplete("the snapshot buffer was replaced", slot=slot, index=index)
            if buffer.holds(fill) and buffer.state is BufferState.COPIED:
                buffer.seal(fill, digest)
                self._change()
            return buffer.holds(fill) and buffer.state is BufferState.SEALED and buffer.sealed_digest() == digest

    # ---- queries ------------------------------------------------------------------------------------------

    def holds(self) -> bool:
        """Whether any buffer holds a restorable snapshot."""
        with self.changed:
            return any(held.mapped.buffer.state in RESTORABLE for held in self._held.values())

    def nbytes(self) -> int:
        with self.changed:
            return sum(held.mapped.nbytes for held in self._held.values())

    # ---- internals----------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _use(self, slot: int, buffer: int) -> Iterator[_Held]:
        """Yield a buffer and keep it mapped during the block. Raises SnapshotIncomplete if it does not exist."""
        with self.changed:
            held = self._held.get((slot, buffer))
            if held is None:
                raise SnapshotIncomplete("no such snapshot buffer", slot=slot, index=buffer)
            held.users += 1
        try:
            yield held
        finally:
            with self.changed:
                held.users -= 1
                if held.retired and not held.users:
                    held.mapped.close()

    def _put(self, slot: int, buffer: int, mapped: MappedBuffer) -> None:
        old = self._held.get((slot, buffer))
        self._held[slot, buffer] = _Held(mapped)
        if old is not None:
            self._retire(old)
        self._change()

    def _retire(self, held: _Held) -> None:
        held.retired = True
        if not held.users:
            held.mapped.close()
        self._change()

    def _change(self) -> None:
        with self.changed:
            self.version += 1
            self.changed.notify_all()

    def _digest_and_seal(self, slot: int, index: int) -> None:
        """Digest a COPIED buffer and store the verdict. Runs in a worker thread."""
        with self._use(slot, index) as held, held.digesting:
            buffer = held.mapped.buffer
            judged = buffer.judge()
            if judged is None:
                return
            fill, found = judged
            with self.changed:
                if isinstance(found, HoldfastError):
                    self.counters.corrupt += 1
                    buffer.condemn(fill)
                else:
                    self.counters.digested_bytes += held.mapped.nbytes
                    buffer.seal(fill, found)
                self._change()


ANNEX: Final = 1 << 19
"""Added to a trainer's number, it selects a store for data that is no snapshot, and that only its ranks read."""


class ArenaStores:
    """One store for each trainer in the job's script. A finished trainer's store is kept for late processes."""

    def __init__(self, job: str, worker: DigestWorker) -> None:
        self.counters = Counters()
        self.allocator = Allocator()
        self.changed = threading.Condition()
        self._job, self._worker = job, worker
        self._stores: dict[int, ArenaStore] = {}

    def of(self, trainer: int) -> ArenaStore:
        """Return the store of a trainer by its number in the script. 0 selects the newest one with a snapshot."""
        with self.changed:
            holding = (number for number, store in self._stores.items() if number < ANNEX and store.holds())
            trainer = trainer or max(holding, default=1)
            if trainer not in self._stores:
                # Each store has its own range of versions, so that a watcher of the newest store notices a newer one.
                first = (trainer << 40) + 1
                self._stores[trainer] = ArenaStore(
                    self._job, self._worker, self.counters, self.changed, self.allocator, first
                )
            return self._stores[trainer]

    def watch(self, trainer: int, since: int, wait_s: float) -> ArenaStore:
        """Return the store as soon as its version differs from `since`, or after `wait_s`."""
        with self.changed:
            self.changed.wait_for(lambda: self.of(trainer).version != since, wait_s)
            return self.of(trainer)

    def nbytes(self) -> int:
        with self.changed:
            return sum(store.nbytes() for store in self._stores.values())
