"""Computes one rank's slices of the experts, for the rows that any replica sends.

Invariant: each microbatch and slice gets a call, a seed and a graph of its own. Nothing of the owner's own pass, in the
middle of which this code runs, reaches that call. Its bits are therefore the same on every rank.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import torch

from ....base.device import rng
from ....base.device.placement import upload
from ....base.torch_compat import saving_through
from ...parallel.collectives import InPass
from ...parallel.zero1 import Key, Shards
from ..slices.forward import replaced
from .model import RoutedModel
from .requests import Request

Collect = Callable[[int, int, Mapping[Key, torch.Tensor]], None]
"""Takes a microbatch, a slice, and the gradients of that slice's weights."""


class Observer(Protocol):
    """The part of Evidence that an owner reports to."""

    def experts(
        self,
        place: tuple[int, int, int],
        inputs: Sequence[torch.Tensor],
        results: Sequence[torch.Tensor],
        weight_gradients: Sequence[torch.Tensor] | None,
    ) -> None:
        """Observe one pass through a slice."""


@dataclass(frozen=True, slots=True)
class _Graph:
    output: torch.Tensor
    inputs: Sequence[torch.Tensor]
    """The leaves whose gradients return to the sender."""
    weights: Mapping[Key, torch.Tensor]


class ExpertOwner:
    """One run of the executor."""

    def __init__(
        self, model: RoutedModel, shards: Shards, running: InPass, collect: Collect | None, observer: Observer | None
    ) -> None:
        self._model = model
        self._shards = shards
        self._running = running
        self._collect = collect
        self._observer = observer
        self._forwards = [module.region.module.forward for module in model.modules]
        self._graphs: dict[tuple[int | None, int, int], _Graph] = {}
        self._owners = [shards.slice_owners(next(iter(module.routed.values()))) for module in model.modules]
        self._weights = {(running.group.rank, key): shards.shard(key) for key in shards.routed}
        self.computing = self._owners
        """By module and slice, the rank that computes it."""

    def bypass(self, suspect: int) -> None:
        """Let the next rank compute the slices of `suspect`, to test its device. Collective."""
        group = self._running.group
        for key in sorted(self._shards.routed):
            cut = self._shards.cuts[key]
            substitute = cut.holders[(cut.holders.index(suspect) + 1) % len(cut.holders)]
            outgoing: dict[int, list[torch.Tensor]] = {peer: [] for peer in cut.holders if peer != group.rank}
            incoming = dict(outgoing)
            if group.rank == suspect:
                outgoing[substitute] = [self._weights[suspect, key]]
            if group.rank == substitute:
                self._weights[suspect, key] = self._shards.shard(key).new_empty(len(range(*cut.of(suspect))))
                incoming[suspect] = [self._weights[suspect, key]]
            self._running.wait(group.tensors.all_to_all(outgoing, incoming), "gather")
        self.computing = [[substitute if rank == suspect else rank for rank in ranks] for ranks in self._owners]

    def forward(
        self, request: Request, exchange: int, number: int, counts: Mapping[int, int], inputs: Sequence[torch.Tensor]
    ) -> list[torch.Tensor]:
        """Run slice `number` on its rows and their routing weights. Returns the output rows. Reseeds the generators."""
        module = self._model.modules[request.module]
        region = module.region
        device = self._model.device
        chosen = torch.tensor([*counts], dtype=getattr(torch, request.dtypes[1]))
        chosen = upload(chosen.repeat_interleave(torch.tensor([*counts.values()]))[:, None], device)
        rows, scores = (tensor.detach().requires_grad_(request.keeps_graph) for tensor in inputs)
        leaves = {place: self._slice(request.module, key, number) for place, key in module.routed.items()}
        leaves |= {place: getattr(*place).detach() for place in region.common}
        for place, leaf in leaves.items():
            leaf.requires_grad_(getattr(*place).requires_grad)
        rng.seed(device, rng.key(request.seed, number))
        dtype = getattr(torch, request.autocast) if request.autocast else None
        with (
            torch.set_grad_enabled(request.keeps_graph),
            torch.autocast(device.type, dtype, enabled=dtype is not None, cache_enabled=False),
            saving_through(torch.Tensor.detach, lambda tensor: tensor),
        ):
            narrowed = [place for place in region.common if place in region.dims]
            values = leaves | {place: leaves[place].chunk(self._model.slices)[number] for place in narrowed}
            changes = [(holder._parameters, name, value) for (holder, name), value in values.items()]
            with replaced([*changes, (vars(region.module), "num_experts", module.experts // self._model.slices)]):
                output = self._forwards[request.module](rows, chosen, scores).to(module.dtype)
        if request.keeps_graph:
            common = [leaves[place] for place in region.common if leaves[place].requires_grad]
            trained = {key: leaves[place] for place, key in module.routed.items() if leaves[place].requires_grad}
            self._graphs[exchange, request.microbatch, number] = _Graph(output, [rows, scores, *common], trained)
        results = [output.detach().contiguous()]
        self._observe(request, number, inputs, results, None)
        return results

    def backward(self, request: Request, number: int, inputs: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Returns the gradients of the rows, of their routing weights, and of the trained common weights."""
        assert self._collect is not None
        graph = self._graphs.pop((request.forward_exchange, request.microbatch, number))
        leaves = [*graph.inputs, *graph.weights.values()]
        if graph.output.requires_grad:
            gradients = torch.autograd.grad([graph.output], leaves, inputs, materialize_grads=True)
        else:  # The module has skipped all rows, because they chose no expert.
            gradients = tuple(map(torch.zeros_like, leaves))
        results = [gradient.contiguous() for gradient in gradients[: len(graph.inputs)]]
        own = gradients[len(graph.inputs) :]
        self._observe(request, number, inputs, results, own)
        self._collect(request.microbatch, number, dict(zip(graph.weights, own, strict=True)))
        return results

    def end_round(self) -> None:
        """Drop the graphs that no backward pass has reached."""
        self._graphs.clear()

    def _slice(self, module: int, key: Key, number: int) -> torch.Tensor:
        owners = self._owners[module]
        owner = owners[number]
        slices = self._weights[owner, key].view(owners.count(owner), -1, *self._shards.weights[key].shape[1:])
        return slices[number - owners.index(owner)].detach()

    def _observe(
        self,
        request: Request,
        number: int,
        inputs: Sequence[torch.Tensor],
        results: Sequence[torch.Tensor],
        weight_gradients: Sequence[torch.Tensor] | None,
    ) -> None:
        if self._observer is not None:
            place = request.microbatch, self._model.modules[request.module].layer, self._owners[request.module][number]
            self._observer.experts(place, inputs, results, weight_gradients)
