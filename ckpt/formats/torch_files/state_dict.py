"""Reads and writes a single torch.save file that holds a state dict or a dictionary of state dicts.

    {"model": {"w": T}, "optimizer": {"state": {0: {"exp_avg": T}}, "param_groups": [...]}, "step": 3}

The model is found under one of the conventional keys. An optimizer's numbered states are assigned to the model's
parameters in order, as torch's own optimizers do, but only if every shape fits.

Invariants: tensors that share exactly the same memory are tied and stay tied. Anything unrecognized is kept as
metadata.
"""

import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import reduce
from pathlib import Path
from typing import Any, Final

from ...universal.accounting import AVERAGE, UNAVERAGED
from ...universal.disk import Disk
from ...universal.errors import MappingError, UsageError
from ...universal.hyperparameters import restored
from ...universal.model import Checkpoint, Kept, ParamGroup, TensorState
from ...universal.read import Reader
from ...universal.write.output import Folder
from ..builder import Builder
from ..pickles.inert import MODULE_PARTS, Instance, Ordered
from ..streams import master_of, parameters, value_of
from .objects import client_values, from_json, tensor_of, unused
from .optimizer import BUFFERS, GUESSED, is_optimizer_state, match_optimizer
from .read import Stored, inner_tensors, is_shard, is_torch
from .write import Tensor, scalar, write_torch

MODELS: Final = ("model", "state_dict", "model_state_dict", "module", "params")
OPTIMIZERS: Final = ("optimizer", "optimizer_state_dict", "optim")
SCHEDULERS: Final = ("scheduler", "lr_scheduler", "lr_scheduler_state_dict", "scheduler_state_dict")
UNMATCHED: Final = "the optimizer's states cannot be matched to parameters reliably; kept as values"
ONE_RANK: Final = (
    "this is one rank's file of a Megatron checkpoint: with tensor, pipeline or expert parallelism, it has only that "
    "rank's part of the model; for the complete model, have Megatron save it with --ckpt-format torch_dist"
)
MakeTensor = Callable[[Reader, TensorState], Any]
"""Returns what stands for a tensor in a state dict that is being written."""


def detect(path: Path) -> bool:
    """Whether the path is a file that starts like torch.save's or has one of their conventional extensions."""
    return path.is_file() and (path.suffix in (".pt", ".pth", ".bin", ".ckpt") or is_torch(path))


def checkpoint_of(path: Path, value: Any) -> Checkpoint:
    """Build a checkpoint from the `value` that was read from `path`."""
    if not isinstance(value, dict):
        if not _has_tensors(value):
            raise MappingError("not a dictionary of tensors", file=path.name, kind=type(value).__name__)
        value = {MODELS[0]: value}
    if any(map(is_shard, value.values())):
        advice = "pass a folder with each rank's model_world_size_N_rank_R.pt"
        raise UsageError("the file has one rank's shards of a model", file=path.name, next=advice)
    builder = Builder()
    keys = {"model": next((key for key in MODELS if _has_tensors(value.get(key))), "")}
    rest = with_trained_model(value, keys["model"])
    if keys["model"]:
        nesting = _nesting(rest[keys["model"]])
        if left := add_model(builder, rest.pop(keys["model"])):
            rest[keys["model"]] = left
    else:
        apart = {key: item for key, item in value.items() if key in SCHEDULERS or is_optimizer_state(item)}
        model = {key: item for key, item in value.items() if key not in apart}
        nesting = _nesting(model)
        rest = add_model(builder, model) | apart
    kept: dict[str, Kept] = dict.fromkeys(("rng", "data", "scheduler", "optimizer"), "absent")
    notes = [ONE_RANK] if _may_be_one_rank(path, value) else []
    metadata: dict[str, Any] = {}
    listed = rest.pop("param_names", None)
    optimizers = [key for key, item in rest.items() if is_optimizer_state(item)]
    chosen = main_optimizer(optimizers)
    found = match_optimizer(builder, path.parent, rest.get(chosen), listed)
    if found is not None:
        kept["optimizer"], keys["optimizer"] = "remapped" if found.guessed else "exact", chosen
        notes += [GUESSED] if found.guessed else []
        optimizers.remove(chosen)
        rest = {key: item for key, item in rest.items() if key != chosen} | ({chosen: found.rest} if found.rest else {})
    elif listed is not None:
        rest["param_names"] = listed
    notes += [f"{key}: {UNMATCHED}" for key in optimizers]
    keys["scheduler"] = next((key for key in SCHEDULERS if isinstance(rest.get(key), dict)), "")
    if keys["scheduler"]:
        scheduler = rest.pop(keys["scheduler"])
        metadata["scheduler"] = builder.split_client(scheduler, keys["scheduler"], tuples=True)
        kept["scheduler"] = "exact"
    metadata["client"] = builder.split_client(rest, tuples=True)
    source = {"framework": "torch", "version": "", "mesh": {}, "keys": {word: key for word, key in keys.items() if key}}
    metadata["source"] = {**source, **({"notes": notes} if notes else {}), **({"nesting": nesting} if nesting else {})}
    return builder.checkpoint(path.parent, "torch", metadata=metadata, completeness=kept)


