"""Serves requests from the parity services of other hosts.

    inventory(since, wait_ms)   the sealed buffers here, as soon as their version differs from `since`
    behind(step)                whether a complete buffer of that step is still to appear in the inventory
    record / mirrored           the seal record and tail of a local buffer / of a buffer whose parity is here
    placement(number)           the placement under which parity on this host was computed
    read(…) -> bytes, 1 byte    a range of an image, straight from the arena; the last byte is 1 if not overwritten
    range(…) -> bytes           any range of a snapshot's data with its digest, once the blocks around it are verified
    decode(…) -> blocks         a window of a lost chunk, decoded here (windows.py)
    write, written              parity from the stripe's encoder
    corrupt(…)                  a reader got bytes that do not match the record; verify the buffer again

The requester decides what to read or write, and verifies what it reads against the seal record.
"""

import json
from collections.abc import Callable
from typing import Any, Final

from holdfast.proto.errors import SnapshotCorrupt, SnapshotError, SnapshotIncomplete

from ..ipc.rpc import WIDE, Call, Operations
from .change_signal import ChangeCounter
from .local_snapshots import Local, LocalBuffer
from .peers import Sealed
from .seal_record import digest_of_block
from .store import ParityStore

PEERS: Final = ("peer",)


class PeerService:
    """The request handlers."""

    def __init__(
        self, local: Local, parity: ParityStore, *, suspect: Callable[[LocalBuffer], None], changes: ChangeCounter
    ) -> None:
        self._local = local
        self._parity = parity
        self._suspect = suspect
        self._changes = changes
        self.operations: Final[Operations] = {
            "inventory": (PEERS, self._inventory),
            "behind": (PEERS, lambda call: {"behind": local.is_behind(call.integer("step"))}),
            "record": (PEERS, self._record),
            "mirrored": (PEERS, self._mirrored),
            "placement": (PEERS, self._placement),
            "read": (PEERS, self._read),
            "range": (PEERS, self._range),
            "write": (PEERS, self._write),
            "written": (PEERS, self._written),
            "corrupt": (PEERS, self._corrupt),
        }

    def _inventory(self, call: Call) -> dict[str, Any]:
        since, wait_ms = call.integer("since"), call.integer("wait_ms", 60_000)
        count = self._changes.wait(since, wait_ms / 1000) if since else self._changes.count
        return self._local.inventory(count).to_json()

    def _record(self, call: Call) -> None:
        slot, step, token = call.integer("slot"), call.integer("step"), call.integer("token", low=-1)
        held = self._local.find(slot, step, token=token)
        if held is None or held.record is None:
            raise SnapshotIncomplete("the snapshot is not on this host", slot=slot, step=step)
        _answer_sealed(call, Sealed(held.record, held.tail))

    def _mirrored(self, call: Call) -> None:
        slot, step, number = call.integer("slot"), call.integer("step"), call.integer("placement")
        _answer_sealed(call, self._parity.mirrored(number, step, slot))

    def _placement(self, call: Call) -> None:
        call.answer({}, self._parity.placement_text(call.integer("number")).encode())

    def _read(self, call: Call) -> None:
        slot, step, token = call.integer("slot"), call.integer("step"), call.integer("token")
        offset, length = call.integer("offset"), call.integer("length", WIDE.payload_bytes)
        held = self._local.find(slot, step, token=token)
        if held is None:
            raise SnapshotIncomplete("the snapshot is not on this host, or was overwritten", slot=slot, step=step)
        call.answer({}, held.view(offset, offset + length))
        call.channel.send_raw(b"\x01" if held.current() else b"\x00")

    def _range(self, call: Call) -> None:
        slot, step, start = call.integer("slot"), call.integer("step"), call.integer("offset")
        stop = start + call.integer("length", WIDE.payload_bytes)
        held = self._local.find(slot, step, token=call.integer("token"))
        if held is None or (record := held.record) is None or stop > record.data_bytes:
            raise SnapshotIncomplete("the snapshot is not on this host, or was overwritten", slot=slot, step=step)
        data = held.view(start, stop)
        digest = digest_of_block(data)
        if not held.matches(record, start, stop):
            self._suspect(held)
            raise SnapshotCorrupt("a block does not match its seal record", slot=slot, step=step, offset=start)
        call.answer({"digest": digest.hex()}, data)

    def _write(self, call: Call) -> dict[str, Any]:
        if digest_of_block(call.payload).hex() != call.header.get("digest"):
            raise SnapshotError("a parity block was corrupted in transit")
        self._parity.accept(*_chunk(call), call.integer("offset"), call.payload)
        return {}

    def _written(self, call: Call) -> dict[str, Any]:
        self._parity.complete(*_chunk(call))
        return {}

    def _corrupt(self, call: Call) -> dict[str, Any]:
        held = self._local.find(call.integer("slot"), call.integer("step"), token=call.integer("token"))
        if held is not None:
            self._suspect(held)
        return {}


def _chunk(call: Call) -> tuple[int, int, int, int]:
    return call.integer("placement"), call.integer("step"), call.integer("stripe"), call.integer("index")


def _answer_sealed(call: Call, sealed: Sealed) -> None:
    body = json.dumps(sealed.record.to_json(), separators=(",", ":")).encode()
    call.answer({}, body)
    tail = memoryview(sealed.tail)
    for start in range(0, len(tail), WIDE.payload_bytes):
        call.channel.send_raw(b"", tail[start : start + WIDE.payload_bytes])
