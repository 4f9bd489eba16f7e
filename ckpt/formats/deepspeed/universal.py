"""Reads DeepSpeed's universal checkpoints, which have one folder per parameter and one file per state.

    global_step3_universal/zero/embed.weight/{fp32,exp_avg,exp_avg_sq,step}.pt     ZeRO-1, 2: shaped, with hints
                                                                                   ZeRO-3: flat, no step
                           zero/optimizer_state.pt                                 hyperparameters
                           *_model_states.pt                                       copied from the source

Shapes, groups, buffers and frozen parameters come from the model files.

Invariant: every parameter that the model lists has an fp32 state. Otherwise the error names the missing ones.
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from ...universal.errors import CorruptError, IncompleteError, MappingError
from ...universal.model import Checkpoint, safe_path
from ..builder import Builder
from ..torch_files.read import Stored, explain, number, plain, read_torch
from .files import classify, folder_of, listed
from .modules import add_frozen_replicas, add_frozen_slices, add_module, add_module_replica, shapes_of
from .read import NAMES, STATE, Opened, OptimizerFacts, add_buffers3, finished, layers_of

ZERO: Final = "zero"
LATEST: Final = "latest_universal"
GLOBAL_STATE: Final = "optimizer_state.pt"
SUB_GROUPS: Final = "zero3_sub_group_params"
NATIVE_TAG: Final = "native_tag"
"""Key in GLOBAL_STATE and the topic `source`: the job's own tag, if it ends like that of a universal checkpoint."""


def detect(path: Path) -> bool:
    """Whether the path is a folder with zero/ in it, or a parent whose latest_universal names one that is current."""
    return path.is_dir() and (folder_of(path, LATEST) / ZERO / GLOBAL_STATE).is_file() and not _is_outdated(path)


def _is_outdated(path: Path) -> bool:
    """A job that has resumed from a universal checkpoint saves native ones, and updates only `latest`."""
    native = folder_of(path)
    universal = folder_of(path, LATEST)
    if classify(listed(universal)).optim:  # The job has saved under the same tag.
        return True
    return native not in (path, universal) and native.is_dir() and _saved_steps(native) > _saved_steps(universal)


def _saved_steps(folder: Path) -> int:
    files = classify(listed(folder))
    match read_torch(folder, files.first(), names=NAMES) if files.model or files.model3 else None:
        case {"global_steps": int(steps)}:
            return steps
    return 0


def open(path: Path) -> Checkpoint:
    """Open the checkpoint as slabs over the parameters' files."""
    root = folder_of(path, LATEST)
    files = classify(listed(root))
    first = files.first()
    main = read_torch(root, first, names=NAMES)
    if not isinstance(main, dict):
        raise CorruptError("not a model_states file of DeepSpeed", file=first)
    opened = Opened(root, files, main)
    stage3 = not files.model
    models = {mp: file for (dp, mp), file in files.model3.items() if dp == 0} if stage3 else files.model
    missing = [mp for mp in range(opened.mp) if mp not in models]
    if missing:
        raise IncompleteError(f"model_states of {len(missing)} model-parallel ranks are missing", ranks=missing[:8])
    for rank in range(opened.mp):
        opened.models[rank] = main if models[rank] == first else opened.read(models[rank])
    opened.create_builders()
    for rank, model in () if stage3 else opened.models.items():
        add_module(opened.builders[rank], model, models[rank])
        add_frozen_replicas(opened.builders[rank], model)
    optimizer = read_torch(root, f"{ZERO}/{GLOBAL_STATE}", names=NAMES)
    found = _states(opened, optimizer)
    for (rank, mp), file in sorted(files.model3.items()):
        model = opened.read(file)
        if stage3:
            add_frozen_slices(opened.builders[mp], model, rank, opened.dp, file)
            add_buffers3(opened, model, rank, mp)
            opened.compare(model)
        else:  # A folder for all stages has the same model in both forms.
            add_module_replica(opened.builders[mp], model)
            explain([model.get(key) for key in main if key != "module"])
    opened.layers = layers_of(opened)
    _untrained(opened)
    checkpoint = finished(opened, found, "deepspeed:universal")
    if optimizer.get(NATIVE_TAG) != (source := checkpoint.topic("source"))["tag"]:
        return checkpoint
    return replace(checkpoint, metadata={**checkpoint.metadata, "source": {**source, NATIVE_TAG: source["tag"]}})


