"""Replaces the forward of each routed module with one autograd node, which has the owners compute both passes.

    tokens ▸ one row for each choice, sorted by expert ▸ exchange ▸ each token's rows, added in the order of its choices

The node saves only the number of its exchange. An activation checkpoint recomputes that like any saved tensor, so the
owners keep no graph of the first pass, and the backward pass finds that of the recomputation.
"""

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch.utils._python_dispatch import _disable_current_modes

from holdfast.proto.errors import ConfigError

from ....base.device import rng
from ....base.rank.layer_timer import LayerTimer
from ....base.state.inspection import is_of
from ....base.torch_compat import checkpoint_region
from ...parallel.collectives import InPass
from ...parallel.layer_walk import LayerWalk
from ..nested_tensors import SCALARS
from ..partial_forward import version
from ..slices.forward import Forward, replaced, wrapping
from .exchange import BySlice, TokenExchange
from .model import RoutedModel
from .requests import Request


@dataclass(frozen=True, slots=True)
class _Route:
    """Where the rows of one call go."""

    request: Request
    pairs: dict[int, torch.Tensor]
    """By slice: each row's index in the flattened choices."""
    positions: torch.Tensor
    """By token and choice: the index of its row."""

    def spread(self, tokens: torch.Tensor) -> dict[int, torch.Tensor]:
        """Return each slice's rows."""
        choices = self.positions.shape[1]
        return {number: tokens.index_select(0, pairs // choices) for number, pairs in self.pairs.items()}

    def collect(self, results: BySlice, index: int, like: torch.Tensor) -> torch.Tensor:
        """Arrange one tensor of each slice's results by token and choice. `like` has no rows."""
        rows = torch.cat([like, *(tensors[index] for tensors in results.values())])
        return rows.index_select(0, self.positions.flatten()).view(*self.positions.shape, like.shape[1])


class Dispatcher:
    """One run of the executor. Its methods are collective, and raise Fenced or PeerLost."""

    def __init__(
        self, model: RoutedModel, exchange: TokenExchange, walk: LayerWalk, running: InPass, timer: LayerTimer
    ) -> None:
        self._model = model
        self._exchange = exchange
        self._walk = walk
        self._running = running
        self._timer = timer
        self._layers = {module.layer for module in model.modules}
        self._routes: dict[int, _Route] = {}
        self._counters = {*model.counters.tensors().values()}
        self._attributes = [self._attributes_of(index) for index in range(len(model.modules))]

    @contextmanager
    def active(self) -> Iterator[None]:
        """Wrap the passes. The model is left unmodified afterwards."""
        call = torch.compiler.disable(self._call) if "torch._dynamo" in sys.modules else self._call
        changes = [wrapping(module.region.module, call, index) for index, module in enumerate(self._model.modules)]
        try:
            with replaced([*changes, (vars(self._walk), "before_leaving", self._leave)]):
                yield
        finally:
            self._end_round()

    def _leave(self, layer: int) -> None:
        if layer < 0:
            self._end_round()
        elif layer in self._layers:
            with self._apart():
                self._exchange.serve()

    def _end_round(self) -> None:
        self._routes.clear()
        self._exchange.end_round()

    @contextmanager
    def _apart(self) -> Iterator[None]:
        """Hide an exchange from this rank's own pass: from its timer, its autocast and any selective checkpoint."""
        no_cast = torch.autocast(self._model.device.type, enabled=False)
        with self._timer.paused(), torch.no_grad(), no_cast, _disable_current_modes():
            yield

    def _call(self, index: int, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        tokens, chosen, scores = *args, *kwargs.values()
        module = self._model.modules[index]
        self._reach(index)
        self._check_attributes(index)
        # The weights are inputs so that the node exists if nothing else is trained. They are only placeholders.
        weights = [*module.trained_common(), *(getattr(*place) for place in module.routed)]
        has_backward = torch.is_grad_enabled() and any(tensor.requires_grad for tensor in (tokens, scores, *weights))
        kind = self._model.device.type
        autocast = _name(torch.get_autocast_dtype(kind)) if torch.is_autocast_enabled(kind) else None
        with self._apart():
            with rng.one_at_a_time:
                seed = rng.number()
            experts, order = chosen.flatten().sort(stable=True)
            request = Request(
                module=index,
                microbatch=self._running.microbatch,
                counts=torch.stack(experts.cpu().long().unique_consecutive(return_counts=True), 1).numpy(),
                features=tokens.shape[1],
                dtypes=[_name(tensor.dtype) for tensor in (tokens, chosen, scores)],
                autocast=autocast,
                seed=seed,
                keeps_graph=has_backward and checkpoint_region() is None,
            )
            slices = request.by_slice(module.experts, self._model.slices)
            pairs = order.split([sum(counts.values()) for counts in slices.values()])
            route = _Route(request, dict(zip(slices, pairs, strict=True)), order.argsort().view(chosen.shape))
        return _Experts.apply(self, route, tokens, scores, *weights)

    def _attributes_of(self, index: int) -> set[tuple[Any, ...]]:
        """The name and value of each scalar in a module, and the name, identity and version of each tensor."""
        region = self._model.modules[index].region
        found: set[tuple[Any, ...]] = set()
        for path, part in region.module.named_modules(prefix=region.path):
            for key, value in (vars(part) | part._buffers).items():
                if is_of(value, SCALARS):
                    found.add((f"{path}.{key}", value))
                elif is_of(value, torch.Tensor) and value not in self._counters:
                    found.add((f"{path}.{key}", id(value), version(value), value))
        return found

    def _check_attributes(self, index: int) -> None:
        for name, *_ in self._attributes_of(index) - self._attributes[index]:
            raise ConfigError(
                f"the forward pass changes {name}, which the experts on other ranks would not see: keep the value in "
                "another module, or train without expert_slices"
            )

    def _reach(self, index: int) -> None:
        module = self._model.modules[index]
        if not self._walk.reach(module.layer):
            raise ConfigError(
                f"microbatch {self._running.microbatch} uses {module.region.path} outside layer {module.layer}, unlike "
                "the first microbatch: train without expert_slices"
            )

    def forward(self, route: _Route, tokens: torch.Tensor, scores: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the module's output, and the number of the exchange."""
        module = self._model.modules[route.request.module]
        with self._apart():
            column = scores.reshape(-1, 1)
            inputs = {
                number: [rows, column.index_select(0, route.pairs[number])]
                for number, rows in route.spread(tokens).items()
            }
            results = self._exchange.submit(route.request, inputs)
            if route.request.keeps_graph:
                self._routes[self._exchange.number] = route
            output = route.collect(results, 0, tokens.new_empty(0, module.features, dtype=module.dtype)).sum(1)
            return output, torch.tensor(self._exchange.number, device="cpu")

    def backward(self, exchange: int, gradient: torch.Tensor) -> Sequence[torch.Tensor | None]:
        """Return the gradients of the tokens, of the routing weights and of the module's weights."""
        route = self._routes[exchange]
        request = replace(route.request, forward_exchange=exchange)
        module = self._model.modules[request.module]
        self._reach(request.module)
        with self._apart():
            results = self._exchange.submit(request, {at: [rows] for at, rows in route.spread(gradient).items()})
            tokens = gradient.new_empty(0, request.features, dtype=getattr(torch, request.dtypes[0]))
            scores = gradient.new_empty(0, 1, dtype=getattr(torch, request.dtypes[2]))
            found = [route.collect(results, 0, tokens).sum(1), route.collect(results, 1, scores).squeeze(2)]
            for index, weight in enumerate(module.trained_common(), len(found)):
                found.append(sum((tensors[index] for tensors in results.values()), torch.zeros_like(weight)))
            return [*found, *(None for _ in module.routed)]


class _Experts(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, dispatcher: Dispatcher, route: _Route, tokens: torch.Tensor, scores: torch.Tensor, *weights: Any
    ) -> torch.Tensor:
        output, exchange = dispatcher.forward(route, tokens, scores)
        ctx.dispatcher = dispatcher
        ctx.save_for_backward(exchange)
        return output

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        return None, None, *ctx.dispatcher.backward(int(ctx.saved_tensors[0]), gradients[0])


def _name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")