def with_trained_model(value: Mapping[Any, Any], key: str) -> dict[Any, Any]:
    """Return a file's entries with the trained weights under `key`, even if an average was saved in their place."""
    found = dict(value)
    if key and _has_tensors(found.get(UNAVERAGED)):
        found[AVERAGE] = found[key]
        found[key] = found.pop(UNAVERAGED)
    return found


def main_optimizer(keys: Sequence[str]) -> str:
    """Return the key of the model's optimizer among those of a file's optimizers, or ""."""
    return next((key for key in OPTIMIZERS if key in keys), keys[0] if len(keys) == 1 else "")


def _may_be_one_rank(path: Path, value: Mapping[Any, Any]) -> bool:
    """Megatron's saved arguments tell even if the file was moved. Without them, its folder's name does."""
    arguments = value.get("args")
    if isinstance(arguments, Instance):
        sizes = [arguments.get(f"{kind}model_parallel_size") for kind in ("", "tensor_", "pipeline_", "expert_")]
        if any(isinstance(size, int) and size > 1 for size in sizes):
            return True
    return re.fullmatch(r"mp_rank(_\d+)+", Path(os.path.abspath(path)).parent.name) is not None


def _has_tensors(value: Any) -> bool:
    return any(isinstance(item, Stored) or _has_tensors(item) for _, item in _inside(value))


def _inside(value: Any) -> Iterable[tuple[Any, Any]]:
    """Return the children of a dictionary, list or pickled module, named as in a state dict."""
    if inner := inner_tensors(value):
        return inner.items()
    if isinstance(value, Instance):
        parts = [value.get(part) for part in MODULE_PARTS]
        module = all(isinstance(part, dict) for part in parts)
        return [pair for part in parts for pair in part.items() if pair[1] is not None] if module else ()
    return value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, (list, tuple)) else ()


def _nesting(model: Any, path: tuple[str | int, ...] = ()) -> list[list[Any]]:
    """Return [key path, "dict" or "list"] for each container of tensors in a model, outermost first."""
    found: list[list[Any]] = []
    for key, item in _inside(model) if not isinstance(model, Instance) else ():
        if type(key) in (str, int) and _has_tensors(item) and not inner_tensors(item):
            only_tensors = isinstance(item, (list, tuple)) and all(isinstance(one, Stored) for one in item)
            found += [[[*path, key], "list" if only_tensors else "dict"], *_nesting(item, (*path, key))]
    return found


def add_model(builder: Builder, model: Any, prefix: str = "") -> dict[Any, Any]:
    """Add every tensor as a parameter, naming nested ones by their path. Return the non-tensor entries."""
    owners: dict[tuple[Any, ...], str] = {}

    def walk(items: Iterable[tuple[Any, Any]], path: str) -> dict[Any, Any]:
        left = {}
        for key, item in items:
            name = f"{path}{key}"
            state, role = ("buffer", "buffer") if name.rpartition(".")[2] in BUFFERS else ("weight", "param")
            if isinstance(item, Stored) and (name, state) not in builder.facts and name not in builder.aliases:
                place = (item.file, item.offset, item.shape, item.strides, item.dtype)
                owner = owners.setdefault(place, name) if item.elements else name
                if owner == name:
                    builder.add_tensor(name, state, item, role=role)  # type: ignore[arg-type]
                else:
                    builder.aliases[name] = owner
            elif tensors := inner_tensors(item):
                attributes = {word: its for word, its in item.state.items() if word not in tensors}
                left[key] = Instance(item.args[0], (), attributes | walk(tensors.items(), f"{name}."))
                builder.subclasses.append(name)
            elif _has_tensors(item):
                inner = walk(_inside(item), f"{name}.")
                own = item.state if isinstance(item, Instance) else {}
                inner |= {word: its for word, its in own.items() if not word.startswith("_") and word != "training"}
                left.update({key: inner} if inner else {})
            else:
                left[key] = item
        return left

    return walk(_inside(model), prefix)


# ---- writing ------------------------------------------------------------------------------------------------


def model_of(reader: Reader, *, masters: bool = False, make: MakeTensor = tensor_of) -> Ordered:
    """Return the model's state dict. Tied parameters share a storage. `masters` uses the fp32 master copies."""
    checkpoint = reader.checkpoint
    model = Ordered()
    for name in parameters(checkpoint):
        model[name] = make(reader, (master_of if masters else value_of)(checkpoint, name))
    for alias, owner in checkpoint.aliases.items():
        if owner in model:
            model[alias] = model[owner]
    return model


