"""Makes a layer without drawing its initial weights, for when they are overwritten: drawing is most of the making.

    make() under a TorchFunctionMode ── random fills of parameters are left out ──▶ did anything depend on them?
                                                                 no: that is the layer     yes: None, make it in full

torch's meta device would leave out more: tables and masks that no snapshot holds. Invariant: but for the values of its
parameters, a layer that is returned is what `make` gives in full.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any, Final

import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from . import rng

_FILLS: Final = frozenset({"normal_", "uniform_", "kaiming_uniform_", "trunc_normal_"})
_BLIND: Final = frozenset(
    {
        *("__get__", "__set__", "__hash__", "__len__", "size", "dim", "numel", "stride", "is_floating_point"),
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
"""They show no value of their tensor, but in the tensor that they return."""
_OVERWRITES: Final = frozenset({*_FILLS, "zero_", "fill_", "constant_", "copy_", "mul_", "div_", "requires_grad_"})


class _Depends(BaseException):
    """Something is about to use values that were not drawn. No `except Exception` of the script's may take it."""


class _Unfilled(TorchFunctionMode):
    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self._device = device
        self._generators: dict[str, torch.Tensor] = {}  # as they were when the first fill was left out
        self._seen: list[weakref.ref[torch.Tensor]] = []
        self._of_parameters: dict[int, object] = {}  # memory by its identity, which stays taken
        self._unfilled: dict[int, object] = {}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        named, name = kwargs or {}, getattr(func, "__name__", "")
        tensors = [one for one in tree_leaves((args, named)) if isinstance(one, torch.Tensor)]
        memory = [_memory(tensor) for tensor in tensors]
        self._of_parameters |= {id(m): m for m, t in zip(memory, tensors, strict=True) if isinstance(t, nn.Parameter)}
        self._seen += map(weakref.ref, tensors)
        if name in _FILLS and named.get("generator") is None and memory and id(memory[0]) in self._of_parameters:
            self._generators = self._generators or rng.states(self._device)
            self._show(tensors[0])
            return tensors[0]
        undrawn = [id(one) in self._unfilled for one in memory]
        if any(undrawn) and name not in _BLIND and (name not in _OVERWRITES or any(undrawn[1:])):
            raise _Depends
        result = func(*args, **named)
        for tensor in (tensors[0], result) if any(undrawn) else ():
            if isinstance(tensor, torch.Tensor):
                self._show(tensor)
        # It would have got other random numbers, had the fills before it taken theirs.
        if self._generators and any(
            not now.equal(self._generators[of]) for of, now in rng.states(self._device).items()
        ):
            raise _Depends
        return result

    def _show(self, tensor: torch.Tensor) -> None:
        """It shows values that were not drawn."""
        memory = _memory(tensor)
        self._unfilled[id(memory)] = memory
        self._seen.append(weakref.ref(tensor))

    def left_outside(self, module: nn.Module) -> bool:
        """Whether values that were not drawn live on in anything but its parameters."""
        own = {id(parameter) for parameter in module.parameters()}
        others = [tensor for ref in self._seen if (tensor := ref()) is not None and id(tensor) not in own]
        return any(id(_memory(tensor)) in self._unfilled for tensor in others)


def _memory(tensor: torch.Tensor) -> object:
    return tensor.untyped_storage() if tensor.layout is torch.strided else tensor


def unfilled(make: Callable[[], object], device: torch.device) -> nn.Module | None:
    """What `make` returns, with any values in its parameters; None if it has to be made in full."""
    mode = _Unfilled(device)
    try:
        with mode:
            made = make()
    except (_Depends, RuntimeError, ValueError, TypeError):  # an error of its own comes again when it is made in full
        return None
    return made if isinstance(made, nn.Module) and not mode.left_outside(made) else None
