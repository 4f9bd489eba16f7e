"""Runs one stage's part of a forward: follows it through the layers, seeds each layer, and collects the outputs.

While a microbatch repeats the traced operations, the trace says which tensors later layers need. Once it has *left the
trace*, the blocks that it calls and the weights that it uses tell its layer (components.py). The next stage then gets
every tensor that the model's code still refers to.

Invariant: results do not depend on where the stage boundaries are. Every layer is seeded the same way on every stage,
and at the start of every layer the live tensors get the memory layout that they would have after a transfer.
"""

import time
import traceback
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import torch
from torch import nn

from holdfast.ckpt.util.gc_pause import uncollected
from holdfast.proto.errors import Fenced, PeerLost

from ..comm.activations import Tensors, as_if_transferred
from .components import position_of_call, position_of_weight
from .counters import Counters
from .handover import SeparatedViews, StageHeader
from .loss_terms import MeanEntropy
from .nested_tensors import replace_tensors
from .partial_forward import LeaveForward, Recording, autograd_clock, in_autograd_function, version
from .recomputation import with_recomputation
from .side_effects import Effects, noting_attributes
from .traced_layout import Key, ModelParts, Trace, operation_of

_ADVICE: Final = "pass a split_at= that names only blocks which every microbatch calls once"
_WEIGHT_ADVICE: Final = f"start the data with such a microbatch, train in one stage without ZeRO-3, or {_ADVICE}"
_BEFORE_BLOCK = 2
_AFTER_BLOCK = 1
"""Further integers for the seeds within a layer."""
Prepare = Callable[[], Callable[[], Any]]
"""Returns a function that runs the model on a new copy of the microbatch."""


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


@dataclass(frozen=True, slots=True)
class HostedWeights:
    """The weights that a rank computes with."""

    by_layer: Mapping[int, Mapping[int, nn.Parameter]]
    """`by_layer[layer][id(parameter)]` is the layer's copy of a parameter."""
    resident: bool
    """Whether they have values outside of their own layer, unlike with ZeRO-3."""


