"""Where the tensors of a Megatron model belong, as its sharded_state_dict() and its optimizers declare.

    decoder.layers.0.mlp.linear_fc2.weight of stage 1 ─▶ decoder.layers.4.mlp.linear_fc2.weight, columns 32..63
    local expert 0 of a rank with experts 6 and 7     ─▶ its key with the number appended, as in "...weight6"

The distributed optimizer divides a rank's slices further, into flat ranges. Nothing here imports Megatron.
"""

import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

import torch
from torch import nn

from holdfast.ckpt.selection import Window

from .....base.state.dtensor import LocalShard
from ...param_names import is_a, named
from ...parameter_part import ParameterPart
from ...stage import Declaration, Stage

_GROUPS: Final = "megatron.core.parallel_state"


class _Unmappable(Exception):
    """A tensor is not declared as a slice of one tensor of the complete model."""


def is_model(thing: object) -> bool:
    """Whether it is a model chunk in Megatron's process groups, with or without wrappers."""
    groups = sys.modules.get(_GROUPS)
    return groups is not None and is_a(thing, "MegatronModule", "megatron") and groups.model_parallel_is_initialized()


def data_parallel_group() -> Any:
    """The process group over which Megatron reduces the gradients of weights other than experts."""
    return sys.modules[_GROUPS].get_data_parallel_group(with_context_parallel=True)


def declaration_of(chunk: Any) -> Declaration | None:
    """None unless is_model() accepts it."""
    if not is_model(chunk):
        return None
    groups = sys.modules[_GROUPS]
    model, prefix = _unwrapped(chunk)
    ranks = groups.get_pipeline_model_parallel_world_size()
    stage = Stage(
        chunk,
        index=(getattr(model, "vp_stage", None) or 0) * ranks + groups.get_pipeline_model_parallel_rank(),
        count=(getattr(model.config, "virtual_pipeline_model_parallel_size", None) or 1) * ranks,
    )
    replica = groups.get_data_parallel_rank(), groups.get_data_parallel_world_size()
    empty = Declaration(stage, replica=replica, is_optional=True)
    metadata = {
        "non_homogeneous_layers": True,
        "dp_cp_group": data_parallel_group(),
    }
    try:
        return _completed(empty, model.sharded_state_dict(metadata=metadata), prefix)
    except Exception as error:  # The job never calls this method unless it writes Megatron's own checkpoints.
        return replace(empty, problem=f"sharded_state_dict() does not describe the model: {error!r}")


def _unwrapped(chunk: nn.Module) -> tuple[Any, str]:
    """The model inside Megatron's wrappers, and its path."""
    path = []
    while is_a(chunk, "_BaseDataParallel", "megatron") or is_a(chunk, "Float16Module", "megatron"):
        chunk = chunk.get_submodule("module")
        path.append("module")
    return chunk, ".".join(path)


def _completed(declaration: Declaration, sharded: Mapping[str, Any], prefix: str) -> Declaration:
    declared = {id(value.data): value for value in sharded.values() if hasattr(value, "key")}
    contents = named({"": declaration.stage.module})
    names = {"": "wrapper"} | {prefix: ""}
    keys: set[str] = set()
    shards = {}
    copies = []
    for path, place in (contents.parameters | contents.buffers).items():
        if (tensor := place.get()) is None:
            continue
        if id(tensor) not in declared or type(tensor) not in (torch.Tensor, nn.Parameter):
            raise _Unmappable(path)
        pieces = _pieces(declared[id(tensor)])
        name = pieces[0].key + "_".join(map(str, pieces[0].global_offset[: pieces[0].prepend_axis_num]))
        if name in keys:
            raise _Unmappable(path)
        keys.add(name)
        names |= {path: name, **_layer_names(path, name)}
        if (shard := _shard_of(tensor, pieces, path)) is not None:
            shards[name] = shard
        replica = pieces[0].replica_id
        if path in contents.parameters and isinstance(replica, tuple) and replica[0]:  # Its position among the stages.
            copies.append(name)
    return replace(declaration, stage=replace(declaration.stage, names=names), shards=shards, copies=copies)


def _pieces(declared: Any) -> list[Any]:
    """The ShardedTensors of one tensor. A factory splits it, as for the two halves of a gated linear unit."""
    built = declared.build() if hasattr(declared, "build_fn") else [declared]
    return list(built.values() if isinstance(built, dict) else built)


