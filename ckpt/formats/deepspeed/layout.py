"""Computes where each element goes in DeepSpeed's partitions for a target world size. Only its streams do I/O.

    TargetWorld ── local(group, stage, rank) ──▶ the names in a rank's group, in order
                └─ flat_group(...)  ZeRO-1, 2: one flat buffer, padded to a multiple of 2 x dp and split dp ways
                └─ shard_group(...) ZeRO-3: each parameter padded and split dp ways separately

This is the inverse of the rules in zero.py. Invariants:

* the partitions of all ranks together hold each element of each parameter once;
* a rank's local expert names count from 0, as DeepSpeed's do.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from ...dtypes import ITEM_BYTES
from ...universal.accounting import AUTOEP
from ...universal.errors import UnsupportedError, UsageError
from ...universal.geometry import share
from ...universal.model import Checkpoint, ParamGroup
from ...universal.read import Reader
from ..streams import parameters, stream, value_of, zeros
from ..torch_files.state_dict import hyper_of
from ..torch_files.write import Bytes, Tensor
from .experts import DATA_FIRST, LOCAL


@dataclass(frozen=True, slots=True)
class Run:
    """Elements [start, stop) of the parameter at `index`, followed by `pad` zeros."""

    index: int
    start: int
    stop: int
    pad: int = 0


@dataclass(frozen=True, slots=True)
class FlatTensor:
    """One rank's flat tensor."""

    runs: tuple[Run, ...]
    tail: int
    """The number of zeros at the end."""
    fragments: tuple[tuple[str, int, int], ...] = ()
    """(name, elements, offset in the partition), for param_slice_mappings."""

    @property
    def elements(self) -> int:
        return sum(run.stop - run.start + run.pad for run in self.runs)

    def with_whole_parameters(self, sizes: Sequence[int]) -> FlatTensor:
        """Return the flat tensor of the complete parameters that this one has a part of."""
        return FlatTensor(tuple(Run(run.index, 0, sizes[run.index]) for run in self.runs), 0)

    def tensor(self, reader: Reader, names: Sequence[str], state: str, *, padded: bool = True) -> Tensor:
        """Return the partition of one state, which has a single dtype. `padded` includes the trailing zeros."""
        tail = self.tail if padded else 0
        dtype = reader.checkpoint.tensor(names[0], state).dtype if names else "F32"
        item = ITEM_BYTES[dtype]

        def fill() -> Iterator[Bytes]:
            for run in self.runs:
                yield from stream(reader, names[run.index], state, run.start, run.stop)
                yield from zeros(run.pad * item)
            yield from zeros(tail * item)

        return Tensor(dtype, (self.elements + tail,), fill)


