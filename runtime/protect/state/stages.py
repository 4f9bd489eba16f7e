"""The stages of a script's own pipeline, which declare that the ranks' modules are disjoint parts of one model.

    holdfast.Stage, torch's PipelineStage    names that are unique across stages, and DTensors
    a model of Megatron's                    its sharded_state_dict() (forms/megatron/layout.py)
    DeepSpeed's PipelineEngine               its layers' numbers and its tied layers (forms/deepspeed/pipeline.py)

The ranks exchange their names once, as a part of the setup. Names that collide and stages that no rank has are thus
refused before anything is restored or saved. base/recovery/restaged.py maps the state of other stages onto these.
"""

import hashlib
import json
import os
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple, dataclass, field, replace
from typing import Any, Final

import torch.distributed as dist
from torch import Tensor, nn

from holdfast.ckpt.model_parts import StagePlace
from holdfast.proto.errors import ConfigError
from holdfast.proto.rank_options import options_in

from ...base.rank.api_options import REBUILDING
from ...base.state.dtensor import LocalShard
from .forms.registry import state_forms
from .param_names import is_a, named
from .stage import Declaration, Stage
from .stage_layers import Layer, kinds_of

PIPELINE: Final = "pipeline stages"
"""The key of the Pipeline among the protected objects."""
SEPARATE: Final = "why the stages are separate"
"""The key of the reason why optional declarations have given no Pipeline."""
Renames = Mapping[str, Mapping[str, str]]
"""For the label of a module, the new names of its submodules and tensors."""


@dataclass(frozen=True, slots=True)
class StageNames:
    """The tensors of one stage on one rank, under their names in the complete model."""

    index: int
    count: int
    parameters: list[str]
    others: list[str]
    """Buffers and copies, which several stages may have, further names of tied tensors, and those of other modules."""
    shards: str = ""
    """A digest of the declared slices."""
    problem: str = ""
    is_optional: bool = False
    kinds: dict[str, str] = field(default_factory=dict)
    """The kinds of its layers, in their order. Empty unless the job may rebuild stages."""
    labels: dict[str, bool] = field(default_factory=dict, repr=False)
    """The rank's objects, each with whether other stages can load it only if all had the same state.

    Checkpoints store a digest of the repr(), which therefore omits this.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class Pipeline:
    """One rank's view of all stages."""

    place: StagePlace
    renames: Renames
    shards: Mapping[str, LocalShard]
    tensors: frozenset[str]
    """The names in the complete model."""
    layers: Sequence[Layer]
    """Those of all stages, in their order. Empty unless the job may rebuild stages."""
    objects: Sequence[Any]
    """The protected objects as they were passed, with any containers of optimizers."""
    holders: Sequence[int]
    """The ranks that have this rank's first stage."""
    declares_replicas: bool
    labels: frozenset[str]
    """The names of the objects of all stages."""
    unmerged: Sequence[str]
    """Those among them that other stages can load only if all had the same state."""


def gather_from_ranks(own: bytes) -> tuple[int, list[bytes]]:
    """Return this rank, and the values of all ranks. Collective."""
    if not dist.is_initialized():
        return 0, [own]
    values = [b""] * dist.get_world_size()
    dist.all_gather_object(values, own)
    return dist.get_rank(), values


