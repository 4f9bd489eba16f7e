"""Finds the objects that only some ranks pass to protect(), such as a moving average on rank 0.

The other ranks must know of them, because all name their tensors alike and agree on which of them share a snapshot.
"""

from collections.abc import Mapping
from typing import Any, Final, cast

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from ...base.device.backend import current_for
from ...base.state.dtensor import is_sharded, local_of
from .adapters import Implicit
from .stages import PIPELINE

UNEVEN: Final = "objects of some ranks"
"""The key among the objects of a dictionary that maps the name of each such object to whether it is a module."""


def with_uneven(objects: dict[str, Any]) -> dict[str, Any]:
    """Add UNEVEN, if there are such objects. Collective if a model spans all ranks; otherwise each has its own."""
    if PIPELINE in objects or not dist.is_initialized() or dist.get_world_size() == 1:
        return objects
    if (shared := shared_parameter(objects)) is None:
        return objects
    parameter, group = shared
    own = {name: isinstance(value, nn.Module) for name, value in objects.items()}
    own |= {name: False for value in objects.values() if isinstance(value, Implicit) for name in value.members()}
    ranks = [own] * dist.get_world_size()
    with current_for(local_of(parameter)):
        dist.all_gather_object(ranks, own, group)  # DDP's group has the timeout that the script chose for a late rank.
    common = set(own).intersection(*ranks)
    uneven = {name: is_module for held in ranks for name, is_module in held.items() if name not in common}
    return {**objects, UNEVEN: uneven} if uneven and any(own[name] for name in common) else objects


def shared_parameter(objects: Mapping[str, Any]) -> tuple[torch.Tensor, dist.ProcessGroup | None] | None:
    """A parameter whose DDP group or device mesh consists of all ranks, and that group."""
    ranks = dist.get_world_size()
    modules: list[nn.Module] = [value for value in objects.values() if isinstance(value, nn.Module)]
    for part in (part for module in modules for part in module.modules()):
        if isinstance(part, DistributedDataParallel) and part.process_group.size() == ranks:
            return next(part.parameters()), part.process_group
        for parameter in part.parameters(recurse=False):
            if is_sharded(parameter) and cast(Any, parameter).device_mesh.size() == ranks:
                return parameter, None
    return None
