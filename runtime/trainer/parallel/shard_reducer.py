"""ZeRO-2 and ZeRO-3: sums only this rank's shard of each large gradient, as soon as its layer's backward pass ends.

    round k    replica r computes microbatch k * R + r ──all-to-all──▶ each owner adds its shards in microbatch order

The additions are those of tree_sum.py, so the bits are those of one rank. Microbatches are dealt in rounds because an
owner would otherwise hold partial sums for every replica. Small gradients go to all replicas, since their norms are not
computed in blocks.

Parts for other hosts go to a relay if the tree allows it (host_sums.py). Its sum travels in the next layer's
all-to-all, so both hops overlap the backward pass.

Invariant: memory of a failed step is never reused, because a late message may still arrive in it.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import reduce

import torch

from holdfast.proto.planning.plan import Plan

from ..comm.group import allgather_json
from ..comm.mailbox import Work
from .collectives import InPass
from .expert_sums import ExpertSums
from .grad_buckets import Bucket, Buffer, Values, real_view, sum_dtype
from .grad_reducer import Observer
from .host_sums import host_sums
from .tree_sum import Node, leaves_of, node_total, tree_total
from .zero1 import Key, Shards

_Table = dict[int, list[torch.Tensor]]


@dataclass(frozen=True, slots=True)
class _Turn:
    """One rank's transfers for each layer in one round."""

    targets: Mapping[int, int]
    """Owner -> the rank that gets its part of this rank's gradient."""
    expected: Sequence[tuple[int, int]]
    """The owner and the microbatch of each part that another rank sends here."""
    relayed: Sequence[tuple[int, Node]]
    """The sums that this rank computes for other owners."""
    awaited: Mapping[Node, int]
    """The sums that other hosts compute for this rank, with their senders."""
    has_second_hop: bool


@dataclass(frozen=True, slots=True)
class _Arrivals:
    """What a rank receives of one layer in one round."""

    layer: int
    turn: _Turn
    parts: dict[tuple[int, int], list[torch.Tensor]] = field(default_factory=dict)
    """By owner and microbatch."""
    sums: dict[Node, list[torch.Tensor]] = field(default_factory=dict)


