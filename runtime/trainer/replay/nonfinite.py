"""Finds the first non-finite tensor of a step, down to the submodule and the autograd operation that produced it.

    state ▸ for each microbatch: inputs and outputs of modules ▸ loss ▸ results of autograd nodes ▸ updated state

Infinities can be intended, as in an attention mask, so the search continues until the first NaN. The hooks only read,
so the step's results do not change. Compiled and scripted modules are checked as a whole.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn

from ...base.state.owner import Entry
from ..model.nested_tensors import tensors_in
from ..model.side_effects import ObservingHook


@dataclass(frozen=True, slots=True)
class NonFiniteTensor:
    """A tensor with NaNs or infinities. `microbatch` is -1 for a tensor of the state."""

    what: str
    microbatch: int
    shape: str
    nans: int
    infinities: int


class NonFiniteSearch:
    """Watches the layers during one step, and calls `on_found` where each finding occurs."""

    def __init__(self, on_found: Callable[[NonFiniteTensor, torch.Tensor], None]) -> None:
        self.found: list[NonFiniteTensor] = []
        """The first non-finite tensor and, if that has no NaN, the first one that has."""
        self._on_found = on_found
        self._watching = self._forward = False
        self._microbatch, self._layer = -1, 0
        self._inside: list[str] = []
        self._nodes: set[Any] = set()
        self._model: nn.Module | None = None

    def begin_pass(self, microbatch: int, *, forward: bool) -> None:
        """Record that a microbatch's forward or backward pass starts."""
        self._microbatch, self._forward, self._layer, self._nodes = microbatch, forward, 0, set()

    def check_state(self, entries: list[Entry], when: str) -> None:
        """Check the weights, buffers and optimizer state."""
        self._microbatch = -1
        for entry in entries:
            layer, _, name = entry.name.partition(".")
            self._check(entry.tensor, f"the {entry.state} of {name} in layer {layer}, {when}")

    @contextmanager
    def watching(self, layers: Mapping[int, nn.Module], model: nn.Module | None) -> Iterator[None]:
        """Attach hooks to `layers` or, if they are the layers of a split `model`, to that model."""
        places: dict[nn.Module, dict[int, str]] = {}
        for index, layer in sorted(layers.items()):
            for path in _hookable(layer):
                places.setdefault((layer if model is None else model).get_submodule(path), {})[index] = path
        with ExitStack() as stack:
            for module, paths in places.items():
                stack.enter_context(module.register_forward_pre_hook(partial(self._before, paths), with_kwargs=True))
                stack.enter_context(module.register_forward_hook(ObservingHook(self._after), always_call=True))
            self._watching, self._model = True, model
            stack.callback(setattr, self, "_watching", False)
            yield

    def around_loss(self, loss: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
        """Return a loss function that is also watched."""

        def watched(output: Any, target: Any) -> Any:
            if self._watching:
                self._passed(output, "the input of the loss", "the last layer")
                self._passed(target, "the target", "the target")
            result = loss(output, target)
            if self._watching:
                self._passed(result, "the loss", "the loss")
            return result

        return watched

    def _before(self, paths: Mapping[int, str], module: nn.Module, args: Any, kwargs: Any) -> None:
        # A module that several layers share belongs to the next of them.
        self._layer = next((index for index in paths if index >= self._layer), min(paths))
        name = ", ".join(filter(None, (paths[self._layer], type(module).__name__)))
        place = f"the model ({name})" if module is self._model else f"layer {self._layer} ({name})"
        self._passed((args, kwargs), f"the input of {place}", self._inside[-1] if self._inside else place)
        self._inside.append(place)

    def _after(self, module: nn.Module, args: Any, output: Any) -> None:
        if self._inside:
            place = self._inside.pop()
            self._passed(output, f"the output of {place}", place)

    def _passed(self, values: Any, what: str, producer: str) -> None:
        """Check tensors of the forward pass, and watch the autograd nodes that `producer` has added for them."""
        if not self._forward:
            return  # an activation checkpoint is recomputing
        # A split model checks every operation of its forward against a trace.
        with torch._C.DisableTorchFunction():
            tensors = list(tensors_in(values))
            waiting = [tensor.grad_fn for tensor in tensors]
            for tensor in tensors:
                self._check(tensor, f"{what}, in the forward pass")
        while waiting:
            if (node := waiting.pop()) is not None and node not in self._nodes and node.next_functions:
                self._nodes.add(node)
                node.register_hook(partial(self._differentiated, f"{node.name()} in {producer}"))
                waiting += [earlier for earlier, _ in node.next_functions]

    def _differentiated(self, operation: str, results: Any, incoming: Any) -> None:
        for tensor in tensors_in(results):
            self._check(tensor, f"a gradient from {operation}, in the backward pass")

    def _check(self, tensor: torch.Tensor, what: str) -> None:
        if (
            not (tensor.is_floating_point() or tensor.is_complex())
            or tensor.is_meta
            or (self.found and self.found[-1].nans)
        ):
            return
        values = tensor.detach().coalesce().values() if tensor.is_sparse else tensor.detach()
        nans, infinities = int(values.isnan().sum()), int(values.isinf().sum())
        if nans or (infinities and not self.found):
            shape = f"{str(tensor.dtype).removeprefix('torch.')}{list(tensor.shape)}"
            self.found.append(NonFiniteTensor(what, self._microbatch, shape, nans, infinities))
            self._on_found(self.found[-1], tensor)


def _hookable(module: nn.Module, path: str = "") -> Iterator[str]:
    """Yield the paths of the modules that accept hooks. A hook inside compiled code would change that code."""
    if isinstance(module, torch.jit.ScriptModule) or getattr(module, "_compiled_call_impl", None) is not None:
        return
    yield path
    for name, child in module.named_children():
        if name != "_orig_mod":
            yield from _hookable(child, f"{path}.{name}".lstrip("."))
