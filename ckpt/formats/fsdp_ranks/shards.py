"""Joins the pickled DTensors or ShardedTensors of all ranks into one tensor, by their own metadata. No I/O.

Invariant: a shard's position comes from its placements and mesh coordinate, or its recorded offsets, never from the
order of the files. Its stored shape must be the one that follows from them.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from ...universal.errors import CorruptError, IncompleteError, MappingError
from ...universal.geometry import lengths_of, row_major, share
from ...universal.model import Box, Slab
from ..pickles.inert import Instance
from ..torch_files.read import Stored, explain, is_counts, is_shard, subclass_of


@dataclass(frozen=True, slots=True)
class Joined(Stored):
    """A tensor in several files. `file` and `offset` are those of its first shard, which identify a tied tensor."""

    shards: tuple[Slab, ...] = ()
    """A box that occurs again is a replica."""

    def slabs(self) -> tuple[Slab, ...]:
        """See Stored."""
        return self.shards


def join_shards(name: str, values: Sequence[Any]) -> Stored:
    """Join what each rank has saved of one tensor."""
    shape = values[0].args[2]
    if not is_counts(shape) or not all(is_shard(value) and value.args[1:3] == values[0].args[1:3] for value in values):
        raise CorruptError("the ranks disagree on a tensor's dtype or shape", name=name)
    pieces = [piece for value in values for piece in _pieces(name, value)]
    for local, box in pieces:
        if local.shape != lengths_of(box) and (local.elements or math.prod(lengths_of(box))):
            raise CorruptError("a shard's shape does not follow from its placement", name=name, file=local.file)
    if sum({box: local.elements for local, box in pieces}.values()) < math.prod(shape):
        raise IncompleteError("the ranks' shards do not cover a tensor", name=name)
    first = next((local for local, _ in pieces if local.elements), pieces[0][0])
    shards = tuple(local.slab(box) for local, box in pieces if local.elements)
    return Joined(first.file, first.offset, first.dtype, shape, row_major(shape), shards=shards)


def replicated(values: Sequence[Any]) -> Any:
    """Return rank 0's value. If it is a tensor, those of the other ranks are its replicas."""
    first = values[0]
    if not isinstance(first, Stored):
        return first
    shards = tuple(value.slab() for value in values if (value.dtype, value.shape) == (first.dtype, first.shape))
    return Joined(first.file, first.offset, first.dtype, first.shape, first.strides, shards=shards)


def field_of(value: Instance, name: str, position: int) -> Any:
    """Return an attribute of an object that was pickled with its state, or as a call."""
    return value.args[position] if value.state is None else value.get(name)


def mesh_of(value: Any) -> Instance | None:
    """Return the device mesh of a DTensor, or None for any other value."""
    return field_of(value.get("_spec"), "mesh", 0) if subclass_of(value) == "DTensor" else None


def explain_meshes(values: Iterable[Any]) -> None:
    """Account for the tensors in which the meshes of DTensors list their ranks."""
    explain(set(map(mesh_of, values)))


def _pieces(name: str, value: Instance) -> Iterator[tuple[Stored, Box]]:
    if (mesh := mesh_of(value)) is None:
        for shard in value.state[0]:
            facts = shard.get("metadata")
            ranges = zip(facts.get("shard_offsets"), facts.get("shard_sizes"), strict=True)
            yield _plain(name, shard.get("tensor")), tuple((start, start + length) for start, length in ranges)
        return
    if (coordinate := mesh.get("_coordinate_on_dim")) is None:  # This rank is outside the mesh.
        return
    axes = list(zip(field_of(value.get("_spec"), "placements", 1), coordinate, _axis_sizes(mesh), strict=True))
    box = [(0, length) for length in value.args[2]]
    for dim, index, size in _splits(name, axes, value.get("_spec").get("shard_order") or ()):
        start, stop = box[dim]
        ((low, high),) = share((stop - start,), 0, index, size)
        box[dim] = (start + low, start + high)
    yield _plain(name, value.get("_local_tensor")), tuple(box)


def _splits(name: str, axes: Sequence[tuple[Instance, int, int]], order: Any) -> list[tuple[int, int, int]]:
    """Return (dim, index, parts) for each split, outermost first. FSDP's strided shard divides the later axes' one."""
    splits = []
    strided = []
    for placement, index, size in axes:
        if placement.cls.name == "Shard":
            splits.append((field_of(placement, "dim", 0), index, size))
        elif placement.cls.name == "_StridedShard":
            strided.append((placement, index, size))
        elif placement.cls.name != "Replicate":
            raise MappingError("this placement of a DTensor is not supported", name=name, placement=placement.cls.name)
    if not strided and any(list(entry.args[1]) != sorted(entry.args[1]) for entry in order):
        raise MappingError("a DTensor is sharded in another order than that of its mesh", name=name)
    for placement, index, size in reversed(strided):
        dim = placement.get("dim")
        if placement.get("split_factor") != math.prod(parts for other, _, parts in splits if other == dim):
            raise MappingError("a DTensor's strided shard is not one range of the tensor", name=name)
        splits.append((dim, index, size))
    return splits


def _axis_sizes(mesh: Instance) -> list[int]:
    """Releases of torch store a mesh as a tensor, as one layout, or as a layout for each axis."""
    if isinstance(ranks := mesh.get("mesh"), Stored):
        return list(ranks.shape)
    layout = mesh.get("_layout")
    sizes = [axis.get("shape") for axis in layout.get("axes")] if layout.get("axes") else layout.get("shape")
    return [
        math.prod(size) if isinstance(size, tuple) else size
        for size in (sizes if isinstance(sizes, (list, tuple)) else [sizes])
    ]


def _plain(name: str, local: Any) -> Stored:
    if not isinstance(local, Stored):
        raise MappingError("the shards of a quantized tensor cannot be joined", name=name, kind=subclass_of(local))
    return local