class StageForward(Recording):
    """Runs positions `span.first` to `span.last` of one microbatch."""

    def __init__(
        self,
        parts: ModelParts,
        trace: Trace,
        device: torch.device,
        span: StageSpan,
        weights: HostedWeights,
        counters: Counters,
        *,
        off_trace: bool,
        scale: Callable[[MeanEntropy], torch.Tensor] | None = None,
    ) -> None:
        """`off_trace` leaves the trace at once. `scale` replaces each mean cross-entropy in the last layer."""
        super().__init__(parts, trace, device)
        self.span = span
        self.first = span.first
        self.off_trace = self._starts_off_trace = off_trace
        self.seconds: dict[int, float] = {}
        """Time spent in each layer that ran."""
        self.entropies: list[MeanEntropy] = []
        """The mean cross-entropies of the last layer."""
        self._weights = weights
        self._counters = counters
        self._uncount = counters.saved() if span.first else None
        self._scale = scale
        self._began = time.perf_counter()
        self._with_grad = torch.is_grad_enabled()
        self._laid_out: dict[Key, Any] = {}
        self._views = SeparatedViews(StageHeader([]), {})
        self._earlier_nodes = range(clock := autograd_clock(), clock)
        self._untraced_calls = 0
        self._skipped_for = ""  # the weight that has last caused a skip to its layer
        self._replayed: list[tuple[dict[str, Any], str, dict[str, Any]]] = []
        self._buffers = [(buffer, version(buffer)) for buffer in self._held]
        self._forwards = {path: _forward_of(block) for path, block in parts.blocks.items()}
        owned = weights.by_layer.values()
        self._copies = {id(own): known for layer in owned for known, own in layer.items() if id(own) != known}
        self._tied = set(self._copies.values())
        self._places: list[tuple[dict[str, Any], str, Any]] = [
            (module._parameters, key, parameter)
            for module in (parts.modules.values() if self._tied else ())
            for key, parameter in module._parameters.items()
            if id(parameter) in self._tied
        ]
        self._originals = {id(parameter): parameter for _, _, parameter in self._places}

    @property
    def active_layer(self) -> int:
        """The layer whose weights are in use."""
        return self.span.order[self.layer]

    def run(self, prepare: Prepare, inputs: Tensors) -> tuple[Tensors, Any]:
        """Return (tensors for the next stage, None) or, on the last stage, (no tensors, the model's result)."""
        if self.first:
            handover = StageHeader.decoded(inputs[0])
            keys = self.trace.live[self.first] if handover.keys is None else handover.keys
            self.notes = handover.notes
            self.received = dict(zip(keys, inputs[1:], strict=True))
            self._views = SeparatedViews(handover, self.received)
        try:
            with self._counters.watched():
                result = self.follow(prepare())
        except (Fenced, PeerLost) as error:
            # An interrupted activation checkpoint may leave its saved-tensor hooks installed while its frame is alive.
            traceback.clear_frames(error.__traceback__)
            raise
        except LeaveForward:
            result = None
        else:
            self._stop_clock()
        if self.off_trace:
            self._check_buffers()
        return (self._outputs(prepare) if result is None else ()), result

    def follow(self, forward: Callable[[], Any]) -> Any:
        """Call `forward`. Raises LeaveForward when it reaches a later stage."""
        with self._restoring():
            self._enter(0)
            with self.intercepting():
                result = forward()
            if self.layer == self.trace.layers - 1:
                return result
            if self.trace.ignore_indices:  # Only the last layer weights a cross-entropy by its targets.
                self.refuse(f"it returned before calling block {self.trace.calls[self.layer]}; {_ADVICE}")
            self._skip_to(self.trace.layers - 1)
            return replace_tensors(result, self.use, in_place=False)

    @contextmanager
    def _restoring(self) -> Iterator[None]:
        """Undo what skipped layers store in modules, which this rank may also host, now or after a repartition."""
        modules = [*self.parts.outer] if self.first else []
        held: list[Any] = [kept for module in modules for kept in (vars(module), module._buffers)]
        before = [dict(kept) for kept in held]
        try:
            yield
        finally:
            attributes = self._replayed[::-1]
            for kept, old in zip(held, before, strict=True):
                attributes += [(kept, name, old) for name, value in kept.items() if id(value) in self.rebuilt]
            for kept, name, old in attributes:
                kept.pop(name, None) if name not in old else kept.update({name: old[name]})
            self._register(self._originals)

    def replay(self, done: Effects, arguments: Sequence[Any]) -> None:
        """Apply the side effects of a skipped block, until the forward ends."""
        for path, name in done["attributes"]:
            kept = vars(self.parts.modules[path])
            self._replayed.append((kept, name, dict(kept)))
        super().replay(done, arguments)

    def _outputs(self, prepare: Prepare) -> Tensors:
        handover = StageHeader(self.notes)
        keys: Sequence[Key] = self.trace.live[self.layer + 1]
        if self.off_trace:
            span = replace(self.span, first=self.span.last + 1, watch=None, enter=None)
            probe = _Probe(
                self.parts,
                self.trace,
                self.device,
                span,
                self._weights,
                self._counters,
                off_trace=self._starts_off_trace,
            )
            keys = [key for key in probe.referenced(prepare(), self.notes) if key in self.values]
            copies = {key: self._views.copies[key] for key in keys if key in self._views.copies}
            handover = StageHeader(self.notes, keys, copies, [*filter(self._views.is_outdated, keys)])
        # Host tensors travel as such, like the notes, so that neither stage waits for its device.
        live = (self.values[key] for key in keys)
        return handover.encoded(), *(value.to(self.device) if value.requires_grad else value for value in live)

    def _check_buffers(self) -> None:
        for (name, (module, key)), (buffer, old) in zip(self.parts.buffers.items(), self._buffers, strict=True):
            if version(buffer) != old or module._buffers.get(key) is not buffer:
                users = self.trace.users[name]
                if len(users) > 1 or users.isdisjoint(self.span.order[self.first : self.span.last + 1]):
                    self.refuse(f"a microbatch changes the buffer {name}, which another layer has; {_ADVICE}")

    # ---- layers -------------------------------------------------------------------------------------

    def _skip_to(self, position: int) -> None:
        """Enter every layer up to `position`, because ZeRO's replicas pass through all of them together."""
        self.off_trace = True
        while self.layer < position:
            self._enter(self.layer + 1)

    def _end_skipping(self, position: int) -> None:
        """Code between the skipped blocks has run here too, but the stage that has those layers counts for them."""
        if position == self.first and self._uncount is not None:
            self._uncount()

    def _enter(self, position: int) -> None:
        self._end_skipping(position)
        if not self.off_trace:
            self.off_trace = not all(key in self.objects for key in self.trace.live[position])
        handed = tuple(self.values.values())
        if position > self.first:
            with torch.set_grad_enabled(self._with_grad):  # The model may run a frozen tower under no_grad().
                handed = self._hand_over(position)
            if self.span.watch is not None:
                self.span.watch(self.active_layer, handed)
            self._stop_clock()
        if position > self.span.last:
            raise LeaveForward
        self.layer = position
        self._began = time.perf_counter()
        self._earlier_nodes = range(self._earlier_nodes.start, autograd_clock())
        if position >= self.first:
            if self.span.enter is not None:
                self.span.enter(self.active_layer, handed)
            self._register({**self._originals, **self._weights.by_layer[self.active_layer]})
        self.span.seed(self.active_layer)

    def _register(self, copies: Mapping[int, Any]) -> None:
        """Put these copies of tied weights in the model. The forward may freeze a weight for a while, as PEFT does."""
        replaced: dict[Any, Any] = {}
        for registered, key, parameter in self._places:
            copy = copies.get(id(parameter), registered[key])
            if copy.requires_grad != registered[key].requires_grad:
                replaced[registered[key]] = copy
            registered[key] = copy
        for old, new in replaced.items():
            old.requires_grad_(new.requires_grad)
            new.requires_grad_(not old.requires_grad)

    def _stop_clock(self) -> None:
        self.seconds[self.active_layer] = time.perf_counter() - self._began

    def _hand_over(self, position: int) -> Tensors:
        """Retain the tensors that could cross a stage boundary before `position`, and return those to observe.

        Off the trace, these are all tensors so far, and each is observed only where it was made or changed.
        """
        if self.off_trace:
            self.values = {key: value for key, value in self.values.items() if _is_usable(value)}
        else:
            self.values = {key: self.values[key] for key in self.trace.live[position]}
        before = dict(self.values)
        changed = [key for key, value in before.items() if self._laid_out.get(key, self) is not value.grad_fn]
        for key in changed:
            self.track(key, self.objects[key], as_if_transferred(before[key]))
            self._laid_out[key] = self.values[key].grad_fn
        if not self.off_trace:
            return tuple(self.values.values())
        self._views.note(before, self.values)
        return tuple(self.values[key] for key in changed)

    def call_block(self, path: str, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Enter the block's layer, and run or skip the block."""
        self._compare(f"block {path}")
        position = position_of_call(self.trace.calls, self.layer, path)
        if position is None:
            return self._call_untraced(path, args, kwargs)
        if position > self.layer + 1:
            self._skip_to(position - 1)
        self._enter(position)
        layer = self.active_layer
        own = self.trace.calls[layer - 1]
        run = self._recomputable(own, partial(self.span.seed, layer))
        hooks = self.trace.replays_hooks or self.off_trace
        attributes = self.trace.attributes.get(position, ())
        result = self.block_operation(own, run, args, kwargs, hooks=hooks, attributes=attributes)
        if position == len(self.trace.calls):
            self._enter(position + 1)
        else:  # Random numbers that are drawn after a block must not depend on whether the block ran here.
            self.span.seed(layer, _AFTER_BLOCK)
        return result

    def _call_untraced(self, path: str, args: Any, kwargs: Any) -> Any:
        """Run or skip a call that has no layer of its own, as a part of the layer that has the block's weights."""
        self.off_trace = True
        weights = [self._known(parameter) for parameter in nn.Module.parameters(self.parts.blocks[path])]
        for known in weights:
            self._reach(self.parts.parameter_names[known])
        own = {known: self._weight(known) for known in weights} if self.layer >= self.first else {}
        self._register(own)
        self._untraced_calls += 1
        seed = partial(self.span.seed, self.active_layer, _BEFORE_BLOCK, self._untraced_calls)
        seed()
        attributes = self.trace.untraced_attributes.setdefault(path, [])
        run = noting_attributes(self.parts, path, self._recomputable(path, seed), attributes)
        result = self.block_operation(path, run, args, kwargs, hooks=True, attributes=attributes)
        self.span.seed(self.active_layer, _AFTER_BLOCK, self._untraced_calls)
        return result

    def _recomputable(self, path: str, seed: Callable[[], None]) -> Callable[..., Any]:
        modules = self.parts.inner[path]
        return with_recomputation(
            self._forwards[path], modules, seed, self._counters.tensors, wanted=self.span.recompute
        )

    def _reach(self, name: str) -> None:
        """Skip to the layer that has a weight, unless that is the current or an earlier one."""
        users = self.trace.users[name]
        if self.active_layer in users:
            return
        self.off_trace = True
        owners = [position for position, layer in enumerate(self.span.order) if layer in users]
        position = position_of_weight(self.trace.calls, self.layer, owners)
        if position is not None and not in_autograd_function():
            self._skipped_for = name
            self._skip_to(position)

    # ---- operations ---------------------------------------------------------------------------------

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = super().__torch_function__(func, types, args, kwargs)
        if self.layer == self.trace.layers - 1 and (entropy := MeanEntropy.of(func, args, kwargs, result)):
            self.entropies.append(entropy)
            return result if self._scale is None else self._scale(entropy)
        return result

    def reading(self, tensors: list[torch.Tensor]) -> None:
        """Follow a forward that has skipped the blocks before an operation's weights."""
        for tensor in tensors:
            buffer = self.buffer_names.get(id(tensor)) if self.off_trace else None
            if name := self.parts.parameter_names.get(self._known(tensor), buffer):
                self._reach(name)

    def numbered(self, name: str) -> bool:
        """Compare an operation with the trace. No stage skips the last layer, so its operations need no notes."""
        if self.layer == self.trace.layers - 1:
            return False
        if not name.startswith("block "):  # A swapped stage runs another block than the model calls.
            self._compare(name)
        return True

    def unnumbered(self, name: str, call: Callable[[], Any], tensors: list[torch.Tensor]) -> Any:
        """Run an operation that depends only on the batch."""
        for tensor in tensors if self.off_trace and self.layer >= self.first else ():
            self._check_untracked(tensor)
        return call()

    def _compare(self, name: str) -> None:
        self.off_trace |= self.trace.operations[self.count : self.count + 1] != (name,)

    def track(self, key: Key, handed: torch.Tensor, value: torch.Tensor | None) -> None:
        """Track a tensor. An operation whose results later layers use may have more of them than in the trace."""
        super().track(key, handed, value)
        if key not in self.trace.made and operation_of(key) in self.trace.crossing:
            self.off_trace = True

    def use(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return this stage's value of a tracked tensor, or the current layer's copy of a parameter."""
        found = tensor
        known = self._known(tensor)
        if known in self.keys:
            found = self._value(self.keys[known])
        elif known in self.parts.parameter_names:
            found = self._weight(known)
        elif self.off_trace:
            self._check_untracked(tensor)
        detached = id(tensor) in self.rebuilt or isinstance(tensor, nn.Parameter)
        if found is not tensor and detached and found.requires_grad and in_autograd_function():
            self.refuse(f"an autograd.Function in layer {self.layer} takes a tensor that an earlier layer looked up")
        return found

    def _known(self, tensor: torch.Tensor) -> int:
        """The id of a tensor, or of the model's own parameter if it is a layer's copy."""
        return self._copies.get(id(tensor), id(tensor))

    def _value(self, key: Key) -> torch.Tensor:
        if key not in self.values:
            self.refuse(
                f"layer {self.layer} uses a result of {self.names[operation_of(key)]}, unlike for the traced "
                "microbatch; give microbatches that take another path a field of their own"
            )
        if self.off_trace and self._views.is_outdated(key):
            self.refuse(f"a tensor is modified in place before layer {self.layer} uses an earlier layer's view of it")
        return self.values[key]

    def _weight(self, known: int) -> nn.Parameter:
        """The current layer's copy of a parameter, or else that of an earlier layer of this stage."""
        first = self.first if self._weights.resident else self.layer
        for position in range(self.layer, first - 1, -1):
            if (found := self._weights.by_layer[self.span.order[position]].get(known)) is not None:
                return found
        name = self.parts.parameter_names[known]
        after = f" after {self._skipped_for}" if self._skipped_for else ""
        self.refuse(
            f"layer {self.layer} uses {name}{after}, unlike for the traced microbatch, and only layer "
            f"{min(self.trace.users[name])} has it; {_WEIGHT_ADVICE}"
        )

    def _check_untracked(self, tensor: torch.Tensor) -> None:
        """Refuse what the trace would have refused, because a later stage would not get the tensor."""
        if isinstance(tensor, nn.Parameter) and tensor.requires_grad:
            self.refuse(f"a parameter of shape {list(tensor.shape)} is used that is not registered in the model")
        if tensor.grad_fn is not None and tensor.grad_fn._sequence_nr() in self._earlier_nodes:
            self.refuse(
                f"layer {self.layer} uses a result of {tensor.grad_fn.name()} from an earlier layer, which no block "
                "has returned, or stored in a module attribute or in one of its arguments"
            )


class _Probe(StageForward):
    """Skips to the next stage's first layer, as that stage will, to find which tensors the model's code still has.

    The real forward cannot tell, because autograd refers to its tensors too.
    """

    def referenced(self, forward: Callable[[], Any], notes: list[Any]) -> list[Key]:
        """Return the tensors that later layers can use."""
        self.notes = notes
        self._alive: list[Key] = []
        with uncollected(), suppress(LeaveForward):  # A collection would make the result differ between two passes.
            self.follow(forward)
        return self._alive

    def _enter(self, position: int) -> None:
        if position < self.first:
            return super()._enter(position)
        self._end_skipping(position)
        references = {key: weakref.ref(tensor) for key, tensor in self.objects.items()}
        self.objects.clear()
        self._alive = [key for key, reference in references.items() if reference() is not None]
        raise LeaveForward


def _is_usable(tensor: torch.Tensor) -> bool:
    """Whether a tensor can pass to another layer. Autograd forbids some views once their base has been modified."""
    try:
        _ = tensor.grad_fn
    except RuntimeError:
        return False
    return tensor.layout is torch.strided


def _forward_of(block: nn.Module) -> Callable[..., Any]:
    forward: Callable[..., Any] = block.forward if block._compiled_call_impl is None else block._compiled_call_impl
    return forward
