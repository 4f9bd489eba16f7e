"""The process groups in which DDP, a device mesh or a framework declares a script's weights to be replicated.

Invariant: all members of a group name it alike, and list their groups in the same order, so that they can run one
collective in each.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
import torch.distributed as dist

from ...base.state.dtensor import is_sharded
from ...base.state.owner import Entry
from .parameters import Parameters


@dataclass(frozen=True, slots=True)
class Declared:
    """The members of `group` train a weight together. They hold the same elements of it, unless it `is_sharded`."""

    name: str
    group: Any
    device: torch.device
    is_sharded: bool = False


@dataclass(frozen=True, slots=True)
class ReplicaGroup:
    """Ranks that train weights together."""

    name: str
    groups: tuple[Any, ...]
    """torch's groups with these ranks."""
    device: torch.device
    """Where a tensor must be for a collective in the first of them."""
    replicated: frozenset[str]
    sharded: frozenset[str]

    def common(self, entries: Iterable[Entry], *, weights_only: bool) -> Iterator[Entry]:
        """The entries that all members must have alike. Of a sharded weight, that is the count of its updates."""
        for entry in entries:
            is_replicated = entry.name in self.replicated
            if entry.state == "weight":
                if is_replicated:
                    yield entry
            elif not weights_only and (is_replicated or (entry.state == "step" and entry.name in self.sharded)):
                yield entry


def declared_by_torch(found: Parameters, wrappers: Sequence[Any]) -> Iterator[Declared]:
    """What DDP's wrappers and the meshes of DTensors declare."""
    names = {id(parameter): name for name, parameter in found.by_name.items()}
    for wrapper in wrappers:
        # The reducer knows a parameter of the root module as ".name".
        ignored = {name.removeprefix(".") for name in wrapper.parameters_to_ignore}
        for path, parameter in wrapper.module.named_parameters():
            if path not in ignored and id(parameter) in names:
                for suffix in found.parts(parameter):
                    yield Declared(names[id(parameter)] + suffix, wrapper.process_group, parameter.device)
    axes = cache(lambda mesh: mesh.get_all_groups())
    for name, parameter in found.by_name.items():
        if is_sharded(parameter):
            device = torch.device(parameter.device_mesh.device_type)
            for group, placement in zip(axes(parameter.device_mesh), parameter.placements, strict=True):
                for suffix in found.parts(parameter):
                    yield Declared(name + suffix, group, device, is_sharded=not placement.is_replicate())


def replica_groups(declarations: Iterable[Declared]) -> list[ReplicaGroup]:
    """Combine the declarations by the ranks of their groups."""
    ranks_of = cache(lambda group: tuple(sorted(dist.get_process_group_ranks(group))))
    by_ranks: dict[tuple[int, ...], list[Declared]] = defaultdict(list)
    for declared in declarations:
        by_ranks[ranks_of(declared.group)].append(declared)
    return [
        ReplicaGroup(
            name=f"{len(ranks)} ranks {ranks[0]}, {ranks[1]} to {ranks[-1]}",
            groups=tuple(dict.fromkeys(declared.group for declared in members)),
            device=members[0].device,
            replicated=frozenset(declared.name for declared in members if not declared.is_sharded),
            sharded=frozenset(declared.name for declared in members if declared.is_sharded),
        )
        for ranks, members in sorted(by_ranks.items())
        if len(ranks) > 1
    ]
