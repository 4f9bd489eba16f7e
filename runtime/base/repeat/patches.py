"""Replaces a library's function under all the names that loaded modules have for it."""

import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from typing import Any, Final

from ..compat.own_code import module_variables

NAMES: Final = frozenset(
    {"mkdir", "remove", "unlink", "rmdir", "rename", "replace", "truncate", "open", "link", "symlink", "copyfile"}
    | {"stat", "lstat", "chmod", "utime", "access", "listdir", "scandir"}
    | {"save", "serialize_file", "connect", "interleave_datasets"}
)
"""The names of the functions that Holdfast replaces."""
_unrelated: Final[set[str]] = set()  # the modules that have none of them


def search_in_advance() -> None:
    """Note which of the loaded modules replace_everywhere() can skip. Reading them all takes a new fork 25 ms."""
    _unrelated.update(module for module, names in _namespaces() if names.keys().isdisjoint(NAMES))
    _unrelated.difference_update(("__main__", "__mp_main__"))  # The script takes these names.


def _namespaces() -> Iterator[tuple[str, dict[str, Any]]]:
    for name in set(sys.modules) - _unrelated - {"posix", "_io"}:  # The import system uses those two.
        yield name, module_variables(name)


def replace_everywhere(replacements: Mapping[Any, Any]) -> dict[object, ExitStack]:
    """Replace each function that is a key, also where a module has imported it by name. Returns what undoes each."""
    undo = {original: ExitStack() for original in replacements}
    named = [(original.__name__, original, new) for original, new in replacements.items()]
    for _, names in _namespaces():
        for name, original, new in named:
            if names.get(name) is original:
                names[name] = new
                undo[original].callback(_put_back, names, name, original, new)
    return undo


def _put_back(names: dict[str, Any], name: str, original: Any, replacement: Any) -> None:
    if names.get(name) is replacement:  # Otherwise the script has wrapped it in turn.
        names[name] = original
