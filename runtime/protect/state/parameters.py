"""Finds the parameters of a script's modules, their local shards, and the optimizers that train them."""

from collections import Counter
from collections.abc import Collection, Mapping
from functools import cache, partial
from operator import attrgetter, is_, methodcaller
from typing import Any, Final

import torch
import torch.distributed as dist
from torch import nn

from holdfast.ckpt.model_parts import ModelPart
from holdfast.proto.errors import ConfigError

from ...base.state.dtensor import LocalShard, is_sharded, local_of, replicas_of, shard_of
from ...base.state.optimizer import MASTER_MARK, OptimizerState, is_frozen
from ...base.state.owner import Entry
from ...base.state.subclasses import inner_at, parts_of, stored_paths
from .objects import ScriptObjects, check_tensor
from .param_names import Named

_ALL: Final = slice(None)
_TABLES: Final = (nn.Embedding, nn.EmbeddingBag)


class Parameters:
    """The parameters at one moment. Raises ConfigError if one cannot be snapshotted."""

    def __init__(self, objects: ScriptObjects, found: Named, declared: Mapping[str, LocalShard]) -> None:
        """`declared` locates the plain tensors that are slices."""
        self._objects = objects
        self._replicated = found.replicated
        self.by_name: dict[str, torch.Tensor] = {}
        self.shards: dict[str, LocalShard] = {}
        self._named = found
        self._paths: dict[int, dict[str, str]] = {}  # The id() of each tensor subclass -> its stored_paths().
        self.groups: dict[str, list[int]] = {}
        """The ranks of the device mesh or DDP group of each tensor that has one."""
        wrapped = _ddp_groups(found)
        meshes = cache(lambda mesh: sorted(mesh.mesh.flatten().tolist()))
        for name, place in (found.parameters | found.buffers).items():
            tensor = place.get()
            if tensor is None:
                continue
            if name in found.parameters and (paths := stored_paths(tensor)):
                _check_wrapper(name, tensor)
                self._paths[id(tensor)] = paths
            else:
                check_tensor(name, tensor)
            if shard := declared.get(name) or shard_of(tensor, name):
                self.shards[name] = shard
            if ranks := meshes(tensor.device_mesh) if is_sharded(tensor) else wrapped.get(id(tensor)):
                self.groups[name] = ranks
            if name in found.parameters:
                self.by_name[name] = tensor
        # With max_norm, a forward rescales the embedding rows in this rank's batch, so replicas differ.
        parts = [part for module in objects.modules.values() for part in module.modules()]
        scaled = {id(part.weight) for part in parts if isinstance(part, _TABLES) and part.max_norm is not None}
        self.rescaled = {name for name, parameter in self.by_name.items() if id(parameter) in scaled}
        self.entry = partial(_entry, self.shards)
        self.optimizer_states = self._optimizers()
        self.elsewhere = {name for kept in self.optimizer_states for name in kept.elsewhere()}
        trained = {id(parameter) for kept in self.optimizer_states for parameter in kept.trained.values()}
        self.untrained = {n: p for n, p in self.by_name.items() if id(p) not in trained and not p.is_inference()}
        self._places = [found.parameters[name] for name in self.by_name if name not in self.shards]
        self.unsharded = [parameter for name, parameter in self.by_name.items() if name not in self.shards]
        self.ordered = list(self.by_name.values())
        self._group_sizes = objects.group_sizes()

    def _optimizers(self) -> list[OptimizerState]:
        names = {id(parameter): name for name, parameter in self.by_name.items()}
        trainer_of: dict[str, str] = {}
        kept = []
        for label, optimizer in self._objects.optimizers.items():
            trained: dict[str, Any] = {}
            for parameter in (parameter for group in optimizer.param_groups for parameter in group["params"]):
                name = names.get(id(parameter))
                if name is None:
                    raise ConfigError(
                        f"{label} trains a parameter of shape {list(parameter.shape)} that is in no protected module: "
                        "pass its module to protect(), and create the optimizer after the model is wrapped and moved"
                    )
                if trainer_of.setdefault(name, label) != label:
                    raise ConfigError(f"{name} is trained by two optimizers, {trainer_of[name]} and {label}")
                trained[name] = parameter
            kept.append(OptimizerState(optimizer, trained, self.entry))
        return kept

    def are_current(self) -> bool:
        """Whether the script has neither replaced a parameter nor added one to an optimizer."""
        there = [place.held.get(place.key) for place in self._places]
        return all(map(is_, there, self.unsharded)) and self._group_sizes == self._objects.group_sizes()

    def parts(self, parameter: torch.Tensor) -> dict[str, torch.Tensor]:
        """The plain tensors with this rank's elements of a parameter, by the suffix of their names."""
        local = local_of(parameter)
        paths = self._paths.get(id(parameter))
        return {suffix: inner_at(local, path) for suffix, path in paths.items()} if paths else {"": local}

    def group_names(self) -> list[list[str]]:
        """The parameters of each optimizer group. A frozen quantized one is omitted, as no tensor has its name."""
        groups = [group["names"] for kept in self.optimizer_states for group in kept.groups()]
        wrappers = {name: p for name, p in self.by_name.items() if id(p) in self._paths} if self._paths else {}
        omitted = {name for name, p in wrappers.items() if is_frozen(p) and "" not in self._paths[id(p)]}
        return [[name for name in names if name not in omitted] for names in groups] if omitted else groups

    def signature(self, some: slice = _ALL) -> tuple[list[int], list[bool]]:
        """The addresses and `requires_grad`. Some optimizers, and FSDP2 in its first forward, replace the storage."""
        parameters = self.ordered[some]
        local = [getattr(p, "_local_tensor", p) for p in parameters] if self.shards else parameters
        if self._paths:
            addresses = [hash(tuple(part.data_ptr() for part in self.parts(p).values())) for p in parameters]
        else:
            addresses = list(map(methodcaller("data_ptr"), local))
        return addresses, list(map(attrgetter("requires_grad"), parameters))

    def replicas(self, rank: int) -> tuple[int, ...]:
        """The ranks whose wrappers reduce the gradients of all trained weights with `rank`, including that one."""
        wrapped = {*self.groups, *(self.by_name.keys() - self.untrained.keys())} & self.by_name.keys()
        found = {
            replicas_of(p) if is_sharded(p := self.by_name[name]) else tuple(self.groups.get(name, [rank]))
            for name in wrapped
        }
        return found.pop() if len(found) == 1 else (rank,)

    def are_all_reduced(self) -> bool:
        """Whether a wrapper has every parameter, and no hook can leave the replicas with different gradients."""
        ignores = any(wrapper.parameters_to_ignore for wrapper in self._replicated)
        return not ignores and not self.has_comm_hooks() and self.by_name.keys() <= self.groups.keys()

    def has_comm_hooks(self) -> bool:
        """Whether a DDP wrapper leaves the reduction of its gradients to a hook."""
        return any(wrapper._comm_hooks for wrapper in self._replicated)

    def part(self, rank: int, everywhere: Collection[str], layout: str) -> ModelPart:
        """Describe what `rank` holds. `everywhere` names the tensors whose group consists of all ranks."""
        owners = {name: self.groups.get(name, [rank])[0] for name in (*self.by_name, *self._named.buffers)}
        owners |= {second: owners.get(first, rank) for first, second in self._named.ties}
        usual = Counter(owners.values() or [rank]).most_common(1)[0][0]
        trained = {name for kept in self.optimizer_states for name in kept.trained}
        return ModelPart(
            layout,
            usual,
            {name: owner for name, owner in owners.items() if owner != usual},
            opaque=bool(self._named.flattened) or any(hasattr(one, MASTER_MARK) for one in self.unsharded),
            is_complete=not self.shards.keys().isdisjoint(everywhere)
            or (bool(trained) and trained.issubset(everywhere)),
        )


