"""Tracks which of a model's parameters have memory on this rank. All others are placeholders (stand-ins).

The script's initial values are retained until the first update, because an earlier repartition needs them.
Memory-mapped weights are read, and weights on the meta device are initialised, only on the ranks that host them.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final

import torch
from torch import nn

from holdfast.ckpt.universal.model_names import WRAPPED, unwrapped
from holdfast.proto.errors import ConfigError

from ...base.device import rng
from ...base.state.inspection import declared
from ..parallel.zero1 import can_shard
from ..parameters.placeholders import ABSENT, is_absent, set_data, stand_in
from ..parameters.slicing import SLICING, Slicing, routed_slices, slicing_of
from .traced_layout import ModelParts, join

_INIT: Final = 0x1417


def is_partial(parameter: nn.Parameter) -> bool:
    """Whether the parameter is a placeholder, or has only some of its slices."""
    return is_absent(parameter) or ((slicing := slicing_of(parameter)) is not None and parameter.shape != slicing.whole)


class Weights:
    """The parameters of one model on one rank. Initially, all are placeholders."""

    def __init__(
        self, parts: ModelParts, device: torch.device, dtype: torch.dtype | None, seed: int, *, masters: bool = False
    ) -> None:
        """`dtype` applies to floating-point parameters; None leaves them unchanged. Raises ConfigError."""
        self._parts, self._device, self._seed = parts, device, seed
        _check(parts.parameters)
        for parameter in parts.parameters.values():  # an earlier Trainer may have sliced them
            if (slicing := vars(parameter).pop(SLICING, None)) is not None and parameter.shape != slicing.whole:
                self._remove(parameter, parameter.dtype, slicing.whole)
        self.shapes = {name: parameter.shape for name, parameter in parts.parameters.items()}
        self.divided = self._on_demand = False
        self._meta = {name for name, parameter in parts.parameters.items() if parameter.is_meta}
        self._initial = {
            name: parameter.data
            for name, parameter in parts.parameters.items()
            if name not in self._meta and not is_absent(parameter)
        }
        self.unrounded = {
            name: value
            for name, value in self._initial.items()
            if masters
            and dtype is not None
            and value.itemsize > dtype.itemsize
            and parts.parameters[name].requires_grad
        }
        """Initial values that `dtype` rounds, from which the master weights start (trainer/initial_weights.py)."""
        self.settled: set[str] = set()
        """The names in `unrounded` whose values are known to be the job's."""
        self._strides = {
            name: torch.empty_like(parameter, device="meta").stride() for name, parameter in parts.parameters.items()
        }
        self.hosted: set[str] = set()
        self.filled: set[str] = set()
        """Hosted parameters that were given their initial values."""
        self.agreed: set[str] = set()
        """Parameters and buffers whose local initial values are known to be the job's (trainer/initial_weights.py)."""
        self._untrained = True
        for parameter in parts.parameters.values():
            kind = dtype if dtype is not None and parameter.is_floating_point() else parameter.dtype
            if parameter.is_meta:
                replacement = nn.Parameter(stand_in(parameter.shape, kind, device), parameter.requires_grad)
                vars(replacement).update(vars(parameter))
                torch.utils.swap_tensors(parameter, replacement)
                for table in ("_backward_hooks", "_post_accumulate_grad_hooks"):
                    if hooks := getattr(parameter, table):  # Assigning them registers them with the new tensor.
                        setattr(parameter, table, hooks)
            self._remove(parameter, kind)
        for module in parts.modules.values():
            self._place_buffers(module)

    def divide(self, slicings: Mapping[str, Slicing], *, on_demand: bool) -> None:
        """Keep only the local slices of these parameters. With `on_demand`, for ZeRO-3, hosted ones get no memory.

        If a rank then has only a part of some weights, they are `divided`, and host() leaves all of them unfilled.
        """
        for name, slicing in slicings.items():
            parameter = self._parts.parameters[name]
            self._remove(parameter, parameter.dtype, slicing.shape)
            vars(parameter)[SLICING] = slicing
        self._on_demand = on_demand
        self.divided = on_demand or any(one.routed or one.count < one.slices for one in slicings.values())

    def _remove(self, parameter: nn.Parameter, dtype: torch.dtype, shape: Sequence[int] | None = None) -> None:
        if shape is not None:  # Autograd expects the old shape while any graph is alive, unless the dtype changes.
            parameter.data = stand_in((), torch.float16 if dtype == torch.float32 else torch.float32, self._device)
        parameter.grad, parameter.data = None, stand_in(shape or parameter.shape, dtype, self._device)
        vars(parameter)[ABSENT] = True

    def _empty(self, name: str, device: str | None = None) -> torch.Tensor:
        dtype = self._parts.parameters[name].dtype
        return torch.empty_strided(self.shapes[name], self._strides[name], dtype=dtype, device=device or self._device)

    def host(self, names: Collection[str], *, filled: bool) -> None:
        """Allocate exactly these parameters. If `filled` is false, a restore provides their values."""
        parameters = self._parts.parameters
        for name in self.hosted - {*names}:
            if self._untrained and name in self.filled:
                self._initial[name] = parameters[name].data.cpu()
            self._remove(parameters[name], parameters[name].dtype)
        for name in {*names} - self.hosted:
            parameter, sliced = parameters[name], slicing_of(parameters[name]) is not None
            stays_sharded = self._on_demand or routed_slices(parameter)
            if not (stays_sharded and (sliced or can_shard(self._empty(name, "meta")))):
                set_data(parameter, parameter.new_empty(parameter.shape) if sliced else self._empty(name))
        self.hosted, self.filled = {*names}, self.filled & {*names}
        if not filled or self.divided:
            return
        # Always copy: a tensor mapped from a file may be unaligned, which can change a kernel's rounding.
        for name in (self.hosted - self.filled) & self._initial.keys():
            parameters[name].data.copy_(self._initial.pop(name))
            self.filled.add(name)
        for name, value in self._initialised((self.hosted - self.filled) & self._meta):
            parameters[name].data = value
            self.filled.add(name)

    def complete_values(self, names: Collection[str]) -> dict[str, torch.Tensor]:
        """Return the unrounded initial values that this rank has of these parameters of a `divided` model."""
        given = {name: self._initial[name] for name in names if name in self._initial}
        return given | dict(self._initialised(self._meta & self.hosted & {*names}))

    def initial(self, name: str) -> torch.Tensor | None:
        """Return this rank's initial value of a parameter in the training dtype, or None if it has none."""
        parameter = self._parts.parameters[name]
        if name in self.filled:
            return parameter.data
        return self._initial[name].to(parameter.dtype) if name in self._initial else None

    def rounded(self, name: str) -> torch.Tensor:
        """Return one of the `unrounded` values in the training dtype."""
        return self.unrounded[name].to(self._parts.parameters[name].dtype)

    @property
    def known(self) -> set[str]:
        """Parameters of which this rank has an initial value."""
        return self.filled | self._initial.keys()

    def restored(self, step: int) -> None:
        """Record that the hosted parameters are about to be restored to their values after `step`."""
        self.filled, self.agreed = set() if self.divided else {*self.hosted}, self.agreed | self.hosted
        if step:
            self.release()

    def release(self) -> None:
        """Free the initial values of other ranks' parameters, which are not needed after the first update."""
        self._initial, self.unrounded, self._untrained = {}, {}, False

    @contextmanager
    def completed(self, tensors: Mapping[str, torch.Tensor]) -> Iterator[None]:
        """Temporarily replace the placeholders named in `tensors` with those values."""
        parameters = [self._parts.parameters[name] for name in tensors.keys() & self._parts.parameters.keys()]
        before = [(parameter, parameter.data, is_absent(parameter)) for parameter in parameters]
        try:
            self.install(tensors)
            yield
        finally:
            for parameter, data, absent in before:
                parameter.data = data
                if absent:
                    vars(parameter)[ABSENT] = True

    def install(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Use these tensors as the data of the parameters with the same names that this rank does not have in full."""
        for name in tensors.keys() & self._parts.parameters.keys():
            if is_partial(parameter := self._parts.parameters[name]):
                set_data(parameter, tensors[name])

    # ---- models on the meta device ------------------------------------------------------------------

    def _place_buffers(self, module: nn.Module) -> None:
        """Put a module's buffers on the device. Every rank needs all of them for operations that run everywhere."""
        meta = [key for key, buffer in module._buffers.items() if buffer is not None and buffer.is_meta]
        for key, buffer in module._buffers.items():
            if buffer is not None:
                filled = stand_in(buffer.shape, buffer.dtype, self._device).clone() if key in meta else buffer
                module._buffers[key] = filled.to(self._device)
        if meta:
            path, blank = self._parts.paths[id(module)], {key: module.get_buffer(key) for key in meta}
            versions = {key: buffer._version for key, buffer in blank.items()}
            self._run_initialisers([module], path)
            for key in meta:
                buffer = module.get_buffer(key)
                untouched = buffer is blank[key] and buffer._version == versions[key] and not buffer.is_floating_point()
                _check_initialised(join(path, key), buffer, untouched=untouched)

    def _initialised(self, names: set[str]) -> Iterator[tuple[str, torch.Tensor]]:
        """Initialise each block completely and with its own seed, so that the values do not depend on the layout."""
        parts = self._parts
        owners = [module for module in parts.outer if module._parameters]
        for label, modules in {"": owners, **parts.inner}.items():
            own = {parts.parameter_names[id(p)] for module in modules for p in module.parameters(recurse=False)}
            mine = {name for name in own & names if self._group_of(name) == label}
            if mine:
                values = self._run_initialisers(modules, label)
                for name in mine:
                    _check_initialised(name, values[name], untouched=not values[name].is_floating_point())
                    yield name, values[name]

    def _group_of(self, name: str) -> str:
        return next((path for path in self._parts.blocks if name.startswith(f"{path}.")), "")

    def _run_initialisers(self, modules: Sequence[nn.Module], label: str) -> dict[str, torch.Tensor]:
        """Return new values for these modules' parameters, initialising children first. The model is unchanged."""
        parts = self._parts
        reached = (p for module in modules for p in module.parameters(recurse=module not in parts.outer))
        before = {parts.parameter_names[id(p)]: p.data for p in reached}
        for name in before:
            parts.parameters[name].data = self._empty(name).copy_(stand_in((), before[name].dtype, self._device))
        try:
            with rng.seeded(self._device, rng.key(self._seed, _INIT, *unwrapped(label).encode())), torch.no_grad():
                for module in reversed(modules):
                    for initialise in _initialisers(parts, module):
                        initialise()
            return {name: parts.parameters[name].data for name in before}
        except RuntimeError as error:
            raise ConfigError(f"cannot initialise {label or 'the model'} from the meta device: {error}") from None
        finally:
            for name, data in before.items():
                parts.parameters[name].data = data


def _initialisers(parts: ModelParts, module: nn.Module) -> Iterable[Callable[[], object]]:
    """Yield `reset_parameters()`, as in FSDP, and then `_init_weights` of the nearest transformers model."""
    if WRAPPED & module._modules.keys():  # A wrapper forwards the methods of its module, which has its own turn.
        return
    if callable(reset := declared(module, "reset_parameters")):
        yield reset
    path = parts.paths[id(module)].split(".")
    for depth in reversed(range(len(path) + 1)):
        owner = parts.modules[".".join(path[:depth])]
        if callable(initialise := getattr(type(owner), "_init_weights", None)):
            yield partial(initialise, owner, module)
            return


def _check_initialised(name: str, tensor: torch.Tensor, *, untouched: bool = False) -> None:
    """Reject an uninitialised tensor. Floating-point tensors start as NaN; for others, pass `untouched`."""
    if untouched or bool(tensor.isnan().any().cpu()):
        raise ConfigError(
            f"{name} is on the meta device, and no reset_parameters() or _init_weights() gives it a value: add one to "
            "its module, or build that module on the CPU"
        )


def _check(parameters: Mapping[str, nn.Parameter]) -> None:
    first: dict[tuple[torch.device, int], str] = {}
    for name, parameter in parameters.items():
        if isinstance(parameter, nn.parameter.UninitializedParameter):
            raise ConfigError(f"{name} is a lazy parameter: specify the sizes of its module")
        if type(parameter.data) is not torch.Tensor or type(parameter) is not nn.Parameter:
            raise ConfigError(
                f"{name} is a {type(parameter).__name__}, and Trainer trains plain Parameters: pass the model without "
                "sharding or quantisation, or use holdfast.protect()"
            )
        if parameter.requires_grad and parameter.numel() and not parameter.is_meta:
            other = first.setdefault((parameter.device, parameter.data_ptr()), name)
            if other != name:
                raise ConfigError(f"{other} and {name} share memory but are two Parameters: tie them as one Parameter")
