"""Runs one stage's part of a forward: checks it against the trace, seeds each layer, and collects the outputs.

Invariant: results do not depend on where the stage boundaries are. Every layer is seeded the same way on every stage,
and at the start of every layer the live tensors get the memory layout that they would have after a transfer.
"""

from __future__ import annotations

import json
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import torch
from torch import nn
from torch.autograd.graph import saved_tensors_hooks
from torch.utils.checkpoint import checkpoint

from holdfast.proto.errors import Fenced, PeerLost

from ..comm.activations import Tensors, as_if_transferred
from .loss_terms import MeanEntropy
from .partial_forward import LeaveForward, Recording, checkpoint_region, in_autograd_function
from .traced_layout import ModelParts, Trace

_ADVICE: Final = "the forward must do the same for every microbatch (turn off LayerDrop, and give all batches one form)"


@dataclass(frozen=True, slots=True)
class StageSpan:
    """The part of one microbatch's path through the layers that a stage runs."""

    order: Sequence[int]
    """The layer that runs at each position of the path: 0, 1, 2, ... unless stages are swapped."""
    first: int
    last: int
    seed: Callable[..., None]
    """Seeds the RNG from a layer's index and optional further integers."""
    recompute: bool = False
    """Checkpoint the activations of every block."""
    watch: Callable[[int, Tensors], None] | None = None
    """Receives each layer's index and the tensors that later layers use."""
    enter: Callable[[int, Tensors], None] | None = None
    """Receives each layer's index and the tensors that earlier layers have left, before its weights are used."""


