"""Assemble tensors by name and range from the pieces that ranks hold, wherever those are stored. No I/O.

A Keeper is one source of pieces and metadata: a snapshot (memory.py) or a rank's live memory
(trainer/recovery/migration.py). Pieces combines several keepers. Where they overlap, the first one wins.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, Self

import torch

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.memory.table import ArenaEntry, Table, parsed
from holdfast.ckpt.model_parts import StagePlace
from holdfast.ckpt.pieces import Piece, cover
from holdfast.ckpt.selection import shape_of, size_of, tiles_of
from holdfast.ckpt.snapshot_metadata import SnapshotMetadata
from holdfast.ckpt.universal.geometry import Tile, copies, flat_tiles
from holdfast.proto.errors import SnapshotIncomplete

from ..state.owner import MODEL_STATES, Region, is_selection
from ..state.tensor_views import TORCH
from .remap import Old, Ref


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
        decoded: SnapshotMetadata = blob.decode(blob.unmarked(parsed(self._encoded)), extra, expand=False)
        return decoded


class StoredKeeper(Keeper):
    """A snapshot, with its table. Do not train on its tensors before verify() returns."""

    def __init__(self, slot: int, table: Table) -> None:
        super().__init__(slot, table.entries, table.stored)
        self.table = table
        self.was_read = False

    @abstractmethod
    def view(self, entry: ArenaEntry) -> memoryview:
        """Return the bytes of one of the table's entries."""

    def with_tied_names(self) -> Self:
        """List each tied weight under all its names. It is stored once, but another plan may separate its layers."""
        metadata = self.metadata(Ref)
        copies = StagePlace.copies_of(metadata)  # They may be sharded differently from the first stage's tensors.
        stored = [entry for entry in self.table.entries if entry.name not in copies]
        shared = metadata["origin"].get("shared", {})
        if "pipeline" in metadata:
            shared = {second: first for first, second in metadata["origin"]["ties"]}
        self.pieces = [*stored, *(replace(e, name=name) for name in shared for e in stored if e.name == shared[name])]
        return self

    def verify(self, since_ns: int | None = None) -> None:
        """Raise SnapshotCorrupt if data that has been read, and was not verified then, is damaged."""

    def confirm(self) -> None:
        """Raise SnapshotIncomplete if data that has been read, and was not copied then, has been overwritten."""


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
        keeper, one = held[0]
        if region is None and not one.selection and one.stop - one.start == one.elements:
            return [(keeper, one, one)]
        if is_selection(region) or one.selection:
            return _overlapping(held, _wished(one, region))
        wished = _wished(one, region)
        for keeper, piece in held:
            if piece.start <= wished.start and wished.stop <= piece.stop:
                return [(keeper, piece, wished)]
        cover([piece for _, piece in held], wished)
        return [(keeper, piece, part) for keeper, piece in held if (part := wished.intersect(piece))]

    def read(self, name: str, state: str, region: Region) -> torch.Tensor:
        """Return a flat range, or a selection or the full tensor in its shape. Data in one piece is not copied."""
        parts, one = self.parts(name, state, region), self._pieces(name, state)[0][1]
        if is_selection(region):
            return _rearranged(parts, _wished(one, region)).view(shape_of(region))
        if one.selection:
            return _rearranged(parts, _wished(one, region)).view(one.shape if region is None else (-1,))
        start, stop = region or (0, self._pieces(name, state)[0][1].elements)
        shape = self.shape(name, state) if region is None else (stop - start,)
        if len(parts) == 1:
            found = parts[0][0].elements(*parts[0][1:])
            return found if found.shape == shape else found.reshape(shape)
        made = None
        for keeper, piece, part in parts:
            found = keeper.elements(piece, part).reshape(-1)
            made = found.new_empty(stop - start) if made is None else made
            made[part.start - start : part.stop - start].copy_(found)
        assert made is not None
        return made.view(shape)

    def copy(self, name: str, state: str) -> torch.Tensor:
        """Return a copy of the full tensor."""
        return self.read(name, state, None).clone()

    def _pieces(self, name: str, state: str) -> list[tuple[Keeper, Piece]]:
        held = self._held.get((name, state))
        if not held:
            raise SnapshotIncomplete("no piece of this tensor is available", name=name, state=state)
        return held


def _wished(one: Piece, region: Region) -> Piece:
    """Describe a region of the tensor that `one` is a piece of."""
    if is_selection(region):
        return Piece(one.name, one.state, one.dtype, one.shape, 0, size_of(region), selection=region)
    return Piece(one.name, one.state, one.dtype, one.shape, *(region or (0, one.elements)))


def _tiles(piece: Piece) -> list[Tile]:
    return tiles_of(piece.selection) if piece.selection else flat_tiles((piece.start, piece.stop), piece.shape)


def _place(piece: Piece) -> object:
    return piece.start, piece.stop, piece.selection


def _overlapping(held: Sequence[tuple[Keeper, Piece]], wished: Piece) -> list[tuple[Keeper, Piece, Piece]]:
    """Like Pieces.parts(), but each piece is needed entirely. The shards of one layout are equal or disjoint."""
    distinct = {_place(piece): (keeper, piece, piece) for keeper, piece in reversed(held)}
    if same := distinct.get(_place(wished)):
        return [same]
    shared = {one: sum(copy.elements for copy in copies(_tiles(one[1]), _tiles(wished))) for one in distinct.values()}
    if missing := wished.stop - wished.start - sum(shared.values()):
        raise SnapshotIncomplete("elements are missing", name=wished.name, state=wished.state, missing=missing)
    return [one for one, count in shared.items() if count]


def _rearranged(parts: Sequence[tuple[Keeper, Piece, Piece]], wished: Piece) -> torch.Tensor:
    """Return the wished elements as a flat tensor, from the result of _overlapping()."""
    if parts and _place(parts[0][1]) == _place(wished):
        return parts[0][0].elements(*parts[0][1:]).reshape(-1)
    made = torch.empty(wished.stop - wished.start, dtype=TORCH[wished.dtype])
    for keeper, piece, _ in parts:
        source = keeper.elements(piece, piece).reshape(-1)
        for copy in copies(_tiles(piece), _tiles(wished)):
            counts, source_steps, target_steps = ([dim[column] for dim in copy.dims] for column in range(3))
            taken = source[copy.source :].as_strided(counts, source_steps)
            made[copy.target :].as_strided(counts, target_steps).copy_(taken)
    return made
