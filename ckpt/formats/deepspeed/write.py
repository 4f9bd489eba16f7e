"""Writes DeepSpeed's native files for any world size. DeepSpeed's usual loader reads them without load_universal.

    "deepspeed:zero3,dp=6" ──▶ target/latest, target/global_step100/{zero_pp_rank_0..5_mp_rank_00_*.pt}

The target job must have the same parameters in the same optimizer groups and order. Its zero_optimization must have the
same stage and (for ZeRO-3) sub_group_size, and use neither parameter_alignment nor round_robin_gradients.

Data is streamed one block at a time, whatever the model's size. State that the format cannot store is dropped only with
the user's consent. Invariants:

* master copies, optimizer states, weights and buffers are copied bit for bit, except that weights are rounded from
  the master copies if the source has none or another dtype is requested;
* all parameters of a group have the same states and step (accounting.evened), because DeepSpeed stores one tensor
  per state and one step for each group;
* the target appears with `latest` in it, or not at all.

Each group is stored in its widest dtype, and a parameter that never had a gradient gets zero state.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from ...universal.accounting import FROZEN, is_native, keeps_of
from ...universal.disk import Disk
from ...universal.dtype_conversion import FLOATS, float_dtype
from ...universal.errors import UsageError
from ...universal.model import Checkpoint, safe_path
from ...universal.read import Reader
from ...universal.write.output import Folder
from ..pickles.inert import Global, Ordered
from ..pickles.pickling import Construct, size
from ..streams import MASTER, copy_files, value_of
from ..torch_files.objects import client_values, from_json, tensor_of
from ..torch_files.state_dict import hyper_of
from ..torch_files.write import Tensor, scalar, write_torch
from .experts import LOCAL
from .layout import TargetWorld, flat_group, shard_group
from .modules import KNOWN
from .muon import MOMENTUM, has_whole_matrices
from .tp_rules import info_for
from .tp_split import INFO
from .universal import NATIVE_TAG

STAGE: Final = Global("deepspeed.runtime.zero.config", "ZeroStageEnum")
FRAGMENT: Final = Global("deepspeed.utils.tensor_fragment", "fragment_address")
SCALER: Final = Global("deepspeed.runtime.fp16.loss_scaler", "LossScaler")
SUB_GROUP: Final = 1_000_000_000
"""DeepSpeed's own default of sub_group_size."""
WRITTEN_AS: Final = "0.19.8"
"""The DeepSpeed version that the files claim. Loaders compare it with minimum versions."""


@dataclass(frozen=True, slots=True)
class DeepSpeedTarget:
    reader: Reader
    folder: Path
    disk: Disk
    stage: int
    layout: TargetWorld
    dtype: str
    """The dtype of weights that are rounded from the master copies."""
    rounded: bool = False
    """Whether all weights are rounded from the master copies."""
    tp: int = 1
    rank: int = 0
    """The tensor-parallel rank. `reader` reads its shards."""

    def mp(self, stage: int) -> int:
        """The model-parallel rank of a pipeline stage."""
        return stage * self.tp + self.rank

    @property
    def checkpoint(self) -> Checkpoint:
        return self.reader.checkpoint

    def tensor(self, name: str, state: str, *, dtype: str = "") -> Tensor:
        return tensor_of(self.reader, self.checkpoint.tensor(name, state), dtype)


