"""Sums a rank's gradients over microbatches and replicas while the backward pass is still running.

When a bucket's gradients are ready, they are added to its buffers (grad_buckets.py) and freed. After the bucket's last
microbatch on this rank, it is reduced over the replicas (grad_exchange.py): over the sockets by a thread, and over an
ordered transport by the training thread, once that has launched its last transfer between stages.

All ranks derive the buckets from the plan and reduce them in one order, last layer first, so they cannot deadlock.
Invariant: memory of a failed step is never reused, because a late message may still be written to it.
"""

import threading
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby, takewhile
from queue import SimpleQueue
from typing import Protocol

import torch
from torch import nn

from holdfast.proto.errors import ConfigError
from holdfast.proto.planning.plan import Plan

from ...base.background import in_background
from ..comm.shares import ShareTransport
from .grad_buckets import Bucket, Buffer, Values, allocate
from .grad_exchange import Exchange, Holders
from .host_sums import host_sums
from .tree_sum import Node, leaves_of, maximal_nodes, tree_total
from .zero1 import cut_layer
from .zero1_ranges import Range

BUCKET_BYTES = 8 << 20
"""A bucket is closed when it has this size. Its gradients are then still in the CPU's cache when they are added."""
DEVICE_BUCKET_BYTES = 128 << 20
"""The same on an accelerator, where each bucket costs the host some launches for each replica."""
Parameters = Mapping[int, Sequence[nn.Parameter]]
Slot = tuple[int, int]
"""Identifies a parameter by its layer and its index among that layer's trainable parameters."""


class Observer(Protocol):
    """Sees a step's gradients, each with its layer, before they mix with those of other replicas."""

    watches_layers: bool
    """Whether to call weight_gradients() and summed()."""

    def weight_gradients(self, microbatch: int, gradients: Sequence[tuple[int, torch.Tensor | None]]) -> None:
        """One microbatch's gradients of a bucket are about to be added."""

    def summed(self, gradients: Sequence[tuple[int, torch.Tensor | None]]) -> None:
        """The rank's last microbatch was added to a bucket."""

    def share(self, bucket: int, sums: Sequence[torch.Tensor]) -> None:
        """These sums are about to be reduced over the replicas."""


@dataclass(slots=True)
class _Entry:
    """A bucket, and its progress in the current step."""

    number: int
    slots: list[Slot]
    bucket: Bucket
    holders: Holders
    leaf_of: Mapping[int, int]
    """Microbatch of this rank -> its leaf of the tree."""
    apart: dict[Slot, Range]
    exchange: Exchange | None
    expected: Counter[int] = field(default_factory=Counter)
    """Leaf -> microbatches that are still to be added."""
    early: bool | None = None
    """Whether each of its gradients is final when autograd first reports it; None until a backward has shown that."""


_Ready = SimpleQueue[tuple[int, Mapping[Node, Buffer]] | None]
"""The id of an entry whose last microbatch was added, and its nodes; None cancels the step."""


