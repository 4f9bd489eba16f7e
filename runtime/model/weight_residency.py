"""Which of a model's parameters have memory on this rank. All others are stand-ins.

A stand-in is one NaN expanded to the parameter's shape. It takes no memory, reports the right dtype and device (unlike
a meta tensor), and shows at once if it is used by mistake. The values that the script gave are retained until the first
update, because a repartition before it needs them. Weights that are mapped from a file are only read where they are
hosted, and weights on the meta device are only initialised there.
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
"""Attribute of a Parameter that is a stand-in, so that the script's next Trainer knows it too."""
_INIT: Final = 0x1417


def stand_in(shape: Sequence[int], dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """A tensor of that shape with one element of memory."""
    value = math.nan if dtype.is_floating_point or dtype.is_complex else 0
    return torch.full((), value, dtype=dtype, device=device).expand(tuple(shape))


def is_absent(parameter: nn.Parameter) -> bool:
    """Whether it is a stand-in."""
    return _ABSENT in vars(parameter)


class Weights:
    """The parameters of one model on one rank. At first all are stand-ins."""

    def __init__(self, parts: ModelParts, device: torch.device, dtype: torch.dtype | None, seed: int) -> None:
        """`dtype`: of floating-point parameters; None leaves each as it is. Raises ConfigError."""
        self._parts, self._device, self._seed = parts, device, seed
        _check(parts.parameters)
        self._meta = {name for name, parameter in parts.parameters.items() if parameter.is_meta}
        self._initial = {
            name: parameter.data
            for name, parameter in parts.parameters.items()
            if name not in self._meta and not is_absent(parameter)
        }
        self._strides = {
            name: torch.empty_like(parameter, device="meta").stride() for name, parameter in parts.parameters.items()
        }
        self.hosted: set[str] = set()
        self.filled: set[str] = set()
        """Hosted parameters that were given their initial values."""
        self.agreed: set[str] = set()
        """Parameters and buffers whose initial values here are known to be the job's (initial.py)."""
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
        """Give exactly these parameters memory. Unless `filled`, their values are left to a restore."""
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
        # Always a copy: a kernel may round differently for a tensor that is not aligned, as one in a file is not.
        for name in (self.hosted - self.filled) & self._initial.keys():
            parameters[name].data.copy_(self._initial.pop(name))
            self.filled.add(name)
        self._initialise((self.hosted - self.filled) & self._meta)

    def initial(self, name: str) -> torch.Tensor | None:
        """This rank's initial value of a parameter, in the dtype of training; None if it has none."""
        parameter = self._parts.parameters[name]
        if name in self.filled:
            return parameter.data
        return self._initial[name].to(parameter.dtype) if name in self._initial else None

    @property
    def known(self) -> set[str]:
        """Parameters of which this rank has an initial value."""
        return self.filled | self._initial.keys()

    def restored(self, step: int) -> None:
        """The hosted parameters are about to get the job's values after `step`."""
        self.filled, self.agreed = {*self.hosted}, self.agreed | self.hosted
        if step:
            self.release()

    def release(self) -> None:
        """Training has left the initial state: free the initial values of other ranks' parameters."""
        self._initial, self._untrained = {}, False

    @contextmanager
    def completed(self, tensors: Mapping[str, torch.Tensor]) -> Iterator[None]:
        """Inside the `with` statement the stand-ins named in `tensors` have those values."""
        absent = [name for name in tensors if name in self._parts.parameters and name not in self.hosted]
        try:
            self.install({name: tensors[name] for name in absent})
            yield
        finally:
            for name in absent:
                self._remove(self._parts.parameters[name], tensors[name].dtype)

    def install(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Make these tensors the values of the parameters of their names."""
        for name in tensors.keys() & self._parts.parameters.keys():
            self._parts.parameters[name].data = tensors[name]
            vars(self._parts.parameters[name]).pop(_ABSENT, None)

    # ---- models on the meta device ------------------------------------------------------------------

    def _place_buffers(self, module: nn.Module) -> None:
        """Every rank has all buffers: operations that depend only on the batch read them on every stage."""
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
        """Each block is initialised as a whole and under its own seed, so the values do not depend on the layout."""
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
        """New values for the parameters of these modules, children first. The model's parameters do not change."""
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
    """`reset_parameters()`, as FSDP calls it, and then the `_init_weights` of the nearest transformers model."""
    if callable(reset := getattr(module, "reset_parameters", None)):
        yield reset
    path = parts.paths[id(module)].split(".")
    for depth in reversed(range(len(path) + 1)):
        owner = parts.modules[".".join(path[:depth])]
        if callable(initialise := getattr(type(owner), "_init_weights", None)):
            yield partial(initialise, owner, module)
            return


def _check_initialised(name: str, tensor: torch.Tensor, *, untouched: bool = False) -> None:
    """Floating-point tensors start as NaN; for others the caller has to know."""
    if untouched or bool(tensor.isnan().any().cpu()):
        raise ConfigError(
            f"{name} is on the meta device, and no reset_parameters() or _init_weights() gives it a value: add one to "
            "its module, or build that module on the CPU"
        )


def _check(parameters: Mapping[str, nn.Parameter]) -> None:
    first: dict[tuple[torch.device, int], str] = {}
    for name, parameter in parameters.items():
        if isinstance(parameter, nn.parameter.UninitializedParameter):
            raise ConfigError(f"{name} is a lazy parameter: give its module its sizes")
        if type(parameter.data) is not torch.Tensor or type(parameter) is not nn.Parameter:
            raise ConfigError(
                f"{name} is a {type(parameter).__name__}, and Trainer trains plain Parameters: pass the model without "
                "sharding or quantisation, or use holdfast.protect()"
            )
        if parameter.requires_grad and parameter.numel() and not parameter.is_meta:
            other = first.setdefault((parameter.device, parameter.data_ptr()), name)
            if other != name:
                raise ConfigError(f"{other} and {name} share memory but are two Parameters: tie them as one Parameter")