def write(
    reader: Reader,
    target: Path,
    *,
    variant: str = "zero1",
    dp: int = 0,
    tp: int = 0,
    ep: int = 0,
    dtype: str = "",
    tag: str = "",
    sub_group: int = 0,
    disk: Disk | None = None,
) -> None:
    """Write files for `dp` data-parallel and `tp` tensor-parallel ranks, by default as many as the source had.

    `dtype` is the dtype of the weights.
    """
    checkpoint = reader.checkpoint
    if not checkpoint.groups:
        raise UsageError("the source has no optimizer groups: load plain weights with the model's own loader instead")
    source = checkpoint.metadata.get("source") or {}
    mesh = source.get("mesh") or {}
    config = (source.get("config") or {}).get("zero_optimization") or {}
    sub_group = sub_group or int(config.get("sub_group_size") or SUB_GROUP)
    stage = int(variant.removeprefix("zero"))
    if stage == 3 and any(LOCAL.fullmatch(name) for name, _ in checkpoint.states):
        raise UsageError("DeepSpeed does not load experts under ZeRO-3: choose zero1 or zero2")
    dp, tp = dp or int(mesh.get("dp") or 1), tp or int(mesh.get("tp") or 1)
    parts = parts_of(reader, tp)
    asked, dtype = bool(dtype), weights_dtype(checkpoint, dtype)
    tag = tag or tag_of(checkpoint)
    if not safe_path(tag) or "/" in tag or tag == "latest":  # That is the name of the pointer.
        raise UsageError("the tag is not a valid folder name", tag=tag)
    with Folder(target, disk=disk) as folder:
        for rank, part in enumerate(parts):
            layout = TargetWorld.of(part.checkpoint, dp=dp, ep=ep, sub_group=sub_group)
            if tp > 1 and layout.experts:
                raise UsageError("cannot write experts with tensor parallelism: remove the tp option", tp=tp)
            job = DeepSpeedTarget(part, folder.folder(tag), folder.disk, stage, layout, dtype, asked, tp, rank)
            if stage == 3:
                if layout.pp > 1 or layout.layers:
                    raise UsageError("DeepSpeed does not support a pipeline under ZeRO-3: choose zero1")
                write_models3(job)
            else:
                write_models12(job)
            _write_optimizers(job)
        folder.text("latest", tag)
        copy_files(reader, folder)


def parts_of(reader: Reader, tp: int) -> list[Reader]:
    """Return a reader of each tensor-parallel rank's shards."""
    if tp == 1:
        return [reader]
    from .tp import RankView, divided

    splits = divided(reader.checkpoint, tp)
    return [RankView(reader, splits, rank) for rank in range(tp)]


def tag_of(checkpoint: Checkpoint) -> str:
    """Return the source's tag, which Accelerate and Lightning ask for by name, or else DeepSpeed's default."""
    source = checkpoint.topic("source")
    tag = str(source.get("tag", ""))
    if source.get("is_universal") and NATIVE_TAG not in source:
        tag = tag.removesuffix("_universal")
    return tag or f"global_step{steps_done(checkpoint)}"


def steps_done(checkpoint: Checkpoint) -> int:
    """Return the number of training steps, from DeepSpeed's metadata key or Holdfast's."""
    trainer = checkpoint.metadata.get("trainer") or {}
    found = (trainer.get(key) for key in ("global_steps", "step"))
    return next((step for step in found if type(step) is int), 0)


def weights_dtype(checkpoint: Checkpoint, asked: str) -> str:
    """Return the weights' dtype (BF16, F16 or F32): as requested, else that of the source's weights or config."""
    if asked:
        return float_dtype(asked)
    found = {t.dtype for t in checkpoint.states.values() if t.state == "weight" and t.role == "param"}
    if len(found) == 1:
        return found.pop()
    config = (checkpoint.metadata.get("source") or {}).get("config") or {}
    for key, dtype in (("bf16", "BF16"), ("bfloat16", "BF16"), ("fp16", "F16")):
        if isinstance(config.get(key), dict) and config[key].get("enabled"):
            return dtype
    return "F32"


# ---- model files -------------------------------------------------------------------------------------------


def common_of(job: DeepSpeedTarget) -> dict[str, Any]:
    """Return the non-tensor contents of a model_states file."""
    metadata = job.checkpoint.metadata
    trainer = metadata.get("trainer") or {}
    return {
        "buffer_names": [name for (name, _), t in job.checkpoint.states.items() if t.role == "buffer"],
        "optimizer": None,
        "param_shapes": [],
        "frozen_param_shapes": _frozen_shapes(job),
        "shared_params": {**job.checkpoint.topic("source").get("lost_ties", {}), **job.checkpoint.aliases},
        "frozen_param_fragments": None,
        "lr_scheduler": from_json(metadata.get("scheduler"), job.reader),
        "data_sampler": None,
        "random_ltd": None,
        "skipped_steps": trainer.get("skipped_steps") or 0,
        "global_steps": steps_done(job.checkpoint),
        "global_samples": trainer.get("global_samples") or 0,
        "dp_world_size": job.layout.dp,
        "mp_world_size": job.layout.pp * job.tp,
        "checkpoint_parallel_dimensions": {"pp_degree": job.layout.pp, "tp_degree": job.tp},
        "ds_config": config_of(job),
        "ds_version": WRITTEN_AS,
        **({"num_experts": [len(found) for found in job.layout.experts.values()]} if job.layout.experts else {}),
        **client_of(job),
    }


