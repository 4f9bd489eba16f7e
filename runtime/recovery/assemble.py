"""Assemble tensors by name and range from the pieces that ranks hold, wherever those are stored. No I/O.

A Keeper is one source of pieces and metadata: a snapshot (memory.py) or a rank's live memory
(trainer/recovery/migration.py). Pieces combines several keepers. Where they overlap, the first one wins.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.pieces import Piece, cover
from holdfast.ckpt.snapshot_metadata import SnapshotMetadata
from holdfast.proto.errors import SnapshotIncomplete

from ..state.owner import MODEL_STATES
from .remap import Old, Ref

Region = tuple[int, int] | None
"""A range of elements, or None for all."""


class Keeper(ABC):
    """One rank's state after a step."""

    def __init__(self, slot: int, pieces: Sequence[Piece], encoded: Any) -> None:
        """`encoded` is the metadata blob. Its tensors are the pieces whose state is "extra"."""
        self.slot, self.pieces, self._encoded = slot, pieces, encoded

    @abstractmethod
    def elements(self, piece: Piece, part: Piece) -> torch.Tensor:
        """Return a part of one of the pieces without copying, either flat or in the tensor's shape."""

    def name(self, piece: Piece) -> str:
        """Return the piece's name. Metadata tensors are prefixed with the slot, since each slot has its own."""
        return f"slot{self.slot}.{piece.name}" if piece.state == "extra" else piece.name

    def metadata(self, tensor: Callable[[str, str], Any]) -> SnapshotMetadata:
        """Decode the metadata. `tensor(name, state)` returns the value to use for each tensor in it."""
        extra = [tensor(self.name(piece), piece.state) for piece in self.pieces if piece.state == "extra"]
        decoded: SnapshotMetadata = blob.decode(blob.unmarked(self._encoded), extra)
        return decoded


def old_of(keepers: Iterable[Keeper], where: str) -> Old:
    """Describe the ranks whose state these keepers hold."""
    states: dict[str, dict[str, None]] = {}
    slots = {}
    for keeper in sorted(keepers, key=lambda keeper: keeper.slot):
        slots[keeper.slot] = keeper.metadata(Ref)
        for piece in keeper.pieces:
            if piece.state not in (*MODEL_STATES, "extra"):
                states.setdefault(piece.name, {})[piece.state] = None
    return Old(where, slots, {}, {name: tuple(found) for name, found in states.items()})


class Pieces:
    """The combined pieces of several keepers. Asking for missing data raises SnapshotIncomplete."""

    def __init__(self, keepers: Iterable[Keeper]) -> None:
        self._held: dict[tuple[str, str], list[tuple[Keeper, Piece]]] = {}
        for keeper in keepers:
            for piece in keeper.pieces:
                self._held.setdefault((keeper.name(piece), piece.state), []).append((keeper, piece))

    def prefer(self, name: str, state: str, slots: Sequence[int]) -> None:
        """Read this tensor only from these keepers, in this order."""
        held = self._pieces(name, state)
        self._held[name, state] = [one for slot in slots for one in held if one[0].slot == slot]

    def names(self) -> list[tuple[str, str]]:
        """Return the name and state of every model and optimizer tensor."""
        return [key for key in self._held if key[1] != "extra"]

    def shape(self, name: str, state: str) -> tuple[int, ...]:
        """Return the shape of the logical tensor."""
        return self._pieces(name, state)[0][1].shape

    def parts(self, name: str, state: str, region: Region) -> list[tuple[Keeper, Piece, Piece]]:
        """Return the sources of these elements, each as (keeper, its piece, the needed part of that piece)."""
        held = self._pieces(name, state)
        one = held[0][1]
        wished = Piece(one.name, one.state, one.dtype, one.shape, *(region or (0, one.elements)))
        for keeper, piece in held:
            if piece.start <= wished.start and wished.stop <= piece.stop:
                return [(keeper, piece, wished)]
        cover([piece for _, piece in held], wished)
        return [(keeper, piece, part) for keeper, piece in held if (part := wished.intersect(piece))]

    def read(self, name: str, state: str, region: Region) -> torch.Tensor:
        """Return a flat region, or the full tensor in its shape. Data within one piece is not copied."""
        parts = self.parts(name, state, region)
        start, stop = region or (0, self._pieces(name, state)[0][1].elements)
        shape = self.shape(name, state) if region is None else (stop - start,)
        if len(parts) == 1:
            found = parts[0][0].elements(*parts[0][1:])
            return found if found.shape == shape else found.reshape(shape)
        made = parts[0][0].elements(*parts[0][1:]).new_empty(stop - start)
        for keeper, piece, part in parts:
            made[part.start - start : part.stop - start].copy_(keeper.elements(piece, part).reshape(-1))
        return made.view(shape)

    def copy(self, name: str, state: str) -> torch.Tensor:
        """Return a copy of the full tensor."""
        return self.read(name, state, None).clone()

    def _pieces(self, name: str, state: str) -> list[tuple[Keeper, Piece]]:
        held = self._held.get((name, state))
        if not held:
            raise SnapshotIncomplete("no piece of this tensor is available", name=name, state=state)
        return held
