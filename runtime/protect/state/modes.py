"""Restores what the modules' own train() has assigned. It is never called, because it would see the initial weights.

A module may keep more than `training` in step with its mode: a loralib layer adds its adapter to its weight in eval(),
and notes that in a flag. Lightning sets `training` without calling train(), so the mode does not imply those values.
"""

import dis
import inspect
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from types import CodeType, NoneType
from typing import Any, Final

import torch
from torch import nn

from holdfast.ckpt.snapshot_metadata import SnapshotMetadata

from ...base.objects.ownership import of_framework
from .param_names import Named

_PLAIN: Final = (NoneType, bool, int, float, str, torch.Tensor)
_RESTORED_ELSEWHERE: Final = frozenset({"training", "requires_grad", "data"})


class Modes:
    """The attributes that an overridden train() assigns, in its module and in those below it."""

    def __init__(self, found: Named) -> None:
        keys: dict[int, set[str]] = {}
        for module in filter(_overrides_train, found.modules):
            kind: type = type(module)
            assigned = _assigned_by_train(kind, frozenset(map(type, module.modules())))
            for part in module.modules():
                keys.setdefault(id(part), set()).update(key for key in assigned if part is module or hasattr(part, key))
        self._numbered = list(enumerate(zip(found.paths, found.modules, strict=True)))
        self._places = {
            f"{path}.{key}": (module, key)
            for _, (path, module) in self._numbered
            for key in sorted(keys.get(id(module), ()))
            if key not in module._parameters and key not in module._buffers
        }

    def capture(self) -> dict[str, Any]:
        """The plain values of these attributes, by name."""
        values = {name: getattr(module, key, ...) for name, (module, key) in self._places.items()}
        plain = {name: value for name, value in values.items() if type(value) in _PLAIN}
        return {name: value.detach() if type(value) is torch.Tensor else value for name, value in plain.items()}

    def outline(self) -> dict[str, Any]:
        """Like capture(), with the address of each tensor in its place."""
        return {
            name: value.data_ptr() if type(value) is torch.Tensor else value for name, value in self.capture().items()
        }

    def restored(self) -> set[tuple[int, str]]:
        """These attributes, each with its module's id."""
        return {(id(module), key) for module, key in self._places.values()}

    def weights(self) -> list[nn.Parameter]:
        """The parameters that train() may write to, as far as it assigns attributes."""
        modules = {id(module): module for module, _ in self._places.values()}
        return [parameter for module in modules.values() for parameter in module.parameters()]

    def restore(self, metadata: SnapshotMetadata) -> None:
        """Assign the values of a snapshot."""
        kept = metadata["modes"] if "modes" in metadata else dict(self._flags_of_earlier_release(metadata))
        for name in kept.keys() & self._places.keys():
            value = kept[name]
            setattr(*self._places[name], value.clone() if type(value) is torch.Tensor else value)

    def _flags_of_earlier_release(self, metadata: SnapshotMetadata) -> Iterator[tuple[str, bool]]:
        """Those have stored which flags are set, or only which have changed since protect()."""
        switches: Mapping[str, list[str]] = metadata.get("switches", {})
        changed = metadata.get("attributes", {})
        for number, (path, module) in self._numbered:
            for key, value in vars(module).items():
                if type(value) is not bool:
                    continue
                if path in switches:
                    yield f"{path}.{key}", key in switches[path]
                elif (name := f"{key} of module {number} ({type(module).__name__})") in changed:
                    yield f"{path}.{key}", bool(changed[name])


@cache
def _assigned_by_train(kind: type, parts: frozenset[type]) -> frozenset[str]:
    """The names of the attributes that train() assigns, itself or through methods of its module and of these parts."""
    waiting = list(_methods_named("train", kind))
    seen: set[CodeType] = set()
    while waiting:
        if (code := waiting.pop()) not in seen:
            seen.add(code)
            names = set(code.co_names) - {"train", "forward"}
            waiting += [method for name in names for part in parts for method in _methods_named(name, part)]
    stores = (instruction for code in seen for instruction in dis.get_instructions(code))
    return frozenset(store.argval for store in stores if store.opname == "STORE_ATTR") - _RESTORED_ELSEWHERE


def _methods_named(name: str, kind: type) -> Iterator[CodeType]:
    for base in kind.__mro__:
        if inspect.isfunction(method := vars(base).get(name)) and not of_framework(base):
            yield method.__code__


def _overrides_train(module: nn.Module) -> bool:
    """Some models have an unrelated method of that name, which runs their training."""
    method = type(module).train
    if method is nn.Module.train or not inspect.isfunction(method):
        return False
    with suppress(ValueError):
        _, first, *_ = inspect.signature(method).parameters.values()
        return first.name == "mode" or first.default is True or first.kind is first.VAR_POSITIONAL
    return False
