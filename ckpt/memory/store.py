"""The arenas that a snapshot manager holds, and what it may do with them. No sockets.

    (slot, half) ──▶ MappedHalf        slot: whose state (a rank's number); half: 0 or 1, used in turn, or a spare

    create ──▶ EMPTY ── rank: begin ▸ FILLING ▸ finish ▸ COPIED ─┬─ protector: digest ▸ seal() ─▶ SEALED
                                                                 └─ worker: digest ─▶ SEALED or CORRUPT

All bytes of a half are digested once. The protector does it where there is one, for it needs digests of their blocks;
the worker does it for a host alone, and for a reader who would have to wait. Any thread may call: `changed` guards
everything, and is free while the worker does what takes time. Changes no tensor, parses no metadata. Invariants:

* a half is handed to a reader only when it is SEALED, and FILLING or CORRUPT ones are refused;
* memory is replaced only by memory whose pages are there, and never by an older step than it holds;
* memory that somebody looks at stays mapped until he is done, whatever takes its place meanwhile.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from holdfast.proto.errors import HoldfastError, SnapshotCorrupt, SnapshotError, SnapshotIncomplete

from .arena import HALVES, HEADER_BYTES, RESTORABLE, SPARES, HalfState
from .budget import PARITY_SLOT, Budget
from .digest import DigestWorker, digest_while
from .memfd import RESERVE_BYTES, MappedHalf, create, is_sealed, read_only, room


@dataclass(slots=True)
class _Held:
    """One half, and how many look at it."""

    mapped: MappedHalf
    users: int = 0
    retired: bool = False
    digesting: threading.Lock = field(default_factory=threading.Lock)
    """Held during a pass over the data, so that concurrent requests share one pass."""
    verified: tuple[int, int] = (-1, 0)
    """The fill that was last found intact, and when (time.monotonic_ns)."""


@dataclass(slots=True)
class Counters:
    created: int = 0
    refused: int = 0
    adopted: int = 0
    copied: int = 0
    sealed: int = 0
    corrupt: int = 0
    digested_bytes: int = 0
    verified: int = 0
    """Passes over a half that the manager made for readers."""


@dataclass(slots=True)
class ArenaStore:
    """All halves of one host, job and trainer."""

    job: str
    worker: DigestWorker
    counters: Counters
    changed: threading.Condition
    version: int = 1
    """Rises with each change that the manager sees: what watch() waits for."""
    _held: dict[tuple[int, int], _Held] = field(default_factory=dict)
    _expected: dict[int, int] = field(default_factory=dict)
    """Slot -> the size that its owner has declared for each half."""
    _budget: Budget | None = None
    """Set once it was found to fit."""
    _reported: bool = False
    _creating: threading.Lock = field(default_factory=threading.Lock)

    # ---- ranks --------------------------------------------------------------------------------------------

    def expect(self, slot: int, nbytes: int) -> None:
        """Declare that each half of `slot` will need `nbytes`."""
        with self.changed:
            self._expected[slot] = nbytes
            self.changed.notify_all()

    def admit(self, parity_wait_s: float, *, report: bool) -> str:
        """Raise SnapshotError unless all declared memory fits. Once it has, it is not checked again.

        Waits up to `parity_wait_s` for the protector to declare its part. Returns a line for the user to the first
        caller that passes `report`, and an empty string to all others.
        """
        with self.changed:
            self.changed.wait_for(lambda: PARITY_SLOT in self._expected or self._budget is not None, parity_wait_s)
            if self._budget is None or self._budget.needed_bytes != len(HALVES) * sum(self._expected.values()):
                sizes = {slot: len(HALVES) * nbytes for slot, nbytes in self._expected.items()}
                parity = sizes.pop(PARITY_SLOT, 0)
                budget = Budget(len(sizes), sum(sizes.values()), parity, self._halves_bytes(), room())
                if self._budget is None:
                    budget.check()
                self._budget = budget
            first, self._reported = report and not self._reported, report or self._reported
            return self._budget.describe() if first else ""

    def expected_bytes(self) -> int:
        """What is held, or what was declared if that is more."""
        with self.changed:
            return max(self.nbytes(), len(HALVES) * sum(self._expected.values()))

    def _halves_bytes(self) -> int:
        with self.changed:
            return sum(held.mapped.nbytes for (_, half), held in self._held.items() if half in HALVES)

    def arena(self, slot: int, half: int, nbytes: int) -> int:
        """A descriptor of memory of at least `nbytes` for this half: what is there, or new, empty memory in its place.

        SnapshotError: there is no room.
        """
        try:
            fd = self._existing(slot, half, nbytes)
            if fd >= 0:
                return fd
            with self._creating:  # one at a time: each checks how much memory is left
                return self._create(slot, half, nbytes)
        except OSError as error:
            self.counters.refused += 1
            raise SnapshotError("no memory for a snapshot", needed_bytes=nbytes, reason=str(error)) from error
        except SnapshotError:
            self.counters.refused += 1
            raise

    def _existing(self, slot: int, half: int, nbytes: int) -> int:
        with self.changed:
            held = self._held.get((slot, half))
            return os.dup(held.mapped.fd) if held is not None and held.mapped.nbytes >= nbytes else -1

    def _create(self, slot: int, half: int, nbytes: int) -> int:
        if (fd := self._existing(slot, half, nbytes)) >= 0:  # somebody else asked for it, too
            return fd
        size = -(-max(nbytes, 2 * HEADER_BYTES) // HEADER_BYTES) * HEADER_BYTES
        # A spare is optional, so it must leave room for the saver's copy and for the ranks of a lost host.
        reserve_bytes = RESERVE_BYTES + (self._halves_bytes() if half in SPARES else 0)
        mapped = MappedHalf(create(size, reserve_bytes=reserve_bytes), self.job, slot=slot, index=half)
        mapped.half.format()
        with self.changed:
            self._put(slot, half, mapped)
            self.counters.created += 1
            return os.dup(mapped.fd)

    def copied(self, slot: int, half: int, step: int, *, digest: bool) -> None:
        """A rank finished a copy: believe the header, and raise if that says no. `digest`: nobody else will do it."""
        with self._use(slot, half) as held:
            state, found, *_ = held.mapped.half.peek()
            if state not in RESTORABLE or found != step:
                named = {"slot": slot, "half": half, "step": step, "found": found, "state": state.name}
                raise SnapshotIncomplete("not copied into this arena", **named)
            self.counters.copied += 1
            self._change()
            if digest and state is HalfState.COPIED:
                self.worker.submit(lambda: self._judge(slot, half))

    def adopt(self, slot: int, half: int, fd: int, *, digest: bool) -> bool:
        """Take memory that a rank still maps; owns `fd` from here on.

        True: the store holds this very memory now. False: it holds a newer step (or a whole one where the
        offer has none) in other memory; the rank must ask for that. What is not an arena of this job, or
        could shrink under us, is refused with SnapshotCorrupt.
        """
        with self.changed:
            held = self._held.get((slot, half))
            if held is not None and held.mapped.same_memory(fd):
                os.close(fd)
                return True
            if not is_sealed(fd):
                os.close(fd)
                raise SnapshotCorrupt("an offered arena could shrink under its readers", slot=slot, half=half)
            mapped = MappedHalf(fd, self.job, slot=slot, index=half)
            try:
                mapped.half.check()
                state, step, *_ = mapped.half.peek()
                if state in RESTORABLE:
                    mapped.half.read()
                if held is not None:
                    ours, our_step, *_ = held.mapped.half.peek()
                    if ours in RESTORABLE and (state not in RESTORABLE or step < our_step):
                        mapped.close()
                        return False
            except BaseException:
                mapped.close()
                raise
            self._put(slot, half, mapped)
            self.counters.adopted += 1
        if digest and state is HalfState.COPIED:
            self.worker.submit(lambda: self._judge(slot, half))
        return True

    def drop(self, slot: int, half: int) -> None:
        """Nobody needs this half any more: its memory is free once nobody looks at it."""
        with self.changed:
            held = self._held.pop((slot, half), None)
            if held is not None:
                self._retire(held)

    # ---- readers ------------------------------------------------------------------------------------------

    def listing(self) -> list[dict[str, Any]]:
        """Every half with its state, in order."""
        rows = []
        with self.changed:
            for (slot, half), held in sorted(self._held.items()):
                state, step, fill, partition = held.mapped.half.peek()
                row = {"slot": slot, "half": half, "step": step, "state": state.name, "nbytes": held.mapped.nbytes}
                rows.append({**row, "fill": fill, "partition": partition, "memory": held.mapped.memory_number})
        return rows

    def open(self, slot: int, half: int) -> int:
        """A read-only descriptor of a SEALED half; a COPIED one is digested first."""
        with self._use(slot, half) as held:
            if held.mapped.half.state is HalfState.COPIED:
                self.worker.submit(lambda: self._judge(slot, half), urgent=True).result()
            state, step, *_ = held.mapped.half.peek()
            named = {"slot": slot, "half": half, "step": step}
            if held.retired:
                raise SnapshotIncomplete("the half was replaced", **named)
            if state is HalfState.CORRUPT:
                raise SnapshotCorrupt("the half is marked corrupt", **named)
            if state is not HalfState.SEALED:
                raise SnapshotIncomplete(f"the half is {state.name}", **named)
            try:
                return read_only(held.mapped.fd)
            except OSError as error:
                raise SnapshotError("no descriptor for a reader", **named, reason=str(error)) from error

    def corrupt(self, slot: int, half: int, step: int) -> bool:
        """A reader says that `step` is not what was sealed. It may be the reader that is broken, so look.

        True: the half is CORRUPT. False: it is intact, or holds something else by now.
        """
        with self._use(slot, half) as held:
            mine = held.mapped.half
            if mine.state is HalfState.COPIED:  # nobody has looked yet
                self.worker.submit(lambda: self._judge(slot, half), urgent=True).result()
            state, found, fill, _ = mine.peek()
            if state is not HalfState.SEALED or found != step:
                return state is HalfState.CORRUPT and found == step

            def wrong() -> bool:
                try:
                    mine.verify_extra(mine.read())
                    mine.verify()
                except SnapshotError as error:
                    return isinstance(error, SnapshotCorrupt)
                return False

            if not self.worker.submit(wrong, urgent=True).result():
                return False
            self._condemn(held, fill)
            return True

    def verified(self, slot: int, half: int, fill: int) -> None:
        """A reader has found all data of `fill` intact."""
        with self._use(slot, half) as held:
            held.verified = fill, time.monotonic_ns()

    def verify(self, slot: int, half: int, fill: int, since_ns: int) -> None:
        """Verify `fill`, unless a reader or this manager has found it intact after `since_ns`.

        Raises SnapshotCorrupt or SnapshotIncomplete.
        """
        with self._use(slot, half) as held, held.digesting:
            mine = held.mapped.half

            def needed() -> bool:
                return held.verified[0] != fill or held.verified[1] < since_ns

            def digest() -> bytes | None:
                found = digest_while(mine.data(), lambda: needed() and mine.holds(fill))
                return found if needed() else mine.sealed_digest()  # a reader finished first

            if not mine.holds(fill):
                raise SnapshotIncomplete("the half was overwritten while it was read", slot=slot, half=half)
            try:
                mine.verify(digest)
            except SnapshotCorrupt:
                self._condemn(held, fill)
                raise
            if needed():
                self.counters.verified += 1
                held.verified = fill, time.monotonic_ns()

    def _condemn(self, held: _Held, fill: int) -> None:
        with self.changed:
            self.counters.corrupt += not held.mapped.half.judged(fill, HalfState.CORRUPT)
            held.mapped.half.condemn(fill)
            self._change()

    # ---- the protector ------------------------------------------------------------------------------------

    def seal(self, slot: int, half: int, memory: int, fill: int, digest: bytes) -> bool:
        """The protector digested all data of `fill` as it lies in that memory: seal it with that, without another look.

        False: it was overwritten, or sealed before with another digest. SnapshotIncomplete: other memory took its
        place, whose fills are counted anew.
        """
        with self._use(slot, half) as held, self.changed:
            mine = held.mapped.half
            if held.mapped.memory_number != memory:
                raise SnapshotIncomplete("the half was replaced", slot=slot, half=half)
            if mine.holds(fill) and mine.state is HalfState.COPIED:
                mine.seal(fill, digest)
                self.counters.sealed += 1
                self._change()
            return mine.holds(fill) and mine.state is HalfState.SEALED and mine.sealed_digest() == digest

    # ---- what there is ------------------------------------------------------------------------------------

    def holds(self) -> bool:
        """Whether any state is here."""
        with self.changed:
            return any(held.mapped.half.state in RESTORABLE for held in self._held.values())

    def nbytes(self) -> int:
        with self.changed:
            return sum(held.mapped.nbytes for held in self._held.values())

    # ---- inside -------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _use(self, slot: int, half: int) -> Iterator[_Held]:
        """A half whose memory stays mapped during the block. SnapshotIncomplete: there is none."""
        with self.changed:
            held = self._held.get((slot, half))
            if held is None:
                raise SnapshotIncomplete("no such half", slot=slot, half=half)
            held.users += 1
        try:
            yield held
        finally:
            with self.changed:
                held.users -= 1
                if held.retired and not held.users:
                    held.mapped.close()

    def _put(self, slot: int, half: int, mapped: MappedHalf) -> None:
        old = self._held.get((slot, half))
        self._held[slot, half] = _Held(mapped)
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

    def _judge(self, slot: int, half: int) -> None:
        """Digest what is COPIED there, and store the verdict. In the worker."""
        with self._use(slot, half) as held, held.digesting:
            mine = held.mapped.half
            judged = mine.judge()
            if judged is None:
                return
            fill, found = judged
            with self.changed:
                if isinstance(found, HoldfastError):
                    self.counters.corrupt += 1
                    mine.condemn(fill)
                else:
                    self.counters.sealed += not mine.judged(fill, HalfState.SEALED)
                    self.counters.digested_bytes += held.mapped.nbytes
                    mine.seal(fill, found)
                self._change()


class ArenaStores:
    """A store for each trainer of the job's script. One that is over keeps what processes need that come too late."""

    def __init__(self, job: str, worker: DigestWorker) -> None:
        self.counters = Counters()
        self.changed = threading.Condition()
        self._job, self._worker = job, worker
        self._stores: dict[int, ArenaStore] = {}

    def of(self, trainer: int) -> ArenaStore:
        """The store of that trainer, by its number in the script; 0: the newest that holds any state."""
        with self.changed:
            trainer = trainer or max((number for number, store in self._stores.items() if store.holds()), default=1)
            if trainer not in self._stores:
                # Versions of their own, so that who watches the newest store hears of a newer one.
                first = (trainer << 40) + 1
                self._stores[trainer] = ArenaStore(self._job, self._worker, self.counters, self.changed, first)
            return self._stores[trainer]

    def watch(self, trainer: int, since: int, wait_s: float) -> ArenaStore:
        """The store, as soon as it is not of version `since`, or after `wait_s`."""
        with self.changed:
            self.changed.wait_for(lambda: self.of(trainer).version != since, wait_s)
            return self.of(trainer)

    def nbytes(self) -> int:
        with self.changed:
            return sum(store.nbytes() for store in self._stores.values())