def _check_wrapper(name: str, parameter: torch.Tensor) -> None:
    """Raise ConfigError if a tensor subclass cannot be snapshotted."""
    parts = parts_of(parameter)
    if is_sharded(parameter) and "" not in parts:
        kind = type(local_of(parameter)).__name__
        raise ConfigError(f"cannot snapshot {name}: the shards of a {kind} cannot be joined. Leave it unsharded")
    for suffix, part in parts.items():
        check_tensor(name + suffix, part)


def _ddp_groups(found: Named) -> dict[int, list[int]]:
    """Map the id() of each parameter that DDP replicates to the ranks of its group."""
    groups: dict[int, list[int]] = {}
    for wrapper in found.replicated:
        ranks = sorted(dist.get_process_group_ranks(wrapper.process_group))
        named = wrapper.module.named_parameters()
        # The reducer knows a parameter of the root module as ".name".
        ignored = {name.removeprefix(".") for name in wrapper.parameters_to_ignore}
        groups |= {id(one): ranks for name, one in named if name not in ignored}
    return groups


def _entry(
    shards: Mapping[str, LocalShard], name: str, state: str, tensor: torch.Tensor, *, early: bool = False
) -> Entry:
    """Return the entry for the local part of a parameter, a buffer or an optimizer state tensor."""
    part = local_of(tensor)
    check_tensor(f"{state} of {name}", part)
    shard = shards.get(name)
    if shard is None or not part.dim():
        return Entry(name, state, part, early)
    if part.shape != shard.shape:
        raise ConfigError(f"cannot snapshot optimizer state {state}: it is sharded differently from parameter {name}")
    return Entry(name, state, part, early, shard.whole, shard.start, selection=shard.selection)
