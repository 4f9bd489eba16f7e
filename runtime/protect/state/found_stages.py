"""Declares the stages of a script that passes their modules to protect(), and not their `PipelineStage`s.

Declared stages exchange their names in a collective, which is safe only if every rank has some. Each rank therefore
writes to the store what it has, and only those with stages wait for the others' entries.
Invariant: whether an entry has stages depends only on its key, because torchrun's store keeps earlier attempts' keys.
"""

import os
import sys
from collections.abc import Mapping
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import nn

from holdfast.ckpt.universal.model_names import unwrapped
from holdfast.proto import env

from ...base import torch_compat
from ...base.state.digest import digest, sample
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
        store = torch_compat.world_store()
        keys = _keys(store, is_new_call=True)
        store.set(keys[dist.get_rank()], _STAGED.decode() if found else _summary(modules))
        if found and not _are_all_staged(store, keys):
            return objects
    return with_pipeline(objects | found) if found else objects


def ranks_have_other_parameters() -> bool:
    """Whether the entries of the last with_found_stages() differ. It does not wait for any."""
    if not dist.is_initialized() or dist.get_backend() == "fake":
        return False
    store = torch_compat.world_store()
    keys = _keys(store, is_new_call=False)
    return store.check(keys) and len(set(map(store.get, keys))) > 1


def _summary(modules: Mapping[str, nn.Module]) -> str:
    """A digest of the parameters' names, and of a few values of the trained ones that are plain tensors."""
    found = {}
    for name, tensor in (pair for module in modules.values() for pair in module.named_parameters()):
        is_plain = type(tensor) is nn.Parameter and tensor.layout is torch.strided and not tensor.is_meta
        found[unwrapped(name)] = sample(tensor.detach(), 8) if is_plain and tensor.requires_grad else None
    return str(digest(sorted(found.items())))


def _are_all_staged(store: dist.Store, keys: list[str]) -> bool:
    """Only rank 0 reads every entry."""
    if store.get(keys[0]) != _STAGED:
        return False
    verdict = f"{keys[0]} and of the others"
    if not dist.get_rank():
        store.set(verdict, "yes" if set(map(store.get, keys)) == {_STAGED} else "no")
    return store.get(verdict) == b"yes"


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
