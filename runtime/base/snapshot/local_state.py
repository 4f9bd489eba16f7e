"""The small part of a step's state that only one rank has, stored after every step where its replicas can read it.

    | length | JSON: plan, tensors, metadata | the tensors' bytes |     and a part for each large, unchanged value

A record has the copies and the metadata of a deferred state: buffers, generators, the data position and the script's
objects. A replica combines it with its own weights and optimizer state (just_in_time.py). A daemon stores it
(ckpt/memory/records.py).

Invariant: a part's key is its digest, so an unchanged part is sent only once and a damaged one is never used.
"""

import ctypes
import json
import math
import time
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, Final

import torch
import xxhash

from holdfast.ckpt.memory.metadata import Constant
from holdfast.ckpt.memory.records import PART_BYTES, Label, RankLocalState, RecordClient
from holdfast.proto.errors import PeerLost, SnapshotCorrupt, SnapshotError

from ..device.backend import Device
from ..rank.config import Identity
from ..state.owner import Entry
from ..state.tensor_views import DTYPES, TORCH, tensor_of
from .deferred import DeferredSnapshot

RETRY_FACTOR: Final = 20
"""After a failure, no record is sent for this many times its duration."""
INLINE_BYTES: Final = 512
_BODY: Final = "body"


class LocalStateClient:
    """Writes this rank's records, and reads those of other ranks. One thread at a time."""

    def __init__(self, identity: Identity, trainer: int, device: Device) -> None:
        self._identity = identity
        self._trainer = trainer
        self._device = device
        self._client: RecordClient | None = None
        self._retry_s = 0.0
        self._previous: dict[Constant | bytes, dict[str, bytes]] = {}  # The parts of the last record's large values.
        self._current: dict[Constant | bytes, dict[str, bytes]] = {}
        self._encode = json.JSONEncoder(separators=(",", ":"), check_circular=False, default=self._reference).encode

    def store(self) -> RecordClient:
        """Return the connection to this host's store. Raises PeerLost."""
        if self._client is not None and self._client.is_lost:
            self._client.close()
            self._client = None
        if self._client is None:
            self._client = self.connect()
        return self._client

    def connect(self) -> RecordClient:
        """Open another connection to that store (any thread). Raises PeerLost."""
        identity = self._identity
        name = identity.parity_service or identity.manager_socket
        return RecordClient(name, job=identity.job, token=identity.token, role="rank", trainer=self._trainer)

    def write(self, deferred: DeferredSnapshot, label: Label) -> None:
        """Send the record of a step. Raises PeerLost or SnapshotError."""
        if time.monotonic() < self._retry_s:
            raise PeerLost("the store of records has not been answering")
        record = RankLocalState(label, self._parts(deferred))
        began_s = time.monotonic()
        try:
            self.store().write(record)
        except PeerLost:
            self._retry_s = began_s + RETRY_FACTOR * (time.monotonic() - began_s)
            raise

    def _parts(self, deferred: DeferredSnapshot) -> dict[str, bytes]:
        own = [*deferred.copies, *deferred.extra]
        table = [(e.name, e.state, e.early, DTYPES.get(e.tensor.dtype), e.tensor.shape) for e in own]
        tensors = [entry.tensor for entry in own if entry.early]
        if deferred.mark is not None:
            sources = tensors
            tensors = [torch.empty(source.shape, dtype=source.dtype, device="cpu") for source in sources]
            self._device.copy_to_host(tensors, sources, deferred.mark)
        self._previous = self._current
        self._current = {}
        text = self._encode([deferred.plan.hex(), table, deferred.metadata]).encode()
        data = [ctypes.string_at(tensor.data_ptr(), tensor.nbytes) for tensor in tensors]
        parts = {key: part for value in self._current.values() for key, part in value.items()}
        return parts | _split(b"".join([len(text).to_bytes(8), text, *data]), _BODY)

    def _reference(self, value: Constant | bytes) -> Any:
        """Encoded metadata has no JSON objects, so one can stand for the parts of a value."""
        if isinstance(value, bytes) and len(value) <= INLINE_BYTES:
            return value.decode()
        if (parts := self._previous.get(value)) is None:
            plain = value.coded if isinstance(value, Constant) else value
            parts = _split(json.dumps(plain, default=bytes.decode).encode(), "")
        self._current[value] = parts
        return {"parts": list(parts)}

    def read(self, label: Label, deferred: DeferredSnapshot) -> DeferredSnapshot:
        """Return `deferred` with the own part of another rank. Raises PeerLost or SnapshotError."""
        parts = self.store().read(label).parts
        body = _joined(parts, [key for key in parts if key.startswith(_BODY)])
        at = 8 + int.from_bytes(body[:8])
        plan, table, metadata = json.loads(body[8:at], object_hook=lambda to: json.loads(_joined(parts, to["parts"])))
        lasting = {entry.name: entry for entry in deferred.extra if not entry.early}
        own = []
        for name, state, is_copy, dtype, shape in table:
            if dtype not in TORCH or not (is_copy or name in lasting):
                raise SnapshotError(f"the record lacks {name}")
            size = is_copy * math.prod(shape) * TORCH[dtype].itemsize
            data = memoryview(bytearray(body[at : at + size]))
            own.append(Entry(name, state, tensor_of(data, dtype, tuple(shape)), True) if is_copy else lasting[name])
            at += size
        copies = [entry for entry in own if entry.state != "extra"]
        if plan != deferred.plan.hex() or {(e.name, e.state) for e in copies} != {
            (e.name, e.state) for e in deferred.copies
        }:
            raise SnapshotError("it has other tensors than its replica")
        return replace(deferred, copies=copies, extra=own[len(copies) :], metadata=metadata)


def _split(data: bytes, prefix: str) -> dict[str, bytes]:
    parts = [data[at : at + PART_BYTES] for at in range(0, len(data), PART_BYTES)]
    return {f"{prefix}{number}.{xxhash.xxh3_64_hexdigest(part)}": part for number, part in enumerate(parts)}


def _joined(parts: Mapping[str, bytes], keys: Iterable[str]) -> bytes:
    if not all(key in parts and key.endswith(xxhash.xxh3_64_hexdigest(parts[key])) for key in keys):
        raise SnapshotCorrupt("its record is damaged")
    return b"".join(parts[key] for key in keys)
