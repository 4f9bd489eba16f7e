"""Traces one forward of a model with constant weights, and refuses a forward that cannot be split.

No rank needs the real weights for this, and the model is left as it was found.
"""

import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from itertools import combinations
from typing import Any, Final

import torch
from torch import nn
from torch.autograd.graph import saved_tensors_hooks
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from ...base.device import rng
from ...base.state.trial_run import left_unchanged
from ...base.torch_compat import checkpoint_region, saving_through
from ..layers.attributes import with_helpers
from .loss_terms import MeanEntropy, is_only_term
from .nested_tensors import container_types, tensors_in
from .partial_forward import Recording, autograd_clock, memory_of, operands, operation_name, version
from .side_effects import noting_attributes
from .traced_layout import Key, ModelParts, Trace, operation_of
from .work import work_of

Watch = Callable[[str, list[torch.Tensor], list[torch.Tensor]], str]
"""Receives each operation's name, the tensors that it read, and inside a block those that it made or modified.

Returns the path of the tensor-parallel region in which the operation runs, or an empty string.
"""
_WEIGHT: Final = 0.01
_SEED: Final = 0x7ACE


def trace_model(
    parts: ModelParts,
    forward: Callable[[], Any],
    device: torch.device,
    watch: Watch,
    check: AbstractContextManager[None],
    *,
    recomputes: bool,
) -> Trace:
    """Trace `forward`, which calls the model and the loss on one microbatch, inside the context `check`.

    `recomputes` says that the backward pass will repeat the forward pass of each block.

    Raises:
        ConfigError: The forward cannot be split; the message names the reason.
    """
    restoring = left_unchanged(with_helpers(parts.modules.values()))
    with restoring, _constant_weights(parts, device), rng.seeded(device, _SEED), uncompiled(), _saving_nothing(), check:
        return _Tracer(parts, device, watch, recomputes=recomputes).run(forward)


def uncompiled() -> AbstractContextManager[Any]:
    """Run compiled modules eagerly, without importing the compiler."""
    return torch.compiler.set_stance("force_eager") if "torch._dynamo" in sys.modules else nullcontext()


def _saving_nothing() -> saved_tensors_hooks:
    """No backward follows, so the graph is built without the activations."""
    return saving_through(lambda tensor: None, lambda nothing: torch.empty(0))


@contextmanager
def _constant_weights(parts: ModelParts, device: torch.device) -> Iterator[None]:
    """Temporarily use dense constant weights, which all share the memory of the largest one of their dtype."""
    before = [(parameter, parameter.data) for parameter in parts.parameters.values()]
    memory: dict[torch.dtype, torch.Tensor] = {}
    for parameter, data in sorted(before, key=lambda pair: -pair[1].numel()):
        if data.dtype not in memory:
            memory[data.dtype] = torch.full((data.numel(),), _WEIGHT, device=device).to(data.dtype)
        parameter.data = memory[data.dtype][: data.numel()].view(data.shape)
    try:
        yield
    finally:
        for parameter, data in before:
            parameter.data = data


class _InsideBlock(TorchFunctionMode):
    """Reports every operation inside a block to the tracer."""

    def __init__(self, tracer: _Tracer) -> None:
        super().__init__()
        self._tracer = tracer

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        tracer, keywords = self._tracer, kwargs or {}
        passed = list(tensors_in((args, keywords)))
        read = operands(name := operation_name(func), args, keywords)
        for tensor in read:
            tracer.use(tensor)
        for tensor in passed:
            tracer.check_visible(tensor)
        versions = [version(tensor) for tensor in passed]
        result = _cheaply(func, args, keywords)
        tracer.note_writes(passed, versions)
        untouched = {id(tensor) for tensor, old in zip(passed, versions, strict=True) if version(tensor) == old}
        made = [tensor for tensor in (*tensors_in(result), *passed) if id(tensor) not in untouched]
        tracer.observe(name, args, read, made, result)
        for tensor in made:
            if not tracer.is_tracked(tensor):
                tracer.hidden[tensor] = tracer.phase
        return result


