"""Restores what the modules' own train() has assigned. It is never called, because it would see the initial weights.

A module may keep more than `training` in step with its mode: a loralib layer adds its adapter to its weight in eval(),
and notes that in a flag. Lightning sets `training` without calling train(), so the mode does not imply those values.
"""

import dis
import inspect
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from itertools import pairwise
from types import CodeType, NoneType
from typing import Any, Final

import torch
from torch import nn
from torch.utils._pytree import tree_map_only

from holdfast.ckpt.snapshot_metadata import SnapshotMetadata

from ...base.objects.ownership import of_framework
from .param_names import Named

_PLAIN: Final = (NoneType, bool, int, float, str, torch.Tensor)
_ABSENT: Final = " is absent"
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
        plain = {name: value for name, value in values.items() if _is_plain(value)}
        plain |= {name + _ABSENT: True for name, value in values.items() if value is ...}
        return dict(tree_map_only(torch.Tensor, torch.Tensor.detach, plain)) if plain else {}

    def outline(self) -> dict[str, Any]:
        """Like capture(), with the address of each tensor in its place."""
        return dict(tree_map_only(torch.Tensor, torch.Tensor.data_ptr, self.capture())) if self._places else {}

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
        for name, (module, key) in self._places.items():
            if name in kept:
                setattr(module, key, tree_map_only(torch.Tensor, torch.Tensor.clone, kept[name]))
            elif name + _ABSENT in kept:
                vars(module).pop(key, None)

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
    """The names of the attributes that train() sets, deletes or clears, also through the methods of these parts."""
    waiting = list(_methods_named("train", kind))
    seen: set[CodeType] = set()
    while waiting:
        if (code := waiting.pop()) not in seen:
            seen.add(code)
            names = set(code.co_names) - {"train", "forward"}
            waiting += [method for name in names for part in parts for method in _methods_named(name, part)]
    changed = set()
    for code in seen:
        for one, following in pairwise(dis.get_instructions(code)):
            is_cleared = one.opname == following.opname == "LOAD_ATTR" and following.argval == "clear"
            if is_cleared or one.opname in ("STORE_ATTR", "DELETE_ATTR"):
                changed.add(one.argval)
    return frozenset(changed) - _RESTORED_ELSEWHERE


def _is_plain(value: Any) -> bool:
    if type(value) is dict:
        return all(type(key) in (str, int) and _is_plain(item) for key, item in value.items())
    return all(map(_is_plain, value)) if type(value) in (list, tuple) else type(value) in _PLAIN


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
