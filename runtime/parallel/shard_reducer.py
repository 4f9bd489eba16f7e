"""ZeRO-2 and ZeRO-3: sums only this rank's shard of each large gradient, as soon as its layer's backward pass ends.

    round k    replica r computes microbatch k * R + r ──all-to-all──▶ each owner adds its shards in microbatch order

The additions are those of tree_sum.py, so the bits are those of one rank. Microbatches are dealt in rounds because an
owner would otherwise hold partial sums for every replica. Small gradients go to all replicas, since their norms are not
computed in blocks. Invariant: memory of a failed step is never reused, because a late message may still arrive in it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch

from holdfast.proto.planning.plan import Plan

from ..comm.group import allgather_json
from ..comm.mailbox import Work
from .collectives import InPass
from .grad_buckets import Bucket, Buffer, Values
from .grad_reducer import Observer
from .tree_sum import tree_total
from .zero1 import Key, Shards


class ShardReducer:
    """Takes the place of the GradientReducer. A LayerWalk calls collecting() for one layer at a time."""

    def __init__(self, plan: Plan, shards: Shards, *, accumulate: int, dtype: torch.dtype | None) -> None:
        self._shards, self._ranks, self._microbatches = shards, plan.workers(0), plan.microbatches
        self._accumulate = accumulate
        self._keys: list[list[Key]] = [[] for _ in range(plan.layers)]
        for key, weight in shards.weights.items():
            self._keys[key[0]] += [key] if weight.requires_grad else []
        self._like = {key: (shards.own if key in shards.apart else shards.weights)[key] for key in shards.weights}
        self._buckets = [
            [(alike, Bucket([self._like[key] for key in alike], dtype)) for alike in _by_dtype(keys, self._like)]
            for keys in self._keys
        ]
        self._pending: tuple[Work, int, int, list[list[torch.Tensor]]] | None = None

    def begin(self, running: InPass, observer: Observer | None) -> None:
        """Start a step. This invalidates the gradients of the previous step."""
        self._running, self._observer, self._pending = running, observer, None
        self._rounds: Counter[int] = Counter()
        self._unused = {key for keys in self._keys for key in keys}
        for _, bucket in (one for some in self._buckets for one in some):
            bucket.clear()

    def may_launch(self) -> None:
        """Nothing to do, because there are no transfers between stages."""

    @contextmanager
    def collecting(self, microbatch: int, layers: Collection[int]) -> Iterator[None]:
        """Send a layer's gradients to their owners. `microbatch` is -1 if this rank has none in the round."""
        yield
        (layer,) = layers
        if not (keys := self._keys[layer]):
            return
        self._add_pending()
        first, rank = self._rounds[layer] * len(self._ranks), self._running.group.rank
        self._rounds[layer] += 1
        self._running.microbatch = microbatch
        gradients = self._take(layer, microbatch) if microbatch >= 0 else {}
        outgoing = {to: [self._part(key, one, to) for key, one in gradients.items()] for to in self._ranks}
        own, active = outgoing.pop(rank), self._ranks[: self._microbatches - first]
        like = [self._like[key].detach() for key in keys]
        incoming = {peer: [one.new_empty(one.shape) for one in like if peer in active] for peer in outgoing}
        work = self._running.group.tensors.all_to_all(outgoing, incoming)
        self._pending = work, layer, first, [incoming.get(peer, own) for peer in active]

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
        if self._pending is None:
            return
        (work, layer, first, rows), self._pending = self._pending, None
        self._running.wait(work, "scatter")
        for microbatch, row in enumerate(rows, first):
            leaf, place = divmod(microbatch, self._accumulate)
            values = dict(zip(self._keys[layer], row, strict=True))
            for keys, bucket in self._buckets[layer]:
                bucket.add(leaf, [values[key] for key in keys], completes=place == self._accumulate - 1)

    def finish(self) -> dict[int, Values]:
        """See GradientReducer."""
        self._add_pending()
        rows = allgather_json(self._running.group, sorted(self._unused))
        unused = self._unused.intersection(*({*map(tuple, rows[rank])} for rank in self._ranks))
        totals: dict[Key, torch.Tensor] = {}
        for keys, bucket in (one for some in self._buckets for one in some):
            total = tree_total(bucket.nodes, self._microbatches // self._accumulate, Buffer.merge)
            totals |= {key: view.detach() for key, view in zip(keys, total.views, strict=True) if key not in unused}
        return {layer: [totals.get(key) for key in keys] for layer, keys in enumerate(self._keys)}

    def abort(self) -> None:
        """Free the buckets after a failed step or the last step."""
        self._pending = None
        for _, bucket in (one for some in self._buckets for one in some):
            bucket.release()


def _by_dtype(keys: Sequence[Key], like: Mapping[Key, torch.Tensor]) -> list[list[Key]]:
    found: dict[torch.dtype, list[Key]] = {}
    for key in keys:
        found.setdefault(like[key].dtype, []).append(key)
    return [*found.values()]
