"""ZeRO: each replica of a layer owns one shard of each weight, with its optimizer state, and updates only that.

    parameter   |■■■■■■■■■■■■|□□□□□□□□□□□□|      ■ an nn.Parameter that views this rank's shard, and replaces the
    gradient    |■■■■■■■■■■■■|            |        complete parameter in the optimizer that the user's function built
    exp_avg ... |■■■■■■■■■■■■|
                      └── optimizer.step() ──▶ gather(): all-gather the updated shards

The user's function sees complete parameters, so groups chosen by shape, name or identity are the same as without
ZeRO. The shards are the state, and complete weights are a cache: permanent in stages 1 and 2, and filled for one layer
at a time in stage 3 (layer_walk.py). A rank receives only its shards of large gradients, and all of each small
gradient. A non-contiguous parameter is not sharded: every replica updates it. zero1_ranges.py chooses the shard
boundaries. Invariants:

- An optimizer gets shards only if a trial gave identical bits on shards and on complete tensors (zero1_check.py).
  Otherwise one rank updates each complete parameter (owners.py).
- From optimizer.step() until gather() returns, the weights mix two steps and must not be used as a valid state.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

import torch
from torch import nn

from holdfast.proto.planning.plan import Plan

from ..comm.group import Group
from ..comm.mailbox import Work
from ..parameters.placeholders import is_absent, set_data
from ..parameters.slicing import routed_slices, slicing_of
from .zero1_check import stand_in
from .zero1_ranges import BLOCKED, Range, shard_experts, shard_layer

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

    def __init__(
        self,
        rank: int,
        weights: Mapping[Key, nn.Parameter],
        cuts: Mapping[Key, Cut],
        same: Mapping[Key, Key],
        stage: int,
    ) -> None:
        """`same` maps a tied weight to the one whose memory it shares."""
        self.weights, self.cuts, self.same, self.stage, self._rank = weights, cuts, same, stage, rank
        self.routed = frozenset(key for key in cuts if routed_slices(weights[key]))
        """The weights of routed experts, which are placeholders in every stage."""
        self.gathered = [key for key in cuts if key not in self.routed]
        self._own = {key: cut.of(rank) for key, cut in cuts.items()}
        self._elements = {key: weights[key].numel() for key in cuts}
        self._by_name = {f"{layer}.{name}": own for (layer, name), own in self._own.items()}
        self.apart: frozenset[Key] = frozenset()
        """Large parameters for which this rank receives only its own shard of the gradient, as a flat tensor."""
        self.elementwise: frozenset[str] = frozenset()
        self.stale = False
        """Whether the shards were loaded, and the rest of the complete weights has not been gathered since."""
        self.behind = False
        """Whether the other holders' shards may be one step old. A gather then copies only confirmed data."""
        self._initial: dict[Key, torch.Tensor] = {}
        self.own: dict[Key, nn.Parameter] = {}
        for key, (start, stop) in self._own.items():
            if key in same:
                self.own[key] = self.own[same[key]]
            else:
                data = weights[key].new_empty(stop - start) if is_absent(weights[key]) else self.shard(key)
                self.own[key] = nn.Parameter(data, weights[key].requires_grad)
        self._layers = self._layers_of(key for key in self.gathered if weights[key].requires_grad) if stage < 3 else []
        trained = (weights[key] for key in self.gathered if weights[key].requires_grad and stage < 3)
        self._memory = {weight: weight.data for weight in trained}

    def slice_owners(self, key: Key) -> list[int]:
        """The rank that has each slice of a routed weight."""
        cut = self.cuts[key]
        size = self._elements[key] // routed_slices(self.weights[key])
        return [rank for rank, own in zip(cut.holders, cut.ranges, strict=True) for _ in range(*own, size)]

    def shard(self, key: Key) -> torch.Tensor:
        """This rank's elements of a weight."""
        weight = self.weights[key]
        return self.own[key].detach() if is_absent(weight) else weight.detach().view(-1)[slice(*self._own[key])]

    def adopt_assigned(self, before_writing: Callable[[], object]) -> None:
        """Move values that the script has assigned to `weight.data` into the memory that the shards view."""
        assigned = [weight for weight, memory in self._memory.items() if weight.data_ptr() != memory.data_ptr()]
        if assigned:
            before_writing()
        for weight in assigned:
            weight.data = self._memory[weight].copy_(weight.data)

    def has_written_placeholder(self) -> bool:
        """Whether the script has given values to a weight that has no memory between steps."""
        absent = [weight.data for weight in self.weights.values() if is_absent(weight) and weight.is_floating_point()]
        if any(weight.untyped_storage().nbytes() > weight.itemsize for weight in absent):
            return True
        return bool(absent) and not torch.stack([weight.as_strided((), ()) for weight in absent]).isnan().all()

    def _layers_of(self, keys: Iterable[Key]) -> list[_Layer]:
        found = []
        for layer, listed in groupby((key for key in keys if key not in self.same), lambda key: key[0]):
            flat = {key: self.weights[key].detach().view(-1) for key in listed}
            holders = self.cuts[next(iter(flat))].holders
            parts = tuple(tuple(_bytes(flat[key], self.cuts[key].of(holder)) for key in flat) for holder in holders)
            found.append(_Layer(layer, holders.index(self._rank), holders, parts))
        return found

    def take_over(
        self, optimizer: torch.optim.Optimizer, parameters: Mapping[Key, nn.Parameter], elementwise: frozenset[str]
    ) -> dict[Key, nn.Parameter]:
        """Replace these parameters of an unused optimizer by their shards. Returns the tensors that it now updates.

        `elementwise` names the optimizer states that are sharded too.
        """
        self.elementwise = elementwise
        trained = {key: self.own.get(key, parameter) for key, parameter in parameters.items()}
        cut = {id(parameters[key]): (trained[key], own) for key, own in self._own.items() if key in parameters}
        stand_in(optimizer, cut, self.elementwise)
        return trained

    def take_parts(self, keys: Iterable[Key]) -> None:
        """Mark parameters whose complete gradients are not needed.

        Small parameters are ignored, because their norms are computed over the complete tensor (grad_norm.py).
        """
        self.apart = frozenset(key for key in keys if key in self.routed or self._elements.get(key, 0) >= BLOCKED)

    def part(self, key: Key, gradient: torch.Tensor | None) -> torch.Tensor | None:
        """Return this rank's shard of a gradient."""
        if gradient is None or key not in self._own or key in self.apart:
            return gradient
        start, stop = self._own[key]
        return gradient.reshape(-1)[start:stop]

    def region(self, name: str, state: str) -> Range | None:
        """Return this rank's element range of parameter `name`, or of one state of it; None if it is not sharded."""
        return self._by_name.get(name) if state == "weight" or state in self.elementwise else None

    def gather(self, group: Group, between: Callable[[], None] = lambda: None) -> None:
        """All-gather the updated shards. After Fenced or PeerLost, the weights are a mix of two steps.

        Layers are exchanged in order, and all messages of a layer are posted before any is awaited, so this cannot
        deadlock. One layer's transfer overlaps the copying of the previous one. `between` is called between layers.
        """
        self._gather(group, self._layers, between)

    def _gather(self, group: Group, layers: Sequence[_Layer], between: Callable[[], None] = lambda: None) -> None:
        under_way: tuple[_Layer, _Swap] | None = None
        for layer in layers:
            swap = _start(group, layer)
            if under_way is not None:
                _end(group, *under_way, confirms=self.behind)
                between()
            under_way = layer, swap
        if under_way is not None:
            _end(group, *under_way, confirms=self.behind)
        group.tensors.confirm({holder for layer in layers for holder in layer.holders} - {group.rank})
        self.behind = False

    def refresh(self, group: Group) -> None:
        """Make every weight complete, including the frozen ones. Raises Fenced or PeerLost."""
        self.make_room()
        self.stale |= not self.behind
        self._gather(group, self._layers_of(self.gathered))
        self.stale = False

    # ---- stage 3

    def fetch(self, group: Group, keys: Sequence[Key]) -> tuple[Work, dict[Key, torch.Tensor]]:
        """Start to gather these weights in new memory."""
        complete = {key: self.own[key].new_empty(self.weights[key].shape) for key in keys}
        places = {
            holder: [complete[key].view(-1)[slice(*self.cuts[key].of(holder))] for key in keys]
            for holder in self.cuts[keys[0]].holders
        }
        own, targets = [self.own[key].detach() for key in keys], places.pop(self._rank)
        work = group.tensors.all_gather(own, places)
        torch._foreach_copy_(targets, own)
        return work, complete

    def drop_complete(self, *, initial: bool) -> None:
        """Free the complete weights that a list of layers is built with. `initial` ones stay in host memory."""
        for key in (key for key in self.cuts if self.stage == 3 and not is_absent(self.weights[key])):
            self.own[key].data = self.shard(key).clone()
            if initial:
                self._initial[key] = self.weights[key].data.cpu()
            set_data(self.weights[key], None)
        if not initial:
            self._initial = {}

    def restore_initial(self) -> None:
        """Undo drop_complete() for a repartition before the first update, which starts from the initial weights."""
        for key, value in self._initial.items():
            set_data(self.weights[key], value.to(self.weights[key].device))

    def make_room(self) -> None:
        """Give memory to the weights that are placeholders. Only this rank's shards have values in it."""
        for key in (key for key in self.gathered if is_absent(self.weights[key])):
            weight, own = self.weights[key], self.own[key]
            set_data(weight, self.weights[self.same[key]].data if key in self.same else own.new_empty(weight.shape))
            own.data = self.shard(key).copy_(own.detach())


