"""Writes DeepSpeed's universal checkpoints, which jobs of any world size load with load_universal.

    target/latest_universal, target/global_step3_universal/zero/embed.weight/{fp32,exp_avg,exp_avg_sq,step}.pt ...

As with ds_to_universal, a folder has the model files and step counts of either ZeRO-1 and 2, or ZeRO-3. DeepSpeed
0.20.4 loads both forms under any stage but refuses a mixture, while 0.19 needs the form of the job's stage. No folder
serves both releases under every stage, so the default is the mixture if a release before 0.20 is installed.

DeepSpeed's universal loader has limits that no file can work around (seen in 0.19.8). Under ZeRO-3 it applies the first
group's hyperparameters and a single step to all groups, and it loads neither buffers nor frozen parameters. Native
files (write.py) have none of these limits. The invariants of write.py apply here too.
"""

import re
from collections.abc import Callable
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import Any, Final

from holdfast.proto.versions import parse_version

from ...universal.disk import Disk
from ...universal.errors import UsageError
from ...universal.model import Checkpoint, safe_path
from ...universal.read import Reader
from ...universal.write.output import Folder
from ..pickles.inert import Global
from ..pickles.pickling import Construct
from ..streams import MASTER, copy_files
from ..torch_files.objects import from_json
from ..torch_files.state_dict import hyper_of
from ..torch_files.write import scalar, write_torch
from .experts import LOCAL
from .layout import TargetWorld
from .tp_rules import Rules
from .tp_split import INFO
from .universal import GLOBAL_STATE, LATEST, NATIVE_TAG, SUB_GROUPS, ZERO
from .write import (
    SUB_GROUP,
    WRITTEN_AS,
    DeepSpeedTarget,
    clip_of,
    group_states,
    head_of,
    tag_of,
    weights_dtype,
    write_models3,
    write_models12,
)


def _has_old_deepspeed() -> bool:
    return _is_deepspeed_before(0, 20)


def _needs_bare_tensors() -> bool:
    """ZeRO-3 loads only bare tensors in 0.19.0, and both forms in 0.19.8. The other stages need dictionaries."""
    return _is_deepspeed_before(0, 19, 8)


def _is_deepspeed_before(*release: int) -> bool:
    try:
        version = metadata.version("deepspeed")
    except metadata.PackageNotFoundError:
        return False
    return parse_version(version).release < release


def _universal_tag(checkpoint: Checkpoint) -> str:
    """Only DeepSpeed's default tag gets the usual suffix, because a job asks for any other by name."""
    if checkpoint.topic("source").get("is_universal"):
        return str(checkpoint.topic("source")["tag"])
    return re.sub(r"^global_step\d+$", r"\g<0>_universal", tag_of(checkpoint))


def default_form_note() -> str:
    """Return which releases of DeepSpeed load a folder that is written without a variant."""
    option = "--to deepspeed-universal:zero2 or :zero3"
    if _needs_bare_tensors():
        return f"the folder is for the installed DeepSpeed, under ZeRO stage 1 or 2; otherwise, pass {option}"
    if _has_old_deepspeed():
        return f"the folder is for the installed DeepSpeed, under any ZeRO stage; for 0.20 or newer, pass {option}"
    return f"the folder is for DeepSpeed 0.20.4 or newer; for an older one, name the job's stage with {option}"