def _frozen_shapes(job: DeepSpeedTarget) -> Ordered | None:
    """DeepSpeed looks up every frozen parameter of the job in a table, even in an empty one, unless it is None."""
    shapes = Ordered({t.name: size(t.shape) for t in job.checkpoint.states.values() if t.role == "frozen"})
    saved = job.checkpoint.topic("source").get(FROZEN)
    if not saved and job.stage == 1 and is_native(job.checkpoint, keeps_of("deepspeed")):
        return None
    return shapes if saved == "listed" or (shapes and saved != "excluded") else None


def client_of(job: DeepSpeedTarget) -> dict[str, Any]:
    """Return the job's client state, with the splitting rules adapted to the target's tensor-parallel size."""
    source = job.checkpoint.topic("source")
    is_own = is_native(job.checkpoint, keeps_of("deepspeed"))
    found = client_values(job.reader, KNOWN - {"module"}, data_objects=is_own, topics=source.get("has_topics", True))
    found.pop("module", None)  # stored with the module's tensors instead
    if isinstance(found.get(INFO), dict):
        names = [tensor.name for tensor in job.checkpoint.states.values() if tensor.role in ("param", "frozen")]
        source_tp = int((source.get("mesh") or {}).get("tp") or 1)
        found[INFO] = info_for(found[INFO], job.tp, source_tp, names, source.get("kept") or {})
    return found


def config_of(job: DeepSpeedTarget) -> dict[str, Any]:
    """Return the source's configuration. DeepSpeed ignores it, but read.py takes the layout from it."""
    config = (job.checkpoint.metadata.get("source") or {}).get("config")
    config = config if isinstance(config, dict) else {}
    if isinstance(zero := config.get("zero_optimization"), dict) and zero.get("round_robin_gradients"):
        return {**config, "zero_optimization": {**zero, "round_robin_gradients": False}}
    return config


def weight_of(job: DeepSpeedTarget, name: str) -> Tensor:
    """Return a parameter's weight as saved, or rounded from its master copy."""
    value = value_of(job.checkpoint, name)
    if value.role != "param" or value.dtype not in FLOATS or (value.state != MASTER and not job.rounded):
        return job.tensor(name, value.state)
    return job.tensor(name, MASTER, dtype=job.dtype)


def module_of(job: DeepSpeedTarget) -> Ordered:
    """Return the model's state dict without the experts, which have their own files."""
    names = dict.fromkeys(t.name for t in job.checkpoint.states.values() if t.role in ("param", "frozen", "buffer"))
    module = Ordered({name: weight_of(job, name) for name in names if not LOCAL.fullmatch(name)})
    for alias, owner in job.checkpoint.aliases.items():
        module[alias] = module[owner]
    return Ordered({**extra_of(job), **module})


def extra_of(job: DeepSpeedTarget) -> dict[str, Any]:
    """Return the module's non-tensor entries."""
    extra = (job.checkpoint.metadata.get("client") or {}).get("module")
    return from_json(extra, job.reader) if isinstance(extra, dict) else {}


