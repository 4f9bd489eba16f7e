"""Loads a pretrained model without reading its file, in a process that will probably restore the weights instead.

Tensors that are views of a mapped file cost nothing until they are read. Only their conversions to another dtype or
device read them, so those are deferred:

    load() ── conversions are noted ──▶ the parameters are guarded ─┬─▶ the script uses a value: all are converted
                                                                    └─▶ finish(): those that still exist are converted

Invariant: whatever reads a weight gets the value that it would have got without this module.
"""

import gc
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

from ..state.value_guard import ValueGuard, stop_watching_constructors

_unfinished: list[_Conversions] = []


@dataclass(frozen=True, slots=True)
class _Conversion:
    source: torch.Tensor
    target: weakref.ref[torch.UntypedStorage]
    dtype: torch.dtype

    def run(self) -> None:
        if (storage := self.target()) is not None:
            flat = torch.empty(0, dtype=self.dtype, device=storage.device).set_(storage)
            flat.view(self.source.shape).copy_(self.source)


def storage_of(value: object) -> torch.UntypedStorage | None:
    """The memory of a plain tensor or parameter, or None for any other value."""
    is_plain = type(value) in (torch.Tensor, nn.Parameter)
    return value.untyped_storage() if is_plain and value.layout is torch.strided else None  # type: ignore[attr-defined]


class _Conversions(TorchDispatchMode):
    """The deferred conversions of one load, by the address of their results."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._pending: dict[int, _Conversion] = {}
        self._guard: ValueGuard | None = None

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        named = kwargs or {}
        if not func.is_view:
            storages = [one for leaf in pytree.tree_leaves((args, named)) if (one := storage_of(leaf)) is not None]
            # An unknown subclass may wrap a result, and a write may change a source.
            if types or (func._schema.is_mutable and any(map(_is_mapped, storages))):
                self.run_all()
            for storage in storages:
                self._run(storage.data_ptr())
        if func is torch.ops.aten._to_copy.default and _can_defer(args[0], named):
            source = args[0]
            dtype = named.get("dtype") or source.dtype
            result = torch.empty(source.shape, dtype=dtype, device=named.get("device") or source.device)
            target = result.untyped_storage()
            self._pending[target.data_ptr()] = _Conversion(source.detach(), weakref.ref(target), dtype)
            return result
        return func(*args, **named)

    def _run(self, address: int) -> None:
        if (conversion := self._pending.pop(address, None)) is not None:
            conversion.run()

    def guard(self, model: nn.Module) -> None:
        """Leave only the conversions into the model's parameters pending, and guard those."""
        parameters = [one for one in model.parameters() if type(one) is nn.Parameter]
        deferred = [one for one in parameters if one.untyped_storage().data_ptr() in self._pending]
        buffers = {storage.data_ptr() for one in model.buffers() if (storage := storage_of(one)) is not None}
        for address in self._pending.keys() - ({one.untyped_storage().data_ptr() for one in deferred} - buffers):
            self._run(address)
        if self._pending:
            self._guard = ValueGuard(self.run_all)
            _unfinished.append(self)
            for parameter in deferred:
                self._guard.add(parameter)

    def is_needed(self) -> bool:
        return any(conversion.target() is not None for conversion in self._pending.values())

    def run_all(self) -> None:
        if self._guard is not None:
            self._guard.release()
            self._guard = None
        with torch.no_grad():
            while self._pending:
                self._pending.popitem()[1].run()


class _UnreadViews(TorchFunctionMode):
    """safetensors views a mapping through asarray(), which reads its first byte. The kernel then reads ahead."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        named = kwargs or {}
        if func is torch.asarray and len(args) == 1 and type(args[0]) is torch.UntypedStorage:
            is_view = named.keys() <= {"dtype", "device"} and str(named.get("device", "cpu")) == "cpu"
            if is_view and named.get("dtype") is torch.uint8 and _is_mapped(args[0]):
                return torch.empty(0, dtype=torch.uint8, device="cpu").set_(args[0])
        return func(*args, **named)


def _is_mapped(storage: torch.UntypedStorage) -> bool:
    """Whether torch has not allocated this host memory itself. During a load, it is that of a file."""
    return storage.device.type == "cpu" and not storage.resizable()


def _can_defer(source: torch.Tensor, options: dict[str, Any]) -> bool:
    storage = storage_of(source)
    is_plain = options.get("layout") in (None, torch.strided) and not options.get("pin_memory")
    is_plain &= options.get("memory_format") in (None, torch.preserve_format, torch.contiguous_format)
    has_values = source.numel() > 0 and options.get("device") != torch.device("meta")
    return storage is not None and _is_mapped(storage) and is_plain and has_values and source.is_contiguous()


def load[Loaded](make: Callable[[], Loaded]) -> Loaded:
    """Call `make`, which loads a model in this thread, and defer its conversions."""
    conversions = _Conversions()
    with conversions, _UnreadViews():
        loaded = make()
    if isinstance(loaded, nn.Module):
        conversions.guard(loaded)
    else:
        conversions.run_all()
    return loaded


def finish() -> None:
    """Convert the weights that still exist, and remove all guards."""
    if any(conversions.is_needed() for conversions in _unfinished):
        gc.collect()
    while _unfinished:
        _unfinished.pop().run_all()
    stop_watching_constructors()
