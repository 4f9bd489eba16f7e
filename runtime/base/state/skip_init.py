"""Builds a layer without initialising its weights, which saves most of the build time when a restore follows.

`make()` runs under a TorchFunctionMode that skips random fills of parameters. If anything depends on the skipped
values, the attempt returns None and the caller builds the layer normally.

The meta device would skip too much: it also omits tables and masks that snapshots do not contain. Invariant: except for
its parameter values, a returned layer is identical to one that was built normally.
"""

import contextlib
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree

from ..device import rng
from ..device.backend import Devices, prefer_huge_pages

_FILLS: Final = frozenset({"normal_", "uniform_", "kaiming_uniform_", "trunc_normal_"})
_BLIND: Final = frozenset(
    {
        *(
            "__get__",
            "__set__",
            "__hash__",
            "__len__",
            "requires_grad_",
            "size",
            "dim",
            "numel",
            "stride",
            "is_floating_point",
        ),
        *(
            "is_complex",
            "_has_compatible_shallow_copy_type",
            "detach",
            "__getitem__",
            "to",
            "float",
            "half",
            "bfloat16",
        ),
    }
)
"""Operations that expose their input's values only through a returned tensor, if at all."""
_IN_PLACE: Final = frozenset(
    {*_FILLS, "zero_", "fill_", "constant_", "copy_", "mul_", "div_", "add_", "clamp_", "erfinv_"}
)
"""Operations that modify their first tensor and nothing else."""


class _Depends(BaseException):
    """An operation depends on skipped values. It is a BaseException so that `except Exception` cannot catch it."""


class _Unfilled(TorchFunctionMode):
    def __init__(self, device: Devices, *, clone_operands: bool) -> None:
        super().__init__()
        self._clone_operands = clone_operands
        self._device = device
        self._generators: dict[str, torch.Tensor] = {}  # RNG state at the first skipped fill
        self._skipped: list[Callable[[], object]] = []  # in their original order
        self._seen: list[weakref.ref[torch.Tensor]] = []
        self._of_parameters: dict[int, object] = {}  # storages by id; the reference prevents reuse of the id
        self._unfilled: dict[int, object] = {}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        named, name = kwargs or {}, getattr(func, "__name__", "")
        tensors = [one for one in pytree.tree_leaves((args, named)) if isinstance(one, torch.Tensor)]
        memory = [_memory(tensor) for tensor in tensors]
        self._of_parameters |= {id(m): m for m, t in zip(memory, tensors, strict=True) if isinstance(t, nn.Parameter)}
        self._seen += map(weakref.ref, tensors)
        undrawn = [id(one) in self._unfilled for one in memory]
        draws = name in _FILLS and any(id(one) in self._of_parameters for one in memory[:1])
        if (draws or (name in _IN_PLACE and undrawn[:1] == [True])) and named.get("generator") is None:
            self._check_generators()
            self._generators = self._generators or rng.states(self._device)
            self._mark_unfilled(tensors[0])
            self._skipped.append(_later(func, args, named, self._operand))
            return tensors[0]
        if any(undrawn) and name not in _BLIND:
            raise _Depends
        result = func(*args, **named)
        self._check_generators()
        if any(undrawn):
            self._mark_unfilled(tensors[0])
        if any(undrawn) and isinstance(result, torch.Tensor):
            if id(_memory(result)) not in self._unfilled:  # a copy
                copy, again = result.detach(), _later(func, args, named, torch.Tensor.detach)
                self._skipped.append(lambda: copy.copy_(again()))
            self._mark_unfilled(result)
        return result

    def _operand(self, tensor: torch.Tensor) -> torch.Tensor:
        """An argument of a deferred call. The script may change a tensor that has values before the call is made."""
        has_values = id(_memory(tensor)) not in self._unfilled
        return tensor.detach().clone() if has_values and self._clone_operands else tensor.detach()

    def _check_generators(self) -> None:
        """Abort if random numbers were drawn after a skipped fill, because they would differ from a normal build."""
        now = rng.states(self._device) if self._generators else {}
        if any(not state.equal(self._generators[name]) for name, state in now.items()):
            raise _Depends

    def _mark_unfilled(self, tensor: torch.Tensor) -> torch.Tensor:
        """Record that the tensor's storage contains uninitialised values."""
        memory = _memory(tensor)
        self._unfilled[id(memory)] = memory
        self._seen.append(weakref.ref(tensor))
        return tensor

    def left_outside(self, module: nn.Module) -> bool:
        """Whether any live tensor other than the module's parameters refers to uninitialised values."""
        own = {id(parameter) for parameter in module.parameters()}
        others = [tensor for ref in self._seen if (tensor := ref()) is not None and id(tensor) not in own]
        return any(id(_memory(tensor)) in self._unfilled for tensor in others)

    def replay(self) -> None:
        """Run the skipped operations. The layer function may have cached some of its tensors for its next call."""
        rng.set_states(self._generators, self._device)
        with torch.no_grad():
            for call in self._skipped:
                call()


def _later(func: Any, args: Any, named: Any, operand: Callable[[torch.Tensor], torch.Tensor]) -> Callable[[], Any]:
    """Return a deferred call, with `operand` applied to its tensor arguments immediately."""
    args, named = pytree.tree_map_only(torch.Tensor, operand, (args, named))
    return partial(func, *args, **named)


def _memory(tensor: torch.Tensor) -> object:
    return tensor.untyped_storage() if tensor.layout is torch.strided else tensor


def unfilled(make: Callable[[], object], device: torch.device) -> nn.Module | None:
    """Return the result of `make` with uninitialised parameters, or None if it must be built normally."""
    return _attempt(make, _Unfilled(device, clone_operands=False))


def deferred(make: Callable[[], object], device: Devices) -> tuple[nn.Module, Callable[[], None]] | None:
    """Like unfilled(), but also return a function that initialises the parameters later and changes the RNG state."""
    mode = _Unfilled(device, clone_operands=True)
    made = _attempt(make, mode)
    return None if made is None else (made, mode.replay)


def _attempt(make: Callable[[], object], mode: _Unfilled) -> nn.Module | None:
    made = None
    # A genuine error is raised again when the layer is built normally.
    with contextlib.suppress(_Depends, RuntimeError, ValueError, TypeError), mode:
        made = make()
    if isinstance(made, nn.Module) and not mode.left_outside(made):
        for parameter in made.parameters():
            prefer_huge_pages(parameter)
        return made
    mode.replay()
    return None
