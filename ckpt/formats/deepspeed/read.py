"""Reads DeepSpeed checkpoints in place: ZeRO-0 to 3, with pipelines, tied and frozen parameters, and experts.

    folder/latest ──▶ folder/global_step3/*.pt ──▶ open() ──▶ Checkpoint over the original bytes

Neither torch nor deepspeed is needed. One small pickle per file is parsed, and none is executed.

Model-parallel rank mp is tensor-parallel rank mp % tp of pipeline stage mp // tp. Tensor-parallel shards are joined as
universal_checkpoint_info describes (tp.py); without it, the checkpoint is rejected. Invariants:

* missing files are detected by name and reported as a grid, before any of the ranks' files is opened;
* files from different saves (with different step counts) are rejected;
* states and steps stay per parameter, and hyperparameters per group.
"""

import contextlib
import math
import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final

from ...universal.accounting import AUTOEP, FROZEN, UNREAD, UNREAD_OPTIMIZER, UNREAD_VALUES, some
from ...universal.errors import CorruptError, IncompleteError, MappingError, UnsupportedError
from ...universal.model import Checkpoint, Kept
from ..builder import TOPICS, Builder
from ..pickles.inert import Global, Instance
from ..torch_files.read import Stored, explain, plain, read_torch
from .autoep import Stacked, stacks_of
from .experts import Experts
from .files import GATHER, DeepSpeedFiles, check_grid, check_layers, classify, folder_of, listed
from .layers import is_rounded_master, numbers_in, prefixes_of, shapes_from_slices, tensors_in_file
from .modules import (
    add_frozen_replicas,
    add_frozen_slices,
    add_module,
    add_module_replica,
    add_value,
    buffers_of,
    is_same,
    job_of,
    shapes_of,
    shared_of,
)
from .muon import has_whole_matrices
from .tp_split import INFO, Split
from .zero import ZeroPartition, original_order, partition, recomputed, scattered, sliced

NAMES: Final = frozenset(
    [
        ("deepspeed.runtime.fp16.loss_scaler", "LossScaler"),
        ("deepspeed.runtime.fp16.loss_scaler", "DynamicLossScaler"),
        ("deepspeed.runtime.zero.config", "ZeroStageEnum"),
        ("deepspeed.utils.tensor_fragment", "fragment_address"),
        ("deepspeed.checkpoint.universal_checkpoint", "SubparamShape"),
    ]
)
STATE: Final = "optimizer_state_dict"


