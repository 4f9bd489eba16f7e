"""Tensors of a state from the pieces that ranks kept, by name and range, wherever those lie. No files, no sockets.

Keeper    a snapshot (memory.py), or a rank's live memory (migration.py): its pieces, and its metadata
Pieces    what several keepers have together; of what more than one has, the first one's counts
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.pieces import Piece, cover
from holdfast.proto.errors import SnapshotIncomplete

from ..state.owner import MODEL_STATES
from ..state.tensor_views import TORCH
from .remap import Old, Ref

Region = tuple[int, int] | None
"""A range of elements; None: all."""


class Keeper(ABC):
    """What one rank had after a step."""

    def __init__(self, slot: int, pieces: Sequence[Piece], encoded: Any) -> None:
        """`encoded`: its metadata as a blob, whose tensors are the pieces of the state "extra"."""
        self.slot, self.pieces, self._encoded = slot, pieces, encoded

    @abstractmethod
    def elements(self, piece: Piece, part: Piece) -> torch.Tensor:
        """A part of one of its pieces, flat or in the tensor's shape; not a copy."""

    def name(self, piece: Piece) -> str:
        """Each slot has tensors of its own in its metadata."""
        return f"slot{self.slot}.{piece.name}" if piece.state == "extra" else piece.name

    def metadata(self, tensor: Callable[[str, str], Any]) -> Any:
        """As the owner gave it; `tensor` makes what stands for one in it, from its name and state."""
        extra = [tensor(self.name(piece), piece.state) for piece in self.pieces if piece.state == "extra"]
        return blob.decode(blob.unmarked(self._encoded), extra)


def old_of(keepers: Iterable[Keeper], where: str) -> Old:
    """Who owned what these keep."""
    states: dict[str, dict[str, None]] = {}
    slots = {}
    for keeper in sorted(keepers, key=lambda keeper: keeper.slot):
        slots[keeper.slot] = keeper.metadata(Ref)
        for piece in keeper.pieces:
            if piece.state not in (*MODEL_STATES, "extra"):
                states.setdefault(piece.name, {})[piece.state] = None
    return Old(where, slots, {}, {name: tuple(found) for name, found in states.items()})


class Pieces:
    """See the module's docstring. What is not there raises SnapshotIncomplete."""

    def __init__(self, keepers: Iterable[Keeper]) -> None:
        self._held: dict[tuple[str, str], list[tuple[Keeper, Piece]]] = {}
        for keeper in keepers:
            for piece in keeper.pieces:
                self._held.setdefault((keeper.name(piece), piece.state), []).append((keeper, piece))

    def prefer(self, name: str, state: str, slots: Sequence[int]) -> None:
        """Take that tensor from these keepers alone, in this order."""
        held = self._pieces(name, state)
        self._held[name, state] = [one for slot in slots for one in held if one[0].slot == slot]

    def names(self) -> list[tuple[str, str]]:
        """Name and state of every tensor of the model and the optimizer."""
        return [key for key in self._held if key[1] != "extra"]

    def shape(self, name: str, state: str) -> tuple[int, ...]:
        """Of the logical tensor."""
        return self._pieces(name, state)[0][1].shape

    def parts(self, name: str, state: str, region: Region) -> list[tuple[Keeper, Piece, Piece]]:
        """Where these elements come from: a keeper, its piece, and the part of that."""
        held = self._pieces(name, state)
        one = held[0][1]
        wished = Piece(one.name, one.state, one.dtype, one.shape, *(region or (0, one.elements)))
        for keeper, piece in held:
            if piece.start <= wished.start and wished.stop <= piece.stop:
                return [(keeper, piece, wished)]
        cover([piece for _, piece in held], wished)
        return [(keeper, piece, part) for keeper, piece in held if (part := wished.intersect(piece))]

    def read(self, name: str, state: str, region: Region) -> torch.Tensor:
        """These elements, flat, or the whole tensor in its shape; the keeper's own memory if they lie in one piece."""
        parts = self.parts(name, state, region)
        start, stop = region or (0, self._pieces(name, state)[0][1].elements)
        shape = self.shape(name, state) if region is None else (stop - start,)
        if len(parts) == 1:
            found = parts[0][0].elements(*parts[0][1:])
            return found if found.shape == shape else found.reshape(shape)
        made = torch.empty(stop - start, dtype=TORCH[self._pieces(name, state)[0][1].dtype])
        for keeper, piece, part in parts:
            made[part.start - start : part.stop - start].copy_(keeper.elements(piece, part).reshape(-1))
        return made.view(shape)

    def copy(self, name: str, state: str) -> torch.Tensor:
        """A whole tensor, in memory of its own."""
        return self.read(name, state, None).clone()

    def _pieces(self, name: str, state: str) -> list[tuple[Keeper, Piece]]:
        held = self._held.get((name, state))
        if not held:
            raise SnapshotIncomplete("no piece of this tensor", name=name, state=state)
        return held
