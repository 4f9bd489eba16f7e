"""Compares a region's sliced form with its own forward, on random weights and inputs.

All slices run in this process from a fixed seed, so the verdict is the same on every rank and at every degree.
"""

from collections.abc import Iterable
from functools import partial
from typing import Any, Final

import torch
from torch.overrides import TorchFunctionMode

from holdfast.proto.errors import is_device_error

from ....base.device import rng
from ....base.state.inspection import is_of
from ....base.state.trial_run import left_unchanged
from ...layers.state import is_out_of_memory, one_line
from ...parallel.tensor_group import TensorGroup
from ..nested_tensors import SCALARS, replace_tensors, tensors_in
from ..partial_forward import operation_name
from ..tracing import uncompiled
from .dataflow import Dataflow, Example
from .forward import Forward, run_sliced
from .plan import Region, parameters_in

_SEED: Final = 0x511CE
_TOLERANCE: Final = 1e-3
_TOLERANCE_16_BIT: Final = 5e-2
_HINT: Final = "the slices must divide its (key-value) heads, and its forward must take their number from the tensors"
_EXPERTS_HINT: Final = "its forward must take the tokens, the experts that each chose, and their weights"


def refuse_different(
    regions: Iterable[Region], dataflow: Dataflow, slices: int, device: torch.device, autocast: torch.dtype | None
) -> None:
    """Give a problem to each region that was not traced, or whose sliced form differs. Consumes the examples."""
    for region in {*regions} - dataflow.called:
        region.refuse("the first microbatch does not reach it")
    for example in dataflow.examples.values():
        alike = [region for region in example.regions if region.problem is None]
        if alike and (why := difference(alike[0], example, slices, device, autocast)):
            for region in alike:
                region.refuse(why)
    dataflow.examples.clear()


def difference(
    region: Region, example: Example, slices: int, device: torch.device, autocast: torch.dtype | None
) -> str | None:
    """Return why the region cannot be sliced, or None if both forms agree. The model is left as it was found."""
    why = None
    # float32 shows smaller differences, but some kernels exist only for the dtype of training.
    for dtype in dict.fromkeys((torch.float32, autocast or getattr(*next(iter(region.dims))).dtype)):
        trial = _Trial(region, example, device, dtype)
        try:
            with left_unchanged(region.module.modules()), rng.seeded(device, _SEED), uncompiled(), torch.enable_grad():
                return trial.compare(slices)
        except Exception as error:  # A forward may reject the shapes of a slice with any exception.
            if is_out_of_memory(error) or is_device_error(error):
                raise
            if trial.ran_unsliced:
                return f"it fails on a slice ({one_line(error)}); {_HINT if region.colwise else _EXPERTS_HINT}"
            why = f"it cannot be checked on random weights ({one_line(error)})"
    return why


class _WithoutDropout(TorchFunctionMode):
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if args and operation_name(func) == "dropout":
            return args[0]
        return func(*args, **{key: 0.0 if key == "dropout_p" else value for key, value in (kwargs or {}).items()})


