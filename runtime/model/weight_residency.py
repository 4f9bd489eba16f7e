"""Tracks which of a model's parameters have memory on this rank. All others are placeholders (stand-ins).

A placeholder is one NaN expanded to the parameter's shape. It takes no memory, reports the right dtype and device
(unlike a meta tensor), and makes accidental use obvious. The script's initial values are retained until the first
update, because an earlier repartition needs them. Memory-mapped weights are read, and weights on the meta device are
initialised, only on the ranks that host them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final

import torch
from torch import nn

from holdfast.proto.errors import ConfigError

from ..device import rng
from .traced_layout import ModelParts, join

_ABSENT: Final = "_holdfast_absent"
"""Marks a Parameter as a placeholder. It is an attribute so that the script's next Trainer also sees it."""
_INIT: Final = 0x1417


def stand_in(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Return a placeholder tensor that uses one element of memory."""
    value = math.nan if dtype.is_floating_point or dtype.is_complex else 0
    return torch.full((), value, dtype=dtype, device=device).expand(tuple(shape))


def is_absent(parameter: nn.Parameter) -> bool:
    """Whether the parameter is a placeholder."""
    return _ABSENT in vars(parameter)


class Weights:
    """The parameters of one model on one rank. Initially, all are placeholders."""

    def __init__(
        self, parts: ModelParts, device: torch.device, dtype: torch.dtype | None, seed: int, *, masters: bool = False
    ) -> None:
        """`dtype` applies to floating-point parameters; None leaves them unchanged. Raises ConfigError."""
        self._parts, self._device, self._seed = parts, device, seed
        _check(parts.parameters)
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
            self._remove(parameter, kind)
        for module in parts.modules.values():
            self._place_buffers(module)

    def _remove(self, parameter: nn.Parameter, dtype: torch.dtype) -> None:
        parameter.grad, parameter.data = None, stand_in(parameter.shape, dtype, self._device)
        vars(parameter)[_ABSENT] = True

    def _empty(self, name: str) -> torch.Tensor:
        like = self._parts.parameters[name]
        return torch.empty_strided(like.shape, self._strides[name], dtype=like.dtype, device=self._device)

    def host(self, names: Collection[str], *, filled: bool) -> None:
        """Allocate exactly these parameters. If `filled` is false, a restore provides their values."""
        parameters = self._parts.parameters
        for name in self.hosted - {*names}:
            if self._untrained and name in self.filled:
                self._initial[name] = parameters[name].data.cpu()
            self._remove(parameters[name], parameters[name].dtype)
        for name in {*names} - self.hosted:
            parameters[name].data = self._empty(name)
            del vars(parameters[name])[_ABSENT]
        self.hosted, self.filled = {*names}, self.filled & {*names}
        if not filled:
            return
        # Always copy: a tensor mapped from a file may be unaligned, which can change a kernel's rounding.
        for name in (self.hosted - self.filled) & self._initial.keys():
            parameters[name].data.copy_(self._initial.pop(name))
            self.filled.add(name)
        self._initialise((self.hosted - self.filled) & self._meta)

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
        self.filled, self.agreed = {*self.hosted}, self.agreed | self.hosted
        if step:
            self.release()

    def release(self) -> None:
        """Free the initial values of other ranks' parameters, which are not needed after the first update."""
        self._initial, self.unrounded, self._untrained = {}, {}, False

    @contextmanager
    def completed(self, tensors: Mapping[str, torch.Tensor]) -> Iterator[None]:
        """Temporarily replace the placeholders named in `tensors` with those values."""
        absent = [name for name in tensors if name in self._parts.parameters and name not in self.hosted]
        try:
            self.install({name: tensors[name] for name in absent})
            yield
        finally:
            for name in absent:
                self._remove(self._parts.parameters[name], tensors[name].dtype)

    def install(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Use these tensors as the data of the parameters with the same names."""
        for name in tensors.keys() & self._parts.parameters.keys():
            self._parts.parameters[name].data = tensors[name]
            vars(self._parts.parameters[name]).pop(_ABSENT, None)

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

    def _initialise(self, names: set[str]) -> None:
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
                    parts.parameters[name].data = values[name]
                self.filled |= mine

    def _group_of(self, name: str) -> str:
        return next((path for path in self._parts.blocks if name.startswith(f"{path}.")), "")

    def _run_initialisers(self, modules: Sequence[nn.Module], label: str) -> dict[str, torch.Tensor]:
        """Return new values for these modules' parameters, initialising children first. The model is unchanged."""
        parts = self._parts
        before = {parts.parameter_names[id(p)]: p.data for module in modules for p in module.parameters(recurse=False)}
        for name in before:
            parts.parameters[name].data = self._empty(name).copy_(stand_in((), before[name].dtype, self._device))
        try:
            with rng.seeded(self._device, rng.key(self._seed, _INIT, *label.encode())), torch.no_grad():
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
    if callable(reset := getattr(module, "reset_parameters", None)):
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