def _layer_names(path: str, name: str) -> dict[str, str]:
    """Map the layer that has the tensor at `path` to the one in its `name`."""
    layers = []
    for parts in (path.split("."), name.split(".")):
        ends = [position + 1 for position, part in enumerate(parts) if part.isdigit()]
        layers += [".".join(parts[: ends[0]])] if ends else []
    return {layers[0]: layers[1]} if len(layers) == 2 else {}


def _shard_of(tensor: torch.Tensor, pieces: Sequence[Any], path: str) -> LocalShard | None:
    """Locate a tensor whose pieces are its consecutive rows. None if it is complete."""
    skipped = pieces[0].prepend_axis_num
    whole = tuple(pieces[0].global_shape[skipped:])
    if len(pieces) == 1 and whole == tensor.shape:
        return None
    rows = []
    address = tensor.data_ptr()
    for piece in pieces:
        is_in_place = piece.data.data_ptr() == address and piece.data.is_contiguous()
        is_same_tensor = (piece.key, piece.global_shape) == (pieces[0].key, pieces[0].global_shape)
        if not is_in_place or not is_same_tensor or piece.data.shape[1:] != tensor.shape[1:]:
            raise _Unmappable(path)
        rows.append((piece.global_offset[skipped], piece.global_offset[skipped] + len(piece.data)))
        address += piece.data.nbytes
    if rows != sorted(rows) or address != tensor.data_ptr() + tensor.nbytes:
        raise _Unmappable(path)
    offsets = pieces[0].global_offset[skipped + 1 :]
    others = [((offset, offset + length),) for offset, length in zip(offsets, tensor.shape[1:], strict=True)]
    return None if whole == tensor.shape else LocalShard(whole, tensor.shape, selection=(tuple(rows), *others))


def optimizers_in(objects: Sequence[Any]) -> list[Any]:
    """Megatron's optimizers among the objects, with the members of a chain in its place."""
    found = []
    for thing in objects:
        if is_a(thing, "MegatronOptimizer", "megatron"):
            found += optimizers_in(thing.chained_optimizers) if hasattr(thing, "chained_optimizers") else [thing]
    return found


def classes_in(objects: Iterable[Any]) -> set[str]:
    """The names of Megatron Core's classes among the objects, their submodules and the members of their chains."""
    if not hasattr(sys.modules.get("megatron.core"), "__version__"):  # Some forks have a package without one.
        return set()
    given = [thing.module if isinstance(thing, Stage) else thing for thing in objects]
    modules = [module for thing in given if isinstance(thing, nn.Module) for module in thing.modules()]
    kinds = set(map(type, (*given, *modules, *optimizers_in(given))))
    return {base.__name__ for kind in kinds for base in kind.__mro__ if base.__module__.startswith("megatron.core.")}


def parts_of(optimizer: Any, parameters: Sequence[tuple[nn.Parameter, LocalShard | None]]) -> Iterator[ParameterPart]:
    """The parts of these parameters that one of Megatron's optimizers updates on this rank."""
    groups = getattr(optimizer.optimizer, "param_groups", ())
    group_of = {id(master): number for number, group in enumerate(groups) for master in group["params"]}
    is_distributed = is_a(optimizer, "DistributedOptimizer", "megatron")
    float32_masters: dict[int, torch.Tensor] = {}
    if is_distributed and groups:
        for originals, masters in zip(optimizer.model_fp32_groups, optimizer.shard_fp32_groups, strict=True):
            float32_masters |= {id(original): master for original, master in zip(originals, masters, strict=True)}
    for parameter, shard in parameters:
        master = float32_masters.get(id(parameter), getattr(parameter, "main_param", parameter))
        if id(master) not in group_of:
            continue
        part = ParameterPart(parameter, parameter.detach(), master=master, group=group_of[id(master)])
        if shard is not None:
            part = replace(part, whole=shard.whole, selection=shard.selection)
        if is_distributed:
            buffer, dtype, bucket = optimizer.model_param_gbuf_map[parameter]
            own = optimizer.gbuf_ranges[buffer][dtype][bucket]["param_map"][parameter]["param"]
            part = replace(part, weight=part.weight.view(-1)[own.start : own.end])
            if shard is not None and shard.selection is not None:
                part = replace(part, selection=Window(shard.selection, own.start, own.end))
            else:
                part = replace(part, whole=tuple(parameter.shape), start=own.start)
        yield part


def sharded_parameters(wrapper: Any) -> list[nn.Parameter]:
    """The parameters of a model chunk that the distributed optimizer divides among its replicas."""
    is_sharded = getattr(getattr(wrapper, "ddp_config", None), "use_distributed_optimizer", False)
    return [parameter for parameter in wrapper.parameters() if parameter.requires_grad] if is_sharded else []