def _cheaply(func: Any, args: Any, keywords: Any) -> Any:
    """Run an operation cheaply: all rows of a constant weight are equal, so a linear layer needs only one row."""
    if func is not nn.functional.linear or keywords or not isinstance(args[1], nn.Parameter) or args[1].dim() != 2:
        return func(*args, **keywords)
    rows: Any = [None if tensor is None else tensor[:1] for tensor in args[1:]]
    column = func(args[0], *rows)
    return column.expand(*column.shape[:-1], args[1].shape[0]).contiguous()


class _Tracer(Recording):
    """Positions are counted in phases: 2k during the k-th call of a block, and 2k + 1 after it."""

    def __init__(self, parts: ModelParts, device: torch.device, watch: Watch, *, recomputes: bool) -> None:
        self._watch = watch
        self._recomputes = recomputes
        self._work: dict[tuple[int, str], float] = defaultdict(float)
        self._attributes: dict[int, tuple[tuple[str, str], ...]] = {}
        types = container_types({type(module).__module__ for module in parts.modules.values()})
        super().__init__(parts, Trace(attributes=self._attributes, types=types), device)
        self.phase = 1
        self.hidden = WeakIdKeyDictionary()
        """Tensors computed inside a block -> the phase of that call."""
        self._calls: list[str] = []
        self._operations: list[tuple[str, int]] = []
        self._born: dict[Key, int] = {}
        self._used: dict[Key, int] = {}
        self._users: dict[str, set[int]] = defaultdict(set)
        self._problems: list[tuple[int, str]] = []
        """(phase, reason) for each obstacle to splitting. Those in the last layer are ignored."""
        self._regions: dict[object, set[str]] = defaultdict(set)
        self._written: set[int] = set()
        self._versions: list[dict[Key, int]] = []
        """Tensor versions at the start of each phase, beginning with phase 2."""
        self._nodes = [0]
        """Autograd's sequence number at the start of each phase."""
        self._functions: list[tuple[int, int, str]] = []
        self._weight_memory = {name: memory_of(parameter) for name, parameter in parts.parameters.items()}
        self._weight_writes: set[tuple[int, int]] = set()
        self._entropies: list[MeanEntropy] = []
        """The mean cross-entropies since the latest call of a block."""

    def run(self, forward: Callable[[], Any]) -> Trace:
        """Trace `forward`."""
        buffers = {name: module.get_buffer(key) for name, (module, key) in self.parts.buffers.items()}
        before = {name: buffer.clone() for name, buffer in buffers.items()}
        with self.intercepting():
            loss = forward().loss
        if not self._calls:
            self.refuse(f"its forward calls none of its blocks ({next(iter(self.parts.blocks))}, ...): check split_at")
        trace = self._trace(loss)
        for why in (why for phase, why in self._problems if phase < self.phase):
            self.refuse(why)
        for name in (name for made, used, name in self._functions if self._layer_of(made) != self._layer_of(used)):
            self.refuse(f"the result of an autograd.Function ({name}) is passed on between blocks")
        for names in self._regions.values():
            if (other := {name for name in names if not name.startswith("block ")}) and other != names:
                self.refuse(
                    f"one activation checkpoint covers {min(names - other)} and {min(other)}, which is outside of it; "
                    "checkpoint blocks only, or pass checkpoint_activations=True"
                )
        for name, (module, key) in self.parts.buffers.items():
            now = module.get_buffer(key)
            if len(trace.users.get(name, ())) > 1 and not (now is buffers[name] and now.equal(before[name])):
                self.refuse(f"its forward changes the buffer {name}, which several layers use")
        for name, parameter in self.parts.parameters.items():
            writes = any((phase, parameter.numel()) in self._weight_writes for phase in self._users.get(name, ()))
            if len(trace.users.get(name, ())) > 1 and (writes or memory_of(parameter) != self._weight_memory[name]):
                self.refuse(f"its forward changes the parameter {name}, which several layers use")
        self._check_aliases(trace)
        return trace

    def _layer_of(self, phase: int) -> int:
        return phase // 2 + (phase == self.phase)

    def _trace(self, loss: Any) -> Trace:
        layers = range(len(self._calls) + 2)
        spans = {key: (self._layer_of(self._born[key]), self._layer_of(used)) for key, used in self._used.items()}
        spans = {key: spans[key] for key in self._born if key in spans}
        users = {name: frozenset(map(self._layer_of, phases)) for name, phases in self._users.items()}
        live = tuple(tuple(key for key, (born, used) in spans.items() if born < layer <= used) for layer in layers)
        work: dict[tuple[int, str], float] = defaultdict(float)
        for (phase, region), amount in self._work.items():
            work[self._layer_of(phase), region] += amount
        return replace(
            self.trace,
            calls=tuple(self._calls),
            operations=tuple(name for name, phase in self._operations if phase < self.phase),
            live=live,
            made=frozenset(self._born),
            crossing=frozenset(operation_of(key) for keys in live for key in keys),
            users=users,
            replays_hooks=any(":effects.hooks." in key for key in spans),
            sizes=self._sizes(users),
            work=work,
            ignore_indices=frozenset(entropy.ignore_index for entropy in self._entropies),
            entropies=len(self._entropies),
            one_term=isinstance(loss, torch.Tensor) and is_only_term(self._entropies, loss),
        )

    def _sizes(self, users: dict[str, frozenset[int]]) -> tuple[int, ...]:
        sizes = [0] * (len(self._calls) + 2)
        for name, parameter in self.parts.parameters.items():
            for layer in users.get(name, ()):
                sizes[layer] += parameter.numel()
        return tuple(sizes)

    def _check_aliases(self, trace: Trace) -> None:
        """Reject in-place changes to aliased tensors, because two views become two copies at a stage boundary."""
        for layer in range(1, trace.layers):
            versions = self._versions[2 * layer - 2 if layer < trace.layers - 1 else -1]
            changed = {key for key in trace.live[layer] if version(self.objects[key]) != versions[key]}
            for one, other in combinations(trace.live[layer], 2) if changed else ():
                if one in changed and memory_of(self.objects[one]) == memory_of(self.objects[other]):
                    self.refuse(
                        f"a tensor is modified in place in layer {layer} or later while a view of it is also in use"
                    )

    # ---- what the forward does ----------------------------------------------------------------------

    def _next_phase(self) -> None:
        self.phase += 1
        self._entropies.clear()
        self._versions.append({key: version(tensor) for key, tensor in self.objects.items()})
        self._nodes.append(autograd_clock())

    def call_block(self, path: str, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Run a block, and record what it uses and modifies."""
        self._calls.append(path)
        self._recomputes |= checkpoint_region() is not None
        self.layer = len(self._calls)
        self._next_phase()
        for _, parameter in nn.Module.named_parameters(self.parts.blocks[path]):  # also experts that are not reached
            self.use(parameter)
        for buffer in self.parts.blocks[path].buffers():
            self.use(buffer)

        def run(*given: Any, **named: Any) -> Any:
            with _saving_nothing(), _InsideBlock(self):
                result = forward(*given, **named)
            for tensor in tensors_in(result):
                self.use(tensor)
            return result

        attributes: list[tuple[str, str]] = []
        noting = noting_attributes(self.parts, path, run, attributes)
        result = self.block_operation(path, noting, args, kwargs, hooks=True, attributes=attributes)
        self._attributes[self.layer] = tuple(attributes)
        self._next_phase()
        return result

    def numbered(self, name: str) -> bool:
        """Record a numbered operation."""
        self._operations.append((name, self.phase))
        if (region := checkpoint_region()) is not None:
            self._regions[region].add(name)
        return True

    def unnumbered(self, name: str, call: Callable[[], Any], tensors: list[torch.Tensor]) -> Any:
        """Run an operation that depends only on the batch, and check that it draws no random numbers."""
        for tensor in tensors:
            self.use(tensor)
        before = rng.states(self.device)
        result = call()
        if any(not state.equal(before[kind]) for kind, state in rng.states(self.device).items()):
            self._problems.append((self.phase, f"{name} draws random numbers between blocks in an unknown way"))
        return result

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        passed = list(tensors_in((args, kwargs)))
        for tensor in passed:
            self.check_visible(tensor)
        versions = [version(tensor) for tensor in passed]
        result = super().__torch_function__(func, types, args, kwargs)
        self.note_writes(passed, versions)
        self.observe(name := operation_name(func), args, operands(name, args, kwargs or {}), [], result)
        if entropy := MeanEntropy.of(func, args, kwargs, result):
            self._entropies.append(entropy)
        return result

    def observe(self, name: str, args: Any, read: list[torch.Tensor], made: list[torch.Tensor], result: Any) -> None:
        """Report an operation, and add up its work."""
        region = self._watch(name, read, made)
        recomputed = self._recomputes and self.in_block
        self._work[self.phase, region] += work_of(name, args, read, result, recomputed=recomputed)

    def note_writes(self, tensors: list[torch.Tensor], versions: list[int]) -> None:
        """Record in-place changes of weights. All weights share memory here, so only their sizes identify them."""
        for tensor, before in zip(tensors, versions, strict=True):
            if version(tensor) != before and memory_of(tensor) in self._weight_memory.values():
                self._weight_writes.add((self.phase, tensor.numel()))

    def track(self, key: Key, handed: torch.Tensor, value: torch.Tensor | None) -> None:
        """Track a tensor, and record the phase that produced it."""
        super().track(key, handed, value)
        self._born[key] = self.phase
        if ":written." in key:
            self._written.add(memory_of(handed))

    def undescribable(self, value: Any, slot: str) -> None:
        """Record a result that cannot be sent to another stage."""
        if slot.startswith("result"):
            name, kind = self._operations[-1][0], type(value).__qualname__
            self._problems.append((self.phase, f"{name} returns a {kind}, which cannot be sent to another stage"))

    def check_visible(self, tensor: torch.Tensor) -> None:
        """Reject a tensor that a block left somewhere untracked: a stage that skips the block lacks even its shape."""
        made = self.hidden.get(tensor, self.phase)
        if made != self.phase and not self.is_tracked(tensor):
            self.refuse(
                f"a tensor computed in block {self._calls[made // 2 - 1]} is used later, but the block does not return "
                "it or store it in a module attribute or in one of its arguments"
            )

    def use(self, tensor: torch.Tensor) -> torch.Tensor:
        """Record that the current phase uses `tensor`."""
        if (key := self.keys.get(id(tensor))) is not None:
            self._used[key] = self.phase
        elif name := self.parts.parameter_names.get(id(tensor)) or self.buffer_names.get(id(tensor)):
            self._users[name].add(self.phase)
        elif tensor not in self.hidden:
            self._use_untracked(tensor)
        return tensor

    def _use_untracked(self, tensor: torch.Tensor) -> None:
        if isinstance(tensor, nn.Parameter) and tensor.requires_grad:
            self.refuse(f"a parameter of shape {list(tensor.shape)} is used that is not registered in the model")
        if tensor.grad_fn is not None:
            made = sum(start <= tensor.grad_fn._sequence_nr() for start in self._nodes)
            self._functions.append((made, self.phase, tensor.grad_fn.name()))
        if self._written and memory_of(tensor) in self._written:
            self._problems.append((0, "a tensor is written to between blocks while an older view of it is in use"))
