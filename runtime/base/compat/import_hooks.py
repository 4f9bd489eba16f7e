"""Calls a function when a module has been imported, without importing it.

children/sitecustomize.py runs this file in other Python environments, so it imports only the standard library.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

Hook = Callable[[ModuleType], None]
Observer = Callable[[str, Sequence[str] | None], None]
_observers: set[Observer] = set()


def after_import(hooks: Mapping[str, Hook]) -> None:
    """Call each hook with the module of its name: now if it is already imported, otherwise when it has been."""
    for name, hook in hooks.items():
        if (module := sys.modules.get(name)) is None:
            _finder().hooks.setdefault(name, []).append(hook)
        elif is_importing(name):
            _call_when_finished(module, hook)
        else:
            hook(module)


def observe_imports(observer: Observer) -> None:
    """Call `observer` before each import, with the module's name and the folders of its package.

    It must import nothing, and use no module that initializes itself lazily: that may be the one that is importing.
    """
    _observers.add(observer)
    _finder()


def is_importing(name: str) -> bool:
    """Whether the code of this module has begun to run and has not finished."""
    return bool(getattr(getattr(sys.modules.get(name), "__spec__", None), "_initializing", False))


def _call_when_finished(module: ModuleType, hook: Hook) -> None:
    """The import system offers no callback for a running module, but it clears a flag of the module's spec."""
    spec: Any = module.__spec__
    kind: Any = type(spec)

    def set_attribute(self: Any, name: str, value: Any) -> None:
        if finished := name == "_initializing" and not value:
            object.__setattr__(self, "__class__", kind)
        kind.__setattr__(self, name, value)
        if finished and spec.name in sys.modules:  # A module that has failed is removed first.
            hook(module)

    spec.__class__ = type(kind.__name__, (kind,), {"__setattr__": set_attribute})


def _finder() -> _HookFinder:
    if isinstance(first := sys.meta_path[0], _HookFinder):
        return first
    sys.meta_path.insert(0, finder := _HookFinder())
    return finder


class _HookFinder:
    """Finds a module with the other finders, and wraps its loader."""

    def __init__(self) -> None:
        self.hooks: dict[str, list[Hook]] = {}
        self._searching: set[str] = set()  # Another finder may delegate to all others too.

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        for observer in _observers:
            observer(name, path)
        if name not in self.hooks or name in self._searching:
            return None
        self._searching.add(name)
        try:
            specs = (finder.find_spec(name, path, target) for finder in sys.meta_path if hasattr(finder, "find_spec"))
            spec: Any = next(filter(None, specs), None)
        finally:
            self._searching.remove(name)
        if spec is not None and spec.loader is not None:
            spec.loader = _HookLoader(spec, self.hooks[name])
        return spec  # type: ignore[no-any-return]


class _HookLoader:
    """Stands in for a module's loader until the module runs."""

    def __init__(self, spec: ModuleSpec, hooks: Sequence[Hook]) -> None:
        self._spec = spec
        self._hooks = hooks
        self._loader: Any = spec.loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = self._spec.loader = self._loader
        was_collecting = gc.isenabled()
        gc.disable()  # A library's import creates many lasting objects, and hardly any garbage.
        try:
            self._loader.exec_module(module)
            for hook in self._hooks:
                hook(module)
        finally:
            if was_collecting:
                gc.enable()