class StageForward(Recording):
    """Runs positions `span.first` to `span.last` of one microbatch."""

    def __init__(
        self,
        parts: ModelParts,
        trace: Trace,
        device: torch.device,
        span: StageSpan,
        owned: Mapping[int, Mapping[int, nn.Parameter]],
        inputs: Tensors,
        scale: Callable[[MeanEntropy], torch.Tensor] | None = None,
    ) -> None:
        """`owned[layer][id(parameter)]` is the layer's copy of a parameter. `inputs` come from the previous stage.

        `scale` replaces the value of each mean cross-entropy in the last layer.
        """
        super().__init__(parts, trace, device)
        self.span, self.first, self._owned = span, span.first, owned
        self.seconds: dict[int, float] = {}
        """Time spent in each layer that ran."""
        self.entropies: list[MeanEntropy] = []
        """The mean cross-entropies of the last layer."""
        self._scale = scale
        self._began = time.perf_counter()
        self._laid_out: dict[str, Any] = {}
        self._forwards = {path: _forward_of(block) for path, block in parts.blocks.items()}
        self._copies = {id(own): known for layer in owned.values() for known, own in layer.items() if id(own) != known}
        self._tied = set(self._copies.values())
        self._places = [
            (module._parameters, key, parameter)
            for module in (parts.modules.values() if self._tied else ())
            for key, parameter in module._parameters.items()
            if id(parameter) in self._tied
        ]
        if span.first:
            self.notes = json.loads(inputs[0].numpy().tobytes())
            self.received = dict(zip(trace.live[span.first], inputs[1:], strict=True))

    @property
    def active_layer(self) -> int:
        """The layer whose weights are in use."""
        return self.span.order[self.layer]

    def run(self, forward: Callable[[], Any]) -> tuple[Tensors, Any]:
        """Return (tensors for the next stage, None) or, on the last stage, (no tensors, the result of `forward`)."""
        try:
            with self._restoring():
                self._enter(0)
                with self.intercepting():
                    result = forward()
        except (Fenced, PeerLost) as error:
            # An interrupted activation checkpoint may leave its saved-tensor hooks installed while its frame is alive.
            traceback.clear_frames(error.__traceback__)
            raise
        except LeaveForward:
            notes = torch.frombuffer(
                bytearray(json.dumps(self.notes, separators=(",", ":")), "ascii"), dtype=torch.uint8
            )
            # Host tensors travel as such, like the notes, so that neither stage waits for its device.
            live = (self.values[key] for key in self.trace.live[self.layer + 1])
            return (notes, *(value.to(self.device) if value.requires_grad else value for value in live)), None
        if self.layer != self.trace.layers - 1:
            self.refuse(f"it returned before calling block {self.trace.calls[self.layer]}; {_ADVICE}")
        self._stop_clock()
        return (), result

    @contextmanager
    def _restoring(self) -> Iterator[None]:
        """Undo what skipped layers store in modules, which this rank may also host, now or after a repartition."""
        modules = [*self.parts.outer] if self.first else []
        held: list[Any] = [kept for module in modules for kept in (vars(module), module._buffers)]
        before = [dict(kept) for kept in held]
        skipped = [place for layer, places in self.trace.attributes.items() if layer < self.first for place in places]
        attributes = [(kept := vars(self.parts.modules[path]), name, dict(kept)) for path, name in skipped]
        try:
            yield
        finally:
            for kept, old in zip(held, before, strict=True):
                attributes += [(kept, name, old) for name, value in kept.items() if id(value) in self.rebuilt]
            for kept, name, old in attributes:
                kept.pop(name, None) if name not in old else kept.update({name: old[name]})
            for registered, key, parameter in self._places:
                registered[key] = parameter

    # ---- layers -------------------------------------------------------------------------------------

    def _enter(self, position: int) -> None:
        if position > self.first:
            self._hand_over(position)
            if self.span.watch is not None:
                self.span.watch(self.active_layer, tuple(self.values.values()))
            self._stop_clock()
        if position > self.span.last:
            raise LeaveForward
        self.layer, self._began = position, time.perf_counter()
        if position >= self.first:
            if self.span.enter is not None:
                self.span.enter(self.active_layer, tuple(self.values.values()))
            own = self._owned[self.active_layer]
            for registered, key, parameter in self._places:
                registered[key] = own.get(id(parameter), parameter)
        self.span.seed(self.active_layer)

    def _stop_clock(self) -> None:
        self.seconds[self.active_layer] = time.perf_counter() - self._began

    def _hand_over(self, position: int) -> None:
        """Retain exactly the tensors that would cross a stage boundary before `position`."""
        live = self.trace.live[position]
        if missing := [key for key in live if key not in self.values]:
            name = self.trace.operations[int(missing[0].partition(":")[0])]
            self.refuse(f"{name} no longer gives a tensor that later layers used for the first microbatch; {_ADVICE}")
        self.values = {key: self.values[key] for key in live}
        for key, value in self.values.items():
            if self._laid_out.get(key, self) is not value.grad_fn:
                self.track(key, self.objects[key], as_if_transferred(value))
                self._laid_out[key] = self.values[key].grad_fn

    def call_block(self, path: str, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Enter the next layer, and run or skip its block."""
        self._expect(f"block {path}")
        self._enter(self.layer + 1)
        layer, own = self.active_layer, self.trace.calls[self.active_layer - 1]
        block, seed = self._forwards[own], self.span.seed
        # The model's own activation checkpoint would recompute the block without seeding it. The block therefore gets a
        # seeded inner checkpoint, which leaves the model's checkpoint nothing to recompute.
        nested = checkpoint_region() is not None

        def recomputed(*given: Any, **named: Any) -> Any:
            same_again = partial(_seeded, partial(block, **named), partial(seed, layer))
            contexts = partial(_recomputation_contexts, self.parts.inner[own])
            with saved_tensors_hooks(torch.Tensor.detach, _unchanged) if nested else nullcontext():
                return checkpoint(
                    same_again, *given, use_reentrant=False, preserve_rng_state=False, context_fn=contexts
                )

        recomputes = (nested or self.span.recompute) and torch.is_grad_enabled()
        result = self.block_operation(
            own, recomputed if recomputes else block, args, kwargs, hooks=self.trace.replays_hooks
        )
        if self.layer == len(self.trace.calls):
            self._enter(self.layer + 1)
        else:
            self.span.seed(layer, 1)  # random numbers drawn after a block must not depend on whether the block ran here
        return result

    # ---- operations ---------------------------------------------------------------------------------

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = super().__torch_function__(func, types, args, kwargs)
        if self.layer == self.trace.layers - 1 and (entropy := MeanEntropy.of(func, args, kwargs, result)):
            self.entropies.append(entropy)
            return result if self._scale is None else self._scale(entropy)
        return result

    def numbered(self, name: str) -> bool:
        """Check an operation against the trace. No stage skips the last layer, so its operations may vary."""
        if self.layer == self.trace.layers - 1:
            return False
        if not name.startswith("block "):
            self._expect(name)
        return True

    def _expect(self, name: str) -> None:
        traced = self.trace.operations[self.count : self.count + 1]
        if traced != (name,):
            instead = f"where it ran {traced[0]}" if traced else "which it did not run there"
            self.refuse(f"in layer {self.layer} it runs {name}, {instead} for the first microbatch; {_ADVICE}")

    def use(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return this stage's value of a tracked tensor, or the current layer's copy of a parameter."""
        found: torch.Tensor | None = tensor
        known = self._copies.get(id(tensor), id(tensor))
        if known in self.keys:
            if (found := self.values.get(key := self.keys[known])) is None:
                name = self.trace.operations[int(key.partition(":")[0])]
                self.refuse(f"layer {self.layer} uses a result of {name}, unlike for the first microbatch; {_ADVICE}")
        elif known in self.parts.parameter_names and (found := self._owned[self.active_layer].get(known)) is None:
            name = self.parts.parameter_names[known]
            self.refuse(f"layer {self.layer} uses {name}, unlike for the first microbatch; {_ADVICE}")
        assert found is not None
        detached = id(tensor) in self.rebuilt or isinstance(tensor, nn.Parameter)
        if found is not tensor and detached and found.requires_grad and in_autograd_function():
            self.refuse(f"an autograd.Function in layer {self.layer} takes a tensor that an earlier layer looked up")
        return found


def _seeded(forward: Callable[..., Any], seed: Callable[[], None], *args: Any) -> Any:
    seed()
    return forward(*args)


def _recomputation_contexts(modules: Sequence[nn.Module]) -> tuple[Any, Any]:
    """Give a recomputation the module attributes of its original forward, which later microbatches may have changed."""
    seen = [dict(vars(module)) for module in modules]

    @contextmanager
    def as_in_forward() -> Iterator[None]:
        now = [dict(vars(module)) for module in modules]
        try:
            _set_attributes(modules, seen)
            yield
        finally:
            _set_attributes(modules, now)

    return nullcontext(), as_in_forward()


def _set_attributes(modules: Sequence[nn.Module], attributes: Sequence[Mapping[str, Any]]) -> None:
    for module, values in zip(modules, attributes, strict=True):
        vars(module).clear()
        vars(module).update(values)


def _forward_of(block: nn.Module) -> Callable[..., Any]:
    forward: Callable[..., Any] = block.forward if block._compiled_call_impl is None else block._compiled_call_impl
    return forward


def _unchanged(tensor: torch.Tensor) -> torch.Tensor:
    return tensor