def write_models12(job: DeepSpeedTarget) -> None:
    """Write mp_rank_XX_model_states.pt, and a file for each pipeline layer and each expert."""
    layout = job.layout
    common = common_of(job)
    module = None if layout.pp > 1 or layout.layers else module_of(job)
    shapes = common["frozen_param_shapes"]
    frozen = None
    if module and shapes is not None and module.keys() >= shapes.keys():  # or every rank would load rank 0's experts
        frozen = Ordered({name: module[name] for name in shapes})
    for stage in range(layout.pp):
        local = [layout.local(group, stage, 0) for group in layout.groups]
        value = {
            "module": module,
            **common,
            "param_shapes": [Ordered({name: size(shape_of(job, name)) for name in names}) for names in local],
            "frozen_param_shapes": shapes if module else None,
            "frozen_param_fragments": frozen,
        }
        write_torch(job.folder / f"mp_rank_{job.mp(stage):02d}_model_states.pt", value, disk=job.disk)
    for layer, prefix in layout.layers.items():
        names = dict.fromkeys(n for n, _ in job.checkpoint.states if n.startswith(prefix))
        tensors = Ordered({n.removeprefix(prefix): weight_of(job, n) for n in names})
        rank = f"-model_{job.rank:02d}" if job.tp > 1 else ""
        write_torch(job.folder / f"layer_{int(layer):02d}{rank}-model_states.pt", tensors, disk=job.disk)
    for index, experts in enumerate(layout.experts.values()):
        for expert, names_ in experts.items():
            file = f"layer_{index}_expert_{expert}_mp_rank_00_model_states.pt"
            write_torch(job.folder / file, {name: weight_of(job, name) for name in names_}, disk=job.disk)


def shape_of(job: DeepSpeedTarget, name: str) -> tuple[int, ...]:
    return job.checkpoint.tensor(job.layout.model_name(name), MASTER).shape


# ---- optimizer files ----------------------------------------------------------------------------------------


def group_states(checkpoint: Checkpoint, names: list[str]) -> tuple[list[str], float | None]:
    """Return the states that each parameter of a group has, and their common step."""
    if not names:
        return [], None
    states = sorted(t.state for t in checkpoint.states.values() if t.name == names[0] and t.role == "optim")
    return states, checkpoint.steps.get(names[0])


def head_of(job: DeepSpeedTarget) -> dict[str, Any]:
    saved = (job.checkpoint.metadata.get("scaler") or {}).get("state")
    dynamic = bool((saved.get("state") or {}).get("dynamic")) if isinstance(saved, dict) else False
    is_deepspeed = isinstance(saved, dict) and str(saved.get("$object", "")).startswith("deepspeed.")
    scaler = from_json(saved) if is_deepspeed else Construct(SCALER, (), {"cur_scale": 1.0, "dynamic": False}, new=True)
    return {"loss_scaler": scaler, "dynamic_loss_scale": dynamic, "overflow": False}


def clip_of(job: DeepSpeedTarget) -> dict[str, Any]:
    """Return clip_grad if the source saved it; ZeRO-3 and others do not.

    If it is omitted, the target job's own setting applies, whereas 0 would disable clipping.
    """
    saved = (job.checkpoint.metadata.get("scaler") or {}).get("clip_grad")
    return {} if saved is None else {"clip_grad": saved}


def _write_optimizers(job: DeepSpeedTarget) -> None:
    prefix = "bf16_" if job.dtype == "BF16" else ""
    for stage in range(job.layout.pp):
        for rank in range(job.layout.dp):
            inner = _optim3(job, rank) if job.stage == 3 else _optim12(job, stage, rank)
            value = {"optimizer_state_dict": inner, "ds_config": config_of(job), "ds_version": WRITTEN_AS}
            name = f"{prefix}zero_pp_rank_{rank}_mp_rank_{job.mp(stage):02d}_optim_states.pt"
            write_torch(job.folder / name, value, disk=job.disk)


def _step_entry(job: DeepSpeedTarget, step: float | None) -> dict[str, Any]:
    """An optimizer that counts in integers would round its bias correction differently with a tensor."""
    if step is None:
        return {}
    is_plain = (job.checkpoint.metadata.get("source") or {}).get("plain_steps")
    return {"step": step if is_plain else scalar(step)}