class ShardReducer:
    """Takes the place of the GradientReducer. A LayerWalk calls collecting() for one layer at a time."""

    def __init__(
        self,
        plan: Plan,
        rank: int,
        shards: Shards,
        *,
        hosts: Mapping[int, int],
        accumulate: int,
        dtype: torch.dtype | None,
    ) -> None:
        self._shards, self._ranks, self._microbatches = shards, plan.workers(0), plan.microbatches
        self._rank = rank
        self._accumulate = accumulate
        self._dtype = dtype
        placed = {owner: hosts[owner] for owner in self._ranks}
        self._turns = [
            _plan_turn(rank, dict(enumerate(self._ranks[: plan.microbatches - first], first)), placed, accumulate)
            for first in range(0, plan.microbatches, len(self._ranks))
        ]
        self._trained: list[list[Key]] = [[] for _ in range(plan.layers)]
        for key, weight in shards.weights.items():
            self._trained[key[0]] += [key] if weight.requires_grad else []
        self._keys = [[key for key in keys if key not in shards.routed] for keys in self._trained]
        self._experts = ExpertSums(shards, rank, dtype)
        self._like = {key: (shards.own if key in shards.apart else shards.weights)[key] for key in shards.weights}
        self._buckets = [
            [(alike, Bucket([self._like[key] for key in alike], dtype)) for alike in _by_dtype(keys, self._like)]
            for keys in self._keys
        ]
        self._work: Work | None = None
        self._scattering: _Arrivals | None = None  # the layer in its first hop
        self._relaying: _Arrivals | None = None  # the layer in its second hop

    def begin(self, running: InPass, observer: Observer | None) -> None:
        """Start a step. This invalidates the gradients of the previous step."""
        self._running = running
        self._observer = observer
        self._work = self._scattering = self._relaying = None
        self._rounds: Counter[int] = Counter()
        self._unused = {key for keys in self._trained for key in keys}
        self._experts.clear()
        for _, bucket in (one for some in self._buckets for one in some):
            bucket.clear()

    def may_launch(self) -> None:
        """Nothing to do, because there are no transfers between stages."""

    def add_experts(self, microbatch: int, number: int, gradients: Mapping[Key, torch.Tensor]) -> None:
        """Take a microbatch's gradients of one of this rank's slices of experts."""
        self._unused.difference_update(gradients)
        self._experts.add(number, gradients)

    @contextmanager
    def collecting(self, microbatch: int, layers: Collection[int]) -> Iterator[None]:
        """Send a layer's gradients to their owners. `microbatch` is -1 if this rank has none in the round."""
        yield
        (layer,) = layers
        if not (keys := self._keys[layer]):
            return
        self._add_pending()
        turn = self._turns[self._rounds[layer]]
        self._rounds[layer] += 1
        self._running.microbatch = microbatch
        gradients = self._take(layer, microbatch) if microbatch >= 0 else {}
        outgoing, incoming = self._second_hop()
        self._scattering = arrivals = _Arrivals(layer, turn)
        for owner, target in turn.targets.items():
            parts = [self._part(key, gradient, owner) for key, gradient in gradients.items()]
            if target == self._rank:
                arrivals.parts[owner, microbatch] = parts
            else:
                outgoing[target] += parts
        for owner, computed in turn.expected:
            arrivals.parts[owner, computed] = parts = [self._room(key, owner) for key in keys]
            incoming[self._ranks[computed % len(self._ranks)]] += parts
        self._work = self._running.group.tensors.all_to_all(outgoing, incoming)

    def _second_hop(self) -> tuple[_Table, _Table]:
        """Return the tables of the next all-to-all, with the hosts' sums of the previous layer in them."""
        outgoing: _Table = {peer: [] for peer in self._ranks if peer != self._rank}
        incoming: _Table = {peer: [] for peer in outgoing}
        if (arrivals := self._relaying) is None:
            return outgoing, incoming
        for owner, node in arrivals.turn.relayed:
            outgoing[owner] += self._sum_for(owner, node, arrivals)
        for node, relay in arrivals.turn.awaited.items():
            arrivals.sums[node] = [self._room(key, self._rank, self._dtype) for key in self._keys[arrivals.layer]]
            incoming[relay] += arrivals.sums[node]
        return outgoing, incoming

    def _sum_for(self, owner: int, node: Node, arrivals: _Arrivals) -> list[torch.Tensor]:
        leaves = {}
        for leaf in leaves_of(node):
            first, *others = (arrivals.parts.pop((owner, m)) for m in _microbatches_of(leaf, self._accumulate))
            total = [part.to(sum_dtype(part, self._dtype), copy=True) for part in first]
            leaves[0, leaf] = reduce(_add, others, total)
        return node_total(leaves, node, _add)

    def _room(self, key: Key, owner: int, dtype: torch.dtype | None = None) -> torch.Tensor:
        like = self._like[key].detach()
        shape = (len(range(*self._shards.cuts[key].of(owner))),) if key in self._shards.apart else like.shape
        return like.new_empty(shape, dtype=sum_dtype(like, dtype))

    def _take(self, layer: int, microbatch: int) -> dict[Key, torch.Tensor]:
        """Remove a layer's gradients. A missing one becomes -0.0, which changes no bit of a sum."""
        weights, observer = {key: self._shards.weights[key] for key in self._keys[layer]}, self._observer
        if observer is not None:
            observed = [(layer, weight.grad) for weight in weights.values()]
            if observer.watches_layers:
                observer.weight_gradients(microbatch, observed)
                observer.summed(observed)
            observer.share(microbatch * len(self._keys) + layer, [one for _, one in observed if one is not None])
        self._unused -= {key for key, weight in weights.items() if weight.grad is not None}
        found = {}
        for key, weight in weights.items():
            found[key] = -weight.new_zeros(weight.shape) if weight.grad is None else weight.grad.contiguous()
            weight.grad = None
        return found

    def _part(self, key: Key, gradient: torch.Tensor, owner: int) -> torch.Tensor:
        return gradient.view(-1)[slice(*self._shards.cuts[key].of(owner))] if key in self._shards.apart else gradient

    def _add_pending(self) -> None:
        """Finish the previous layer, whose transfer has overlapped this one's backward pass."""
        if self._work is None:
            return
        self._running.wait(self._work, "scatter")
        relayed = self._relaying
        scattered = self._scattering
        self._work = self._relaying = self._scattering = None
        if relayed is not None:
            self._add_arrived(relayed)
        if scattered is not None and scattered.turn.has_second_hop:
            self._relaying = scattered
        elif scattered is not None:
            self._add_arrived(scattered)

    def _add_arrived(self, arrivals: _Arrivals) -> None:
        """Add from left to right, which needs the fewest buffers."""
        size = self._accumulate
        rows = {microbatch: (0, row) for (_, microbatch), row in arrivals.parts.items()}
        rows |= {(leaves_of(node).start + 1) * size - 1: (node[0], row) for node, row in arrivals.sums.items()}
        for microbatch, (level, row) in sorted(rows.items()):
            leaf, place = divmod(microbatch, size)
            values = dict(zip(self._keys[arrivals.layer], row, strict=True))
            for keys, bucket in self._buckets[arrivals.layer]:
                bucket.add(leaf, [values[key] for key in keys], completes=place == size - 1, level=level)

    def finish(self) -> dict[int, Values]:
        """See GradientReducer."""
        self._add_pending()
        if self._relaying is not None:
            self._work = self._running.group.tensors.all_to_all(*self._second_hop())
            self._add_pending()
        rows = allgather_json(self._running.group, sorted(self._unused))
        unused = self._unused.intersection(*({*map(tuple, rows[rank])} for rank in self._ranks))
        totals = {key: total for key, total in self._experts.totals().items() if key not in unused}
        if self._observer is not None:  # The diagnosis looks at the lowest number last, after the senders' gradients.
            self._observer.share(-1, [*totals.values()])
        for keys, bucket in (one for some in self._buckets for one in some):
            total = tree_total(bucket.nodes, self._microbatches // self._accumulate, Buffer.merge)
            totals |= {key: view.detach() for key, view in zip(keys, total.views, strict=True) if key not in unused}
        return {layer: [totals.get(key) for key in keys] for layer, keys in enumerate(self._trained)}

    def abort(self) -> None:
        """Free the buckets after a failed step or the last step."""
        self._experts.release()
        self._work = self._scattering = self._relaying = None
        for _, bucket in (one for some in self._buckets for one in some):
            bucket.release()


def _plan_turn(rank: int, computing: Mapping[int, int], hosts: Mapping[int, int], accumulate: int) -> _Turn:
    """`computing` maps each microbatch of the round to its rank."""
    leaves: dict[int, list[int]] = {}
    for microbatch, worker in computing.items():
        leaves.setdefault(microbatch // accumulate, []).append(worker)
    sums = host_sums({leaf: ranks for leaf, ranks in leaves.items() if len(ranks) == accumulate}, hosts)
    relays = {worker: found.relays for found in sums for worker in found.ranks}
    relayed = [(owner, found.node) for found in sums for owner, relay in found.relays.items() if relay == rank]

    def target(worker: int, owner: int) -> int:
        return relays.get(worker, {}).get(owner, owner)

    owners = sorted({rank, *(owner for owner, _ in relayed)})
    return _Turn(
        targets={owner: target(rank, owner) for owner in sorted(hosts)} if rank in computing.values() else {},
        expected=[(o, m) for o in owners for m, worker in computing.items() if worker != rank == target(worker, o)],
        relayed=relayed,
        awaited={found.node: found.relays[rank] for found in sums if rank in found.relays},
        has_second_hop=bool(sums),
    )


def _microbatches_of(leaf: int, accumulate: int) -> range:
    return range(leaf * accumulate, (leaf + 1) * accumulate)


def _add(total: list[torch.Tensor], other: list[torch.Tensor]) -> list[torch.Tensor]:
    torch._foreach_add_([*map(real_view, total)], [*map(real_view, other)])
    return total


def _by_dtype(keys: Sequence[Key], like: Mapping[Key, torch.Tensor]) -> list[list[Key]]:
    found: dict[torch.dtype, list[Key]] = {}
    for key in keys:
        found.setdefault(like[key].dtype, []).append(key)
    return [*found.values()]
