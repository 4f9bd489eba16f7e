"""Finds the model's tensors in DeepSpeed's files: a rank's module, pipeline layers, and frozen parameter slices.

    mp_rank_00_model_states.pt   module {"embed.weight": ...}         uses the model's names
    layer_03-model_states.pt     {"up.weight": ...}                   is "3.up.weight", or part of a tied module

A tied pipeline module ("tied_modules.embed.weight") is stored in the file of each layer that uses it, under a name that
does not identify the module. It is recognized by its names and shapes. If those are ambiguous, its weight is omitted;
its fp32 master copy is still available. Only names and locations are read, never tensor data.

Invariant: roles (param, frozen, buffer) come from the files and are never guessed from a name.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from ...universal.errors import CorruptError
from ...universal.geometry import share
from ..builder import Builder
from ..torch_files.read import Stored, is_counts, read_torch
from .files import DeepSpeedFiles, check_layers

KNOWN: Final = frozenset(
    (
        *("module", "buffer_names", "lr_scheduler"),
        *("param_shapes", "frozen_param_shapes", "frozen_param_fragments", "shared_params"),
        *("skipped_steps", "global_steps", "global_samples"),
        *("dp_world_size", "mp_world_size", "checkpoint_parallel_dimensions", "ds_config", "ds_version"),
        *("num_experts", "ds_autoep_layers"),
    )
)
"""Recognized keys. All others are the job's own: what it passed to save_checkpoint, and what its engine stores."""
ENGINE: Final = ("optimizer", "data_sampler", "random_ltd", "sparse_tensor_module_names")
"""Keys that DeepSpeed's engine always writes, even if they are empty."""
Shapes = Mapping[str, tuple[int, ...]]


def job_of(model: Mapping[str, Any]) -> dict[str, Any]:
    """Return the job's own values in a model_states file, and the non-tensor entries of its module."""
    found = {key: value for key, value in model.items() if key not in KNOWN and (value or key not in ENGINE)}
    module = model.get("module")
    extra = {k: v for k, v in module.items() if not isinstance(v, Stored)} if isinstance(module, dict) else {}
    return {**found, **({"module": extra} if extra else {})}


def shapes_of(model: Mapping[str, Any], file: str) -> list[dict[str, tuple[int, ...]]]:
    """Return param_shapes: for each optimizer group, the shapes of its parameters in order."""
    groups = model.get("param_shapes")
    if isinstance(groups, dict):
        groups = [groups]
    if not isinstance(groups, (list, tuple)) or not all(isinstance(group, dict) for group in groups):
        raise CorruptError("the model_states file has no param_shapes", file=file)
    return [_checked(group, file) for group in groups]


def _checked(group: Mapping[Any, Any], file: str) -> dict[str, tuple[int, ...]]:
    for name, shape in group.items():
        if not isinstance(shape, (tuple, list)) or not is_counts(tuple(shape)):
            raise CorruptError("a parameter has an invalid shape", file=file, name=name)
    return {str(name): tuple(shape) for name, shape in group.items()}


def buffers_of(model: Mapping[str, Any], file: str) -> set[str]:
    """Return the validated buffer_names."""
    names = model.get("buffer_names") or ()
    if not isinstance(names, (list, tuple)) or not all(isinstance(name, str) for name in names):
        raise CorruptError("buffer_names is not a list of strings", file=file)
    return set(names)


def shared_of(model: Mapping[str, Any], file: str) -> dict[str, str]:
    """Return shared_params, the tied parameters as alias -> owner."""
    shared = model.get("shared_params") or {}
    if not isinstance(shared, dict):
        raise CorruptError("shared_params is not a dictionary", file=file)
    return {str(alias): str(owner) for alias, owner in shared.items()}


def frozen_shapes(model: Mapping[str, Any], file: str) -> dict[str, tuple[int, ...]]:
    """Return frozen_param_shapes, which ZeRO-1 does not record."""
    frozen = model.get("frozen_param_shapes") or {}
    if not isinstance(frozen, dict):
        raise CorruptError("frozen_param_shapes is not a dictionary", file=file)
    return _checked(frozen, file)


