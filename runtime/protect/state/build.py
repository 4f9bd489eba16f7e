"""`holdfast.build()`: a restarted process skips the weight initialization that protect() is about to overwrite.

    build(make) ── parameters are guarded ──▶ protect() restores them        initialization never runs
                                          ├─▶ protect() has no snapshot      it runs inside protect()
                                          └─▶ the script uses their values   it runs just before that

Invariant: the script sees the same values in every process, whether or not initialization was deferred. The generators
are therefore reseeded after every build(). Every process has the guard, so that a mistake shows in the first run.

No time is saved with from_pretrained(), or if the script uses the weights first, as fully_shard() does. The guard
cannot see a use by a C++ extension or through DLPack.
"""

import os
from collections.abc import Callable, Iterable
from typing import cast

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from holdfast.proto import env
from holdfast.proto.errors import ConfigError

from ...base import torch_compat
from ...base.device import rng
from ...base.device.backend import Devices, generators, visible_devices
from ...base.state.skip_init import deferred
from . import differences
from .value_guard import ValueGuard, stop_watching_constructors

_guarded: list[Built] = []


class Built:
    """A module between build() and protect(), whose parameters may not have their values yet."""

    def __init__(self, module: nn.Module, draw: Callable[[], None], device: Devices) -> None:
        self._name, self._draw, self._device = type(module).__name__, draw, device
        self._versions: dict[torch.Tensor, int] = {one: one._version for one in module.parameters()}
        self._broadcast: set[torch.Tensor] = set()
        self._guard = ValueGuard(self.use)
        for parameter in list(self._versions):
            self._guard.add(parameter)
        _guarded.append(self)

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
        self._guard.release()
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


def claim(modules: Iterable[nn.Module]) -> list[Built]:
    """Remove all guards, and return the built models in `modules`. The caller must restore or initialize them."""
    if not _guarded:
        stop_watching_constructors()
        return []
    parts = [part for module in modules for part in module.modules()]
    restorable: set[torch.Tensor] = {one for part in parts for one in part.parameters(recurse=False)}
    wrappers = [part for part in parts if isinstance(part, DistributedDataParallel)]
    wrapped: set[torch.Tensor] = {one for wrapper in wrappers for one in wrapper.parameters()}
    claimed = [built for built in list(_guarded) if built.release(restorable, wrapped)]
    stop_watching_constructors()
    return claimed


def _may_restore() -> bool:
    """Whether the launcher has restarted or resumed this rank."""
    names = (env.INCARNATION, env.RESUME, "TORCHELASTIC_RESTART_COUNT")
    return any(os.environ.get(name, "") not in ("", "0") for name in names)


def build[AnyModule: nn.Module](make: Callable[[], AnyModule]) -> AnyModule:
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
