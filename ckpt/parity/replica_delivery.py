"""A rank's side of parity without the network: what its replica has of others' images, coded and handed over.

    announce(step) ─▶ rows: the stripes of my replicas' images whose parity this host keeps     before its own copy ends
    deliver():  k blocks of my replica ─▶ digests, for the owners' seal records to be compared with
                       └─ encode ─▶ a block of parity ─▶ the protector's half                   after it
    stop():     the replica is about to change ─▶ deliver() ends, and the protector fetches what lacks

The protector stores and judges: nothing here compares. Holds no tensor: images are read through `Image`. Invariants:

* a block is digested as its owner's seal record has it: as long as it really is, before the zeros of the padding;
* deliver() ends with all rows handed over or with an error, and then the protector gets that parity elsewhere;
* once stop() has returned no image is read, until the next announce().
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from holdfast.proto.errors import ProtocolViolation, SnapshotError

from .client import ProtectorClient
from .options import BLOCK_BYTES
from .seal_record import blocks_of, digest_of_block


class Image(Protocol):
    """The image of one slot's snapshot, as this replica would have written it."""

    @property
    def nbytes(self) -> int:
        """Its size."""

    def read(self, start: int, into: memoryview) -> None:
        """Bytes from `start` on, as many as `into` takes."""


@dataclass(frozen=True, slots=True)
class ParityRow:
    """One parity chunk to compute: `index` of a stripe with these (slot, start, stop) as data."""

    stripe: int
    index: int
    data: tuple[tuple[int, int, int], ...]


@dataclass(frozen=True, slots=True)
class ParityWork:
    """What to deliver for one step."""

    order: int
    step: int
    k: int
    m: int
    chunk: int
    rows: tuple[ParityRow, ...]

    @property
    def slots(self) -> frozenset[int]:
        """Whose images it takes."""
        return frozenset(slot for row in self.rows for slot, _, _ in row.data)

    @staticmethod
    def of(step: int, reply: Mapping[str, Any]) -> ParityWork:
        """What the protector answered."""
        try:
            rows = tuple(
                ParityRow(
                    int(stripe), int(index), tuple((int(slot), int(start), int(stop)) for slot, start, stop in data)
                )
                for stripe, index, data in reply["rows"]
            )
            work = ParityWork(int(reply["order"]), step, int(reply["k"]), int(reply["m"]), int(reply["chunk"]), rows)
        except (KeyError, TypeError, ValueError) as error:
            raise ProtocolViolation("work that cannot be read", reason=str(error)) from error
        if any(len(row.data) > work.k or not 0 <= row.index < work.m for row in rows) or work.chunk < 1:
            raise ProtocolViolation("work that fits no code", k=work.k, m=work.m, chunk=work.chunk)
        return work


class Delivery:
    """Deliveries of one slot's rank over one connection. One thread at a time, but for stop()."""

    def __init__(self, client: ProtectorClient, slot: int) -> None:
        from . import erasure

        self._client = client
        self._slot = slot
        self._rooms: list[memoryview] = []
        self._reading = threading.Lock()
        self._stopped = False
        erasure.engine()  # loaded now: a delivery has no longer than a step

    def announce(self, step: int, placement: int) -> ParityWork | None:
        """This rank is about to keep `step`, and will deliver what is returned; None: there is nothing to deliver."""
        self._stopped = False
        work = ParityWork.of(step, self._client.announce(self._slot, step, placement))
        return work if work.rows else None

    def deliver(self, work: ParityWork, images: Mapping[int, Image]) -> int:
        """Compute and hand over all rows; the bytes of parity. SnapshotError: the protector goes another way."""
        try:
            missing = sorted(work.slots - images.keys())
            if missing:
                raise SnapshotError("parity of images of which this rank has no replica", slots=missing)
            for row in work.rows:
                for block in range(blocks_of(work.chunk)):
                    digests, parity = self._encode(work, row, images, block)
                    self._client.deliver(self._slot, work.order, (row.stripe, row.index), block, digests, parity)
        except SnapshotError:
            self._client.withdraw(self._slot, work.order)  # while it waited for more, its sources would be overwritten
            raise
        return len(work.rows) * work.chunk

    def stop(self) -> None:
        """End a delivery that is under way (any thread)."""
        self._stopped = True
        with self._reading:
            pass

    def _encode(
        self, work: ParityWork, row: ParityRow, images: Mapping[int, Image], block: int
    ) -> tuple[list[str], memoryview]:
        """One block of parity, and the digests of the data that it is of, by column."""
        from . import erasure

        while len(self._rooms) <= work.k:
            self._rooms.append(memoryview(bytearray(BLOCK_BYTES)))
        offset = block * BLOCK_BYTES
        size = min(BLOCK_BYTES, work.chunk - offset)
        data: list[memoryview | None] = [None] * work.k
        digests = [""] * len(row.data)
        for column, (slot, start, stop) in enumerate(row.data):
            real = min(size, min(stop, images[slot].nbytes) - start - offset)
            if real <= 0:
                continue
            room = data[column] = self._rooms[column][:size]
            with self._reading:
                if self._stopped:
                    raise SnapshotError("the state has changed since", step=work.step)
                images[slot].read(start + offset, room[:real])
            digests[column] = digest_of_block(room[:real]).hex()
            room[real:] = bytes(size - real)
        if work.k == 1 and data[0] is not None:  # a mirror: parity is the data
            return digests, data[0]
        parity = self._rooms[work.k][:size]
        code = erasure.Code(work.k, work.m)
        erasure.encode(code, data, [parity if index == row.index else None for index in range(work.m)])
        return digests, parity