@dataclass(frozen=True, slots=True)
class Cut:
    """The shards of one weight."""

    holders: tuple[int, ...]
    ranges: tuple[Range, ...]

    def of(self, holder: int) -> Range:
        """The elements that a rank owns."""
        return self.ranges[self.holders.index(holder)]


def cut_layer(weights: Sequence[nn.Parameter], holders: int, layer: int) -> dict[int, tuple[Range, ...]]:
    """Each holder's shard of a layer's trained weights, or of its frozen ones, by their index."""
    cut = {at: weight for at, weight in enumerate(weights) if is_absent(weight) or can_shard(weight)}
    grains = [slicing.grain if (slicing := slicing_of(weight)) else 0 for weight in cut.values()]
    return dict(zip(cut, shard_layer([weight.numel() for weight in cut.values()], holders, layer, grains), strict=True))


def can_shard(weight: torch.Tensor) -> bool:
    """Integer weights stay complete, because an aborted transfer must not leave a wrong index in one."""
    plain = type(weight.detach()) is torch.Tensor and weight.layout is torch.strided
    return plain and weight.is_contiguous() and (weight.is_floating_point() or weight.is_complex())


def make_shards(
    plan: Plan,
    rank: int,
    weights: Mapping[Key, nn.Parameter],
    same: Mapping[Key, Key] = {},
    stage: int = 1,
    *,
    frozen: bool = False,
) -> Shards | None:
    """Return the shards of `rank`; in stage 1, None if it has no replicated weights. Shadows are not sharded.

    Before stage 3, frozen weights are sharded only with `frozen`. One that the script changes, such as a moving
    average, may differ between the replicas, and a recovery would then mix them.
    """
    kinds = (True, False) if frozen or stage == 3 else (True,)
    cuts: dict[Key, Cut] = {}
    for layer in plan.worked(rank):
        holders = plan.workers(layer)
        dense = []
        for key in (key for key in weights if key[0] == layer):
            if slices := routed_slices(weights[key]):
                cuts[key] = Cut(holders, shard_experts(weights[key].numel(), slices, len(holders), layer))
            else:
                dense.append(key)
        for trained in kinds if len(holders) > 1 or stage > 1 else ():
            keys = [key for key in dense if weights[key].requires_grad is trained]
            for at, ranges in cut_layer([weights[key] for key in keys], len(holders), layer).items():
                cuts[keys[at]] = cuts.get(same.get(keys[at], keys[at])) or Cut(holders, ranges)
    return Shards(rank, weights, cuts, same, stage) if cuts or stage > 1 else None


def _bytes(flat: torch.Tensor, part: Range) -> torch.Tensor:
    return flat[part[0] : part[1]].view(torch.uint8)


def _start(group: Group, layer: _Layer) -> _Swap:
    outgoing = torch.cat(layer.parts[layer.me])
    others = [index for index in range(len(layer.holders)) if index != layer.me]
    sizes = {index: sum(part.numel() for part in layer.parts[index]) for index in others}
    incoming = {i: torch.empty(size, dtype=torch.uint8, device=outgoing.device) for i, size in sizes.items()}
    work = group.tensors.all_gather([outgoing], {layer.holders[index]: [buffer] for index, buffer in incoming.items()})
    return _Swap(work, outgoing, incoming)


def _end(group: Group, layer: _Layer, swap: _Swap, *, confirms: bool) -> None:
    group.wait(swap.work)
    if confirms:
        group.tensors.confirm({*layer.holders} - {group.rank})
    for index, buffer in swap.incoming.items():
        parts = layer.parts[index]
        for part, data in zip(parts, buffer.split([part.numel() for part in parts]), strict=True):
            part.copy_(data)
