"""Reads the files in which each FSDP rank has saved its own state dicts, in place and without torch.

    {model,optim,extra_state}_world_size_N_rank_R.pt     fsdp_config.json     huggingface/{config.json, tokenizer}

FSDP1's optimizer keeps flat tensors whose layout is in no file, so its state is listed as not read.
"""

import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from ...universal.accounting import FRAMEWORK, UNREAD, UNREAD_OPTIMIZER, some
from ...universal.errors import CorruptError, IncompleteError, MappingError, UsageError
from ...universal.file_kinds import kinds_of
from ...universal.inventory import with_files
from ...universal.model import Checkpoint, Kept
from ..builder import Builder
from ..configs import MODEL_CONFIG, read_json
from ..deepspeed.files import listed
from ..frameworks.optimizers import OptimizerCollector
from ..frameworks.parameter_order import by_position
from ..torch_files.optimizer import BUFFERS, is_optimizer_state
from ..torch_files.read import Stored, explain, is_shard, number, read_torch
from ..torch_files.state_dict import add_model
from .shards import explain_meshes, join_shards, mesh_of, replicated

FORMAT: Final = "fsdp-ranks"
FILE: Final = "{}_world_size_{}_rank_{}.pt"
CONFIG: Final = "fsdp_config.json"
COMPANIONS: Final = "huggingface/"
SCHEDULER: Final = "lr_scheduler"
EXTRA: Final = "extra_state"
"""The name of the third file, and of the list of the ranks' own values among the job's values."""
_MODEL: Final = r"model_world_size_([1-9]\d{0,5})_rank_\d+\.pt"


def detect(path: Path) -> bool:
    """Whether the path is a folder with a rank's model file."""
    return path.is_dir() and any(re.fullmatch(_MODEL, name) for name in listed(path))


def open(path: Path) -> Checkpoint:
    """Open the checkpoint as slabs over the original files."""
    names = set(listed(path))
    worlds = sorted({int(match[1]) for name in names if (match := re.fullmatch(_MODEL, name))})
    if len(worlds) > 1:
        raise UsageError("the folder has the files of several world sizes", sizes=worlds, next="keep one set in it")
    builder = Builder()
    models, states, extras = (_read(builder, path, names, kind, worlds[0]) for kind in ("model", "optim", EXTRA))
    unread = _add_model(builder, models)
    optimizers = OptimizerCollector(builder, path, by_position([name for name, _ in builder.facts]))
    if any(states):
        try:
            optimizers.add(_optimizer(path, states), "the optimizer")
        except MappingError as error:
            unread.append(f"{UNREAD_OPTIMIZER}: {error.message}")
            explain(states)
    buffers = [name for name, state in builder.facts if state == "buffer" and (name, state) not in builder.repeated]
    notes = optimizers.notes + [f"running statistics are those of rank 0: {some(buffers)}"] * bool(buffers)
    source = {"framework": FORMAT, "version": "", "mesh": {"dp": worlds[0]}, "notes": notes}
    metadata: dict[str, Any] = {"source": source | ({UNREAD: unread} if unread else {})}
    metadata[FRAMEWORK] = {"name": FORMAT, "optimizers": optimizers.entries, **_mesh_facts(models[0])}
    present = {EXTRA: extras, SCHEDULER: extras and SCHEDULER in extras[0], CONFIG: CONFIG in names}
    metadata["source"]["absent"] = [name for name, is_there in present.items() if not is_there]
    if extras and extras[0].get(SCHEDULER):
        metadata["scheduler"] = builder.split_client(extras[0][SCHEDULER], "scheduler", tuples=True)
    explain([extra.get(SCHEDULER) for extra in extras[1:]])  # every rank has the same schedule
    own = [{key: value for key, value in extra.items() if key != SCHEDULER} for extra in extras]
    metadata["client"] = builder.split_client({**optimizers.rest, **({EXTRA: own} if any(own) else {})}, tuples=True)
    for name in [name for name in (MODEL_CONFIG, COMPANIONS + MODEL_CONFIG) if (path / name).is_file()][:1]:
        metadata["model_config"] = read_json(path, name)
        metadata["source"]["config_beside"] = name == MODEL_CONFIG
        builder.parsed.append(name)
    builder.parsed += names & {CONFIG}
    kept: dict[str, Kept] = {"rng": "absent", "data": "absent", "optimizer": optimizers.completeness}
    kept["scheduler"] = "exact" if "scheduler" in metadata else "absent"
    return _with_companions(builder.checkpoint(path, FORMAT, metadata=metadata, completeness=kept))


