"""Locate a DTensor's local shard in the logical tensor, which is how snapshots and checkpoints address data.

    weight [5, 4] over 2 ranks, Shard(0)      rank 0: rows 0..2 = elements [0, 12)     rank 1: rows 3, 4 = [12, 20)
    the same with Shard(1)                    rank 0: columns 0, 1                     a selection (ckpt/selection.py)

Importing torch.distributed.tensor takes seconds, so it is imported only if the script uses DTensors.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeGuard

import torch

from holdfast.ckpt.selection import Dims, Selection, shape_of
from holdfast.proto.errors import ConfigError

Ranges = list[tuple[int, int]]


@dataclass(frozen=True, slots=True)
class LocalShard:
    """The local elements of a DTensor of shape `whole`: a flat range from `start`, unless there is a selection."""

    whole: tuple[int, ...]
    shape: torch.Size
    start: int = 0
    selection: Dims | None = None

    @property
    def region(self) -> tuple[int, int] | Selection:
        """See StateOwner.region()."""
        return self.selection or (self.start, self.start + self.shape.numel())


class AxisSplit(NamedTuple):
    """One mesh axis that shards a dim: this rank has one of `chunks` chunks in each of `blocks` blocks."""

    chunk: int
    chunks: int
    blocks: int = 1


def is_sharded(tensor: torch.Tensor) -> TypeGuard[Any]:
    """Whether it is a DTensor."""
    return type(tensor) is not torch.Tensor and hasattr(tensor, "device_mesh")


def local_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return the local shard of a DTensor, or any other tensor unchanged."""
    # For a parameter, to_local() would create a new tensor and an autograd node on every call.
    local: torch.Tensor = tensor._local_tensor if is_sharded(tensor) else tensor
    return local


def shard_of(tensor: torch.Tensor, name: str) -> LocalShard | None:
    """Locate a DTensor's local elements, or return None for any other tensor.

    Whether the result is a flat range depends only on the placements, so it is the same on all ranks.

    Raises:
        ConfigError: The placements do not say which elements this rank has.
    """
    if not is_sharded(tensor):
        return None
    whole, local, mesh = tuple(tensor.shape), local_of(tensor).shape, tensor.device_mesh
    refused = f"cannot snapshot {name}: it is a DTensor placed as {list(tensor.placements)}"
    if (here := mesh.get_coordinate()) is None:
        raise ConfigError(f"{refused} on a mesh that does not include this rank")
    splits: list[list[AxisSplit]] = [[] for _ in whole]
    for axis, placement in enumerate(tensor.placements):
        if type(placement).__name__ in ("Shard", "_StridedShard"):
            splits[placement.dim].append(
                AxisSplit(here[axis], mesh.size(axis), int(getattr(placement, "split_factor", 1)))
            )
        elif not placement.is_replicate():
            raise ConfigError(f"{refused}; redistribute it to Shard or Replicate placements")
    splits = [in_order(one) for one in splits]
    selection = tuple(tuple(indices_of(length, one)) for length, one in zip(whole, splits, strict=True))
    if shape_of(selection) != local and (local.numel() or 0 not in shape_of(selection)):
        raise ConfigError(f"{refused}, but its local shape is {list(local)} instead of {list(shape_of(selection))}")
    if any(splits[1:]) or any(split.blocks > 1 for one in splits for split in one):
        return LocalShard(whole, local, selection=selection)
    first_row = selection[0][0][0] if whole and local.numel() else 0
    return LocalShard(whole, local, first_row * math.prod(whole[1:]) if local.numel() else math.prod(whole))


def in_order(splits: Sequence[AxisSplit]) -> list[AxisSplit]:
    """Return a dim's splits in the order in which they were applied.

    FSDP2 shards what tensor parallelism has already sharded, although its axis comes first in the mesh. It records that
    as a strided shard with one block for each shard of the later axes.
    """
    if not splits:
        return []
    first, later = splits[0], in_order(splits[1:])
    if first.blocks > 1 and first.blocks == math.prod(one.chunks for one in later):
        return [*later, first._replace(blocks=1)]
    return [first, *later]


def indices_of(length: int, splits: Sequence[AxisSplit]) -> Ranges:
    """Return the ranges of a dim's indices that remain after the splits."""
    ranges = [(0, length)] if length else []
    for index, count, blocks in splits:
        parts = (_chunk(_chunk(ranges, block, blocks), index, count) for block in range(blocks))
        ranges = [one for part in parts for one in part]
    return ranges


def _chunk(ranges: Ranges, index: int, count: int) -> Ranges:
    """Return one of `count` chunks of the indices, sized as by torch.chunk()."""
    size = -(-sum(stop - start for start, stop in ranges) // count)
    found, skipped = [], index * size
    for start, stop in ranges:
        low, high = max(start, start + skipped), min(stop, start + skipped + size)
        found += [(low, high)] * (low < high)
        skipped -= stop - start
    return found


def placement_of(tensor: torch.Tensor) -> tuple[Any, ...]:
    """Describe how a DTensor is distributed, in the same words on all ranks. Empty for any other tensor."""
    if not is_sharded(tensor):
        return ()
    mesh = tensor.device_mesh
    if mesh.size() == torch.distributed.get_world_size():
        return str(tensor.placements), mesh.mesh.tolist()
    return str(tensor.placements), (mesh.mesh - mesh.mesh.min()).tolist()  # Each rank sees its own slice of the mesh.


def replicas_of(tensor: torch.Tensor) -> tuple[int, ...]:
    """Return the ranks that have the same shard of a DTensor, including this one."""
    assert is_sharded(tensor)
    mesh, here = tensor.device_mesh, tensor.device_mesh.get_coordinate()
    same = (slice(None) if placement.is_replicate() else here[dim] for dim, placement in enumerate(tensor.placements))
    return tuple(sorted(mesh.mesh[tuple(same)].flatten().tolist()))


def like(local: torch.Tensor, model: torch.Tensor) -> torch.Tensor:
    """Wrap `local` as this process's shard of a tensor with the same placement as `model`."""
    if not is_sharded(model):
        return local
    from torch.distributed.tensor import DTensor

    made: torch.Tensor = DTensor.from_local(
        local, model.device_mesh, model.placements, run_check=False, shape=model.shape, stride=model.stride()
    )
    return made


def stored(parameter: torch.Tensor) -> torch.Tensor:
    """The tensor that holds a parameter's weights between steps: under ZeRO-3, this rank's padded shard."""
    shard: torch.Tensor = getattr(parameter, "ds_tensor", parameter)
    return shard
