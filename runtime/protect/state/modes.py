"""Restores the modules' training modes through their own train(), before their tensors are loaded.

A module may keep more than `training` in step with its mode: a loralib layer adds its adapter to its weight in eval(),
and notes that in a flag. Lightning sets `training` without calling train(), so snapshots also record those flags.
"""

import inspect
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from types import NoneType

from torch import nn

from ...base.objects.ownership import assigned_in
from .param_names import Named

log = logging.getLogger(__name__)


class Modes:
    """The modules that override train(), outermost first."""

    def __init__(self, found: Named) -> None:
        numbered = enumerate(zip(found.paths, found.modules, strict=True))
        self._modules = {path: (number, module) for number, (path, module) in numbered if _overrides_train(module)}
        self._first = self.capture()

    def capture(self) -> dict[str, list[str]]:
        """The flags that are set in each of these modules."""
        return {path: _set_flags(module) for path, (_, module) in self._modules.items()}

    def restored(self) -> set[tuple[int, str]]:
        """The attributes that train() assigns, each with its module's id."""
        modules = [module for _, module in self._modules.values()]
        return {
            (id(module), key) for module in modules for key in assigned_in(type(module).train.__code__) - {"training"}
        }

    def weights(self) -> list[nn.Parameter]:
        """The parameters that train() may write to, as far as it assigns attributes."""
        switching = {key for key, _ in self.restored()}
        return [p for _, module in self._modules.values() if id(module) in switching for p in module.parameters()]

    def restore(self, modes: Sequence[bool], kept: Mapping[str, list[str]], attributes: Mapping[str, float]) -> None:
        """Call train() with `modes`, or with the opposite mode where that agrees better with a result of capture().

        Checkpoints of earlier releases have the flags only as changed `attributes`.
        """
        for path, (number, module) in self._modules.items():
            suffix = f" of module {number} ({type(module).__name__})"
            changed = {name.removesuffix(suffix) for name in attributes if name.endswith(suffix)}
            flags = set(kept[path]) if path in kept else changed.symmetric_difference(self._first[path])
            flags -= _set_by_forward(type(module))
            if module.training == modes[number] and flags == set(_set_flags(module)):
                continue  # The script may never call train(), which need not agree with the constructor.
            try:
                differences = _switch(module, modes[number], flags)
                if differences and _switch(module, not modes[number], flags) >= differences:
                    module.train(modes[number])
            except Exception as error:  # The script itself may never call it.
                log.warning("cannot restore the mode of %s: its train() raised %r", type(module).__name__, error)


def _switch(module: nn.Module, mode: bool, flags: set[str]) -> int:
    """Set the mode, and return how many flags then differ."""
    module.train(mode)
    return len(flags.symmetric_difference(_set_flags(module)))


def _set_flags(module: nn.Module) -> list[str]:
    """The attributes that are True, and what else train() has assigned, such as a name or a copy of the weights."""
    held = vars(module).copy()
    unrelated = _set_by_forward(type(module)) | {"training"}
    flags = [key for key, value in held.items() if value is True and key not in unrelated]
    for key in sorted(assigned_in(type(module).train.__code__)):
        if type(value := held.get(key)) not in (bool, NoneType):
            flags.append(f"{key}={value}" if type(value) in (int, str) else key)
    return flags


def _set_by_forward(kind: type[nn.Module]) -> frozenset[str]:
    """The attributes that forward() assigns and train() does not, such as a note that a first batch has been seen."""
    if not inspect.isfunction(kind.forward):
        return frozenset()
    return assigned_in(kind.forward.__code__) - assigned_in(kind.train.__code__)


def _overrides_train(module: nn.Module) -> bool:
    """Some models have an unrelated method of that name, which runs their training."""
    method = type(module).train
    if method is nn.Module.train or not inspect.isfunction(method):
        return False
    with suppress(ValueError):
        _, first, *_ = inspect.signature(method).parameters.values()
        return first.name == "mode" or first.default is True or first.kind is first.VAR_POSITIONAL
    return False