@dataclass(slots=True)
class Opened:
    """The state of a checkpoint that is being opened."""

    root: Path
    files: DeepSpeedFiles
    main: Mapping[str, Any]
    models: dict[int, Mapping[str, Any]] = field(default_factory=dict)
    builder: Builder = field(default_factory=Builder)
    layers: dict[str, str] = field(default_factory=dict)
    """For a pipeline: layer number -> name prefix of its parameters."""
    tp: int = 1
    builders: list[Builder] = field(default_factory=list)
    """One per model-parallel rank. All of them add to `builder`."""
    splits: dict[str, Split] = field(default_factory=dict)
    kept: dict[str, str] = field(default_factory=dict)
    """Parameters whose split cannot be reproduced for another tensor-parallel size -> the reason."""
    differing: set[str] = field(default_factory=set)
    """Keys of the job's own values that differ between ranks."""
    odd: set[str] = field(default_factory=set)
    """Optimizer states that could not be interpreted."""
    layer_files: dict[int, dict[int, dict[str, Stored]]] = field(default_factory=dict)
    """The Layers of each tensor-parallel rank."""
    expert_layers: list[str] = field(default_factory=list)
    has_own_groups: bool = False
    """Whether the stages of a pipeline have different optimizer groups."""

    def trained(self, tp: int) -> dict[str, tuple[int, ...]]:
        """Return the shapes of a tensor-parallel rank's trainable parameters, in all stages."""
        models = (model for mp, model in self.models.items() if mp % self.tp == tp)
        return {name: shape for model in models for group in shapes_of(model, "") for name, shape in group.items()}

    @property
    def buffers(self) -> set[str]:
        return {name for model in self.models.values() for name in buffers_of(model, "")}

    def _layer_shapes(self, tp: int) -> dict[str, tuple[int, ...]]:
        layers = self.layer_files.get(tp, {})
        prefixes = prefixes_of(layers, self.trained(tp), lambda name, tensor: False)
        shapes = {prefixes[n] + name: tensor.shape for n, layer in layers.items() for name, tensor in layer.items()}
        return {name: shapes[name] for name in sorted(shapes.keys() - self.buffers)}

    def _read_layers(self) -> None:
        """List the layer files, and restore the param_shapes that a bf16 pipeline without ZeRO omits."""
        for (number, tp), file in sorted(self.files.layers.items()):
            self.layer_files.setdefault(tp, {})[number] = tensors_in_file(self.root, file)
        for mp, model in self.models.items():
            if model.get("module") is None and self.files.layers:
                listed = [name for group in shapes_of(model, "") for name in group]
                check_layers(self.files, numbers_in(listed), {}, mp % self.tp)
        if not self.files.optim or self.files.experts or any(shapes_of(m, "") for m in self.models.values()):
            return
        with contextlib.suppress(UnsupportedError):  # The optimizers are then kept as values.
            self.models = {mp: {**model, "param_shapes": self._sliced_shapes(mp)} for mp, model in self.models.items()}

    def _sliced_shapes(self, mp: int) -> list[dict[str, tuple[int, ...]]]:
        ranks = [_inner(self, dp, mp)["param_slice_mappings"] for dp in range(self.dp)]
        layers = self.layer_files.get(mp % self.tp, {})
        return [shapes_from_slices(group, layers, self.files.optim[0, mp]) for group in zip(*ranks, strict=True)]

    @property
    def stages(self) -> list[list[str]]:
        """The names of each pipeline stage's trainable parameters."""
        first = [model for mp, model in self.models.items() if mp % self.tp == 0]
        return [[name for group in shapes_of(m, "") for name in group] for m in first]

    def create_builders(self) -> None:
        """Determine the tensor-parallel size and create each rank's builder. Call it after reading all model files."""
        dims = self.main.get("checkpoint_parallel_dimensions")
        dims = dims if isinstance(dims, dict) else {}
        recorded, pp = dims.get("tp_degree"), dims.get("pp_degree")
        # Before 0.19 the size is not recorded. Infer it from the ranks that have a module, or from the layer files.
        guessed = self.mp if self.main.get("module") is not None else max(self.files.layers_tp, 1)
        self.tp = recorded if type(recorded) is int and recorded > 0 else guessed
        fits = self.mp % self.tp == 0 and (type(pp) is not int or pp * self.tp == self.mp)
        if not fits or self.files.layers_tp > self.tp:
            raise CorruptError(
                "the number of ranks does not match the recorded parallel sizes", ranks=self.mp, tp=self.tp, pp=pp
            )
        self._read_layers()
        self.builders = [self.builder] * self.mp
        if self.mp > 1:
            from .tp import Sharded, splits_of  # imported lazily, because this case is rare

            if self.tp > 1:
                self.splits, self.kept = splits_of(self.main, self.models, [*map(self._layer_shapes, range(self.tp))])
            tied = [frozenset(names) for names in self.earlier()]
            self.builders = [
                Sharded.of(self.builder, mp % self.tp, self.splits, tied[mp // self.tp]) for mp in range(self.mp)
            ]

    def earlier(self) -> Iterator[set[str]]:
        """Yield each pipeline stage's parameters that an earlier stage also has. They must be tied."""
        seen: set[str] = set()
        for stage in self.stages:
            again = seen.intersection(stage)
            untied = next((name for name in sorted(again) if not name.startswith("tied_modules.")), None)
            if untied is not None:
                raise CorruptError(
                    "an untied parameter is on two pipeline stages", name=untied, stages=self.mp // self.tp
                )
            yield again
            seen.update(stage)

    def full_shape(self, name: str, shape: tuple[int, ...]) -> tuple[int, ...]:
        """Return a parameter's complete shape, given the shape of the shard that the model file lists."""
        return self.splits[name].shape if name in self.splits else shape

    @property
    def dp(self) -> int:
        return max(int(self.main.get("dp_world_size") or 1), self.files.dp, 1)

    @property
    def mp(self) -> int:
        return max(self.files.mp, 1)

    def compare(self, model: Mapping[str, Any]) -> None:
        """Record which of the job's own values differ on another rank."""
        one, other = job_of(self.main), job_of(model)
        keys = (one.keys() | other.keys()) - {"optimizer"}
        self.differing |= {key for key in keys - self.differing if not is_same(self.root, one.get(key), other.get(key))}
        if model is not self.main:
            explain([model.get("lr_scheduler"), *(other.get(key) for key in keys & one.keys())])

    def read(self, file: str) -> Mapping[str, Any]:
        value = read_torch(self.root, file, names=NAMES)
        if not isinstance(value, dict):
            raise CorruptError("not a file of a DeepSpeed checkpoint", file=file)
        return value


def detect(path: Path) -> bool:
    """Whether the folder, or the tag that its `latest` names, contains files with DeepSpeed's names."""
    folder = folder_of(path) if path.is_dir() else path
    if not folder.is_dir():
        return False
    files = classify(listed(folder))
    return bool(files.model or files.model3) and bool(files.optim or not (folder / "zero").is_dir())


def open(path: Path) -> Checkpoint:
    """Open the checkpoint as slabs over the original files."""
    root = folder_of(path)
    files = classify(listed(root))
    first = files.first()
    opened = Opened(root, files, read_torch(root, first, names=NAMES))
    if not isinstance(opened.main, dict) or "module" not in opened.main:
        raise CorruptError("not a model_states file of DeepSpeed", file=first)
    _refuse_unsupported(root, opened.main)
    stage = 3 if files.model3 else 1 if files.optim else 0
    mp = int(opened.main.get("mp_world_size") or 1)
    check_grid(files, dp=int(opened.main.get("dp_world_size") or 1), mp=mp, stage=stage)
    for rank in range(opened.mp):
        file = files.model3[0, rank] if stage == 3 else files.model[rank]
        opened.models[rank] = opened.main if file == first else opened.read(file)
        same_save(opened.main, opened.models[rank], file)
    opened.create_builders()
    if stage == 3:
        return finished(opened, _zero3(opened))
    if stage and any(shapes_of(model, first) for model in opened.models.values()):
        return finished(opened, _zero12(opened))
    return finished(opened, _without_zero(opened))


def _refuse_unsupported(root: Path, main: Mapping[str, Any]) -> None:
    """These layouts would otherwise look as if they lacked files or elements."""
    zero = (main.get("ds_config") or {}).get("zero_optimization")
    if (root / "offloaded_tensors").is_dir():
        raise UnsupportedError("states offloaded to NVMe are not supported", found="offloaded_tensors/", next=GATHER)
    if isinstance(zero, dict) and 0 < zero.get("mics_shard_size", 0) < main["dp_world_size"]:
        raise UnsupportedError("MiCS is not supported", mics_shard_size=zero["mics_shard_size"], next=GATHER)


def same_save(one: Mapping[str, Any], other: Mapping[str, Any], file: str) -> None:
    """Reject a file from a different save, which shows in its step count or world size."""
    for key in ("global_steps", "dp_world_size", "mp_world_size"):
        if one.get(key) != other.get(key):
            raise CorruptError(
                "the files come from different saves", file=file, differs=key, one=one.get(key), other=other.get(key)
            )


@dataclass(slots=True)
class OptimizerFacts:
    """Information that only the optimizer files contain."""

    stage: int
    optimizer: Kept = "exact"
    scaler: Any = None
    extra: dict[str, Any] = field(default_factory=dict)
    values: dict[str, Any] | None = None
    """What replaces the entry "optimizer" among the job's own values."""


def _without_zero(opened: Opened) -> OptimizerFacts:
    """Read ZeRO-0. Its optimizers number their states, which can be matched only if one file has everything."""
    files = opened.files
    if opened.mp == 1 and not (files.layers or files.experts or files.optim or opened.main.get("num_experts")):
        from .zero0 import zero0  # imported lazily, because this case is rare

        if zero0(opened.builder, opened.root, opened.main, files.model[0], opened.odd) == "absent":
            return OptimizerFacts(0, "absent")
        more = {key: value for key, value in opened.main["optimizer"].items() if key not in ("fp32_groups", STATE)}
        return OptimizerFacts(0, values={"optimizer": more} if more else {})
    if not files.layers and opened.main["module"] is None:
        raise IncompleteError("the pipeline has no layer files", missing="layer_NN-model_states.pt")
    for mp, model in opened.models.items():
        add_module(opened.builders[mp], model, files.model[mp])
        Experts.of(opened.root, files, model, mp).add_weights(opened.builders[mp])
        add_frozen_replicas(opened.builders[mp], model)
    opened.layers = layers_of(opened)
    saved = {files.model[mp]: model.get("optimizer") for mp, model in opened.models.items()}
    saved |= {file: opened.read(file).get("optimizer") for file in files.expert_optim.values()}
    saved |= {file: opened.read(file).get(STATE) for file in files.optim.values()}
    optimizers = {file.removesuffix(".pt"): state for file, state in saved.items() if state}
    if optimizers:
        opened.builder.notes.append("without ZeRO, the optimizers' states have no parameter names; kept as values")
    return OptimizerFacts(0, "absent", values={"optimizer": optimizers} if optimizers else {})


def _inner(opened: Opened, dp: int, mp: int) -> Mapping[str, Any]:
    file = opened.files.optim[dp, mp]
    inner = opened.read(file).get(STATE)
    if not isinstance(inner, dict):
        raise CorruptError("the optim_states file has no optimizer state", file=file)
    base = inner.get("base_optimizer_state") or inner.get(STATE)
    explain([inner.get("overflow"), base.get("param_groups") if isinstance(base, dict) else None])  # as on rank 0
    return inner


def _zero12(opened: Opened) -> OptimizerFacts:
    """Read ZeRO-1 or 2. Each model-parallel rank has its own groups, joined across its data-parallel ranks."""
    files = opened.files
    found = OptimizerFacts(1)
    for mp in range(opened.mp):
        builder = opened.builders[mp]
        shapes = shapes_of(opened.models[mp], files.model[mp])
        add_module(builder, opened.models[mp], files.model[mp])
        experts = Experts.of(opened.root, files, opened.models[mp], mp)
        inners = [_inner(opened, dp, mp) for dp in range(opened.dp)]
        names = [files.optim[dp, mp] for dp in range(opened.dp)]
        if mp == 0:
            extra = {"clip_grad": plain(inners[0].get("clip_grad")), "overflow": plain(inners[0].get("overflow"))}
            found = OptimizerFacts(stage_of(inners[0]), scaler=plain(inners[0].get("loss_scaler")), extra=extra)
        for index, group in enumerate(shapes):
            hyper, members = _group12(opened, builder, experts, inners, names, index, group)
            _add_group(opened, index, hyper, members, is_first_stage=mp < opened.tp)
        opened.has_own_groups |= len(shapes) != len(shapes_of(opened.models[0], ""))
        experts.add_weights(builder)
        opened.expert_layers += experts.total
        add_frozen_replicas(builder, opened.models[mp])
        if "param_slice_mappings" in (opened.models[mp].get("optimizer") or ()):
            explain(opened.models[mp]["optimizer"])  # A bf16 pipeline without ZeRO saves its first partition twice.
            found.values = {}
    opened.layers = layers_of(opened)
    return found


def _add_group(opened: Opened, index: int, hyper: Mapping[str, Any], names: list[str], *, is_first_stage: bool) -> None:
    """Add a stage's part of a group. A later stage's group with other settings becomes a group of its own."""
    builder = opened.builder

    def settings(group: Mapping[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in group.items() if key != "params" and not isinstance(value, Stored)}

    if not is_first_stage:
        if index in builder.hyper and settings(builder.hyper[index][0]) != settings(hyper):
            index = len(builder.hyper)
            opened.has_own_groups = True
        names = [name for name in names if not any(name in members for members in builder.members.values())]
    builder.group(index, hyper, names)


def layers_of(opened: Opened) -> dict[str, str]:
    """Add the weights of all pipeline layers, after their master copies. Return each layer's name prefix."""
    prefixes: dict[int, str] = {}
    buffers = opened.buffers
    for tp, layers in opened.layer_files.items():
        trained = opened.trained(tp)
        prefixes = prefixes_of(layers, trained, partial(is_rounded_master, opened.builder, opened.root))
        tensors = [(prefixes[n] + name, tensor) for n, layer in layers.items() for name, tensor in layer.items()]
        for name, tensor in tensors:
            is_trained = name in trained or not trained
            add_value(opened.builders[tp], name, tensor, is_buffer=name in buffers, is_trained=is_trained)
    return {str(number): prefix for number, prefix in prefixes.items()}


def stage_of(inner: Mapping[str, Any]) -> int:
    value = inner.get("zero_stage", 1)
    if isinstance(value, Global):  # Early releases of Python 3.11 pickle an enum's member by name.
        return {"disabled": 0, "gradients": 2, "weights": 3}.get(value.name.rpartition(".")[2], 1)
    if isinstance(value, Instance):
        value = value.args[0] if value.args else 1
    return value if isinstance(value, int) and 0 <= value <= 3 else 1


def _group12(
    opened: Opened,
    builder: Builder,
    experts: Experts,
    inners: list[Mapping[str, Any]],
    files: list[str],
    index: int,
    shapes: Mapping[str, tuple[int, ...]],
) -> tuple[Mapping[str, Any], list[str]]:
    """Add one group's states from all data-parallel ranks. Return its hyperparameters and its parameters."""
    everywhere: list[str] = []
    shuffled, aligned = _layout(opened.main, inners[0], index)
    base = inners[0].get("base_optimizer_state")
    hyper = base["param_groups"][index] if isinstance(base, dict) else {}
    muon = has_whole_matrices(hyper, opened.main.get("ds_config"))
    elements = sum(map(math.prod, shapes.values()))
    counts = inners[0].get("partition_count")
    sharing = counts[index] if isinstance(counts, list) else 0
    gaps = sum(inners[0]["param_alignment_paddings"][index]) if aligned else 0
    for target, ranks, rename in experts.parts(builder, shapes, opened.dp, sharing):
        size = -(-elements // (2 * len(ranks))) * 2
        parts = [_partition(opened.root, inners[rank], index, files[rank], size=size, muon=muon) for rank in ranks]
        opened.odd.update(*(part.odd for part in parts))
        mappings = [inners[rank].get("param_slice_mappings") for rank in ranks]
        mapped = all(isinstance(mapping, (list, tuple)) and index < len(mapping) for mapping in mappings)
        if mapped and (aligned or not shuffled):
            pairs = [(p, m[index]) for p, m in zip(parts, mappings, strict=True) if m is not None]
            sliced(target, shapes, pairs, rename)
        else:
            recomputed(target, shapes, parts, rename)
        for part in parts:
            part.check_momentum(complete=True)
        if sum(part.fp32.elements for part in parts) < elements + gaps + 2 * len(ranks):
            # All else is padding, or the rest of a matrix whose momentum two ranks have.
            explain([(part.fp32, part.states, part.momentum) for part in parts])
        names = original_order(list(shapes), len(parts)) if shuffled else list(shapes)
        everywhere += [rename(name) for name in names]
    return hyper, everywhere


def _layout(main: Mapping[str, Any], inner: Mapping[str, Any], index: int) -> tuple[bool, bool]:
    """Return whether the group was reordered round-robin, and whether its parameters are padded individually.

    A reordered group has wrong slice mappings (see zero.py), unless it is also padded.
    """
    zero = (main.get("ds_config") or {}).get("zero_optimization")
    padded = inner.get("param_alignment_paddings")
    shuffled = isinstance(zero, dict) and bool(zero.get("round_robin_gradients")) and stage_of(inner) == 2
    return shuffled, isinstance(padded, list) and index < len(padded) and any(padded[index])


def _partition(root: Path, inner: Mapping[str, Any], index: int, file: str, *, size: int, muon: bool) -> ZeroPartition:
    """`size` is that of a padded partition, for files that do not record their padding."""
    fp32 = inner.get("single_partition_of_fp32_groups")
    base = inner.get("base_optimizer_state")
    if not isinstance(fp32, list) or index >= len(fp32):
        raise CorruptError("the optim_states file has fewer groups than the model", file=file, group=index)
    if isinstance(base, dict):
        state = base["state"].get(base["param_groups"][index]["params"][0], {})
    else:
        # elastic_checkpoint: a list of states without padding, and one step for all.
        state = base[index] if isinstance(base, list) and index < len(base) else {}
    paddings = inner.get("group_paddings")
    padding = paddings[index] if paddings else max(size - fp32[index].elements, 0)
    return partition(root, file, fp32[index], state, inner.get("base_optimizer_state_step"), padding=padding, muon=muon)


def _zero3(opened: Opened) -> OptimizerFacts:
    """Read ZeRO-3. Every rank has a slice of every parameter, including frozen ones, and a full copy of each buffer."""
    if opened.mp != opened.tp:
        raise MappingError("ZeRO-3 with a pipeline is not supported", ranks=opened.mp, tp=opened.tp, next=GATHER)
    found = OptimizerFacts(3)
    for mp, builder in enumerate(opened.builders):
        for rank in range(opened.dp):
            inner = _rank3(opened, builder, rank, mp)
            if rank == mp == 0:
                found.scaler = plain(inner.get("loss_scaler"))
                found.extra = {"overflow": plain(inner.get("overflow"))}
    return found


def _rank3(opened: Opened, builder: Builder, rank: int, mp: int) -> Mapping[str, Any]:
    """Add one rank's slice of every parameter. Return its optimizer state dict, which has further metadata."""
    files = opened.files
    model = opened.models[mp] if rank == 0 else opened.read(files.model3[rank, mp])
    same_save(opened.main, model, files.model3[rank, mp])
    shapes = shapes_of(opened.models[mp], files.model3[0, mp])
    opened.compare(model)
    add_frozen_slices(builder, model, rank, opened.dp, files.model3[rank, mp])
    file = files.optim[rank, mp]
    inner = _inner(opened, rank, mp)
    flats, base = inner.get("fp32_flat_groups"), inner.get(STATE)
    if not isinstance(flats, list) or not isinstance(base, dict):
        raise CorruptError("the optim_states file has no flat groups", file=file)
    if inner.get("partition_count", opened.dp) != opened.dp:
        raise CorruptError(
            "the rank's file was saved with a different world size", file=file, ranks=inner["partition_count"]
        )
    owners = _owners(base["param_groups"], len(shapes), file)
    numbers = [number for group in base["param_groups"] for number in group["params"]]
    if len(numbers) != len(flats):
        raise CorruptError(
            "the numbers of flat groups and optimizer states differ", file=file, flat=len(flats), states=len(numbers)
        )
    parts = [
        partition(opened.root, file, flat, base["state"].get(number, {}), None)
        for flat, number in zip(flats, numbers, strict=True)
    ]
    opened.odd.update(*(part.odd for part in parts))
    position = (0, 0)
    stacks = stacks_of(model)
    for owner, group in zip(owners, shapes, strict=True):
        if layer := next((stacks[name] for name in group if name in stacks), None):
            if "ep_rank" not in layer or group.keys() - stacks.keys():
                raise UnsupportedError("this partition of AutoEP's experts is not supported", file=file, next=GATHER)
            place = layer["expert_data_parallel_rank"], layer["expert_data_parallel_world_size"]
            stacked = Stacked.of(builder, layer["ep_rank"], layer["ep_size"])
            position = scattered(stacked, group, *place, parts, position)
        else:
            position = scattered(builder, group, rank, opened.dp, parts, position)
        if rank == 0:
            builder.group(owner, base["param_groups"][owner], list(group))
    add_buffers3(opened, model, rank, mp)
    return inner


def add_buffers3(opened: Opened, model: Mapping[str, Any], rank: int, mp: int) -> None:
    """Add the buffers of ZeRO-3's first rank, or another rank's replicas of them."""
    if rank == 0:
        add_module(opened.builders[mp], model, opened.files.model3[0, mp], only_buffers=True)
    elif (statistics := add_module_replica(opened.builders[mp], model)) and (rank, mp) == (1, 0):
        opened.builder.notes.append(f"running statistics are those of rank 0: {some(statistics)}")


def _owners(groups: Any, shapes: int, file: str) -> list[int]:
    """Return the optimizer group of each param_shapes entry. There is one entry per group or per sub-group."""
    if not isinstance(groups, list) or not all(
        isinstance(g, dict) and isinstance(g.get("params"), list) for g in groups
    ):
        raise CorruptError("the optim_states file has no param_groups", file=file)
    if sum(len(group["params"]) for group in groups) == shapes:
        return [index for index, group in enumerate(groups) for _ in group["params"]]
    if len(groups) == shapes:
        return list(range(shapes))
    raise CorruptError("the optimizer's groups do not match the model's", file=file, groups=len(groups), shapes=shapes)


def _frozen_parameters(main: Mapping[str, Any], stage: int, *, has_lost_tie: bool) -> str:
    """Return the value of FROZEN. Only ZeRO-2 and 3 list them, so exclude_frozen_parameters may leave no trace."""
    if main.get("frozen_param_shapes") is not None:
        return "listed"
    is_unlisted = stage >= 2 and "frozen_param_shapes" in main and TOPICS not in main
    return "excluded" if main.get("module") is not None and (is_unlisted or has_lost_tie) else ""


def finished(opened: Opened, found: OptimizerFacts, form: str = "") -> Checkpoint:
    """Add the metadata and aliases, and build the checkpoint."""
    main, builder = opened.main, opened.builder
    client = job_of(main)
    if found.values is not None:
        client = {key: value for key, value in client.items() if key != "optimizer"} | found.values
    scheduler = main.get("lr_scheduler")
    saved = {name for name, _ in builder.facts}
    for model in opened.models.values():
        builder.aliases.update(shared_of(model, ""))
        opened.compare(model)
    # With exclude_frozen_parameters, the files list ties between parameters that they do not contain.
    lost_ties = {alias: owner for alias, owner in builder.aliases.items() if owner not in saved}
    builder.aliases = {alias: owner for alias, owner in builder.aliases.items() if owner in saved}
    differing = sorted(opened.differing - {INFO})
    unread = [f"{UNREAD_VALUES}: {some(differing)}"] if differing else []
    unread += [f"{UNREAD_OPTIMIZER}: {some(sorted(opened.odd))}"] if opened.odd else []
    mesh = {"dp": opened.dp, "pp": opened.mp // opened.tp, "tp": opened.tp}
    trainer = {key: plain(main.get(key)) for key in ("global_steps", "global_samples", "skipped_steps")}
    optional = {
        UNREAD: unread,
        FROZEN: _frozen_parameters(main, found.stage, has_lost_tie=bool(lost_ties)),
        "lost_ties": lost_ties,
        "kept": opened.kept,
        "expert_layers": opened.expert_layers,
        "own_groups": opened.has_own_groups,
        AUTOEP: sorted(
            {name.rpartition("experts.")[0] for model in opened.models.values() for name in stacks_of(model)}
        ),
    }
    metadata = {
        "trainer": trainer,
        "client": builder.split_client(client | ({INFO: plain(client[INFO])} if INFO in client else {}), tuples=True),
        "scheduler": builder.split_client(scheduler, "scheduler", tuples=True),
        "scaler": {"state": found.scaler, **found.extra},
        "source": {
            "framework": "deepspeed",
            "version": plain(main.get("ds_version")),
            **({"plain_steps": True} if builder.has_plain_steps else {}),
            "mesh": mesh,
            "tag": os.path.basename(os.path.abspath(opened.root)),
            "is_universal": bool(form),
            "has_topics": TOPICS in main,
            "stage": found.stage,
            "config": plain(main.get("ds_config")),
            "layers": opened.layers,
            "stages": [list(flat) for flat in opened.stages] if main.get("module") is None or mesh["pp"] > 1 else [],
            "num_experts": plain(main.get("num_experts")),
            **{key: value for key, value in optional.items() if value},
        },
    }
    completeness: dict[str, Kept] = {
        "optimizer": found.optimizer,
        "scheduler": "absent" if scheduler is None else "exact",
        # DeepSpeed saves neither. A job may keep them in its client state, under keys that only it knows.
        "rng": "absent",
        "data": "absent",
    }
    return builder.checkpoint(
        opened.root, form or f"deepspeed:zero{found.stage}", metadata=metadata, completeness=completeness
    )