def flat_group(names: Sequence[str], sizes: Sequence[int], world: int, rank: int) -> FlatTensor:
    """Return a rank's partition of a ZeRO-1 or ZeRO-2 group."""
    total = sum(sizes)
    size = -(-total // (2 * world)) * 2 * world // world
    low, high = rank * size, (rank + 1) * size
    runs, fragments, at = [], [], 0
    for index, count in enumerate(sizes):
        start, stop = max(low - at, 0), min(high - at, count)
        if start < stop:
            runs.append(Run(index, start, stop))
            fragments.append((names[index], stop - start, at + start - low))
        at += count
    tail = size - sum(run.stop - run.start for run in runs)
    return FlatTensor(tuple(runs), tail, tuple(fragments))


def shard_group(sizes: Sequence[int], world: int, rank: int) -> FlatTensor:
    """Return a rank's partition of a ZeRO-3 group."""
    runs = []
    for index, count in enumerate(sizes):
        ((start, stop),) = share((count,), 0, rank, world)
        runs.append(Run(index, start, stop, -(-count // world) - (stop - start)))
    return FlatTensor(tuple(runs), 0)


@dataclass(frozen=True, slots=True)
class TargetWorld:
    """A target world: data-parallel ranks, pipeline stages, expert-parallel ranks."""

    dp: int
    pp: int
    ep: int
    groups: tuple[ParamGroup, ...]
    sizes: Mapping[str, int]
    sub_group: int
    stages: tuple[frozenset[str], ...] = ()
    layers: Mapping[str, str] = field(default_factory=dict)
    experts: Mapping[str, Mapping[int, list[str]]] = field(default_factory=dict)
    """Name prefix of an expert layer -> expert -> its parameters."""

    @classmethod
    def of(cls, checkpoint: Checkpoint, *, dp: int, ep: int, sub_group: int) -> TargetWorld:
        """Build the layout for the checkpoint's groups, with as many pipeline stages as the source had."""
        if dp < 1:
            raise UsageError("dp must be at least 1", dp=dp)
        source = checkpoint.metadata.get("source") or {}
        stages = tuple(frozenset(names) for names in source.get("stages") or ())
        names = [name for group in checkpoint.groups for name in group.params]
        experts: dict[str, dict[int, list[str]]] = {prefix: {} for prefix in source.get("expert_layers", ())}
        for name in dict.fromkeys([*names, *parameters(checkpoint)]):
            if match := LOCAL.fullmatch(name):
                experts.setdefault(match[1], {}).setdefault(int(match[2]), []).append(name)
        experts = {prefix: dict(sorted(found.items())) for prefix, found in experts.items() if found}
        counts = {len(found) for found in experts.values()}
        ep = ep or (_source_ep(checkpoint) if dp % max(_source_ep(checkpoint), 1) == 0 else 1)
        if experts and (dp % ep or any(count % ep for count in counts)):
            raise UsageError("ep must divide both dp and the number of experts", ep=ep, dp=dp, experts=sorted(counts))
        _refuse_unwritable(source, has_experts=bool(experts), shares_experts=1 < ep < dp)
        sizes = {name: value_of(checkpoint, name).elements for name in names}
        layers = dict(source.get("layers") or {})
        if stages and not layers:
            raise UsageError("cannot identify the pipeline's tied layers: the source has no layer files")
        return cls(dp, max(len(stages), 1), ep, checkpoint.groups, sizes, sub_group, stages, layers, experts)

    def is_experts(self, group: ParamGroup) -> bool:
        return any(LOCAL.fullmatch(name) for name in group.params)

    def place(self, group: ParamGroup, rank: int) -> tuple[int, int]:
        """Return the number of ranks that share the group, and this rank's index among them."""
        return (self.dp // self.ep, rank // self.ep) if self.is_experts(group) else (self.dp, rank)

    def local(self, group: ParamGroup, stage: int, rank: int) -> list[str]:
        """Return a rank's names in a group, in DeepSpeed's order: its stage's (tied modules first), or its experts'."""
        names = list(group.params)
        if self.stages:
            names = [name for name in names if name in self.stages[stage]]
            return sorted(names, key=lambda name: not name.startswith("tied_modules."))
        if not self.is_experts(group):
            return names
        first, members = rank % self.ep, set(names)
        found = []
        for prefix, experts in self.experts.items():
            each = len(experts) // self.ep
            for expert in list(experts)[first * each : (first + 1) * each]:
                local = f"{prefix}.{expert - first * each}."
                found += [n.replace(f"{prefix}.{expert}.", local, 1) for n in experts[expert] if n in members]
        return found

    def model_name(self, name: str, rank: int = 0) -> str:
        """Map a rank's local name to the model's name."""
        match = LOCAL.fullmatch(name)
        if match is None or match[1] not in self.experts:
            return name
        each = len(self.experts[match[1]]) // self.ep
        return f"{match[1]}.{int(match[2]) + (rank % self.ep) * each}.{match[3]}"

    def hyper(self, group: ParamGroup) -> dict[str, Any]:
        """Return the group's hyperparameters. An expert group is renamed after `ep`."""
        hyper = hyper_of(group.hyper)
        if self.is_experts(group) and str(hyper.get("name", "")).startswith("ep_size_"):
            hyper["name"] = f"ep_size_{self.ep}"
        return hyper

    def sub_groups(self) -> Iterator[tuple[int, list[str]]]:
        """Yield (group, names) each time a rank's share of a ZeRO-3 group reaches sub_group_size, as DeepSpeed does."""
        for index, group in enumerate(self.groups):
            now: list[str] = []
            reached = 0
            for name in group.params:
                now.append(name)
                reached += -(-self.sizes[name] // self.dp)
                if reached >= self.sub_group:
                    yield index, now
                    now, reached = [], 0
            if now:
                yield index, now


def _refuse_unwritable(source: Mapping[str, Any], *, has_experts: bool, shares_experts: bool) -> None:
    """Refuse the layouts that can be read, but whose job would not load the files that write.py produces."""
    layouts = {
        "AutoEP": source.get(AUTOEP),
        "experts in several pipeline stages": has_experts and source.get("stages"),
        "pipeline stages with different optimizer groups": source.get("own_groups"),
        DATA_FIRST: shares_experts and (source.get("config") or {}).get(DATA_FIRST),
    }
    for layout in filter(layouts.get, layouts):
        advice = "--to holdfast or --to fsdp2 keeps the optimizer's state, and `export` writes the weights"
        raise UnsupportedError(f"writing DeepSpeed's files is not supported for {layout}", next=advice)


def _source_ep(checkpoint: Checkpoint) -> int:
    for group in checkpoint.groups:
        name = str(group.hyper.get("name", ""))
        if name.startswith("ep_size_") and name.removeprefix("ep_size_").isdigit():
            return int(name.removeprefix("ep_size_"))
    return 1
