"""Where a DeepSpeed engine stores this rank's part of each parameter.

    ZeRO-1, ZeRO-2   a group's parameters lie end to end, and each rank has the masters of one slice   [a a|a b|b c]
    ZeRO-3           each parameter is divided among the ranks, and a rank's parts lie end to end       [a b c]
    16 bits, ZeRO-0  every rank has all masters, one for each group or for each parameter

Each part is a range of a parameter's elements, so snapshots and checkpoints do not depend on the layout. Padding
belongs to no parameter and is not stored. Nothing here imports DeepSpeed.
"""

import math
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from .....base.state.dtensor import stored
from ...parameter_part import ParameterPart


@dataclass(frozen=True, slots=True)
class FlatGroup:
    """A group of ZeRO-1 or ZeRO-2. Every rank has all of `weights`, and updates the slice that `master` covers."""

    parameters: list[nn.Parameter]
    weights: torch.Tensor
    master: torch.Tensor
    process_group: dist.ProcessGroup

    @property
    def first(self) -> int:
        """The first element of this rank's slice."""
        return dist.get_rank(self.process_group) * self.master.numel()


def overlap(begin: int, count: int, first: int, size: int) -> tuple[int, int, int]:
    """Intersect a parameter of `count` elements at `begin` with a slice of `size` elements at `first`.

    Returns the start and stop within the parameter, and the offset within the slice.
    """
    start, stop = (min(max(edge - begin, 0), count) for edge in (first, first + size))
    return start, stop, min(max(begin - first, 0), size)


def flat_groups(optimizer: Any) -> list[FlatGroup]:
    """The groups whose weights are replicated and whose masters are sharded. Other optimizers have none."""
    held = vars(optimizer)
    for names in (
        ("bit16_groups", "bit16_groups_flat", "single_partition_of_fp32_groups"),
        ("bf16_groups", "bf16_groups_flat", "fp32_groups_flat_partition"),  # ZeRO-1 that accumulates in float32
    ):
        if names[0] in held:
            columns = [held[name] for name in (*names, "real_dp_process_group")]
            return [FlatGroup(*row) for row in zip(*columns, strict=True)]
    return []


def parts_of(engine: Any) -> list[ParameterPart]:
    """The parts of all parameters that DeepSpeed shards or keeps a master for."""
    optimizer = engine.optimizer
    if engine.zero_optimization_stage() == 3:
        return list(_stage_3(optimizer, engine.module))
    if groups := flat_groups(optimizer):
        return [
            part
            for number, group in enumerate(groups)
            for part in _with_momentum(_sliced(group, number), optimizer, number)
        ]
    return list(_stage_0(optimizer))


def _with_momentum(parts: Iterable[ParameterPart], optimizer: Any, number: int) -> Iterable[ParameterPart]:
    """Locate Muon's momentum. With an offloaded optimizer, it is laid out like the master."""
    if not optimizer.optimizer.param_groups[number].get("use_muon") or vars(optimizer).get("cpu_offload", True):
        return parts
    spans = {id(one): slice(at, at + one.numel()) for one, at in _end_to_end(optimizer.params_in_partition[number])}
    return [replace(part, momentum=spans.get(id(part.parameter), slice(0, 0))) for part in parts]


def _sliced(group: FlatGroup, number: int) -> Iterator[ParameterPart]:
    first = group.first
    for parameter in group.parameters:
        # The address accounts for any reordering and alignment within the group.
        begin = (parameter.data_ptr() - group.weights.data_ptr()) // parameter.element_size()
        start, stop, offset = overlap(begin, parameter.numel(), first, group.master.numel())
        weight = parameter.detach().view(-1)[start:stop]
        yield ParameterPart(parameter, weight, tuple(parameter.shape), start, group.master, offset, number)


def _stage_3(optimizer: Any, module: nn.Module) -> Iterator[ParameterPart]:
    places: dict[int, tuple[torch.Tensor, int, int]] = {}
    for number, master in enumerate(optimizer.fp32_partitioned_groups_flat):
        for parameter, offset in _end_to_end(optimizer.fp16_groups[number]):
            places[id(parameter)] = master, offset, optimizer.sub_group_to_group_id[number]
    one: Any
    for one in module.parameters():
        shard, shape = one.ds_tensor.detach(), tuple(one.ds_shape)
        first = dist.get_rank(one.ds_process_group) * shard.numel()
        start, stop, _ = overlap(0, math.prod(shape), first, shard.numel())
        yield ParameterPart(one, shard[: stop - start], shape, start, *places.get(id(one), ()))


def _stage_0(optimizer: Any) -> Iterator[ParameterPart]:
    for number, parameters in enumerate(vars(optimizer).get("fp16_groups", ())):
        if "fp32_groups" in vars(optimizer):
            for parameter, master in zip(parameters, optimizer.fp32_groups[number], strict=True):
                yield ParameterPart(parameter, parameter.detach(), master=master, group=number)
            continue
        master = optimizer.fp32_groups_flat[number]
        for parameter, offset in _end_to_end(parameters):
            yield ParameterPart(
                parameter, parameter.detach().view(-1), tuple(parameter.shape), 0, master, offset, number
            )


def _end_to_end(parameters: Iterable[nn.Parameter]) -> Iterator[tuple[nn.Parameter, int]]:
    offset = 0
    for parameter in parameters:
        yield parameter, offset
        offset += stored(parameter).numel()