def nested(model: Ordered, nesting: Any) -> Ordered:
    """Put the tensors of a flat state dict back into the containers that _nesting() recorded."""
    kinds = {tuple(path): kind for path, kind in nesting} if isinstance(nesting, list) else {}
    prefixes = {".".join(map(str, path)) + ".": path for path in sorted(kinds, key=len, reverse=True)}
    found = Ordered()
    for name, tensor in model.items():
        prefix = next((prefix for prefix in prefixes if name.startswith(prefix)), "")
        place = found
        for key in prefixes.get(prefix, ()):
            place = place.setdefault(key, Ordered())
        place[name.removeprefix(prefix)] = tensor
    for path in (path for path in prefixes.values() if kinds[path] == "list"):
        parent = reduce(lambda place, key: place.get(key, {}), path[:-1], found)
        items = parent.get(path[-1], {})
        if items and items.keys() == set(map(str, range(len(items)))):
            parent[path[-1]] = [items[str(index)] for index in range(len(items))]
    return found


def optimizer_of(
    reader: Reader, groups: Sequence[ParamGroup] | None = None, make: MakeTensor = tensor_of
) -> dict[str, Any]:
    """Build torch's optimizer.state_dict() for some groups, by default all of the checkpoint's."""
    checkpoint = reader.checkpoint
    groups = checkpoint.groups if groups is None else groups
    states: dict[str, list[TensorState]] = {}
    for tensor in checkpoint.states.values():
        if tensor.role == "optim":
            states.setdefault(tensor.name, []).append(tensor)
    numbers = {name: i for i, name in enumerate(name for group in groups for name in group.params)}
    state: dict[int, Any] = {}
    for name, i in numbers.items():
        entry = {"step": scalar(checkpoint.steps[name])} if name in checkpoint.steps else {}
        entry.update({tensor.state: make(reader, tensor) for tensor in states.get(name, [])})
        if entry:
            state[i] = entry
    listed = [{**hyper_of(group.hyper), "params": [numbers[n] for n in group.params]} for group in groups]
    return {"state": state, "param_groups": listed}


def hyper_of(hyper: Mapping[str, Any]) -> dict[str, Any]:
    """Restore hyperparameters to torch's types, which JSON lacks: betas is a tuple, and a rate may be a tensor."""
    return restored(hyper, lambda small: Tensor(small.dtype, small.shape, lambda: (small.data,)))


def write(reader: Reader, target: Path, *, masters: bool = False, disk: Disk | None = None) -> None:
    """Write {"model", "optimizer", "param_names", "scheduler"} and the job's own values to one file.

    With `masters`, the fp32 master copies are written as the model. If the source was also a torch.save file, its keys
    and nesting are restored, and a bare state dict stays bare.
    """
    checkpoint = reader.checkpoint
    if not checkpoint.states:
        raise UsageError("the checkpoint has no tensors", format=checkpoint.format)
    keys = _keys(checkpoint)
    source = checkpoint.topic("source")
    model = nested(model_of(reader, masters=masters), source.get("nesting"))
    bare = source.get("framework") == "torch" and "model" not in source.get("keys", MODELS)
    value: dict[str, Any] = model if bare else {keys["model"]: model}
    if checkpoint.groups:
        value[keys["optimizer"]] = optimizer_of(reader)
        if GUESSED not in source.get("notes", ()):  # A reader would take the names for certain.
            value["param_names"] = [list(group.params) for group in checkpoint.groups]
    if checkpoint.metadata.get("scheduler") is not None:
        value[keys["scheduler"]] = from_json(checkpoint.metadata["scheduler"], reader)
    more = client_values(reader)
    odd = more.get(keys["optimizer"])
    if isinstance(odd, dict) and isinstance(odd.get("state"), dict):
        numbers = {name: i for i, name in enumerate(name for group in checkpoint.groups for name in group.params)}
        odd["state"] = {numbers.get(name, name): state for name, state in odd["state"].items()}
    left = join(value, more)
    if left:
        value[unused("client", value)] = left
    with Folder(target, disk=disk, single="file.pt") as folder:
        write_torch(folder.path / "file.pt", value, disk=folder.disk)


def join(base: dict[Any, Any], more: Mapping[Any, Any]) -> dict[Any, Any]:
    """Merge `more` into `base` recursively without overwriting. Return the entries that conflicted."""
    left = {}
    for key, item in more.items():
        if key not in base:
            base[key] = item
            continue
        inner = join(base[key], item) if isinstance(base[key], dict) and isinstance(item, dict) else item
        if inner != {}:
            left[key] = inner
    return left


def _keys(checkpoint: Checkpoint) -> dict[str, str]:
    """Return the keys for the model, optimizer and scheduler, preferring those that the source used."""
    found = {"model": MODELS[0], "optimizer": OPTIMIZERS[0], "scheduler": SCHEDULERS[0]}
    named = checkpoint.topic("source").get("keys")
    own = {**found, **{word: key for word, key in (named if isinstance(named, dict) else {}).items() if word in found}}
    return own if len({str(key) for key in own.values()}) == len(own) else found
