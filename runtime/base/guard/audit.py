"""Finds silent data corruption: runs each matrix product, convolution and attention forward twice, and compares bits.

Imported only under --audit-every. Invariants:

* Only the listed operators are repeated. Others change state without declaring it, as batch norm does, draw random
  numbers, or leave a part of their output unwritten, as a grouped product does.
* Nothing that the script can see depends on the repetition, and a device is only synchronized in read().
* No device memory outlives an operator. The warm-up of a compiled CUDA graph fails if a tensor stays in its pool.

A fault that gives the same wrong bits twice is missed. So are CUDA graphs, and kernels that bypass torch's dispatcher.
"""

from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

import torch
from torch.utils._python_dispatch import TorchDispatchMode, _get_current_dispatch_mode, _pop_mode, _push_mode

from ..compat.accelerator import accelerator_type
from ..device.backend import is_capturing, pinned_like

PRODUCTS: Final = (
    *("mm", "addmm", "bmm", "baddbmm", "addbmm", "mv", "addmv", "dot", "vdot"),
    *("_addmm_activation", "_int_mm", "_scaled_mm", "_scaled_mm_v2"),
)
CONVOLUTIONS: Final = ("convolution", "convolution_backward")
ATTENTION: Final = {
    "_scaled_dot_product_flash_attention_for_cpu": 3,
    "_scaled_dot_product_flash_attention": 3,
    "_scaled_dot_product_efficient_attention": 5,
    "_scaled_dot_product_cudnn_attention": 5,
}
"""With the position of the argument `dropout_p`."""
ALIGNMENT_BYTES: Final = 256
"""Libraries choose their kernels by the alignment of the output, up to this one."""
FLAGS_MAX: Final = 16_384
"""After so many products, the answers are read to free their memory."""
FLAGS_PINNED: Final = 1024
"""Host memory is pinned for so many answers at a time."""
_OWN_NAMESPACES: Final = frozenset({"aten", "prim", "higher_order"})
_INTEGERS: Final = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


@dataclass(frozen=True, slots=True)
class AuditResult:
    """What an audit has found so far."""

    products: int
    """The number of operations that were repeated."""
    operator: str
    """The first one whose results differed, such as "aten.mm". Empty if none did."""


class ProductAudit(TorchDispatchMode):
    """Audits this thread, and the backward passes that it starts, in a `with` block or from begin() to end()."""

    supports_higher_order_operators = True

    def __init__(self, *, repeats: bool = True) -> None:
        """Without `repeats`, it only makes torch round as in an audit: a few gradients differ under any mode."""
        super().__init__()  # type: ignore[no-untyped-call]
        self._listed = _listed_operators() if repeats else {}
        self._flags: list[tuple[str, bool | torch.Tensor]] = []
        self._free_flags: Iterator[torch.Tensor] = iter(())
        self._devices: set[torch.device] = set()
        self._result = AuditResult(0, "")

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Otherwise a compiled model would fall back to eager code, with other bits."""
        return True

    def begin(self) -> None:
        """Start below all other modes, so that those need not nest with this one."""
        others = _pop_modes()
        _push_modes([self, *others])

    def end(self) -> None:
        """Undo begin(), if it is still in effect."""
        _push_modes([mode for mode in _pop_modes() if mode is not self])

    def read(self) -> AuditResult:
        """Wait for the devices, and return the result."""
        flags, self._flags = self._flags, []
        for device in list(self._devices) if flags else ():
            torch.get_device_module(device).synchronize(device)  # The flags may be on several streams.
        differing = (f"aten.{name}" for name, flag in flags if flag)
        self._result = AuditResult(self._result.products + len(flags), self._result.operator or next(differing, ""))
        return self._result

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = self._listed.get(func)
        if name is None:
            is_custom = func.namespace not in _OWN_NAMESPACES
            return _call_with_autocast(func, args, kwargs) if is_custom else func(*args, **kwargs)
        if any(hasattr(kind, "__tensor_flatten__") for kind in types):
            return NotImplemented  # A wrapper such as DTensor comes back with its local tensors.
        if any(kind is not torch.Tensor for kind in types) or not _is_repeatable(name, args, kwargs):
            return func(*args, **kwargs)
        fresh = {"out": _like(kwargs["out"])} if "out" in kwargs else {}
        repeated = func(*args, **(kwargs | fresh))  # First, because `out` may also be an input.
        result = func(*args, **kwargs)
        flag: bool | torch.Tensor = False
        for one, other in zip(_defined(name, args, result), _defined(name, args, repeated), strict=True):
            flag = _differ(one, other) | flag
        self._flags.append((name, flag if isinstance(flag, bool) else self._sent_to_host(flag)))
        if len(self._flags) >= FLAGS_MAX:
            self.read()
        return result

    def _sent_to_host(self, flag: torch.Tensor) -> torch.Tensor:
        """Queue a copy of a device's answer (any thread)."""
        self._devices.add(flag.device)
        while (target := next(self._free_flags, None)) is None:
            self._free_flags = iter(pinned_like(flag.expand(FLAGS_PINNED)))
        return target.copy_(flag, non_blocking=True)


