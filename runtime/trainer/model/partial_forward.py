"""Runs a model's own forward for a range of its layers, skipping the work of the earlier ones.

Outside of blocks, the forward runs under a TorchFunctionMode that sorts every operation into one of two kinds:

    depends only on the batch (masks, positions, rotary tables)      runs on every stage, and is never sent
    depends on a weight, draws random numbers, or calls a block      is numbered, and runs on one stage only

The stage that runs a numbered operation writes a *note*: a JSON description of its result. Later stages rebuild the
result from the note, using the tensors that they received and placeholders (stand-ins) for all others. At the first
layer beyond its range, a stage leaves the forward with an exception.

Invariant: a placeholder is never passed to an operation that runs. A forward that would do so is rejected.
"""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NoReturn

import torch
from torch import nn
from torch.overrides import TorchFunctionMode

from holdfast.proto.errors import ConfigError

from ..parameters.placeholders import stand_in
from . import side_effects as effects
from .nested_tensors import Description, describe, rebuild, replace_tensors, tensors_in
from .traced_layout import Key, ModelParts, Trace

_METADATA: Final = frozenset(
    "size dim ndimension numel nelement element_size is_floating_point is_complex get_device shape dtype device ndim "  # noqa: SIM905
    "layout requires_grad grad_fn is_leaf is_cuda is_cpu is_meta is_mps is_xpu is_nested is_sparse is_quantized "
    "is_inference _version _base __len__ __hash__ __repr__".split()
)
"""Operations that read no values."""
_LIKE_FIRST: Final = re.compile(r"(zeros|ones|empty|full)_like|new_(zeros|ones|empty|full|tensor)")
"""Operations that read only the shape and type of their first argument."""
_LIKE_OTHER: Final = frozenset({"to", "type_as", "expand_as", "view_as", "reshape_as"})
"""Operations that read values only from their first argument."""
_RANDOM: Final = re.compile(
    r"rand.*|.*dropout.*|.*rrelu.*|multinomial|poisson|binomial|gumbel_softmax|_standard_gamma|_sample_dirichlet|"
    r"(normal|uniform|bernoulli|exponential|geometric|log_normal|cauchy)_?"
)
UNKNOWN: Final = object()
"""Replaces an object that cannot be described in a note."""


class LeaveForward(BaseException):
    """The forward has reached a layer of a later stage. Not an Exception, so that the model does not catch it."""


def operation_name(func: Any) -> str:
    """Return the name of a torch function, or of the tensor attribute that it reads."""
    name: str = getattr(func, "__name__", type(func).__name__)
    if name == "__set__" and getattr(func.__self__, "__name__", "") == "requires_grad":
        return "requires_grad_"
    return getattr(func.__self__, "__name__", name) if name == "__get__" else name