class GradientReducer:
    """The gradient sums of one rank under one plan. Call it from the main thread; it manages its hooks and thread."""

    def __init__(
        self,
        plan: Plan,
        rank: int,
        parameters: Parameters,
        *,
        exact: bool = True,
        accumulate: int = 1,
        apart: Mapping[int, Collection[int]] | None = None,
        dtype: torch.dtype | None = None,
        hosts: Mapping[int, int] | None = None,
    ) -> None:
        """Plan the buckets. Their memory is allocated in the first step.

        Args:
            parameters: The trainable parameters of each layer that this rank computes.
            exact: False makes all microbatches of a rank one leaf, so that rounding depends on the layout.
            accumulate: Number of consecutive microbatches that form one leaf.
            apart: By layer, the indices of parameters for which each replica needs only its ZeRO-1 shard.
            dtype: The least precision of the sums.
            hosts: The host of each rank, if known.
        """
        self._sizes = {layer: len(parameters[layer]) for layer in plan.worked(rank)}
        self._entries: list[_Entry] = []
        for layers in _together(plan, rank):
            holders, leaf_of = _holders(plan, rank, layers[0], exact=exact, accumulate=accumulate)
            holders = _on_hosts(holders, hosts) if hosts else holders
            cuts = _parts(parameters, layers, len(holders.ranks), apart or {})
            for slots in _buckets(parameters, layers):
                slots.sort(key=cuts.__contains__)
                bucket = Bucket([parameters[layer][place] for layer, place in slots], dtype)
                ranges = {slot: cuts[slot] for slot in slots if slot in cuts}
                exchange = Exchange(bucket, holders, rank, [*ranges.values()]) if len(holders.ranks) > 1 else None
                own = {slot: parts[holders.ranks.index(rank)] for slot, parts in ranges.items()}
                self._entries.append(_Entry(len(self._entries), slots, bucket, holders, leaf_of, own, exchange))
        self._shared = [entry for entry in self._entries if entry.exchange is not None]
        self._scratch: dict[torch.dtype, torch.Tensor] = {}
        self._transport: ShareTransport | None = None
        self._observer: Observer | None = None
        self._ready: _Ready = SimpleQueue()
        self._reducing: Future[dict[int, Buffer]] | None = None
        self._launched: dict[int, Buffer] | None = None  # the totals so far, from may_launch() on

    def begin(self, transport: ShareTransport, observer: Observer | None = None) -> None:
        """Start a step. This invalidates the gradients of the previous step."""
        self._observer, self._launched = observer, None
        self._transport, self._ready, self._reducing = transport, SimpleQueue(), None
        for entry in self._entries:
            entry.bucket.clear()
            entry.expected = Counter(entry.leaf_of.values())
        if len(self._shared) > 1 and not transport.ordered:
            self._reducing = in_background(
                partial(self._reduce, transport, self._ready, self._scratch),
                "holdfast-reduce",
                self._shared[0].bucket.parameters[0].device,
            )

    @contextmanager
    def collecting(self, microbatch: int, layers: Collection[int]) -> Iterator[None]:
        """Wrap one microbatch's backward pass through these layers, and collect their parameters' gradients."""
        entries = [entry for entry in self._entries if entry.slots[0][0] in layers]
        # The first half of a split backward pass has left some gradients.
        seen = [[id(one) for one in entry.bucket.parameters if one.grad is not None] for entry in entries]
        taken: set[int] = set()

        def arrived(index: int, parameter: torch.Tensor) -> None:
            entry = entries[index]
            with lock:  # autograd has a thread for each device
                seen[index].append(id(parameter))
                if entry.early and len(seen[index]) == len(entry.slots) == len({*seen[index]}):
                    taken.add(index)
                    self._take(entry, microbatch)

        lock = threading.Lock()
        handles = [
            parameter.register_post_accumulate_grad_hook(partial(arrived, index))
            for index, entry in enumerate(entries if len(entries) > 1 else ())
            for parameter in entry.bucket.parameters
        ]
        try:
            yield
        finally:
            for handle in handles:
                handle.remove()
        for index, entry in enumerate(entries):
            # Reentrant checkpointing reports a parameter once for each segment that uses it.
            once = len(seen[index]) == len({*seen[index]})
            if index in taken and not once:
                raise ConfigError(
                    f"layer {entry.slots[0][0]} computed a gradient in several parts, unlike in its first backward: "
                    "pass use_reentrant=False to torch.utils.checkpoint"
                )
            if seen[index]:
                entry.early = once and entry.early is not False
            if index not in taken:
                self._take(entry, microbatch)

    def destinations(self, microbatch: int, layers: Collection[int]) -> dict[torch.Tensor, torch.Tensor]:
        """The memory in which the next collecting() needs some parameters' gradients, to save their copies.

        A GPU may choose a kernel by the alignment of its result, so its parameters get none.
        """
        found: dict[torch.Tensor, torch.Tensor] = {}
        for entry in (entry for entry in self._entries if entry.slots[0][0] in layers):
            leaf = entry.leaf_of[microbatch]
            if (buffer := entry.bucket.destination(leaf, completes=entry.expected[leaf] == 1)) is not None:
                found.update(zip(entry.bucket.parameters, buffer.views, strict=True))
        return {weight: view for weight, view in found.items() if view.device.type == "cpu"}

    def _take(self, entry: _Entry, microbatch: int) -> None:
        leaf, parameters = entry.leaf_of[microbatch], entry.bucket.parameters
        entry.expected[leaf] -= 1
        observer, gradients = self._observer, [parameter.grad for parameter in parameters]
        if observer is not None and observer.watches_layers:
            observer.weight_gradients(microbatch, _with_layers(entry, gradients))
        with torch.no_grad():
            entry.bucket.add(leaf, gradients, completes=not entry.expected[leaf])
        for parameter in parameters:
            parameter.grad = None
        if entry.expected.total():
            return
        sums = [*entry.bucket.nodes.values()]
        if observer is not None and observer.watches_layers:
            observer.summed(_with_layers(entry, sums[0].views))
        if entry.exchange is not None:
            if observer is not None:
                observer.share(entry.number, [buffer.flat for buffer in sums])
            self._ready.put((id(entry), entry.bucket.nodes))
            if self._launched is not None:
                self.may_launch()

    def may_launch(self) -> None:
        """Start the reductions that are ready in this thread, and from now on each one as soon as it is ready."""
        assert self._transport is not None
        launched = self._launched = self._launched or {}
        for entry in takewhile(lambda entry: not entry.expected.total(), self._shared[len(launched) :]):
            launched[id(entry)] = _start(entry, entry.bucket.nodes, self._transport, self._scratch)

    def _reduce(
        self, transport: ShareTransport, ready: _Ready, scratch: dict[torch.dtype, torch.Tensor]
    ) -> dict[int, Buffer]:
        """Reduce the buckets in order. It shares no state with later steps, which it may overlap after a failure."""
        complete: dict[int, Mapping[Node, Buffer]] = {}
        totals: dict[int, Buffer] = {}
        for entry in self._shared:
            while id(entry) not in complete:
                if (item := ready.get()) is None:
                    return {}
                complete[item[0]] = item[1]
            totals[id(entry)] = _start(entry, complete[id(entry)], transport, scratch)
        transport.wait()
        return totals

    def finish(self) -> dict[int, Values]:
        """The total gradients of each layer, after the last backward. They are valid until the next begin().

        Raises:
            Fenced, PeerLost: The generation has ended; call abort().
        """
        assert self._transport is not None and not any(entry.expected.total() for entry in self._entries)
        reducing, self._reducing = self._reducing, None
        if reducing is None:
            self.may_launch()
            self._transport.wait()
        reduced = reducing.result() if reducing else self._launched or {}
        self._ready, self._launched = SimpleQueue(), None
        totals: dict[int, Values] = {layer: [None] * size for layer, size in self._sizes.items()}
        for entry in self._entries:
            total = reduced.get(id(entry)) or tree_total(entry.bucket.nodes, entry.holders.leaves, Buffer.merge)
            for slot, view, present in zip(entry.slots, total.views, total.present, strict=True):
                if present:
                    own = view.view(-1)[slice(*entry.apart[slot])] if slot in entry.apart else view.detach()
                    totals[slot[0]][slot[1]] = own
        return totals

    def abort(self) -> None:
        """Free the buckets after a failed step or the last step."""
        self._ready.put(None)
        self._ready, self._scratch = SimpleQueue(), {}
        self._transport = self._reducing = self._launched = None
        for entry in self._entries:
            entry.bucket.release()
            for parameter in entry.bucket.parameters:  # a launch may have interrupted a backward pass
                parameter.grad = None