def add_module(builder: Builder, model: Mapping[str, Any], file: str, *, only_buffers: bool = False) -> None:
    """Add the tensors of a rank's module. A tied tensor is added once, under its owner's name."""
    module = model.get("module")
    if module is None:
        return
    if not isinstance(module, dict):
        raise CorruptError("the module in the model_states file is not a dictionary", file=file)
    buffers = buffers_of(model, file)
    frozen = set(frozen_shapes(model, file))
    # ZeRO-1 does not list frozen parameters, and ZeRO-0 lists no parameters at all.
    trained = {n for group in shapes_of(model, file) for n in group} if model.get("param_shapes") else module.keys()
    shared = shared_of(model, file)
    for name, tensor in module.items():
        if not isinstance(tensor, Stored) or name in shared or (only_buffers and name not in buffers):
            continue
        if name in buffers:
            builder.add_tensor(name, "buffer", tensor, role="buffer")
        else:
            builder.add_tensor(name, "weight", tensor, role="param" if name in trained - frozen else "frozen")


def add_frozen_slices(builder: Builder, model: Mapping[str, Any], rank: int, world: int, file: str) -> None:
    """Add this rank's ZeRO-3 slice of each frozen parameter."""
    fragments = model.get("frozen_param_fragments") or {}
    for name, shape in frozen_shapes(model, file).items():
        tensor = fragments.get(name)
        if not isinstance(tensor, Stored):
            raise CorruptError("the slice of a frozen parameter is missing", file=file, name=name)
        ((start, stop),) = share((math.prod(shape),), 0, rank, world)
        builder.add(name, "weight", tensor.dtype, shape, tensor.flat_slab(start, stop, 0), role="frozen")


def add_layers(
    builder: Builder, root: Path, files: DeepSpeedFiles, stages: Sequence[Sequence[Shapes]], tp: int = 0
) -> dict[str, str]:
    """Add the pipeline layers' weights: "up.weight" in layer_03 is "3.up.weight". Tied modules are matched by shape.

    `stages` has the shapes on tensor-parallel rank `tp`, whose files are read. Returns the name prefix of each layer
    that could be identified.
    """
    shapes = {name: shape for stage in stages for group in stage for name, shape in group.items()}
    numbered = {int(name.split(".", 1)[0]) for name in shapes if name.split(".", 1)[0].isdigit()}
    if not files.layers:
        return {}
    prefixes: dict[str, str] = {}
    check_layers(files, numbered, {}, tp)
    tied = _tied(shapes)
    for (layer, _), file in sorted(item for item in files.layers.items() if item[0][1] == tp):
        tensors = read_torch(root, file)
        if not isinstance(tensors, dict):
            raise CorruptError("the layer file does not contain a dictionary", file=file)
        found = {str(name): tensor for name, tensor in tensors.items() if isinstance(tensor, Stored)}
        prefix = f"{layer}." if layer in numbered or not found else _tied_prefix(found, tied)
        if prefix is not None:
            prefixes[str(layer)] = prefix
            for name, tensor in found.items():
                role = "param" if f"{prefix}{name}" in shapes else "frozen"
                builder.add_tensor(f"{prefix}{name}", "weight", tensor, role=role)  # type: ignore[arg-type]
    return prefixes


def _tied(shapes: Shapes) -> dict[str, dict[str, tuple[int, ...]]]:
    """Prefix "tied_modules.embed." -> local name -> shape."""
    found: dict[str, dict[str, tuple[int, ...]]] = {}
    for name, shape in shapes.items():
        parts = name.split(".")
        if parts[0] == "tied_modules" and len(parts) > 2:
            found.setdefault(f"tied_modules.{parts[1]}.", {})[".".join(parts[2:])] = shape
    return found


def _tied_prefix(tensors: Mapping[str, Stored], tied: Mapping[str, Shapes]) -> str | None:
    local = {name: tensor.shape for name, tensor in tensors.items()}
    fits = [prefix for prefix, shapes in tied.items() if dict(shapes) == local]
    return fits[0] if len(fits) == 1 else None
