"""Snapshots on other hosts, of which a rank fetches only the elements that it will own.

After a resize, every rank of a sharded model needs a part of a few earlier ranks' snapshots. Rebuilding them all on
each host would take the memory and the traffic of the entire model.
"""

import logging
from collections.abc import Callable, Collection
from contextlib import ExitStack

import torch

from holdfast.ckpt.memory.client import ManagerClient
from holdfast.ckpt.memory.table import HEADER_BYTES, ArenaEntry
from holdfast.ckpt.parity.reader import HeldSnapshot, LostSnapshot, ParityReader
from holdfast.ckpt.pieces import Piece
from holdfast.proto.errors import PeerLost, SnapshotError

from ..rank.config import Identity
from ..state.tensor_views import TORCH, tensor_of
from .assemble import StoredKeeper

log = logging.getLogger(__name__)


class DistantSnapshot(StoredKeeper):
    """One rank's snapshot, read from the host that has it or decoded from parity. All data is verified on arrival."""

    def __init__(self, source: HeldSnapshot | LostSnapshot, waiting: Callable[[], None]) -> None:
        """`waiting` is called between the parts of a transfer."""
        super().__init__(source.record.slot, source.table)
        self.is_decoded = isinstance(source, LostSnapshot)
        self._source = source
        self._waiting = waiting

    def view(self, entry: ArenaEntry) -> memoryview:
        """See StoredKeeper."""
        return self._fetch(entry.offset, entry.nbytes)

    def elements(self, piece: Piece, part: Piece) -> torch.Tensor:
        """See Keeper. The result is a copy."""
        assert isinstance(piece, ArenaEntry)
        self.was_read = True
        offset = piece.offset + (part.start - piece.start) * TORCH[piece.dtype].itemsize
        return tensor_of(self._fetch(offset, part.nbytes), piece.dtype, (part.stop - part.start,))

    def _fetch(self, offset: int, nbytes: int) -> memoryview:
        start = offset - HEADER_BYTES
        data = memoryview(bytearray(nbytes))
        done = 0
        self._waiting()
        for arrived in self._source.read(start, start + nbytes):
            data[done : done + len(arrived)] = arrived
            done += len(arrived)
            self._waiting()
        return data


def open_distant(
    identity: Identity,
    manager: ManagerClient,
    slots: Collection[int],
    *,
    step: int,
    partition: int,
    waiting: Callable[[], None],
    opened: ExitStack,
) -> list[DistantSnapshot]:
    """Open those of the snapshots that other hosts offer at once. Only a rebuild waits for the others."""
    reader = ParityReader(identity.parity_service, job=identity.job, token=identity.token)
    opened.callback(reader.close)
    waiting()
    survivors = reader.survey(manager)
    found = []
    for slot in slots:
        waiting()
        try:
            found.append(DistantSnapshot(reader.open(survivors, slot, step, partition), waiting))
        except (PeerLost, SnapshotError) as error:
            log.info("the snapshot of rank %d after step %d must be rebuilt: %s", slot, step, error)
    return found