def _untrained(opened: Opened) -> None:
    """Account for the folders of buffers and frozen parameters, which repeat the model files' values in float32."""
    for (name, _), (_, _, role) in opened.builder.facts.items():
        path = f"{ZERO}/{name}/fp32.pt"
        if role in ("buffer", "frozen") and safe_path(path) and (opened.root / path).is_file():
            value = read_torch(opened.root, path, names=NAMES)
            explain(value.get("param") if isinstance(value, dict) else value)


def _states(opened: Opened, optimizer: Any) -> OptimizerFacts:
    if not isinstance(optimizer, dict):
        raise CorruptError("the universal checkpoint's optimizer state is not a dictionary", file=GLOBAL_STATE)
    inner: dict[str, Any] = optimizer[STATE] if isinstance(optimizer.get(STATE), dict) else {}
    groups = optimizer.get("param_groups") or inner.get("param_groups")
    if not isinstance(groups, list) or not all(isinstance(group, dict) for group in groups):
        raise CorruptError("the universal checkpoint has no hyper-parameters", file=GLOBAL_STATE)
    merged: dict[str, tuple[int, ...]] = {}
    for model in opened.models.values():
        shapes = shapes_of(model, "")
        owners = _owners(groups, len(shapes))
        for owner, group in zip(owners, shapes, strict=True):
            opened.builder.group(owner, groups[owner], list(group))
            merged.update({name: opened.full_shape(name, shape) for name, shape in group.items()})
    missing = [name for name in merged if not (opened.root / ZERO / name / "fp32.pt").is_file()]
    if missing:
        raise IncompleteError(f"{len(missing)} of {len(merged)} parameters are missing", missing=missing[:8])
    # ds_to_universal leaves the first ZeRO-3 rank's partition here, beside the complete states that it has made of it.
    explain(
        [optimizer.get("fp32_flat_groups"), optimizer.get("overflow"), inner.get("state"), inner.get("param_groups")]
    )
    shared = _shared_steps(opened.root, inner)
    steps: dict[str, float | None] = {}
    for index, names in (optimizer.get(SUB_GROUPS) or {}).items():
        steps |= dict.fromkeys(names, number(opened.root, inner["state"].get(index, {}).get("step")))
    for name, shape in merged.items():
        _parameter(opened.builder, opened.root, name, shape, steps.get(name, shared))
    stage = 3 if not opened.files.model else 1
    extra = {"clip_grad": plain(optimizer.get("clip_grad"))}
    return OptimizerFacts(stage, scaler=plain(optimizer.get("loss_scaler")), extra=extra)


def _owners(groups: list[Any], shapes: int) -> list[int]:
    if len(groups) == shapes:
        return list(range(shapes))
    counts = [len(group["params"]) if isinstance(group.get("params"), list) else 1 for group in groups]
    if sum(counts) == shapes:
        return [index for index, count in enumerate(counts) for _ in range(count)]
    raise MappingError(
        "the hyper-parameter groups do not match the parameter groups", groups=len(groups), shapes=shapes
    )


def _shared_steps(root: Path, inner: Mapping[str, Any]) -> float | None:
    """Return the step on which all flat groups agree, because ZeRO-3 folders have no per-parameter step."""
    states = inner.get("state")
    steps = {number(root, s.get("step")) for s in states.values()} if isinstance(states, dict) else set()
    return steps.pop() if len(steps) == 1 else None


def _parameter(builder: Builder, root: Path, name: str, shape: tuple[int, ...], shared: float | None) -> None:
    if not safe_path(name) or "/" in name:
        raise CorruptError("a parameter's name is not a valid folder name", name=name[:100])
    step: float | None = shared
    for file in listed(root / ZERO / name):
        state = file.removesuffix(".pt")
        if state == file:
            continue
        path = f"{ZERO}/{name}/{file}"
        value = read_torch(root, path, names=NAMES)
        if state == "step":
            step = number(root, value)
            continue
        tensor = value.get("param") if isinstance(value, dict) else value
        if not isinstance(tensor, Stored):
            raise CorruptError("a state file contains no tensor", file=path)
        if isinstance(value, dict) and value.get("is_expert_param"):
            raise MappingError(
                "AutoEP experts stored in one tensor are not supported",
                file=path,
                next="convert the checkpoint that ds_to_universal was given",
            )
        if tensor.shape not in (shape, (math.prod(shape),)) or not tensor.contiguous:
            raise MappingError(
                "a state's shape differs from its parameter's", file=path, shape=shape, found=tensor.shape
            )
        slab = tensor.flat_slab(0, tensor.elements, 0)
        builder.add(name, state, tensor.dtype, shape, slab, role="param" if state == "fp32" else "optim")
    if step is not None:
        builder.step(name, step)
