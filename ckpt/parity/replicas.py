"""The service's side of replica-local parity: it receives parity from this host's ranks and compares the replicas.

A rank calls announce(step), copies its snapshot, and then calls deliver() for each block, or withdraw(). The blocks go
into an early fill of the parity buffer. Once all records of the step have arrived, the encoder calls take(row), which
compares the replica's digests with the seal records:

- If they are equal, the chunk is complete, and only the records have crossed the network.
- If they differ, there is silent corruption, and the step is not protected on this host. The comparison cannot show
  which replica is correct.
- If the row was not delivered, the encoder fetches the data as usual.

A rank announces before its own snapshot is complete, so a thread that sees the snapshot sealed can determine whether to
wait for a delivery. Invariants:

- A row is accepted only if every block digest of every data shard matches its owner's record.
- A step at which replicas differ stays unprotected on every retry, unless a rank announces it again.

Only ranks with exact steps deliver. A step that is repeated after a failure then has the same bytes, so a delivery from
one attempt can be compared with a record from another.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from holdfast.proto.errors import SnapshotCorrupt, SnapshotError, SnapshotIncomplete

from .change_signal import ChangeCounter
from .options import BLOCK_BYTES, ParityOptions
from .peers import Sealed
from .placement.redundancy import Placement, Stripe
from .seal_record import DIGEST_BYTES, blocks_of
from .shared_page import ProtectedPageWriter
from .store import Delivered, ParityStore

Found = tuple[int, int, Sealed]
"""The host, fill token and record of a slot."""
PLACEMENT_S: Final = 0.25
"""How long a rank's first announcement waits for the placement, which the agent sends a few milliseconds later."""


@dataclass(slots=True)
class ReplicaCounters:
    delivered_rows: int = 0
    delivered_bytes: int = 0
    not_delivered: int = 0
    """Rows of local stripes that had to be fetched over the network."""
    replica_mismatches: int = 0


@dataclass(frozen=True, slots=True)
class _Announced:
    order: int
    number: int
    step: int