class _Trial:
    """One comparison. It modifies the region's modules, which the caller restores."""

    def __init__(self, region: Region, example: Example, device: torch.device, dtype: torch.dtype) -> None:
        self._region, self._example, self._device, self._dtype = region, example, device, dtype
        self.ran_unsliced = False

    def compare(self, slices: int) -> str | None:
        region, device = self._region, self._device
        for module, training in zip(region.module.modules(), self._example.training, strict=True):
            module.training = training
        for (module, key), parameter in parameters_in(region.module).items():
            weight: Any = self._weight(parameter, region.dims.get((module, key)))
            module._parameters[key] = weight
        arguments = self._arguments()
        state, generators = self._state(), rng.states(device)
        expected = self._results(region.module.forward, arguments)
        if (now := self._state()).keys() != state.keys() or not all(_same(state[key], now[key]) for key in state):
            return "its forward changes one of its weights, buffers or attributes"
        if not all(before.equal(rng.states(device)[name]) for name, before in generators.items()):
            region.module.eval()  # It adds other noise than dropout, which the slices would draw differently.
            expected = self._results(region.module.forward, arguments)
        self.ran_unsliced = True
        sliced = partial(run_sliced, region, TensorGroup(slices=slices), device, region.module.forward)
        tolerance = _TOLERANCE if self._dtype.itemsize > 2 else _TOLERANCE_16_BIT
        if not _close(expected, self._results(sliced, arguments), tolerance):
            return "the sum of its slices differs from its own result"
        if not region.colwise:
            skewed = replace_tensors(arguments, _same_choices, in_place=False)
            if not _close(self._results(region.module.forward, skewed), self._results(sliced, skewed), tolerance):
                return "its slices differ from it when all tokens choose the same experts, as with a capacity limit"
        return None

    def _weight(self, like: torch.Tensor, dim: int | None) -> torch.Tensor:
        """Sliced weights get no gradient, which would triple the memory."""
        bound = (3 / max(like.shape[-1], 1)) ** 0.5 if like.dim() > 1 else 1.0
        weight = torch.empty(like.shape, dtype=self._dtype, device=self._device).uniform_(-bound, bound)
        if dim is not None:  # With equal scales, a norm over one wide slice would be close to the norm over all.
            weight.movedim(dim, -1).mul_(torch.linspace(0.5, 1.5, like.shape[dim]).to(weight))
        return weight.requires_grad_(dim is None)

    def _arguments(self) -> Any:
        """Masks and positions stay. Activations and routes are replaced, because constant weights made them alike."""
        experts = None if self._region.colwise else vars(self._region.module)["num_experts"]
        first = next((one for one in tensors_in(self._example.arguments) if one.is_floating_point()), None)

        def varied(tensor: torch.Tensor) -> torch.Tensor:
            if not tensor.is_floating_point():
                if experts is None:
                    return tensor
                return torch.rand(len(tensor), experts).topk(tensor.shape[-1]).indices.to(tensor)
            if tensor is first or tensor.requires_grad or experts:
                return torch.randn(tensor.shape, dtype=self._dtype, device=tensor.device, requires_grad=True)
            return tensor.to(self._dtype)

        return replace_tensors(self._example.arguments, varied, in_place=False)

    def _results(self, forward: Forward, arguments: Any) -> list[torch.Tensor]:
        """The first output, and the gradients of the inputs and of the unsliced weights."""
        args, kwargs = replace_tensors(arguments, torch.clone, in_place=False)
        with _WithoutDropout():
            output = next(tensors_in(forward(*args, **kwargs)))
        leaves = [one for one in (*tensors_in(arguments), *self._region.module.parameters()) if one.requires_grad]
        with rng.seeded(self._device, _SEED + 1):
            gradients = torch.autograd.grad(output, leaves, torch.randn_like(output), materialize_grads=True)
        return [output.detach().float(), torch.cat([gradient.reshape(-1).float() for gradient in gradients])]

    def _state(self) -> dict[tuple[int, str], Any]:
        found: dict[tuple[int, str], Any] = {}
        for module in self._region.module.modules():
            found |= {(id(module), key): one._version for key, one in module.named_parameters(recurse=False)}
            for key, value in (vars(module) | module._buffers).items():
                if is_of(value, (torch.Tensor, *SCALARS)):
                    found[id(module), key] = value.clone() if isinstance(value, torch.Tensor) else value
        return found


def _same_choices(tensor: torch.Tensor) -> torch.Tensor:
    return tensor if tensor.is_floating_point() else torch.arange(tensor.shape[-1]).repeat(len(tensor), 1).to(tensor)


def _close(expected: list[torch.Tensor], found: list[torch.Tensor], tolerance: float) -> bool:
    return all(
        one.shape == other.shape and ((one - other).norm() <= tolerance * one.norm()).cpu()
        for one, other in zip(expected, found, strict=True)
    )


def _same(one: Any, other: Any) -> bool:
    return type(one) is type(other) and (one.cpu().equal(other.cpu()) if torch.is_tensor(one) else one == other)
