"""Lets a rank read the snapshots of other ranks through the script's default process group.

    lender ── its table ──▶ borrower
           ◀── (entry, start, stop), or None at the end
           ── those elements ──▶

A job without parity has no other connection between its hosts' snapshots. Invariant: all ranks serve the borrowers in
the same order, so they cannot deadlock.
"""

from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from holdfast.ckpt.memory.table import parsed
from holdfast.ckpt.pieces import Piece

from ..base.recovery.assemble import Keeper
from ..base.recovery.memory import Snapshot
from ..base.state.tensor_views import bytes_of, tensor_of


def lend(snapshot: Snapshot, borrower: int, progress: Callable[[], None]) -> None:
    """Serve the borrower's requests until it has closed its LentSnapshot."""
    _send((list(snapshot.pieces), parsed(snapshot.table.stored)), borrower)
    while (request := _receive(borrower)) is not None:
        progress()
        piece, part = request
        _send(bytearray(bytes_of(snapshot.elements(piece, part))), borrower)


class LentSnapshot(Keeper):
    """The snapshot of a rank that is in lend()."""

    def __init__(self, lender: int, progress: Callable[[], None]) -> None:
        super().__init__(lender, *_receive(lender))
        self._progress = progress

    def elements(self, piece: Piece, part: Piece) -> torch.Tensor:
        """See Keeper. The result is a copy."""
        self._progress()
        _send((piece, part), self.slot)
        return tensor_of(memoryview(_receive(self.slot)), piece.dtype, (part.stop - part.start,))

    def close(self) -> None:
        """Let the lender continue."""
        _send(None, self.slot)


def _send(value: object, rank: int) -> None:
    dist.send_object_list([value], rank)


def _receive(rank: int) -> Any:
    values = [None]
    dist.recv_object_list(values, rank)
    return values[0]
