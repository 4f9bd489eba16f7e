"""`holdfast.build()`: a restarted process skips the weight initialization that protect() is about to overwrite.

    build(make) ── parameters are guarded ──▶ protect() restores them        initialization never runs
                                          ├─▶ protect() has no snapshot      it runs inside protect()
                                          └─▶ the script uses their values   it runs just before that

Invariant: the script sees the same values in every process, whether or not initialization was deferred. The generators
are therefore reseeded after every build(). Every process has the guard, so that a mistake shows in the first run.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar, cast

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree

from holdfast.proto import env
from holdfast.proto.errors import ConfigError

from ...base import torch_compat
from ...base.device import rng
from ...base.device.backend import Devices, generators, visible_devices
from ...base.state.skip_init import deferred
from . import differences

AnyModule = TypeVar("AnyModule", bound=nn.Module)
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
_guarded: list[Built] = []


class _Constructors(TorchFunctionMode):
    """Detects uses of guarded tensors by _CONSTRUCTORS. Active from the first build() until protect()."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__name__", "") in _CONSTRUCTORS:
            kinds = set(map(type, pytree.tree_leaves((args, kwargs))))
            for built in [built for built in _guarded if not kinds.isdisjoint(built.guarding_classes)]:
                built.use()
        return func(*args, **(kwargs or {}))