def with_pipeline(
    objects: Mapping[str, Any],
    gather: Callable[[bytes], tuple[int, list[bytes]]] = gather_from_ranks,
    renames: Renames | None = None,
) -> dict[str, Any]:
    """Replace any stages with their modules, and add their Pipeline. Then it is collective. Raises ConfigError.

    `renames` gives names that do not depend on the layout to the tensors of modules other than the stages.
    """
    declared = {label: found for label, value in objects.items() if (found := _declaration_of(value)) is not None}
    if not declared:
        return dict(objects)
    plain = {label: _module_or_itself(value) for label, value in objects.items()}
    renames = {**(renames or {}), **{label: found.stage.names for label, found in declared.items()}}
    others = _other_tensors(plain, declared, renames)
    own = [replace(_names_of(declaration, others), labels=_labels(plain)) for declaration in declared.values()]
    is_found = any(declaration.is_found for declaration in declared.values())
    if is_found:
        own[0] = replace(own[0], problem=_collision(plain, renames))
    rank, packed = gather(zlib.compress(json.dumps([astuple(names) for names in own]).encode()))
    decoded = {data: [StageNames(*fields) for fields in json.loads(zlib.decompress(data))] for data in packed}
    distinct = [stage for stages in decoded.values() for stage in stages]
    if problem := problem_of(list(decoded.values())) or (_unequal_replicas(distinct) if is_found else ""):
        if not all(stage.is_optional for stage in distinct):
            raise ConfigError(problem)
        return {**plain, SEPARATE: problem}
    tensors = frozenset(name for stage in distinct for name in (*stage.parameters, *stage.others))
    # Hosts may have different builds of zlib, and launches different recovery modes.
    digests = {data: _digest([replace(stage, kinds={}) for stage in stages]) for data, stages in decoded.items()}
    indices = sorted(stage.index for stage in own)
    holders = [other for other, data in enumerate(packed) if any(stage.index == indices[0] for stage in decoded[data])]
    replica, replicas = next(iter(declared.values())).replica or (holders.index(rank), len(holders))
    place = StagePlace(
        stages=indices,
        count=distinct[0].count,
        replica=replica,
        replicas=replicas,
        layout=_digest(([digests[data] for data in packed], replicas)),
        model=_digest(sorted(tensors)),
        copies=sorted(name for declaration in declared.values() for name in declaration.copies),
    )
    shards = {name: shard for declaration in declared.values() for name, shard in declaration.shards.items()}
    pipeline = Pipeline(
        place=place,
        renames=renames,
        shards=shards,
        tensors=tensors,
        layers=_layers([decoded[data] for data in packed]),
        objects=list(plain.values()),
        holders=holders,
        declares_replicas=any(declaration.replica for declaration in declared.values()),
        labels=frozenset(label for stage in distinct for label in stage.labels),
        unmerged=sorted({label for stage in distinct for label, is_unmerged in stage.labels.items() if is_unmerged}),
    )
    return {**plain, PIPELINE: pipeline}


def _labels(objects: Mapping[str, Any]) -> dict[str, bool]:
    """base/recovery/restaged.py merges the scheduler of a rank's only optimizer."""
    optimizers = [label for label, value in objects.items() if hasattr(value, "param_groups")]
    labels = {}
    for label, value in objects.items():
        has_state = isinstance(value, Tensor) or hasattr(value, "load_state_dict")
        is_by_name = isinstance(value, (nn.Module, nn.Parameter)) or label in optimizers
        labels[label] = has_state and not is_by_name and not (len(optimizers) == 1 and hasattr(value, "optimizer"))
    return labels


def _collision(objects: Mapping[str, Any], renames: Renames) -> str:
    """Why the names of a rank's chunks need their labels. Empty if they do not."""
    try:
        named({label: value for label, value in objects.items() if isinstance(value, nn.Module)}, renames)
    except ConfigError as error:
        return str(error)
    return ""


def _unequal_replicas(stages: Sequence[StageNames]) -> str:
    parameters: dict[int, list[str]] = {}
    for stage in stages:
        if parameters.setdefault(stage.index, stage.parameters) != stage.parameters:
            return f"the ranks of stage {stage.index} have different parameters: shard a stage only with DTensors"
    return ""


def _layers(ranks: Sequence[Sequence[StageNames]]) -> list[Layer]:
    kinds: dict[str, str] = {}
    holders: dict[str, list[int]] = {}
    hosted = [(rank, stage) for rank, stages in enumerate(ranks) for stage in stages]
    for rank, stage in sorted(hosted, key=lambda pair: pair[1].index):
        for path, kind in stage.kinds.items():
            kinds.setdefault(path, kind)
            holders.setdefault(path, []).append(rank)
    return [Layer(path, kind, tuple(holders[path])) for path, kind in kinds.items()]


