"""Converts between DeepSpeed's tensor-parallel shards and complete tensors.

    read    Sharded(builder, rank, splits).add(shard) ──▶ builder.add(complete, piece), ...     nothing is copied
    write   RankView(reader, splits, rank)            ──▶ a Reader of this rank's shards

tp_rules.py decides which element goes where. Invariants: a rank's view returns exactly its shard of each tensor,
however the reads are divided; a slab stays within the saved tensor.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from typing import Any

from ...dtypes import ITEM_BYTES
from ...universal.errors import CorruptError, IncompleteError, MappingError
from ...universal.geometry import copies, full_box, intersect, lengths_of, region_tiles, slab_tiles
from ...universal.model import Checkpoint, Region, Role, Slab, TensorState
from ...universal.read import Reader
from ...universal.strided import copy as strided_copy
from ...universal.view import View
from ..builder import Builder
from ..torch_files.objects import from_json
from ..torch_files.read import Stored
from .experts import LOCAL
from .files import GATHER
from .modules import Shapes, buffers_of, frozen_shapes, shapes_of, shared_of
from .tp_rules import Rules
from .tp_split import INFO, PlacedBox, Shape, Split, within


@dataclass(slots=True)
class Sharded(Builder):
    """The builder of one tensor-parallel rank, which adds its shards as pieces of the complete tensors."""

    rank: int = 0
    splits: Mapping[str, Split] = field(default_factory=dict)
    given: frozenset[str] = frozenset()
    """Tied parameters that an earlier pipeline stage has added. This stage's tensors are copies, to be compared."""

    @classmethod
    def of(cls, builder: Builder, rank: int, splits: Mapping[str, Split], given: frozenset[str]) -> Sharded:
        """Create a rank's builder that shares its contents with `builder`."""
        shared = {one.name: getattr(builder, one.name) for one in fields(Builder)}
        return cls(**shared, rank=rank, splits=splits, given=given)

    def add(self, name: str, state: str, dtype: str, shape: Shape, slab: Slab | None, *, role: Role = "param") -> None:
        """Like Builder.add. A tensor without a split, such as a buffer, should be the same on every rank."""
        split = self.splits.get(name)
        if split is None:
            again = self.rank > 0 or name in self.given
            Builder.add(self, name, state, dtype, shape, None if again else slab, role=role)
            if again and slab is not None and slab.elements:
                unsharded = PlacedBox(full_box(shape), full_box(shape))
                self.repeated.setdefault((name, state), []).extend(_moved(slab, shape, unsharded))
            return
        if shape != split.locals[self.rank]:
            raise CorruptError(
                "a shard's shape differs from the one that the model lists", name=name, state=state, shape=shape
            )
        Builder.add(self, name, state, dtype, split.shape, None, role=role)
        if slab is None:
            return
        own, repeats = split.pieces[self.rank], split.copies[self.rank]
        if name in self.given:
            own, repeats = (), repeats + own
        for piece in own:
            for moved in _moved(slab, shape, piece):
                Builder.add(self, name, state, dtype, split.shape, moved, role=role)
        for piece in repeats:
            self.repeated.setdefault((name, state), []).extend(_moved(slab, shape, piece))

    def add_replica(self, name: str, tensor: Stored) -> None:
        """Like Builder.add_replica, for this rank's shard."""
        split = self.splits.get(name)
        if split is None:
            Builder.add_replica(self, name, tensor)
        elif tensor.shape == split.locals[self.rank] and (facts := self.facts.get((name, "weight"))):
            self.add_tensor(name, "weight", tensor, role=facts[2])


def _moved(slab: Slab, shape: Shape, piece: PlacedBox) -> Iterable[Slab]:
    """Yield the overlap of a shard's slab with `piece`, as slabs of the complete tensor."""
    item = ITEM_BYTES[slab.dtype]
    for tile in slab_tiles(slab, shape):
        if intersect(tile.box, piece.local) is None:
            continue
        shared = within(piece, tile.box, piece.local)
        offset = slab.span.offset + tile.at(shared.local) * item
        yield Stored(slab.span.file, offset, slab.dtype, lengths_of(shared.local), tile.strides).slab(shared.full)