class Replicas:
    """Tracks the deliveries of this host's ranks. Thread-safe."""

    def __init__(
        self, store: ParityStore, changes: ChangeCounter, page: ProtectedPageWriter, options: ParityOptions
    ) -> None:
        self._store = store
        self._changes = changes
        self._page = page
        self._options = options
        self._lock = threading.Lock()
        self._orders = itertools.count(1)
        self._placement: Placement | None = None
        self._me = -1
        self._work: dict[int, tuple[tuple[int, int], ...]] = {}
        self._announced: dict[int, _Announced] = {}
        self._condemned: set[tuple[int, int]] = set()
        self.counters = ReplicaCounters()
        self.error = ""
        self.mismatch = ""
        """The last mismatch. It is not cleared when later steps are protected."""

    def lay(self, placement: Placement | None, me: int) -> None:
        """Switch to a new placement."""
        with self._lock:
            if (placement, me) == (self._placement, self._me):
                return
            self._placement, self._me = placement, me
            self._work = work_of(placement, me) if placement is not None else {}
            self._announced.clear()
            self._condemned.clear()
        self._changes.bump()

    # ---- called by ranks--------------------------------------------------------------------------------

    def announce(self, slot: int, step: int, number: int) -> dict[str, Any]:
        """Register that the slot's rank is about to snapshot `step`, and return the rows that it must deliver."""
        deadline = time.monotonic() + PLACEMENT_S
        while True:
            seen = self._changes.count
            with self._lock:
                placement = self._placement
                known = placement.number if placement is not None else -1
                if known >= number or time.monotonic() >= deadline:
                    return self._answer(slot, step) if known == number else _nothing()
            self._changes.wait(seen, max(0.0, deadline - time.monotonic()))

    def _answer(self, slot: int, step: int) -> dict[str, Any]:
        placement, rows = self._placement, self._work.get(slot, ())
        if placement is None or not rows:
            return _nothing()
        announced = self._announced[slot] = _Announced(next(self._orders), placement.number, step)
        self._condemned.discard((placement.number, step))
        listed = [
            [stripe, index, [[c.slot, c.start, c.stop] for c in placement.stripes[stripe].data]]
            for stripe, index in rows
        ]
        code = {"k": placement.k, "m": placement.m, "chunk": placement.chunk}
        return {"order": announced.order, **code, "rows": listed}

    def deliver(
        self, slot: int, order: int, row: tuple[int, int], block: int, digests: Sequence[bytes], data: memoryview
    ) -> None:
        """Store the next block of a parity chunk. Raises SnapshotIncomplete if the block is not expected."""
        with self._lock:
            announced, placement = self._announced.get(slot), self._placement
            if announced is None or announced.order != order or row not in self._work.get(slot, ()):
                raise SnapshotIncomplete("unexpected parity delivery", slot=slot, stripe=row[0], index=row[1])
            assert placement is not None, "work implies a placement"
            try:
                if self.condemned(announced.number, announced.step):
                    raise SnapshotIncomplete("replicas differ at that step", step=announced.step)
                columns = len(placement.stripes[row[0]].data)
                if len(data) != min(BLOCK_BYTES, placement.chunk - block * BLOCK_BYTES) or len(digests) != columns:
                    raise SnapshotIncomplete("the delivered block does not fit", block=block, nbytes=len(data))
                blocks = self._store.deliver(announced.number, announced.step, row, block, data, order, digests)
            except SnapshotError:
                del self._announced[slot]  # stop the encoder from waiting for the rest
                self._changes.bump()
                raise
        if blocks == blocks_of(placement.chunk):
            self._changes.bump()

    def withdraw(self, slot: int, order: int) -> None:
        """Cancel an announcement. The encoder fetches whatever is missing."""
        with self._lock:
            announced = self._announced.get(slot)
            if announced is not None and announced.order == order:
                del self._announced[slot]
        self._changes.bump()

    # ---- called by the encoder --------------------------------------------------------------------------

    def condemned(self, number: int, step: int) -> bool:
        """Whether replicas differ at this placement and step, which must then not be protected."""
        return (number, step) in self._condemned

    def take(self, placement: Placement, step: int, row: tuple[int, int], records: Mapping[int, Found]) -> bool:
        """Complete a chunk of the open fill from a delivery. Returns False if no rank delivers it.

        Raises SnapshotCorrupt if the local replica differs from what the owners sealed.
        """
        slot = next((slot for slot, rows in self._work.items() if row in rows), -1)
        progress, deadline = -1, 0.0
        while True:
            seen = self._changes.count
            if self._store.open_step()[0] != step:
                raise SnapshotIncomplete("another step is being protected", step=step)
            with self._lock:
                found = self._store.delivered(placement.number, step).get(row)
                announced = self._announced.get(slot)
                coming = announced is not None and (announced.number, announced.step) == (placement.number, step)
                if found is not None and coming and announced is not None and announced.order != found.order:
                    found = None  # it belongs to an earlier attempt
                blocks = found.blocks if found is not None else 0
                if found is not None and blocks == blocks_of(placement.chunk):
                    self._verify_delivery(placement, step, row, found, records)
                    return True
                if blocks > progress:
                    progress, deadline = blocks, time.monotonic() + self._options.secondary_s
                if not coming or time.monotonic() >= deadline:
                    if coming:
                        del self._announced[slot]  # it will be fetched, and a late rank must not overwrite it
                    self.counters.not_delivered += 1
                    return False
            self._changes.wait(seen, 0.05)

    def _verify_delivery(
        self,
        placement: Placement,
        step: int,
        row: tuple[int, int],
        found: Delivered,
        records: Mapping[int, Found],
    ) -> None:
        """Complete the chunk, or raise SnapshotCorrupt if the replicas differ."""
        differ = differences(placement.stripes[row[0]], found.digests, records)
        if not differ:
            self._store.complete(placement.number, step, *row)
            self.counters.delivered_rows += 1
            self.counters.delivered_bytes += placement.chunk
            self.error = ""
            return
        self._condemned.add((placement.number, step))
        self._store.abandon(placement.number, step)
        self.counters.replica_mismatches += 1
        self.error = self.mismatch = (
            f"replicas differ after step {step}: the state that host {self._me} computed differs from "
            f"{', '.join(differ)}; silent corruption in one of these hosts, and step {step} is not protected"
        )
        self._page.alarm()
        raise SnapshotCorrupt(self.error)


def work_of(placement: Placement, me: int) -> dict[int, tuple[tuple[int, int], ...]]:
    """Map slots of host `me` to the (stripe, index) of local parity that their ranks can compute from their replicas.

    In each replica set, the rank with the lowest slot on this host does the work.
    """
    replicas_of = {slot.slot: slot.replicas for slot in placement.slots}
    work: dict[int, list[tuple[int, int]]] = {}
    first: dict[int, int] = {}
    for slot in placement.slots:
        if slot.host == me and slot.replicas >= 0:
            first.setdefault(slot.replicas, slot.slot)
    for stripe, index in placement.parity_on(me):
        if placement.stripes[stripe].local:
            shared = replicas_of[placement.stripes[stripe].data[0].slot]
            work.setdefault(first[shared], []).append((stripe, index))
    return {slot: tuple(rows) for slot, rows in work.items()}


def differences(stripe: Stripe, digests: Sequence[bytes | bytearray], records: Mapping[int, Found]) -> list[str]:
    """Describe each data shard whose blocks in the local replica differ from its owner's record."""
    found = []
    for chunk, ours in zip(stripe.data, digests, strict=True):
        host, _, sealed = records[chunk.slot]
        theirs = sealed.record.chunk(chunk.start)
        if bytes(ours) == theirs.digests:
            continue
        count = max(len(ours), len(theirs.digests)) // DIGEST_BYTES
        block = next(
            (b for b in range(count) if bytes(ours[b * DIGEST_BYTES : (b + 1) * DIGEST_BYTES]) != theirs.digest(b)), 0
        )
        at = f"first at block {block} of its chunk in stripe {stripe.number} (image byte {theirs.span(block)[0]})"
        found.append(f"slot {chunk.slot} on host {host}, {at}")
    return found


def _nothing() -> dict[str, Any]:
    return {"order": 0, "k": 1, "m": 1, "chunk": 1, "rows": []}
