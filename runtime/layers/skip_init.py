"""Makes a layer without drawing its initial weights, for when they are overwritten: drawing is most of the making.

    make() under a TorchFunctionMode ── random fills of parameters are left out ──▶ did anything depend on them?
                                                                 no: that is the layer     yes: None, make it in full

torch's meta device would leave out more: tables and masks that no snapshot holds. Invariant: but for the values of its
parameters, a layer that is returned is what `make` gives in full.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only

from ..device import rng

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
"""They show no value of their tensor, but in the tensor that they return."""
_IN_PLACE: Final = frozenset(
    {*_FILLS, "zero_", "fill_", "constant_", "copy_", "mul_", "div_", "add_", "clamp_", "erfinv_"}
)
"""They change their first tensor and nothing else."""


class _Depends(BaseException):
    """Something is about to use values that were not drawn. No `except Exception` of the script's may take it."""


class _Unfilled(TorchFunctionMode):
    def __init__(self, device: torch.device, *, clone_operands: bool) -> None:
        super().__init__()
        self._clone_operands = clone_operands
        self._device = device
        self._generators: dict[str, torch.Tensor] = {}  # as they were when the first fill was left out
        self._owed: list[Callable[[], object]] = []  # what was left out, in its order
        self._seen: list[weakref.ref[torch.Tensor]] = []
        self._of_parameters: dict[int, object] = {}  # memory by its identity, which stays taken
        self._unfilled: dict[int, object] = {}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        named, name = kwargs or {}, getattr(func, "__name__", "")
        tensors = [one for one in tree_leaves((args, named)) if isinstance(one, torch.Tensor)]
        memory = [_memory(tensor) for tensor in tensors]
        self._of_parameters |= {id(m): m for m, t in zip(memory, tensors, strict=True) if isinstance(t, nn.Parameter)}
        self._seen += map(weakref.ref, tensors)
        undrawn = [id(one) in self._unfilled for one in memory]
        draws = name in _FILLS and any(id(one) in self._of_parameters for one in memory[:1])
        if (draws or (name in _IN_PLACE and undrawn[:1] == [True])) and named.get("generator") is None:
            self._check_generators()
            self._generators = self._generators or rng.states(self._device)
            self._show(tensors[0])
            self._owed.append(_later(func, args, named, self._operand))
            return tensors[0]
        if any(undrawn) and name not in _BLIND:
            raise _Depends
        result = func(*args, **named)
        self._check_generators()
        if any(undrawn):
            self._show(tensors[0])
        if any(undrawn) and isinstance(result, torch.Tensor):
            if id(_memory(result)) not in self._unfilled:  # a copy
                copy, again = result.detach(), _later(func, args, named, torch.Tensor.detach)
                self._owed.append(lambda: copy.copy_(again()))
            self._show(result)
        return result

    def _operand(self, tensor: torch.Tensor) -> torch.Tensor:
        """An argument of a deferred call. The script may change a tensor that has values before the call is made."""
        has_values = id(_memory(tensor)) not in self._unfilled
        return tensor.detach().clone() if has_values and self._clone_operands else tensor.detach()

    def _check_generators(self) -> None:
        """What draws now gets other random numbers than it would have, had the fills before it taken theirs."""
        now = rng.states(self._device) if self._generators else {}
        if any(not state.equal(self._generators[name]) for name, state in now.items()):
            raise _Depends

    def _show(self, tensor: torch.Tensor) -> torch.Tensor:
        """It shows values that were not drawn."""
        memory = _memory(tensor)
        self._unfilled[id(memory)] = memory
        self._seen.append(weakref.ref(tensor))
        return tensor

    def left_outside(self, module: nn.Module) -> bool:
        """Whether values that were not drawn live on in anything but its parameters."""
        own = {id(parameter) for parameter in module.parameters()}
        others = [tensor for ref in self._seen if (tensor := ref()) is not None and id(tensor) not in own]
        return any(id(_memory(tensor)) in self._unfilled for tensor in others)

    def make_up(self) -> None:
        """Do what was left out: a function may have kept some of what it made, in a cache, for its next call."""
        rng.set_states(self._generators, self._device)
        with torch.no_grad():
            for call in self._owed:
                call()


def _later(func: Any, args: Any, named: Any, operand: Callable[[torch.Tensor], torch.Tensor]) -> Callable[[], Any]:
    """The call, on what `operand` returns for its tensors now."""
    args, named = tree_map_only(torch.Tensor, operand, (args, named))
    return partial(func, *args, **named)


def _memory(tensor: torch.Tensor) -> object:
    return tensor.untyped_storage() if tensor.layout is torch.strided else tensor


def unfilled(make: Callable[[], object], device: torch.device) -> nn.Module | None:
    """What `make` returns, with any values in its parameters; None if it has to be made in full."""
    return _attempt(make, _Unfilled(device, clone_operands=False))


def deferred(make: Callable[[], object], device: torch.device) -> tuple[nn.Module, Callable[[], None]] | None:
    """Like unfilled(), with a function that gives the parameters their values later. That function sets generators."""
    mode = _Unfilled(device, clone_operands=True)
    made = _attempt(make, mode)
    return None if made is None else (made, mode.make_up)


def _attempt(make: Callable[[], object], mode: _Unfilled) -> nn.Module | None:
    made = None
    # An error of its own comes again when it is made in full.
    with contextlib.suppress(_Depends, RuntimeError, ValueError, TypeError), mode:
        made = make()
    if isinstance(made, nn.Module) and not mode.left_outside(made):
        return made
    mode.make_up()
    return None