def _optim12(job: DeepSpeedTarget, stage: int, rank: int) -> dict[str, Any]:
    layout = job.layout
    fp32, state, groups, paddings, counts, mappings, aligned = [], {}, [], [], [], [], []
    for index, group in enumerate(layout.groups):
        names = layout.local(group, stage, rank)
        models = [layout.model_name(name, rank) for name in names]
        world, place = layout.place(group, rank)
        flat = flat_group(names, [layout.sizes[name] for name in models], world, place)
        states, step = group_states(job.checkpoint, models)
        fp32.append(flat.tensor(job.reader, models, MASTER, padded=False))
        entry = _step_entry(job, step)
        state[index] = {**entry, **{s: flat.tensor(job.reader, models, s, padded=True) for s in states}}
        if MOMENTUM in states and has_whole_matrices(group.hyper, config_of(job)):
            matrices = flat.with_whole_parameters([layout.sizes[name] for name in models])
            state[index][MOMENTUM] = matrices.tensor(job.reader, models, MOMENTUM)
        groups.append({**layout.hyper(group), "params": [index]})
        paddings.append(flat.tail)
        counts.append(world)
        aligned.append([0] * len(names))
        mappings.append(
            Ordered({n: Construct(FRAGMENT, (), {"numel": c, "start": at}, new=True) for n, c, at in flat.fragments})
        )
    return {
        **head_of(job),
        **clip_of(job),
        "base_optimizer_state": {"state": state, "param_groups": groups},
        "single_partition_of_fp32_groups": fp32,
        "zero_stage": Construct(STAGE, (job.stage,)),
        "group_paddings": paddings,
        "param_alignment_paddings": aligned,
        "partition_count": counts,
        "ds_version": WRITTEN_AS,
        "param_slice_mappings": mappings,
    }


def write_models3(job: DeepSpeedTarget) -> None:
    """Write zero_pp_rank_D_mp_rank_MM_model_states.pt: placeholders, buffers, and slices of frozen parameters."""
    layout, checkpoint = job.layout, job.checkpoint
    common = common_of(job)
    module = Ordered(extra_of(job))
    frozen = common["frozen_param_shapes"]
    for name in dict.fromkeys(t.name for t in checkpoint.states.values() if t.role in ("param", "frozen", "buffer")):
        buffer = value_of(checkpoint, name).role == "buffer"
        module[name] = weight_of(job, name) if buffer else Tensor(job.dtype, (0,), tuple)
    for alias, owner in checkpoint.aliases.items():
        module[alias] = module[owner]
    shapes = [Ordered({n: size(shape_of(job, n)) for n in part}) for _, part in layout.sub_groups()]
    for rank in range(layout.dp):
        slices = Ordered()
        for name in frozen or ():
            value = value_of(checkpoint, name)
            shard = shard_group([value.elements], layout.dp, rank)
            slices[name] = shard.tensor(job.reader, [name], value.state)
        model = {"module": module, **common, "param_shapes": shapes}
        model["frozen_param_fragments"] = None if frozen is None else slices
        name = f"zero_pp_rank_{rank}_mp_rank_{job.mp(0):02d}_model_states.pt"
        write_torch(job.folder / name, model, disk=job.disk)


def _optim3(job: DeepSpeedTarget, rank: int) -> dict[str, Any]:
    layout, checkpoint = job.layout, job.checkpoint
    subs = list(layout.sub_groups())
    flats, state = [], {}
    for number, (_, names) in enumerate(subs):
        shard = shard_group([layout.sizes[name] for name in names], layout.dp, rank)
        states, step = group_states(checkpoint, names)
        flats.append(shard.tensor(job.reader, names, MASTER))
        entry = _step_entry(job, step)
        state[number] = {**entry, **{s: shard.tensor(job.reader, names, s) for s in states}}
    groups = [
        {**hyper_of(checkpoint.groups[i].hyper), "params": [k for k, (owner, _) in enumerate(subs) if owner == i]}
        for i in range(len(layout.groups))
    ]
    return {
        "zero_stage": Construct(STAGE, (3,)),
        **head_of(job),
        "partition_count": layout.dp,
        "optimizer_state_dict": {"state": state, "param_groups": groups},
        "fp32_flat_groups": flats,
    }
