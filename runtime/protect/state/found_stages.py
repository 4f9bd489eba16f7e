"""Declares the stages of a script that passes their modules to protect(), and not their `PipelineStage`s.

Declared stages exchange their names in a collective, which is safe only if every rank has some. Each rank therefore
writes to the store what it has, and only those with stages wait for the others' entries.
Invariant: an entry depends only on its key, because torchrun's store keeps those of earlier attempts.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import Any, Final

import torch.distributed as dist
from torch import nn
from torch.nn.parameter import is_lazy

from holdfast.ckpt.universal.model_names import unwrapped
from holdfast.proto import env

from ...base import torch_compat
from ...base.state.digest import digest
from ...base.state.inspection import living
from .stage import Declaration, Stage
from .stages import PIPELINE, SEPARATE, with_pipeline
from .uneven_objects import shared_parameter

_STAGED: Final = b"stages"


def with_found_stages(objects: dict[str, Any]) -> dict[str, Any]:
    """Like with_pipeline(), if every rank has a stage around one of its modules. All ranks must call this."""
    if PIPELINE in objects or SEPARATE in objects or not dist.is_initialized() or dist.get_backend() == "fake":
        return objects
    modules = {label: value for label, value in objects.items() if isinstance(value, nn.Module)}
    found = _declarations(modules)
    if not found and shared_parameter(modules) is not None:
        return objects
    if not os.environ.get(env.SETUP_ALONE):  # Otherwise the record of the setup answers the collective.
        store = torch_compat.store_of(dist.group.WORLD)
        keys = _keys(store, is_new_call=True)
        parameters = [pair for module in modules.values() for pair in module.named_parameters()]
        shapes = sorted((unwrapped(name), tuple(tensor.shape)) for name, tensor in parameters if not is_lazy(tensor))
        store.set(keys[dist.get_rank()], _STAGED.decode() if found else str(digest(shapes)))
        if found and set(store.multi_get(keys)) != {_STAGED}:
            return objects
    return with_pipeline(objects | found) if found else objects


def ranks_have_other_parameters() -> bool:
    """Whether the entries of the last with_found_stages() differ. It does not wait for any."""
    if not dist.is_initialized() or dist.get_backend() == "fake":
        return False
    store = torch_compat.store_of(dist.group.WORLD)
    keys = _keys(store, is_new_call=False)
    return store.check(keys) and len(set(store.multi_get(keys))) > 1


def _keys(store: dist.Store, *, is_new_call: bool) -> list[str]:
    call = store.add(f"holdfast calls of rank {dist.get_rank()} in process {os.getpid()}", int(is_new_call))
    ranks = dist.get_world_size()
    return [f"holdfast modules in call {call} of rank {rank} of {ranks}" for rank in range(ranks)]


def _declarations(modules: Mapping[str, nn.Module]) -> dict[str, Declaration]:
    """A module belongs to a stage if both have the same parameters, however either is wrapped."""
    if (package := sys.modules.get("torch.distributed.pipelining.stage")) is None:
        return {}
    found = {}
    kind = package.PipelineStage.__base__  # A traced stage has this class too.
    for stage in (stage for stage in living(kind) if "submod" in vars(stage)):
        parameters = set(map(id, stage.submod.parameters()))
        for label, module in modules.items():
            if module is stage.submod or (parameters and parameters == set(map(id, module.parameters()))):
                place = Stage(module, index=stage.stage_index, count=stage.num_stages)
                found[label] = Declaration(place, is_optional=True, is_found=True)
    return found