def write(reader: Reader, target: Path, *, variant: str = "", tag: str = "", disk: Disk | None = None) -> None:  # noqa: C901
    """Write a universal checkpoint, with one folder of states per parameter."""
    checkpoint = reader.checkpoint
    names = [name for group in checkpoint.groups for name in group.params]
    if not names:
        raise UsageError("the source has no optimizer groups, so DeepSpeed would have nothing to resume")
    if any(LOCAL.fullmatch(name) for name, _ in checkpoint.states):
        raise UsageError("DeepSpeed's universal loader does not support experts: write native files (deepspeed:zero2)")
    if any(not safe_path(name) or "/" in name for name in names):
        raise UsageError("a parameter's name is not a valid folder name")
    if any(group.hyper.get("use_muon") for group in checkpoint.groups):
        raise UsageError("DeepSpeed's universal loader misplaces Muon's momentum: write native files (deepspeed:zero2)")
    is_mixed = not variant and _has_old_deepspeed()
    is_zero3 = variant == "zero3" if variant or is_mixed else checkpoint.topic("source").get("stage") == 3
    is_bare = is_zero3 and _needs_bare_tensors()
    tag = tag or _universal_tag(checkpoint)
    if not safe_path(tag) or "/" in tag:
        raise UsageError("the tag is not a valid folder name", tag=tag)
    layout = TargetWorld.of(checkpoint, dp=1, ep=1, sub_group=SUB_GROUP)
    if is_zero3 and layout.layers:
        raise UsageError("DeepSpeed does not support a pipeline under ZeRO-3: choose zero1")
    with Folder(target, disk=disk) as folder:
        job = DeepSpeedTarget(
            reader, folder.folder(tag), folder.disk, 3 if is_zero3 else 2, layout, weights_dtype(checkpoint, "")
        )
        hints = hints_of(checkpoint)
        (write_models3 if is_zero3 else write_models12)(job)
        if is_mixed and not layout.layers:
            write_models3(replace(job, stage=3))
        for group in checkpoint.groups:
            states, at = group_states(checkpoint, list(group.params))
            for name in group.params:
                inner = folder.folder(f"{tag}/{ZERO}/{name}")
                for state in (MASTER, *states):
                    value = job.tensor(name, state)
                    atom = {**hints(name, value.shape), "param": value}
                    write_torch(inner / f"{state}.pt", value if is_bare else atom, disk=job.disk)
                if at is not None and not is_zero3:
                    write_torch(inner / "step.pt", scalar(at), disk=job.disk)
        for tensor in checkpoint.states.values():
            if tensor.role in ("buffer", "frozen"):
                inner = folder.folder(f"{tag}/{ZERO}/{tensor.name}")
                wide = "F32" if tensor.dtype in ("BF16", "F16") else ""
                atom = {"param": job.tensor(tensor.name, tensor.state, dtype=wide)}
                write_torch(inner / "fp32.pt", atom, disk=job.disk)
        _global_state(job, folder.folder(f"{tag}/{ZERO}"), is_mixed=is_mixed)
        folder.text(LATEST, tag)
        copy_files(reader, folder)


SUB_PARAMS: Final = Global("deepspeed.checkpoint.universal_checkpoint", "SubparamShape")


def hints_of(checkpoint: Checkpoint) -> Callable[[str, tuple[int, ...]], dict[str, Any]]:
    """Return a function from a parameter's name and shape to the hints for splitting it over tensor-parallel ranks."""
    info = (checkpoint.metadata.get("client") or {}).get(INFO)
    mesh = (checkpoint.metadata.get("source") or {}).get("mesh") or {}
    if not isinstance(info, dict) or int(mesh.get("tp") or 1) == 1:
        return lambda name, shape: {"cat_dim": 0}
    rules = Rules(from_json(info))

    def hints(name: str, shape: tuple[int, ...]) -> dict[str, Any]:
        found = rules.hints(name, shape)
        if "sub_param_shape" in found:
            state = {"patterns": [name], "shape": found["sub_param_shape"], "partition_dim": found.pop("partition_dim")}
            found["sub_param_shape"] = Construct(SUB_PARAMS, (), state, new=True)
        return found

    return hints


def _global_state(job: DeepSpeedTarget, folder: Path, *, is_mixed: bool) -> None:
    checkpoint = job.checkpoint
    groups = [{**hyper_of(group.hyper), "params": [i]} for i, group in enumerate(checkpoint.groups)]
    state = {}
    for i, group in enumerate(checkpoint.groups):
        step = group_states(checkpoint, list(group.params))[1]
        state[i] = {"step": scalar(step)} if step is not None else {}
    value = {
        **head_of(job),
        **clip_of(job),
        "ds_version": WRITTEN_AS,
        "param_groups": groups,
    }
    if (tag := tag_of(checkpoint)).endswith("_universal"):
        value[NATIVE_TAG] = tag
    if job.stage == 3 or is_mixed:
        value["optimizer_state_dict"] = {"state": state, "param_groups": groups}
    if job.stage == 3:
        value[SUB_GROUPS] = {group.index: list(group.params) for group in checkpoint.groups}
    write_torch(folder / GLOBAL_STATE, value, disk=job.disk)
