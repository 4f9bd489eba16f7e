"""Replaces a library's function under all the names that loaded modules have for it."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from types import ModuleType
from typing import Any


def replace_everywhere(replacements: Mapping[Any, Any]) -> Callable[[], None]:
    """Replace each function that is a key, also where a module has imported it by name. Returns the undo function."""
    undo = ExitStack()
    named = [(original.__name__, original, new) for original, new in replacements.items()]
    for module_name, module in list(sys.modules.items()):
        if module_name in ("posix", "_io") or not issubclass(type(module), ModuleType):  # The import system uses those.
            continue
        names = object.__getattribute__(module, "__dict__")  # vars() would load a lazy module.
        for name, original, new in named:
            if names.get(name) is original:
                names[name] = new
                undo.callback(_put_back, names, name, original, new)
    return undo.close


def _put_back(names: dict[str, Any], name: str, original: Any, replacement: Any) -> None:
    if names.get(name) is replacement:  # Otherwise the script has wrapped it in turn.
        names[name] = original
