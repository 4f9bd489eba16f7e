"""Finds the model's tensors in a rank's model_states file: its module, and its slices of frozen parameters.

The only tensor data that is read is that of the job's own values, to compare the ranks.

Invariant: roles (param, frozen, buffer) come from the files and are never guessed from a name.
"""

import json
import math
import os
import re
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

from ...universal.errors import CorruptError
from ...universal.geometry import full_box, share
from ..builder import Builder
from ..torch_files.optimizer import BUFFERS
from ..torch_files.read import Stored, every_tensor, explain, is_counts, opened, plain
from .autoep import router_aliases, stacks_of
from .zero import explain_padding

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
_LOCATION: Final = r'(?<="\$tensor": \[)"[^"]*", \d+'
"""A tensor's file and offset in the text of plain()."""
_COMPARED_BYTES_MAX: Final = 16 << 20
Shapes = Mapping[str, tuple[int, ...]]


def job_of(model: Mapping[str, Any]) -> dict[str, Any]:
    """Return the job's own values in a model_states file, and the non-tensor entries of its module."""
    found = {key: value for key, value in model.items() if key not in KNOWN and (value or key not in ENGINE)}
    module = model.get("module")
    extra = {k: v for k, v in module.items() if not isinstance(v, Stored)} if isinstance(module, dict) else {}
    return {**found, **({"module": extra} if extra else {})}


def is_same(root: Path, one: Any, other: Any) -> bool:
    """Whether two ranks have saved the same value. Tensors beyond _COMPARED_BYTES_MAX count as different."""
    texts = [json.dumps(plain(value), sort_keys=True) for value in (one, other)]
    if texts[0] == texts[1] or len({re.sub(_LOCATION, "", text) for text in texts}) > 1:
        return texts[0] == texts[1]
    tensors = [[tensor for _, tensor in every_tensor(value)] for value in (one, other)]
    if len(tensors[0]) != len(tensors[1]) or sum(tensor.nbytes for tensor in tensors[0]) > _COMPARED_BYTES_MAX:
        return False
    return all(_stored_bytes(root, a) == _stored_bytes(root, b) for a, b in zip(*tensors, strict=True))


def _stored_bytes(root: Path, tensor: Stored) -> bytes:
    with opened(root / tensor.file) as fd:
        return os.pread(fd, tensor.nbytes, tensor.offset)


def shapes_of(model: Mapping[str, Any], file: str) -> list[dict[str, tuple[int, ...]]]:
    """Return param_shapes: for each optimizer group, the shapes of its parameters in order. ZeRO-0 has none."""
    groups = model.get("param_shapes")
    if groups is None:
        return []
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
    frozen = frozen_shapes(model, file).keys()
    listed = {name for group in shapes_of(model, file) for name in group}
    # ZeRO-1 does not list frozen parameters, and ZeRO-0 lists no parameters at all.
    trained = (listed or module.keys()) - frozen
    tensors = {name: tensor for name, tensor in module.items() if isinstance(tensor, Stored)}
    shared = _second_names(tensors, {*listed, *frozen, *buffers}) | router_aliases(model) | shared_of(model, file)
    # With exclude_frozen_parameters, a tensor may be stored only under its second name.
    shared = {alias: owner for alias, owner in shared.items() if owner in tensors}
    for name, tensor in tensors.items():
        if only_buffers and (shared.get(name, name) in listed or shared.get(name, name) in frozen):
            explain(tensor)  # ZeRO-3's placeholder, or a parameter that happened to be gathered
        elif name in shared:
            continue
        elif not only_buffers:
            add_value(builder, name, tensor, is_buffer=name in buffers, is_trained=name in trained)
        elif name in buffers or tensor.elements:
            builder.add_tensor(name, "buffer", tensor, role="buffer")
    builder.aliases.update(shared)
    for alias in shared.keys() & tensors.keys():
        builder.add_replica(shared[alias], tensors[alias])


def add_value(builder: Builder, name: str, tensor: Stored, *, is_buffer: bool, is_trained: bool) -> None:
    """Add one tensor of a state dict."""
    if is_buffer:
        builder.add_tensor(name, "buffer", tensor, role="buffer")
    else:
        builder.add_tensor(name, "weight", tensor, role="param" if is_trained else "frozen")


def _second_names(tensors: Mapping[str, Stored], listed: Collection[str]) -> dict[str, str]:
    """Find the ties that shared_params omits: all without ZeRO, and those of a module with two names in its parent."""
    names: dict[Stored, list[str]] = {}
    for name, tensor in tensors.items():
        names.setdefault(tensor, []).append(name)
    found: dict[str, str] = {}
    for tensor, same in names.items():
        owners = [name for name in same if name in listed] or (same[:1] if tensor.elements else [])
        if len(owners) == 1:
            found |= {name: owners[0] for name in same if name != owners[0]}
    return found


def add_module_replica(builder: Builder, model: Mapping[str, Any]) -> list[str]:
    """Add the buffers of a further ZeRO-3 rank. Return the running statistics, which each rank has its own of."""
    statistics = []
    for name, tensor in model["module"].items():
        if not (isinstance(tensor, Stored) and tensor.elements):
            continue
        owner = builder.aliases.get(name, name)
        is_buffer = (owner, "buffer") in builder.facts
        if is_buffer and name.rpartition(".")[2] in BUFFERS:
            statistics.append(name)
            explain(tensor)
        elif is_buffer:
            builder.add_replica(owner, tensor)
        elif (owner, "fp32") in builder.facts or (owner, "weight") in builder.facts:
            explain(tensor)  # a placeholder, as in add_module()
    return statistics


def add_frozen_replicas(builder: Builder, model: Mapping[str, Any]) -> None:
    """Add the second copy that ZeRO-2 stores of each frozen parameter."""
    for name, tensor in (model.get("frozen_param_fragments") or {}).items():
        if layer := stacks_of(model).get(name):
            rows = tensor.slab(((0, layer["num_local_experts"]), *full_box(tensor.shape[1:])))
            builder.repeated.setdefault((name, "weight"), []).append(rows)
        elif isinstance(tensor, Stored):
            builder.add_replica(name, tensor)


def add_frozen_slices(builder: Builder, model: Mapping[str, Any], rank: int, world: int, file: str) -> None:
    """Add this rank's ZeRO-3 slice of each frozen parameter."""
    fragments = model.get("frozen_param_fragments") or {}
    for name, shape in frozen_shapes(model, file).items():
        tensor = fragments.get(name)
        if not isinstance(tensor, Stored):
            raise CorruptError("the slice of a frozen parameter is missing", file=file, name=name)
        ((start, stop),) = share((math.prod(shape),), 0, rank, world)
        builder.add(name, "weight", tensor.dtype, shape, tensor.flat_slab(start, stop, 0), role="frozen")
        explain_padding(tensor, stop - start, -(-math.prod(shape) // world))