def problem_of(ranks: Sequence[Sequence[StageNames]]) -> str:
    """Why the ranks do not have all stages of one pipeline, with each parameter in one of them. Empty if they do."""
    stages = [stage for own in ranks for stage in own]
    if any(len({stage.index for stage in own}) < len(own) for own in ranks):
        return "a rank has two models for the same stage: declare only the one that the pipeline trains"
    if problems := [stage.problem for stage in stages if stage.problem]:
        return problems[0]
    counts = sorted({stage.count for stage in stages})
    if len(counts) > 1:
        return f"the stages disagree on their number: it is {counts[0]} in one, and {counts[1]} in another"
    if missing := sorted(set(range(counts[0])) - {stage.index for stage in stages}):
        return f"no rank has stage {missing[0]} of {counts[0]}: pass all of a rank's stages to protect()"
    stage_of: dict[str, int] = {}
    for stage in stages:
        for name in stage.parameters:
            if stage_of.setdefault(name, stage.index) != stage.index:
                return (
                    f"stages {stage_of[name]} and {stage.index} both have a parameter {name}: keep each layer's name "
                    "in the complete model, or give it with holdfast.Stage(module, names=...)"
                )
    return ""


def _declaration_of(value: Any) -> Declaration | None:
    if isinstance(value, Declaration):
        return value
    if is_a(value, "_PipelineStageBase"):
        return Declaration(Stage(value.submod, index=value.stage_index, count=value.num_stages))
    if isinstance(value, Stage):
        _check_stage(value)
    for form in state_forms():
        if (declaration := form.declaration_of(value)) is not None:
            return declaration
    return Declaration(value) if isinstance(value, Stage) else None


def _check_stage(value: Stage) -> None:
    if not isinstance(value.module, nn.Module):
        raise ConfigError(f"holdfast.Stage needs a module, got a {type(value.module).__name__}")
    if not 0 <= value.index < value.count:
        raise ConfigError(f"holdfast.Stage has index={value.index}, but count={value.count}: stages count from 0")
    contents = named({"": value.module})
    if unknown := sorted(value.names.keys() - {*contents.paths, *contents.parameters, *contents.buffers}):
        raise ConfigError(f"the names of stage {value.index} have {unknown[0]!r}, which is none of its submodules")


def _module_or_itself(value: Any) -> Any:
    if isinstance(value, Declaration):
        return value.stage.module
    if isinstance(value, Stage):
        return value.module
    return value.submod if is_a(value, "_PipelineStageBase") else value


def _names_of(declaration: Declaration, others: Sequence[str]) -> StageNames:
    stage = declaration.stage
    contents = named({"": stage.module}, {"": stage.names})
    kinds = {}
    if options_in(os.environ).recovery in REBUILDING:
        kinds = kinds_of(contents, stage.index, tied=declaration.copies, has_others=bool(others))
    return StageNames(
        index=stage.index,
        count=stage.count,
        parameters=[name for name in contents.parameters if name not in declaration.copies],
        others=[*contents.buffers, *(second for _, second in contents.ties), *declaration.copies, *others],
        shards=_digest(declaration.shards),
        problem=declaration.problem,
        is_optional=declaration.is_optional,
        kinds=kinds,
    )


def _other_tensors(objects: Mapping[str, Any], stages: Mapping[str, Declaration], renames: Renames) -> list[str]:
    """The names of the tensors in a rank's other modules, such as moving averages of its stages."""
    modules = {label: value for label, value in objects.items() if label not in stages and isinstance(value, nn.Module)}
    contents = named(modules, {label: renames.get(label, {"": label}) for label in modules})
    return [*contents.parameters, *contents.buffers]


def _digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]