def splits_of(
    main: Mapping[str, Any], models: Mapping[int, Any], layers: Sequence[Shapes]
) -> tuple[dict[str, Split], dict[str, str]]:
    """Return each parameter's split over the tensor-parallel ranks, and Rules.kept.

    `models` has each model-parallel rank's states, and `layers` each tensor-parallel rank's parameters in layer files.
    """
    tp = len(layers)
    info = main.get(INFO)
    if not isinstance(info, Mapping) or not info:
        raise MappingError(
            f"the files do not record how tensor-parallel parameters are split: no {INFO} "
            "(DeepSpeed's AutoTP and Megatron-DeepSpeed write it)",
            tp=tp,
        )
    parts: dict[str, dict[int, Shape]] = {}
    for mp, model in models.items():
        for name, shape in (*layers[mp % tp].items(), *_shapes(model)):
            parts.setdefault(name, {})[mp % tp] = shape
    if info.get("expert_parameter_patterns") or any(map(LOCAL.fullmatch, parts)):
        raise MappingError("experts with tensor parallelism are not supported", tp=tp, next=GATHER)
    rules = Rules(info)
    missing = next((name for name, found in parts.items() if len(found) != tp), None)
    if missing is not None:
        raise IncompleteError("a parameter is missing from some tensor-parallel ranks", name=missing, tp=tp)
    splits = {name: rules.split(name, [found[rank] for rank in range(tp)]) for name, found in parts.items()}
    rules.check_used()
    return splits, rules.kept


def _shapes(model: Mapping[str, Any]) -> Iterable[tuple[str, Shape]]:
    """Yield the shapes of all parameters. ZeRO-1 does not list frozen ones, but has them in the module."""
    for group in shapes_of(model, ""):
        yield from group.items()
    yield from frozen_shapes(model, "").items()
    buffers, shared = buffers_of(model, ""), shared_of(model, "")
    module = model.get("module")
    for name, tensor in module.items() if isinstance(module, Mapping) else ():
        if isinstance(tensor, Stored) and tensor.elements and name not in buffers and name not in shared:
            yield str(name), tensor.shape


# ---- writing -----------------------------------------------------------------------------------------------------


def divided(checkpoint: Checkpoint, tp: int) -> dict[str, Split]:
    """Plan how to split every parameter over `tp` ranks, following the rules that the source job saved."""
    info = (checkpoint.metadata.get("client") or {}).get(INFO)
    if not isinstance(info, Mapping) or not info:
        raise MappingError(f"the source does not record how to split parameters over tensor-parallel ranks: no {INFO}")
    rules = Rules(from_json(info))
    kept = (checkpoint.metadata.get("source") or {}).get("kept") or {}
    found: dict[str, Split] = {}
    for tensor in checkpoint.states.values():
        if tensor.role in ("param", "frozen") and tensor.name not in found:
            if tensor.name in kept:
                raise MappingError(
                    f"cannot be split again: {kept[tensor.name]}; tp=1 and deepspeed-universal can be written",
                    name=tensor.name,
                )
            found[tensor.name] = rules.divide(tensor.name, tensor.shape, tp)
    rules.check_used()
    return found


class RankView(View):
    """A view of a checkpoint that contains only one tensor-parallel rank's shards."""

    def __init__(self, reader: Reader, splits: Mapping[str, Split], rank: int) -> None:
        self._splits = splits
        self._rank = rank
        states = {key: self._part(tensor) for key, tensor in reader.checkpoint.states.items()}
        super().__init__(replace(reader.checkpoint, states=states, copies={}), [reader])

    def _part(self, tensor: TensorState) -> TensorState:
        split = self._splits.get(tensor.name)
        if split is None:
            return tensor
        if tensor.shape != split.shape:
            raise MappingError(
                "cannot split a state whose shape differs from its parameter's", name=tensor.name, state=tensor.state
            )
        return replace(tensor, shape=split.locals[self._rank], slabs=())

    def close(self) -> None:
        """Do nothing, because the views of all ranks share the reader."""

    def fill(self, tensor: TensorState, region: Region, out: memoryview) -> None:

        reader, split = self.sources[0], self._splits.get(tensor.name)
        if split is None:
            super().fill(tensor, region, out)
            return
        item = ITEM_BYTES[tensor.dtype]
        for tile in region_tiles(region, tensor.shape)[0]:
            for piece in (*split.pieces[self._rank], *split.copies[self._rank]):
                if intersect(tile.box, piece.local) is None:
                    continue
                shared = within(piece, tile.box, piece.local)
                data = reader.read(tensor.name, tensor.state, shared.full)
                for part in copies(region_tiles(shared.local, tensor.shape)[0], [tile]):
                    strided_copy(data, part.source, out, part.target, part.dims, item)
