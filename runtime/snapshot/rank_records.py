"""The small part of a step's state that only one rank has, stored after every step where its replicas can read it.

    | unused header | record of one step | record of the other step |     one such arena for each rank

A record has the rank's module buffers and metadata: generators, the data position and the script's objects. A replica
combines it with its own weights and optimizer state into that rank's snapshot (just_in_time.py). The snapshot manager
owns the memory, so it outlives the rank. Its header stays empty, so nothing takes it for a snapshot.

Invariant: the two records alternate, so a rank that dies while writing one leaves the other complete.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from holdfast.ckpt.memory.arena import HEADER_BYTES, ArenaBuffer, arena_bytes
from holdfast.ckpt.memory.client import ManagerClient
from holdfast.ckpt.memory.memfd import MappedBuffer
from holdfast.ckpt.memory.table import aligned
from holdfast.ckpt.parity.client import PARITY_SLOT
from holdfast.proto.errors import SnapshotError

from ..device.backend import Device
from ..rank.config import Identity
from ..state.owner import Entry
from ..state.tensor_views import arena_entry, tensor_of
from .replica_shards import LiveState

_INDEX: Final = 1
"""Index 0 of the same slot is the lease page of a rank without an agent."""


@dataclass(frozen=True, slots=True)
class Writer:
    """The process that wrote a record, and the state that it had."""

    process: str
    """See proto/linux.py."""
    generation: int
    replicated: int
    """Digest of samples of the weights and optimizer state."""


def own_entries(live: LiveState) -> list[Entry]:
    """The tensors that differ between replicas."""
    return [*(entry for entry in live.entries if entry.state == "buffer"), *live.extra]


def slot_of(rank: int) -> int:
    """The slot of a rank's memory that holds no snapshots."""
    return PARITY_SLOT - 1 - rank


class RankRecords:
    """Writes this rank's records, and reads those of the other ranks on its host. One thread at a time."""

    def __init__(self, identity: Identity, trainer: int, device: Device) -> None:
        self._identity = identity
        self._trainer = trainer
        self._device = device
        self._client: ManagerClient | None = None
        self._mapped: MappedBuffer | None = None
        self._buffers: list[ArenaBuffer] = []

    def manager(self) -> ManagerClient:
        """Return a connection to the snapshot manager that no other thread uses. Raises PeerLost."""
        if self._client is None or self._client.is_lost:
            self.close()
            identity = self._identity
            who = {"rank": identity.rank, "incarnation": identity.incarnation, "trainer": self._trainer}
            self._client = ManagerClient(
                identity.manager_socket, job=identity.job, token=identity.token, role="rank", **who
            )
        return self._client

    def write(self, live: LiveState, writer: Writer) -> None:
        """Replace the older record. Raises PeerLost or SnapshotError."""
        own = own_entries(live)
        # The digest of an arena's "extra" tensors is computed by the writer, so a record needs no manager to seal it.
        pieces = [arena_entry(Entry(f"{one.state} {one.name}", "extra", one.tensor)) for one in own]
        metadata = {"writer": asdict(writer), "blob": live.metadata}
        manager = self.manager()
        try:
            placed = self._buffers[0].begin(live.step, live.plan, 0, pieces, metadata) if self._buffers else None
        except SnapshotError:  # the state has grown
            placed = None
        if placed is None:
            self._allocate(manager, 2 * arena_bytes(pieces, metadata))
            placed = self._buffers[0].begin(live.step, live.plan, 0, pieces, metadata)
        buffer = self._buffers[0]
        filled = [(piece, one.tensor) for piece, one in zip(placed, own, strict=True) if piece.nbytes]
        targets = [tensor_of(buffer.view(piece), piece.dtype, piece.shape) for piece, _ in filled]
        self._device.copy_to_host(targets, [tensor for _, tensor in filled], live.mark)
        buffer.finish()
        self._buffers.reverse()

    def _allocate(self, manager: ManagerClient, nbytes: int) -> None:
        self._unmap()
        size = HEADER_BYTES + 2 * aligned(nbytes, HEADER_BYTES)
        self._mapped = manager.arena(slot_of(self._identity.rank), _INDEX, size)
        self._buffers = self._records_in(self._mapped)
        for buffer in self._buffers:
            buffer.format()
            buffer.clear()

    def _records_in(self, mapped: MappedBuffer) -> list[ArenaBuffer]:
        size = (mapped.nbytes - HEADER_BYTES) // 2
        memory = mapped.buffer.memory[HEADER_BYTES:]
        return [ArenaBuffer(memory[at : at + size], self._identity.job) for at in (0, size)]

    def read(self, rank: int, live: LiveState) -> tuple[Writer, LiveState] | None:
        """Return `live` with the own part of `rank`, or None if that rank has no intact record of the step."""
        with self.manager().arena(slot_of(rank), _INDEX, 3 * HEADER_BYTES) as mapped:
            for buffer in self._records_in(mapped):
                with contextlib.suppress(SnapshotError):
                    table = buffer.read(live.step, live.plan)
                    kinds = [piece.name.partition(" ") for piece in table.entries]
                    tensors = [tensor_of(buffer.view(one), one.dtype, one.shape).clone() for one in table.entries]
                    buffer.verify_extra(table)
                    own = [Entry(name, state, one) for (state, _, name), one in zip(kinds, tensors, strict=True)]
                    theirs = _with_own(live, own, table.metadata["blob"])
                    return (Writer(**table.metadata["writer"]), theirs) if theirs else None
        return None

    def _unmap(self) -> None:
        self._buffers = []
        if self._mapped is not None:
            self._mapped.close()
            self._mapped = None

    def close(self) -> None:
        """Disconnect. The records stay with the manager."""
        self._unmap()
        if self._client is not None:
            self._client.close()
            self._client = None


def _with_own(live: LiveState, own: Sequence[Entry], metadata: Any) -> LiveState | None:
    """Replace the buffers and the metadata of `live`. Returns None if the ranks do not have the same buffers."""
    buffers = {entry.name: entry.tensor for entry in own if entry.state == "buffer"}
    if buffers.keys() != {entry.name for entry in live.entries if entry.state == "buffer"}:
        return None
    entries = [replace(one, tensor=buffers[one.name]) if one.state == "buffer" else one for one in live.entries]
    return replace(live, entries=entries, metadata=metadata, extra=[one for one in own if one.state == "extra"])
