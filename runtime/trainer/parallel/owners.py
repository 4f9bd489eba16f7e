"""Gives a divided parameter one owner, which updates all of it, if its optimizer is not element-wise.

    shards ──among the replicas──▶ local slices ──in the tensor-parallel group──▶ complete weight and gradient
           ◀──────────────────────              ◀──────────────────────────────── after optimizer.step()

Weights and gradients are divided as for any other optimizer, and only the owner has the optimizer state. Without ZeRO,
each replica has an owner. Both hops use communicators that a step has anyway. Invariants:

- The owner's position in its tensor-parallel group depends only on the layer, because a migration moves state only
  between ranks in the same position.
- Received values are confirmed before they are passed on.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final

import torch
from torch import nn

from ..comm.mailbox import Compound
from ..parameters.placeholders import is_absent, with_data
from ..parameters.slicing import slicing_of
from .collectives import InPass
from .zero1 import Key, Shards
from .zero1_ranges import Range

REPLICAS: Final = "replicas"
MEMBERS: Final = "members"


@dataclass(frozen=True, slots=True)
class Axis:
    """Ranks that divide a tensor of `shape`: into flat `ranges`, or else evenly along `dim`."""

    ranks: tuple[int, ...]
    shape: tuple[int, ...]
    ranges: tuple[Range, ...] = ()
    dim: int = 0

    def parts(self, joined: torch.Tensor) -> dict[int, torch.Tensor]:
        """Return each rank's part, which is a view if `joined` is contiguous."""
        if self.ranges:
            flat = joined.reshape(-1)
            return {rank: flat[start:stop] for rank, (start, stop) in zip(self.ranks, self.ranges, strict=True)}
        return dict(zip(self.ranks, joined.chunk(len(self.ranks), self.dim), strict=True))


Division = dict[str, Axis]
"""The axes that divide one weight: REPLICAS, MEMBERS, or both in this order."""