@cache
def _listed_operators() -> dict[Any, str]:
    listed = {}
    for name in (*PRODUCTS, *CONVOLUTIONS, *ATTENTION):
        packet = getattr(torch.ops.aten, name, None)
        # Compiled code calls products with its own buffers. Older releases of torch lack some of these.
        for overload in ("default", "out", "dtype", "dtype_out") if name in PRODUCTS else ("default",):
            if hasattr(packet, overload):
                listed[getattr(packet, overload)] = name
    return listed


@cache
def _device_types() -> list[str]:
    return [kind for kind in ("cpu", accelerator_type()) if kind is not None]


def _call_with_autocast(func: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """torch turns autocast off inside a mode, but the kernel of a custom operator may rely on it."""
    with torch.overrides.enable_reentrant_dispatch():
        devices = [device for device in _device_types() if torch.is_autocast_enabled(device)]
    with ExitStack() as undo:
        for device in devices:
            undo.callback(torch.set_autocast_enabled, device, torch.is_autocast_enabled(device))
            torch.set_autocast_enabled(device, True)
        return func(*args, **kwargs)


def _is_repeatable(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    """Whether a healthy device gives the same bits for this call every time."""
    tensors = [value for value in args if isinstance(value, torch.Tensor)]
    if any(tensor.layout != torch.strided or tensor.is_nested or tensor.is_meta for tensor in tensors):
        return False
    is_on_host = tensors[0].device.type == "cpu"
    if not is_on_host and is_capturing():
        return False
    if name in ATTENTION:
        return not (args[ATTENTION[name]] if len(args) > ATTENTION[name] else kwargs.get("dropout_p"))
    if name in CONVOLUTIONS:
        return is_on_host or torch.backends.cudnn.deterministic or torch.are_deterministic_algorithms_enabled()
    return True


def _like(out: torch.Tensor) -> torch.Tensor:
    """A new tensor with the same strides and alignment."""
    offset = out.storage_offset() % (ALIGNMENT_BYTES // out.element_size())
    span = 1 + sum(max(size - 1, 0) * stride for size, stride in zip(out.shape, out.stride(), strict=True))
    return out.new_empty(offset + span).as_strided(out.shape, out.stride(), offset)


def _defined(name: str, args: tuple[Any, ...], result: Any) -> list[torch.Tensor]:
    """The outputs of which every element is written."""
    if name == "convolution_backward":
        return [gradient for gradient, is_wanted in zip(result, args[-1], strict=True) if is_wanted]
    return [result[0] if name in ATTENTION else result]


def _differ(one: torch.Tensor, other: torch.Tensor) -> bool | torch.Tensor:
    """Compares integers, so that a NaN equals itself. An accelerator keeps the answer."""
    if one.is_complex():
        return _differ(torch.view_as_real(one.resolve_conj()), torch.view_as_real(other.resolve_conj()))
    integer = _INTEGERS[one.element_size()]
    if one.device.type == "cpu":
        return not torch.equal(one.view(integer), other.view(integer))
    return (one.view(integer) != other.view(integer)).any()


def _pop_modes() -> list[Any]:
    """Remove this thread's modes, and return them with the lowest first."""
    modes: list[Any] = []
    while _get_current_dispatch_mode() is not None:
        modes.insert(0, _pop_mode())
    return modes


def _push_modes(modes: list[Any]) -> None:
    for mode in modes:
        _push_mode(mode)
