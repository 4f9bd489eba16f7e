"""ZeRO-1: each replica of a layer stores optimizer state for one shard, updates that shard and receives the others.

    parameter   |■■■■■■■■■■■■|□□□□□□□□□□□□|      ■ an nn.Parameter that views this rank's shard, and replaces the
    gradient    |■■■■■■■■■■■■|            |        complete parameter in the optimizer that the user's function built
    exp_avg ... |■■■■■■■■■■■■|
                      └── optimizer.step() ──▶ gather(): all-gather the updated shards

The user's function sees complete parameters, so groups chosen by shape, name or identity are the same as without
ZeRO-1. Weights remain complete, so layers compute as usual. A rank receives only its shards of large gradients, and all
of each small gradient (grad_exchange.py). A non-contiguous parameter is not sharded: every replica updates it.
zero1_ranges.py chooses the shard boundaries. Invariants:

- An optimizer is accepted only if a trial gave identical bits on shards and on complete tensors (zero1_check.py).
- From optimizer.step() until gather() returns, the weights mix two steps and must not be used as a valid state.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import torch
from torch import nn

from holdfast.ckpt.snapshot_metadata import MASTER
from holdfast.proto.planning.plan import Plan

from ..comm.group import Group
from ..comm.mailbox import Work
from .zero1_check import prove, stand_in
from .zero1_ranges import BLOCKED, Range, shard_layer

Key = tuple[int, str]


@dataclass(frozen=True, slots=True)
class _Layer:
    """A layer's sharded weights, as byte views of the parameters' own memory."""

    layer: int
    me: int
    holders: tuple[int, ...]
    parts: tuple[tuple[torch.Tensor, ...], ...]
    """Indexed by holder, then by parameter."""


@dataclass(frozen=True, slots=True)
class _Swap:
    """One layer's transfers in progress."""

    work: Work
    outgoing: torch.Tensor
    incoming: Mapping[int, torch.Tensor]


class Shards:
    """This rank's shards of the parameters that it shares with other replicas."""

    def __init__(self, rank: int, parameters: Mapping[Key, nn.Parameter], cuts: Mapping[Key, _Cut]) -> None:
        self._own = {key: cut.ranges[cut.holders.index(rank)] for key, cut in cuts.items()}
        self._elements = {key: parameters[key].numel() for key in cuts}
        self._by_name = {f"{layer}.{name}": own for (layer, name), own in self._own.items()}
        self.apart: frozenset[Key] = frozenset()
        """Large parameters for which this rank receives only its own shard of the gradient, as a flat tensor."""
        self._elementwise: frozenset[str] = frozenset()
        self._layers: list[_Layer] = []
        for layer in sorted({layer for layer, _ in cuts}):
            keys = [key for key in cuts if key[0] == layer]
            holders = cuts[keys[0]].holders
            flat = {key: parameters[key].detach().view(-1) for key in keys}
            parts = tuple(
                tuple(_bytes(flat[key], cuts[key].ranges[index]) for key in keys) for index in range(len(holders))
            )
            self._layers.append(_Layer(layer, holders.index(rank), holders, parts))

    def take_over(
        self, optimizer: torch.optim.Optimizer, parameters: Mapping[Key, nn.Parameter], *, proven: bool, masters: bool
    ) -> dict[Key, nn.Parameter]:
        """Replace the parameters of an unused optimizer by their shards. Returns the tensors that it now updates.

        `proven` means that this rank's previous process already tested the optimizer, and `masters` that it updates
        float32 master weights, which are sharded too. Raises ConfigError if sharding would change its results.
        """
        self._elementwise = prove(optimizer, again=proven, masters=masters) | ({MASTER} if masters else set())
        trained = {key: self._part_of(key, parameter) for key, parameter in parameters.items()}
        cut = {id(parameters[key]): (trained[key], own) for key, own in self._own.items()}
        stand_in(optimizer, cut, self._elementwise)
        return trained

    def _part_of(self, key: Key, parameter: nn.Parameter) -> nn.Parameter:
        if key not in self._own:
            return parameter
        start, stop = self._own[key]
        return nn.Parameter(parameter.detach().view(-1)[start:stop])

    def take_parts(self, keys: Iterable[Key]) -> None:
        """Mark parameters whose complete gradients are not needed.

        Small parameters are ignored, because their norms are computed over the complete tensor (grad_norm.py).
        """
        self.apart = frozenset(key for key in keys if key in self._own and self._elements[key] >= BLOCKED)

    def part(self, key: Key, gradient: torch.Tensor | None) -> torch.Tensor | None:
        """Return this rank's shard of a gradient."""
        if gradient is None or key not in self._own or key in self.apart:
            return gradient
        start, stop = self._own[key]
        return gradient.reshape(-1)[start:stop]

    def region(self, name: str, state: str) -> Range | None:
        """Return this rank's element range of one optimizer state of parameter `name`; None if it is not sharded."""
        return self._by_name.get(name) if state in self._elementwise else None

    def gather(self, group: Group, between: Callable[[], None] = lambda: None) -> None:
        """All-gather the updated shards. After Fenced or PeerLost, the weights are a mix of two steps.

        Layers are exchanged in order, and all messages of a layer are posted before any is awaited, so this cannot
        deadlock. One layer's transfer overlaps the copying of the previous one. `between` is called between layers.
        """
        under_way: tuple[_Layer, _Swap] | None = None
        for layer in self._layers:
            swap = _start(group, layer)
            if under_way is not None:
                _end(group, *under_way)
                between()
            under_way = layer, swap
        if under_way is not None:
            _end(group, *under_way)
        group.tensors.confirm({holder for layer in self._layers for holder in layer.holders} - {group.rank})


@dataclass(frozen=True, slots=True)
class _Cut:
    holders: tuple[int, ...]
    ranges: tuple[Range, ...]


def make_shards(plan: Plan, rank: int, parameters: Mapping[Key, nn.Parameter]) -> Shards | None:
    """Return the shards of `rank`, or None if it has no replicated trainable parameters. Shadows are not sharded."""
    cuts: dict[Key, _Cut] = {}
    for layer in plan.worked(rank):
        holders = plan.workers(layer)
        keys = [key for key, parameter in parameters.items() if key[0] == layer and parameter.is_contiguous()]
        if len(holders) > 1 and keys:
            ranges = shard_layer([parameters[key].numel() for key in keys], len(holders), first=layer)
            cuts |= {key: _Cut(holders, parts) for key, parts in zip(keys, ranges, strict=True)}
    return Shards(rank, parameters, cuts) if cuts else None


def _bytes(flat: torch.Tensor, part: Range) -> torch.Tensor:
    return flat[part[0] : part[1]].view(torch.uint8)


def _start(group: Group, layer: _Layer) -> _Swap:
    outgoing = torch.cat(layer.parts[layer.me])
    others = [index for index in range(len(layer.holders)) if index != layer.me]
    sizes = {index: sum(part.numel() for part in layer.parts[index]) for index in others}
    incoming = {i: torch.empty(size, dtype=torch.uint8, device=outgoing.device) for i, size in sizes.items()}
    work = group.tensors.all_gather(outgoing, {layer.holders[index]: buffer for index, buffer in incoming.items()})
    return _Swap(work, outgoing, incoming)


def _end(group: Group, layer: _Layer, swap: _Swap) -> None:
    group.wait(swap.work)
    for index, buffer in swap.incoming.items():
        parts = layer.parts[index]
        for part, data in zip(parts, buffer.split([part.numel() for part in parts]), strict=True):
            part.copy_(data)