def divisions_of(weights: Mapping[Key, nn.Parameter], shards: Shards | None, rank: int) -> dict[Key, Division]:
    """Describe the weights of which `rank` has only a part during an update."""
    found: dict[Key, Division] = {}
    for key, weight in weights.items():
        if (
            shards is not None
            and key in shards.cuts
            and (weight.requires_grad or shards.stage == 3 or key in shards.routed)
        ):
            cut = shards.cuts[key]
            found[key] = {REPLICAS: Axis(cut.holders, tuple(weight.shape), cut.ranges)}
        if (slicing := slicing_of(weight)) is not None and (degree := slicing.slices // slicing.count) > 1:
            first = rank - rank % degree
            members = tuple(range(first, first + degree))
            found.setdefault(key, {})[MEMBERS] = Axis(members, slicing.whole, dim=slicing.dim)
    return found


def complete_shape(division: Division) -> tuple[int, ...]:
    """The shape that the script has given the weight."""
    return [*division.values()][-1].shape


def choose_owners(divisions: Mapping[Key, Division]) -> dict[Key, dict[str, int]]:
    """For each weight, return the rank on each axis that joins the parts. The least loaded one takes the largest."""
    loads: Counter[object] = Counter()

    def least_loaded(pool: object, ranks: Sequence[int], key: Key) -> int:
        order = [(key[0] + index) % len(ranks) for index in range(len(ranks))]
        chosen = min(order, key=lambda index: loads[pool, index])
        loads[pool, chosen] += sizes[key]
        return ranks[chosen]

    sizes = {key: math.prod(complete_shape(division)) for key, division in divisions.items()}
    roots: dict[Key, dict[str, int]] = {key: {} for key in divisions}
    for key in sorted(divisions, key=lambda key: -sizes[key]):
        if members := divisions[key].get(MEMBERS):
            roots[key][MEMBERS] = least_loaded(key[0], members.ranks, key)
        if replicas := divisions[key].get(REPLICAS):
            roots[key][REPLICAS] = least_loaded((replicas.ranks, roots[key].get(MEMBERS)), replicas.ranks, key)
    return roots


_Table = dict[int, list[torch.Tensor]]


class Hop:
    """Transfers that run together, as one all-to-all for each layer. Results have values only after run()."""

    def __init__(self, running: InPass) -> None:
        self._running = running
        self._rank = running.group.rank
        self._tables: dict[int, tuple[_Table, _Table]] = {}
        self._copies: list[tuple[torch.Tensor, torch.Tensor]] = []

    def _tables_of(self, layer: int, axis: Axis) -> tuple[_Table, _Table]:
        if layer not in self._tables:
            peers = [rank for rank in axis.ranks if rank != self._rank]
            self._tables[layer] = {peer: [] for peer in peers}, {peer: [] for peer in peers}
        return self._tables[layer]

    def join(self, layer: int, axis: Axis, part: torch.Tensor, takers: Collection[int]) -> torch.Tensor:
        """Send `part` to the `takers`. Returns the joined tensor on those, and `part` on other ranks."""
        outgoing, incoming = self._tables_of(layer, axis)
        for taker in outgoing.keys() & takers:
            outgoing[taker].append(part.contiguous())
        if self._rank not in takers:
            return part
        joined = part.new_empty(axis.shape)
        places = axis.parts(joined)
        places.pop(self._rank).copy_(part)
        for peer, place in places.items():
            buffer = place if place.is_contiguous() else place.new_empty(place.shape)
            incoming[peer].append(buffer)
            self._copies.append((place, buffer))
        return joined

    def spread(self, layer: int, axis: Axis, root: int, joined: torch.Tensor, part: torch.Tensor) -> None:
        """Fill each rank's `part` from the `joined` tensor of `root`."""
        outgoing, incoming = self._tables_of(layer, axis)
        if self._rank != root:
            buffer = part.new_empty(part.shape)  # A late message of a failed step must not reach a restored weight.
            incoming[root].append(buffer)
            self._copies.append((part, buffer))
            return
        parts = axis.parts(joined)
        self._copies.append((part, parts.pop(root)))
        for peer, value in parts.items():
            outgoing[peer].append(value.contiguous())

    def run(self) -> None:
        """Collective. Raises Fenced or PeerLost."""
        if not self._tables:
            return
        plane = self._running.group.tensors
        works = [plane.all_to_all(*self._tables[layer]) for layer in sorted(self._tables)]
        with self._running.waiting("gather"):
            self._running.group.wait(Compound(works))
            plane.confirm({peer for outgoing, _ in self._tables.values() for peer in outgoing})
        for place, buffer in self._copies:
            place.copy_(buffer)


class Owners:
    """One rank's view of the parameters that have an owner. Of a tied weight, it knows only the first local place."""

    def __init__(
        self, rank: int, weights: Mapping[Key, nn.Parameter], divisions: Mapping[Key, Division], shards: Shards | None
    ) -> None:
        self._rank = rank
        self._shards = shards
        self._divisions = divisions
        self.weights = {key: weights[key] for key in divisions}
        self.roots = choose_owners(divisions)
        self.here = {self.weights[key]: {*roots.values()} == {rank} for key, roots in self.roots.items()}
        """Whether this rank is the owner of each parameter."""

    def hops(self, key: Key) -> dict[str, tuple[Axis, int]]:
        """The axes on which this rank takes part in the way to the owner, each with the rank that joins the parts."""
        found = {}
        for name, axis in self._divisions[key].items():
            found[name] = axis, self.roots[key][name]
            if self.roots[key][name] != self._rank:
                break
        return found

    @contextmanager
    def completed(
        self, gradients: Mapping[Key, torch.Tensor | None], running: InPass
    ) -> Iterator[dict[Key, torch.Tensor | None]]:
        """Make this rank's own parameters complete and yield their gradients, then return the parts to their ranks.

        Collective. After Fenced or PeerLost, the weights may mix two steps.
        """
        values = {key: weight.detach() for key, weight in self.weights.items()}
        parts: dict[str, dict[Key, torch.Tensor]] = {}
        sums = {key: gradient for key in self.weights if (gradient := gradients.get(key)) is not None}
        for name in (REPLICAS, MEMBERS):
            parts[name] = self._join(name, values, sums, running)
        mine = {key: weight for key, weight in self.weights.items() if self.here[weight]}
        with with_data({weight: values[key] for key, weight in mine.items()}):
            yield {key: sums.get(key) for key in mine}
            values |= {key: weight.data for key, weight in mine.items()}  # some optimizers replace the storage
        for name in (MEMBERS, REPLICAS):
            hop = Hop(running)
            for key, part in parts[name].items():
                hop.spread(key[0], *self.hops(key)[name], values[key], part)
            hop.run()
            values |= parts[name]

    def _join(
        self, name: str, values: dict[Key, torch.Tensor], sums: dict[Key, torch.Tensor], running: InPass
    ) -> dict[Key, torch.Tensor]:
        """Join the weights and gradients along one axis, in their tables. Returns this rank's parts of the weights."""
        hop = Hop(running)
        shards = self._shards if name == REPLICAS else None
        parts = {}
        for key in (key for key in self.weights if name in self.hops(key)):
            axis, root = self.hops(key)[name]
            parts[key] = values[key] if shards is None else shards.shard(key)
            # Every replica has all of a weight before ZeRO-3, and all of a small gradient.
            if shards is None or is_absent(self.weights[key]):
                values[key] = hop.join(key[0], axis, parts[key], [root])
            if key in sums and (shards is None or key in shards.apart):
                sums[key] = hop.join(key[0], axis, sums[key], [root])
        hop.run()
        return parts
