"""View DTensors as flat ranges of the logical tensor, which is how snapshots and checkpoints address data.

    weight [5, 4] over 2 ranks, Shard(0)      rank 0: rows 0..2 = elements [0, 12)     rank 1: rows 3, 4 = [12, 20)

Importing torch.distributed.tensor takes seconds, so it is imported only if the script uses DTensors.
"""

from __future__ import annotations

import math
from typing import Any, TypeGuard

import torch

from holdfast.proto.errors import ConfigError


def is_sharded(tensor: torch.Tensor) -> TypeGuard[Any]:
    """Whether it is a DTensor."""
    return type(tensor) is not torch.Tensor and hasattr(tensor, "device_mesh")


def local_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return the local shard of a DTensor, or any other tensor unchanged."""
    # For a parameter, to_local() would create a new tensor and an autograd node on every call.
    local: torch.Tensor = tensor._local_tensor if is_sharded(tensor) else tensor
    return local


def start_of(tensor: torch.Tensor, name: str) -> int | None:
    """Return the row-major index of a DTensor's first local element, or None for any other tensor.

    Raises ConfigError if the local shard is not one contiguous range.
    """
    if not is_sharded(tensor):
        return None
    from torch.distributed.tensor import Replicate, Shard
    from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

    whole: tuple[int, ...] = tuple(tensor.shape)
    placements = tuple(tensor.placements)
    box, offset = compute_local_shape_and_global_offset(whole, tensor.device_mesh, placements)
    known = all(type(placement) in (Replicate, Shard) for placement in placements)
    if known and 0 in box:
        return math.prod(whole)
    cut = next((dim for dim, length in enumerate(box) if length != 1), len(box))
    if not known or box[cut + 1 :] != whole[cut + 1 :]:
        raise ConfigError(
            f"{name} is a DTensor placed as {list(placements)}: a rank's shard is not one contiguous range; "
            "shard it along its first dimension only"
        )
    start: int = sum(at * math.prod(whole[dim + 1 :]) for dim, at in enumerate(offset))
    return start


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