def operands(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[torch.Tensor]:
    """Return the tensors whose values an operation reads."""
    if name in _METADATA or (name == "requires_grad_" and isinstance(args[0], nn.Parameter)):
        return []
    if name in _LIKE_OTHER:
        return list(tensors_in(args[:1]))
    return list(tensors_in((args[1:] if _LIKE_FIRST.fullmatch(name) else args, kwargs)))


def in_autograd_function() -> bool:
    """Whether the caller is inside the forward of a custom autograd.Function, which disables forward-mode AD."""
    return not torch._C._is_fwd_grad_enabled()


def version(tensor: torch.Tensor) -> int:
    """Return how often the tensor was modified in place."""
    return 0 if tensor.is_inference() else tensor._version


def memory_of(tensor: torch.Tensor) -> int:
    """Return a number that is equal for a tensor and its views."""
    return tensor.untyped_storage()._cdata if tensor.layout is torch.strided else id(tensor)


def autograd_clock() -> int:
    """Return the sequence number of this thread's next autograd node."""
    return torch._C._autograd._get_sequence_nr()


class Recording(TorchFunctionMode):
    """One forward of one microbatch. Subclasses decide what happens at the start of each layer."""

    def __init__(self, parts: ModelParts, trace: Trace, device: torch.device) -> None:
        super().__init__()
        self.parts, self.trace, self.device = parts, trace, device
        self.layer = 0
        self.first = 0
        """Layers before this one are skipped."""
        self.notes: list[Description] = []
        self.received: Mapping[Key, torch.Tensor] = {}
        self.values: dict[Key, torch.Tensor] = {}
        """Results of numbered operations whose values are available on this stage."""
        self.names: list[str] = []
        """The numbered operations that have ended."""
        self.in_block = False
        self.keys: dict[int, Key] = {}
        self.objects: dict[Key, torch.Tensor] = {}
        """The tensor that the model's code received for each key."""
        self.rebuilt: set[int] = set()
        self.buffer_names = {id(module._buffers[key]): name for name, (module, key) in parts.buffers.items()}
        self._held: list[Any] = [module._buffers[key] for module, key in parts.buffers.values()]
        """Keeps tensors alive while their id is used as a key."""

    @property
    def count(self) -> int:
        """The number of the current or next numbered operation."""
        return len(self.names)

    # ---- for subclasses -----------------------------------------------------------------------------

    def use(self, tensor: torch.Tensor) -> torch.Tensor:
        """Return the tensor that an operation on this stage receives in place of `tensor`."""
        raise NotImplementedError

    def numbered(self, name: str) -> bool:
        """Called before each numbered operation. Returns whether the operation needs a note."""
        raise NotImplementedError

    def call_block(self, path: str, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Handle the model's call of a block."""
        raise NotImplementedError

    def reading(self, tensors: list[torch.Tensor]) -> None:
        """Called before each numbered operation outside of blocks, with the tensors whose values it reads."""

    def replay(self, done: effects.Effects, arguments: Sequence[Any]) -> None:
        """Apply the side effects of a skipped block."""
        effects.replay(self.parts, done, arguments, UNKNOWN)

    def unnumbered(self, name: str, call: Callable[[], Any], tensors: list[torch.Tensor]) -> Any:
        """Run an operation that depends only on the batch."""
        return call()

    def undescribable(self, value: Any, slot: str) -> None:
        """Called when a numbered operation returns an object that a note cannot describe."""

    def refuse(self, why: str) -> NoReturn:
        """Raise a ConfigError that explains why the model cannot be split."""
        raise ConfigError(f"cannot split {type(self.parts.model).__name__}: {why}")

    # ---- interception -------------------------------------------------------------------------------

    @contextmanager
    def intercepting(self) -> Iterator[None]:
        """Route operations and calls of blocks through this object. The model is left unmodified afterwards."""
        patched: list[tuple[dict[str, Any], str, Any]] = []
        for path, block in self.parts.blocks.items():
            # Wrapping the forward of a compiled block would make the compiler trace the wrapper.
            name = "forward" if block._compiled_call_impl is None else "_compiled_call_impl"
            patched.append((vars(block), name, vars(block).get(name)))
            vars(block)[name] = partial(self._block, path, getattr(block, name))
        try:
            with self:
                yield
        finally:
            for attributes, name, before in patched:
                del attributes[name]
                if before is not None:
                    attributes[name] = before

    def _block(self, path: str, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self.in_block:
            return forward(*args, **kwargs)
        with torch.overrides._pop_mode_temporarily():
            if in_autograd_function():
                self.refuse(
                    f"block {path} is called inside an autograd.Function; for activation checkpointing pass "
                    "use_reentrant=False"
                )
            return self.call_block(path, forward, args, kwargs)

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, keywords = operation_name(func), kwargs or {}
        tensors = operands(name, args, keywords)
        if not any(map(self.is_tracked, tensors)) and not _RANDOM.fullmatch(name):
            result = self.unnumbered(name, lambda: func(*args, **keywords), tensors)
            # The result would inherit the strides of its argument, which is a placeholder on some stages.
            return result.contiguous() if _LIKE_FIRST.fullmatch(name) and args and self.is_tracked(args[0]) else result
        self.reading(tensors)
        read = {id(tensor) for tensor in tensors}

        def compute() -> tuple[Any, effects.Effects]:
            given = replace_tensors((args, keywords), lambda t: self.use(t) if id(t) in read else t, in_place=False)
            return func(*given[0], **given[1]), {}

        return self.operation(name, compute, [*args, *keywords.values()])[0]

    def is_tracked(self, tensor: torch.Tensor) -> bool:
        """Whether the tensor's value depends on a weight or on random numbers."""
        found = id(tensor)
        return found in self.keys or found in self.buffer_names or isinstance(tensor, nn.Parameter)

    # ---- numbered operations ------------------------------------------------------------------------

    def block_operation(
        self, path: str, run: Callable[..., Any], args: Any, kwargs: Any, *, hooks: bool, attributes: effects.Places
    ) -> Any:
        """Run or skip the call of a block. `run` is called with its arguments, and may add to the `attributes`."""
        arguments = [*args, *kwargs.values()]

        def compute() -> tuple[Any, effects.Effects]:
            given = replace_tensors((args, kwargs), self.use)
            self.in_block = True
            try:
                with effects.capture(self.parts, path, arguments, hooks=hooks) as done:
                    result = run(*given[0], **given[1])
            finally:
                self.in_block = False
            done["attributes"] = effects.read_attributes(self.parts, attributes)
            return result, done

        result, done = self.operation(f"block {path}", compute, arguments, always_new=True)
        if self.layer < self.first:
            self.replay(done, arguments)
        return result

    def operation(
        self, name: str, compute: Callable[[], tuple[Any, Any]], arguments: Sequence[Any], *, always_new: bool = False
    ) -> tuple[Any, effects.Effects]:
        """Return the result and side effects of a numbered operation, either computed or rebuilt from its note."""
        if not self.numbered(name):
            return compute()
        # Writing to a view changes its base too, as in `output[index] += value`.
        plain = [tensor for tensor in tensors_in(arguments) if not self.is_tracked(tensor)]
        plain += [base for tensor in plain if (base := tensor._base) is not None and not self.is_tracked(base)]
        skipped = self.layer < self.first
        if skipped:
            found = self._rebuild(name, plain, arguments)
        else:
            found = self._compute(name, compute, plain, arguments, always_new)
        self.names.append(name)
        return found

    def _compute(
        self,
        name: str,
        compute: Callable[[], Any],
        plain: list[torch.Tensor],
        arguments: Sequence[Any],
        always_new: bool,
    ) -> tuple[Any, effects.Effects]:
        passed = [self.values.get(self.keys.get(id(tensor), ""), tensor) for tensor in tensors_in(arguments)]
        versions = {id(tensor): version(tensor) for tensor in (*passed, *plain)}
        result, done = compute()

        def distinct(tensor: torch.Tensor) -> torch.Tensor:
            """Make keys independent of the batch, which decides whether `.to()` or `.contiguous()` copies."""
            modified = versions.get(id(tensor), version(tensor)) != version(tensor)
            return tensor.view_as(tensor) if self.is_tracked(tensor) and (always_new or not modified) else tensor

        result = replace_tensors(result, distinct, in_place=False)
        written = [index for index, tensor in enumerate(plain) if version(tensor) != versions[id(tensor)]]
        for index in written:
            self.track(f"{self.count}:written.{index}", plain[index], plain[index])
        leaf = partial(self._describe, plain, arguments)
        note = [describe(part, slot, self.trace.types, leaf) for slot, part in (("result", result), ("effects", done))]
        self.notes.append([name, *note, written])
        return result, done

    def _describe(self, plain: list[torch.Tensor], arguments: Sequence[Any], value: Any, slot: str) -> Description:
        if id(value) in self.keys:
            return ["known", self.keys[id(value)]]
        if id(value) in self.parts.parameter_names:
            return ["parameter", self.parts.parameter_names[id(value)]]
        for kind, passed in (("tensor argument", plain), ("argument", arguments)):
            for index in (index for index, argument in enumerate(passed) if argument is value):
                return [kind, index]
        if not isinstance(value, torch.Tensor):
            self.undescribable(value, slot)
            return ["unknown"]
        self.track(key := f"{self.count}:{slot}", value, value)
        dtype = str(value.dtype).removeprefix("torch.")
        return ["new", key, list(value.shape), dtype, value.requires_grad, value.device.type == self.device.type]

    def track(self, key: Key, handed: torch.Tensor, value: torch.Tensor | None) -> None:
        """Record that the model's code received `handed` for `key`. `value` is None if this stage lacks the data."""
        self.keys[id(handed)], self.objects[key] = key, handed
        if value is not None:
            self.keys[id(value)], self.values[key] = key, value
            self._held.append(value)

    def _rebuild(self, name: str, plain: list[torch.Tensor], arguments: Sequence[Any]) -> tuple[Any, effects.Effects]:
        if self.count == len(self.notes) or self.notes[self.count][0] != name:
            self.refuse(
                f"in layer {self.layer} it runs {name}, unlike on the stage that has this layer; the forward may "
                "depend only on the batch, the weights and random numbers"
            )
        _, result, done, written = self.notes[self.count]
        for index in written:
            value = self.received.get(key := f"{self.count}:written.{index}")
            if value is not None and not in_autograd_function():
                with torch.set_grad_enabled(value.requires_grad):
                    value = plain[index].copy_(value)
            self.track(key, plain[index], value)
        leaf = partial(self._rebuild_leaf, plain, arguments)
        try:
            return rebuild(result, self.trace.types, leaf), rebuild(done, self.trace.types, leaf)
        except KeyError as error:
            self.refuse(f"{name} returns a {error}, unlike for the traced microbatch")

    def _rebuild_leaf(self, plain: list[torch.Tensor], arguments: Sequence[Any], description: list[Any]) -> Any:
        match description:
            case ["known", key]:
                return self.objects[key]
            case ["parameter", name]:
                return self.parts.parameters[name]
            case ["tensor argument", index]:
                return plain[index]
            case ["argument", index]:
                return arguments[index]
            case ["new", key, shape, dtype, requires_grad, on_device]:
                device = self.device if on_device else torch.device("cpu")
                handed = value = self.received[key].to(device) if key in self.received else None
                # An autograd.Function would attach its backward to the tensor that its forward returns.
                if handed is None or in_autograd_function():
                    handed = stand_in(shape, getattr(torch, dtype), device).requires_grad_(requires_grad)
                self.track(key, handed, value)
                self.rebuilt.add(id(handed))
                return handed
        return UNKNOWN