class Built:
    """A module between build() and protect(), whose parameters may not have their values yet."""

    def __init__(self, module: nn.Module, draw: Callable[[], None], device: Devices) -> None:
        self._name, self._draw, self._device = type(module).__name__, draw, device
        self._versions: dict[torch.Tensor, int] = {one: one._version for one in module.parameters()}
        self._tensors: list[tuple[torch.Tensor, type]] = []
        self._classes: dict[type, type] = {kind: self._guarding(kind) for kind in (torch.Tensor, nn.Parameter)}
        self._broadcast: set[torch.Tensor] = set()
        for parameter in list(self._versions):
            self._guard(parameter)
        _guarded.append(self)
        torch_compat.set_outermost_mode(_Constructors, on=True)

    @property
    def guarding_classes(self) -> Iterable[type]:
        """The classes of the guarded tensors."""
        return self._classes.values()

    def _guard(self, tensor: torch.Tensor) -> None:
        if (kind := type(tensor)) in self._classes:
            self._tensors.append((tensor, kind))
            tensor.__class__ = self._classes[kind]

    def _guarding(self, kind: type) -> type:
        """A subclass of `kind` whose instances call use() before anything reads or writes their values."""

        def intercept(_: type, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            name, named = getattr(func, "__name__", ""), kwargs or {}
            sets_flag = name == "__set__" and func.__self__ is torch.Tensor.requires_grad
            if self not in _guarded:  # The script made these instances itself, with type(parameter)(...).
                for one in pytree.tree_leaves((args, named)):
                    if type(one) is self._classes[kind]:
                        one.__class__ = kind
                return func(*args, **named)
            if name not in _READ_NO_VALUES and not sets_flag:
                self.use()
                return func(*args, **named)
            with torch._C.DisableTorchFunctionSubclass():
                result = func(*args, **named)
                if isinstance(result, torch.Tensor) and any(
                    _same_storage(result, one) for one in pytree.tree_leaves(args)
                ):
                    self._guard(result)
            return result

        def after_use(name: str) -> Callable[..., Any]:
            def method(tensor: torch.Tensor, *args: Any) -> Any:
                self.use()
                return getattr(kind, name)(tensor, *args)

            return method

        copying = {name: after_use(name) for name in ("__deepcopy__", "__reduce_ex__")}  # These copy the class.
        return type(kind.__name__, (kind,), {"__torch_function__": classmethod(intercept), **copying})

    def release(self, restorable: set[torch.Tensor], wrapped: set[torch.Tensor]) -> bool:
        """Remove the guard.

        Args:
            restorable: The parameters that were passed to protect().
            wrapped: The subset that is inside a DDP wrapper that was passed to protect().

        Returns:
            Whether initialization can wait for protect(). If it cannot, it has been run.

        Raises:
            ConfigError: The values are needed now, but DDP has already broadcast the uninitialized ones.
        """
        with torch._C.DisableTorchFunctionSubclass():
            # The guard sees every write from Python, so a new version is DDP's broadcast.
            self._broadcast = {one for one, version in self._versions.items() if one._version != version}
            can_wait = restorable.issuperset(self._versions) and wrapped.issuperset(self._broadcast)
        if self._broadcast and not can_wait:
            raise ConfigError(
                f"{self._name} comes from holdfast.build(), so its weights may be missing between "
                "DistributedDataParallel(model) and protect(): pass the wrapper to protect(), and use or copy the "
                "weights before wrapping or after protect()"
            )
        _guarded.remove(self)
        for tensor, kind in self._tensors:
            tensor.__class__ = kind
        if not can_wait:
            self.initialize([])
        return can_wait

    def use(self) -> None:
        """Initialize the values, because the script is about to use them. Raises ConfigError as release() does."""
        if self in _guarded:
            self.release(set(), set())

    def initialize(self, wrappers: Iterable[DistributedDataParallel]) -> None:
        """Run the deferred initialization, and repeat each wrapper's broadcast. Collective if there are wrappers."""
        # With changed versions, protect() would mistake frozen parameters for ones that change during training.
        with rng.preserved(self._device), torch_compat.versions_preserved(self._versions):
            self._draw()
        for wrapper in wrappers:
            tensors = [one.data for one in wrapper.parameters() if one in self._broadcast]
            torch_compat.broadcast_as_ddp(wrapper, tensors)


def guard_of(tensor: torch.Tensor) -> Built | None:
    """The built model that still guards this tensor, if any. Until protect(), the tensor has a class of that guard."""
    return next((built for built in _guarded if type(tensor) in built.guarding_classes), None)


def _same_storage(tensor: torch.Tensor, other: object) -> bool:
    return (
        isinstance(other, torch.Tensor)
        and tensor.layout is torch.strided
        and tensor.untyped_storage() is other.untyped_storage()
    )


def claim(modules: Iterable[nn.Module]) -> list[Built]:
    """Remove all guards, and return the built models in `modules`. The caller must restore or initialize them."""
    torch_compat.set_outermost_mode(_Constructors, on=False)
    if not _guarded:
        return []
    parts = [part for module in modules for part in module.modules()]
    restorable: set[torch.Tensor] = {one for part in parts for one in part.parameters(recurse=False)}
    wrappers = [part for part in parts if isinstance(part, DistributedDataParallel)]
    wrapped: set[torch.Tensor] = {one for wrapper in wrappers for one in wrapper.parameters()}
    return [built for built in list(_guarded) if built.release(restorable, wrapped)]


def _may_restore() -> bool:
    """Whether the launcher has restarted or resumed this rank."""
    names = (env.INCARNATION, env.RESUME, "TORCHELASTIC_RESTART_COUNT")
    return any(os.environ.get(name, "") not in ("", "0") for name in names)


def build(make: Callable[[], AnyModule]) -> AnyModule:
    """Construct a model for protect(), and skip its weight initialization in a process that will restore the weights.

    The initial weights are the ones that `make()` produces. Afterwards torch's generators are reseeded from their
    earlier state. Later random numbers are therefore the same in every restart, but differ from those of a script
    without build().

    Example:
        ```python
        model = DistributedDataParallel(holdfast.build(lambda: Net().to(device)))
        run = holdfast.protect(model, optimizer)
        ```

    Args:
        make: Returns the model, on its device and in its dtype, but not wrapped or sharded. It may be called twice.

    Returns:
        The model. Wrap it as usual, then pass it to protect().

    Raises:
        ConfigError: `make` does not return an unwrapped module with plain parameters on the CPU or this rank's GPU.
            Also raised later, if the script uses the weights between DistributedDataParallel(model) and protect().
    """
    device = visible_devices()  # Only `make` knows which it uses. Reading their generators creates no context.
    before, first_seed = rng.capture(device), torch.initial_seed()
    made = deferred(make, device) if _may_restore() else None
    if made is None:
        rng.restore(before, device)
    module, draw = made or (make(), lambda: None)
    _check(module, device)
    last_seed = torch.initial_seed()
    rng.set_states(before, device)
    seed = rng.number() if last_seed == first_seed else rng.key(last_seed)  # `make` may seed the generators itself.
    for generator in generators(device).values():
        generator.manual_seed(seed)
    differences.note("holdfast.build() reseeds torch's generators")
    Built(module, draw, device)
    return cast(AnyModule, module)


def _check(module: object, devices: tuple[torch.device, ...]) -> None:
    if not isinstance(module, nn.Module) or any(isinstance(part, DistributedDataParallel) for part in module.modules()):
        raise ConfigError(
            f"holdfast.build() needs a function that returns an unwrapped module, got {type(module).__name__}"
        )
    for name, parameter in module.named_parameters():
        if type(parameter) is not nn.Parameter or parameter.device not in (*devices, torch.device("cpu")):
            raise ConfigError(
                f"holdfast.build() supports plain parameters on the CPU or this rank's GPU, but {name} is a "
                f"{type(parameter).__name__} on {parameter.device}: construct this model without build()"
            )
