"""Calls a function before the script reads or writes tensors that do not have their values yet.

A guarded tensor gets a subclass of its class, and so do its views. Invariant: the guard keeps no tensor alive.
"""

import sys
import traceback
import weakref
from collections.abc import Callable
from typing import Any, Final

import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree

from ...base import torch_compat

_READ_NO_VALUES: Final = frozenset(
    {
        *("__get__", "__hash__", "__len__", "size", "dim", "numel", "nelement", "element_size", "stride"),
        *("is_floating_point", "is_complex", "is_contiguous", "requires_grad_", "detach", "full_like", "zeros_like"),
        *("register_hook", "register_post_accumulate_grad_hook"),
    }
)
"""Operations that read no values. At most they return a view of the tensor, which is then guarded too."""
_CONSTRUCTORS: Final = frozenset({"tensor", "as_tensor", "asarray", "new_tensor", "new", "sparse_coo_tensor"})
"""Functions that copy a tensor argument without calling its class's __torch_function__."""
_guards: list[ValueGuard] = []


class _Constructors(TorchFunctionMode):
    """Detects uses of guarded tensors by _CONSTRUCTORS. Active from the first guard until protect()."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__name__", "") in _CONSTRUCTORS:
            for guard in {guard_of(leaf) for leaf in pytree.tree_leaves((args, kwargs))}:
                if guard is not None and guard.is_active:
                    guard.use()
        return func(*args, **(kwargs or {}))


class ValueGuard:
    """Guards plain tensors and parameters. `use` must give them their values, and call release()."""

    def __init__(self, use: Callable[[], None], *, sees_constructors: bool = True) -> None:
        """With `sees_constructors`, a function mode slows all of torch's calls a little, until protect()."""
        self.use = use
        self.classes: dict[type, type] = {kind: self._guarding(kind) for kind in (torch.Tensor, nn.Parameter)}
        self._tensors: list[tuple[weakref.ref[torch.Tensor], type]] = []
        _guards.append(self)
        if sees_constructors:
            torch_compat.set_outermost_mode(_Constructors, on=True)

    @property
    def is_active(self) -> bool:
        """Whether release() has yet to be called."""
        return self in _guards

    def add(self, tensor: torch.Tensor) -> None:
        """Guard a tensor, if it has one of the two plain classes."""
        if (kind := type(tensor)) in self.classes:
            self._tensors.append((weakref.ref(tensor), kind))
            tensor.__class__ = self.classes[kind]

    def tensors(self) -> list[torch.Tensor]:
        """The guarded tensors that still exist."""
        return [tensor for reference, _ in self._tensors if (tensor := reference()) is not None]

    def release(self) -> None:
        """Give all tensors their classes back."""
        _guards.remove(self)
        while self._tensors:
            reference, kind = self._tensors.pop()
            if (tensor := reference()) is not None:
                tensor.__class__ = kind

    def _guarding(self, kind: type) -> type:
        """A subclass of `kind` whose instances call use() before anything reads or writes their values."""

        def intercept(_: type, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            name, named = getattr(func, "__name__", ""), kwargs or {}
            sets_flag = name == "__set__" and func.__self__ is torch.Tensor.requires_grad
            if not self.is_active:  # The script made these instances itself, with type(parameter)(...).
                for leaf in pytree.tree_leaves((args, named)):
                    if type(leaf) is self.classes[kind]:
                        leaf.__class__ = kind
                return func(*args, **named)
            if name not in _READ_NO_VALUES and not sets_flag:
                self.use()
                return func(*args, **named)
            with torch._C.DisableTorchFunctionSubclass():
                result = func(*args, **named)
                if name == "detach" and _is_creating_parameter():  # It demands the class of its argument.
                    self._tensors.append((weakref.ref(result), nn.Parameter))
                    result.__class__ = type(args[0])
                elif isinstance(result, torch.Tensor) and any(
                    _same_storage(result, leaf) for leaf in pytree.tree_leaves(args)
                ):
                    self.add(result)
            return result

        def after_use(name: str) -> Callable[..., Any]:
            def method(tensor: torch.Tensor, *args: Any) -> Any:
                if self.is_active:
                    self.use()
                return getattr(kind, name)(tensor, *args)

            return method

        copying = {name: after_use(name) for name in ("__deepcopy__", "__reduce_ex__")}  # These copy the class.
        return type(kind.__name__, (kind,), {"__torch_function__": classmethod(intercept), **copying})


def guard_of(value: object) -> ValueGuard | None:
    """The guard that a tensor still has, if any."""
    return next((guard for guard in _guards if type(value) in guard.classes.values()), None)


def stop_watching_constructors() -> None:
    """Remove the function mode, unless a guard is left."""
    if not _guards:
        torch_compat.set_outermost_mode(_Constructors, on=False)


def _is_creating_parameter() -> bool:
    return any(frame.f_code is nn.Parameter.__new__.__code__ for frame, _ in traceback.walk_stack(sys._getframe()))


def _same_storage(tensor: torch.Tensor, other: object) -> bool:
    return (
        isinstance(other, torch.Tensor)
        and tensor.layout is torch.strided
        and tensor.untyped_storage() is other.untyped_storage()
    )
