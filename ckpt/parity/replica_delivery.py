"""The rank's side of replica-local parity: it encodes other slots' images from its own replica, without the network.

- announce(step), called before the rank's own snapshot copy ends, returns the parity rows that this host stores for the
  images of the rank's replicas.
- deliver(), called after the copy, reads k blocks at a time from the replica. It sends their parity and their digests
  to the parity service, which compares the digests with the owners' seal records.
- stop(), called before the replica changes, ends deliver(). The parity service fetches what is missing.

This module holds no tensors; it reads images through `Image`. Invariants:

- A block is digested as in its owner's seal record: at its real length, before zero padding.
- deliver() either sends all rows or raises, in which case the parity service obtains that parity another way.
- After stop() returns, no image is read until the next announce().
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from holdfast.proto.errors import ProtocolViolation, SnapshotError

from .client import ParityServiceClient
from .options import BLOCK_BYTES
from .seal_record import blocks_of, digest_of_block


class Image(Protocol):
    """The image of one slot's snapshot, as this replica would have written it."""

    @property
    def nbytes(self) -> int:
        """The image's size in bytes."""

    def read(self, start: int, into: memoryview) -> None:
        """Fill `into` with the bytes at offset `start`."""


@dataclass(frozen=True, slots=True)
class ParityRow:
    """One parity chunk to compute: row `index` of a stripe whose data are these (slot, start, stop) ranges."""

    stripe: int
    index: int
    data: tuple[tuple[int, int, int], ...]


@dataclass(frozen=True, slots=True)
class ParityWork:
    """The parity to deliver for one step."""

    order: int
    step: int
    k: int
    m: int
    chunk: int
    rows: tuple[ParityRow, ...]

    @property
    def slots(self) -> frozenset[int]:
        """The slots whose images are needed."""
        return frozenset(slot for row in self.rows for slot, _, _ in row.data)

    @staticmethod
    def of(step: int, reply: Mapping[str, Any]) -> ParityWork:
        """Parse the parity service's reply to an announcement."""
        try:
            rows = tuple(
                ParityRow(
                    int(stripe), int(index), tuple((int(slot), int(start), int(stop)) for slot, start, stop in data)
                )
                for stripe, index, data in reply["rows"]
            )
            work = ParityWork(int(reply["order"]), step, int(reply["k"]), int(reply["m"]), int(reply["chunk"]), rows)
        except (KeyError, TypeError, ValueError) as error:
            raise ProtocolViolation("malformed reply to a parity announcement", reason=str(error)) from error
        if any(len(row.data) > work.k or not 0 <= row.index < work.m for row in rows) or work.chunk < 1:
            raise ProtocolViolation(
                "the requested parity rows do not fit the erasure code", k=work.k, m=work.m, chunk=work.chunk
            )
        return work


class Delivery:
    """Delivers the parity of one slot's rank over one connection. Only stop() may be called from another thread."""

    def __init__(self, client: ParityServiceClient, slot: int) -> None:
        from . import erasure

        self._client = client
        self._slot = slot
        self._rooms: list[memoryview] = []
        self._reading = threading.Lock()
        self._stopped = False
        erasure.engine()  # load it now, because a delivery must finish within one step

    def announce(self, step: int, placement: int) -> ParityWork | None:
        """Announce that this rank is about to snapshot `step`. Returns the work to deliver, if any."""
        self._stopped = False
        work = ParityWork.of(step, self._client.announce(self._slot, step, placement))
        return work if work.rows else None

    def deliver(self, work: ParityWork, images: Mapping[int, Image]) -> int:
        """Compute and send all rows, and return their size. After SnapshotError the service fetches the data."""
        try:
            missing = sorted(work.slots - images.keys())
            if missing:
                raise SnapshotError("this rank has no replica of the slots whose parity was requested", slots=missing)
            for row in work.rows:
                for block in range(blocks_of(work.chunk)):
                    digests, parity = self._encode(work, row, images, block)
                    self._client.deliver(self._slot, work.order, (row.stripe, row.index), block, digests, parity)
        except SnapshotError:
            # otherwise the service would wait while its sources are overwritten
            self._client.withdraw(self._slot, work.order)
            raise
        return len(work.rows) * work.chunk

    def stop(self) -> None:
        """Abort a delivery in progress. Thread-safe."""
        self._stopped = True
        with self._reading:
            pass

    def _encode(
        self, work: ParityWork, row: ParityRow, images: Mapping[int, Image], block: int
    ) -> tuple[list[str], memoryview]:
        """Return the digests of the data blocks, by column, and their parity block."""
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
                    raise SnapshotError("the state changed during parity delivery", step=work.step)
                images[slot].read(start + offset, room[:real])
            digests[column] = digest_of_block(room[:real]).hex()
            room[real:] = bytes(size - real)
        if work.k == 1 and data[0] is not None:  # a mirror's parity equals its data
            return digests, data[0]
        parity = self._rooms[work.k][:size]
        code = erasure.Code(work.k, work.m)
        erasure.encode(code, data, [parity if index == row.index else None for index in range(work.m)])
        return digests, parity