def _start(
    entry: _Entry, nodes: Mapping[Node, Buffer], transport: ShareTransport, scratch: dict[torch.dtype, torch.Tensor]
) -> Buffer:
    assert entry.exchange is not None
    like = next(iter(nodes.values())).flat
    if like.dtype not in scratch or len(scratch[like.dtype]) < entry.exchange.scratch_elements:
        scratch[like.dtype] = allocate(entry.exchange.scratch_elements, like)
    return entry.exchange.start(transport, nodes, scratch[like.dtype])


def _with_layers(entry: _Entry, gradients: Sequence[torch.Tensor | None]) -> list[tuple[int, torch.Tensor | None]]:
    return [(layer, gradient) for (layer, _), gradient in zip(entry.slots, gradients, strict=True)]


def _together(plan: Plan, rank: int) -> list[list[int]]:
    """Group this rank's layers, last first, into runs that every microbatch visits in one hop."""
    hops = [
        {layer: at for at, hop in enumerate(path.hops) for layer in hop.layers} for path in dict.fromkeys(plan.paths)
    ]
    runs = groupby(reversed(range(plan.layers)), key=lambda layer: [hop_of[layer] for hop_of in hops])
    worked = set(plan.worked(rank))
    return [layers for _, run in runs if (layers := list(run))[0] in worked]