def _read(builder: Builder, root: Path, names: set[str], kind: str, world: int) -> list[dict[str, Any]]:
    """Return each rank's dictionary of one kind, or nothing if no rank has saved one."""
    files = [FILE.format(kind, world, rank) for rank in range(world)]
    missing = [file for file in files if file not in names]
    if missing == files and kind != "model":
        return []
    if missing:
        raise IncompleteError(f"the files of {len(missing)} of {world} ranks are missing", missing=missing[:8])
    builder.parsed += files
    values = [read_torch(root, file) or {} for file in files]
    for file, value in zip(files, values, strict=True):
        if not isinstance(value, dict) or (kind != EXTRA and value.keys() != values[0].keys()):
            raise CorruptError("a rank's file is not a state dict with the keys of rank 0", file=file)
    return values


def _add_model(builder: Builder, models: Sequence[dict[str, Any]]) -> list[str]:
    """Add the tensors, and describe the other entries. FSDP shards every parameter, so the rest are buffers."""
    first = models[0]
    sharded = {name: join_shards(name, [model[name] for model in models]) for name in first if is_shard(first[name])}
    whole = {name: value for name, value in first.items() if isinstance(value, Stored)}
    explain_meshes(model[name] for model in models for name in sharded)
    add_model(builder, sharded or whole)
    for name, tensor in whole.items():
        copies = [model[name] for model in models[1:]]
        if any((copy.dtype, copy.shape) != (tensor.dtype, tensor.shape) for copy in copies):
            raise MappingError("the ranks have different parts of a tensor, but not their positions", name=name)
        if sharded:
            builder.add_tensor(name, "buffer", tensor, role="buffer")
        if name.rpartition(".")[2] in BUFFERS:
            explain(copies)  # open() names them
        elif name not in builder.aliases:
            builder.repeated[name, "buffer" if sharded else "weight"] = [copy.slab() for copy in copies]
    others = [str(name) for name in first if name not in sharded and name not in whole]
    explain([model.get(name) for model in models for name in others if not isinstance(model.get(name), dict)])
    return [f"entries of the model that are not plain tensors: {some(others)}"] if others else []


def _optimizer(root: Path, ranks: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Join the ranks' optimizers. Raises MappingError if the files do not show how."""
    if not all(is_optimizer_state(rank) and rank["state"].keys() == ranks[0]["state"].keys() for rank in ranks):
        raise MappingError("the ranks have not saved the state of the same parameters")
    joined: dict[Any, dict[str, Any]] = {}
    for index, state in ranks[0]["state"].items():
        for key, first in state.items():
            values = [rank["state"][index][key] for rank in ranks]
            if isinstance(first, Stored) and first.shape and key != "step" and len(ranks) > 1:
                raise MappingError("their shards have no recorded positions, as with FSDP1")
            if key == "step" and len({number(root, value) for value in values}) > 1:
                raise CorruptError("one parameter has two step counts: the files come from different saves")
            joined.setdefault(index, {})[key] = (
                join_shards(f"{key} {index}", values) if is_shard(first) else replicated(values)
            )
    explain_meshes(value for rank in ranks for state in rank["state"].values() for value in state.values())
    explain([rank["param_groups"] for rank in ranks[1:]])
    return {**ranks[0], "state": joined}


def _mesh_facts(model: dict[str, Any]) -> dict[str, str]:
    """Return what write.py needs for a mesh that equals the one which the same program creates."""
    if (mesh := next(filter(None, map(mesh_of, model.values())), None)) is None:
        return {}
    names = mesh.get("_mesh_dim_names") or mesh.get("mesh_dim_names") or [""]
    facts = {"device": str(mesh.get("_device_type") or mesh.get("device_type")), "form": "tensor"}
    if layout := mesh.get("_layout"):
        facts["form"] = "axes" if layout.get("axes") else "layout"
    return facts | ({"axis": str(names[0])} if len(names) == 1 else {})


def _with_companions(checkpoint: Checkpoint) -> Checkpoint:
    """List the tokenizer's files as if they were beside the weights, where from_pretrained() looks for them."""
    checkpoint = with_files(checkpoint)
    kinds = kinds_of(name.removeprefix(COMPANIONS) for name in checkpoint.opaque)
    moved = [name for name, kind in kinds.items() if kind == "companion" and name not in checkpoint.opaque]
    names = {COMPANIONS + name: name for name in moved}
    metadata = {**checkpoint.metadata, FRAMEWORK: {**checkpoint.topic(FRAMEWORK), "companions": moved}}
    return replace(
        checkpoint, metadata=metadata, opaque={names.get(name, name): span for name, span in checkpoint.opaque.items()}
    )