def _holders(plan: Plan, rank: int, layer: int, *, exact: bool, accumulate: int) -> tuple[Holders, dict[int, int]]:
    """The holders of a layer, and the leaf of each microbatch that `rank` runs through it."""
    ranks = plan.workers(layer)
    leaves = {
        holder: {m: m // accumulate if exact else index for m in plan.microbatches_at(holder, layer)}
        for index, holder in enumerate(ranks)
    }
    nodes = tuple(maximal_nodes({*leaves[holder].values()}) for holder in ranks)
    return Holders(ranks, nodes, plan.microbatches // accumulate if exact else len(ranks)), leaves[rank]


def _on_hosts(holders: Holders, hosts: Mapping[int, int]) -> Holders:
    pairs = zip(holders.ranks, holders.nodes, strict=True)
    computed = {leaf: (rank,) for rank, nodes in pairs for node in nodes for leaf in leaves_of(node)}
    return replace(holders, sums=tuple(host_sums(computed, {rank: hosts[rank] for rank in holders.ranks})))


def _buckets(parameters: Parameters, layers: Sequence[int]) -> list[list[Slot]]:
    """Group the parameters into buckets of one dtype, in the order in which a backward pass usually reaches them."""
    closed: list[list[Slot]] = []
    filling: dict[torch.dtype, list[Slot]] = {}
    nbytes: Counter[torch.dtype] = Counter()
    for layer in layers:
        for place, parameter in reversed(list(enumerate(parameters[layer]))):
            filling.setdefault(parameter.dtype, []).append((layer, place))
            nbytes[parameter.dtype] += parameter.nbytes
            if nbytes[parameter.dtype] >= (BUCKET_BYTES if parameter.device.type == "cpu" else DEVICE_BUCKET_BYTES):
                closed.append(filling.pop(parameter.dtype))
                del nbytes[parameter.dtype]
    return [*closed, *filling.values()]


def _parts(
    parameters: Parameters, layers: Sequence[int], holders: int, apart: Mapping[int, Collection[int]]
) -> dict[Slot, tuple[Range, ...]]:
    """Return each holder's shard of the parameters in `apart`, matching zero1.py."""
    found: dict[Slot, tuple[Range, ...]] = {}
    for layer in (layer for layer in layers if apart.get(layer)):
        cuts = cut_layer(parameters[layer], holders, layer)
        found |= {(layer, place): cut for place, cut in cuts.items() if place in apart[layer]}
    return found
