"""Replaces a library's function under all the names that loaded modules have for it."""

from __future__ import annotations

import functools
import os
import pkgutil
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from types import ModuleType
from typing import Any, Final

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
        if issubclass(type(module := sys.modules.get(name)), ModuleType):
            yield name, object.__getattribute__(module, "__dict__")  # vars() would load a lazy module.


def replace_everywhere(replacements: Mapping[Any, Any]) -> Callable[[], None]:
    """Replace each function that is a key, also where a module has imported it by name. Returns the undo function."""
    undo = ExitStack()
    named = [(original.__name__, original, new) for original, new in replacements.items()]
    for _, names in _namespaces():
        for name, original, new in named:
            if names.get(name) is original:
                names[name] = new
                undo.callback(_put_back, names, name, original, new)
    return undo.close


def _put_back(names: dict[str, Any], name: str, original: Any, replacement: Any) -> None:
    if names.get(name) is replacement:  # Otherwise the script has wrapped it in turn.
        names[name] = original


class Interceptor:
    """Sends this process's calls of built-in functions to handlers. The calls that a handler makes are not sent."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._thread = threading.local()
        self._undo = ExitStack()

    def add(self, handlers: Mapping[Any, Callable[..., Any]]) -> None:
        """Intercept each key. Its handler receives the original function and then the call's arguments."""
        wrappers = {original: _Wrapper(original, handler, self) for original, handler in handlers.items()}
        self._undo.callback(replace_everywhere(wrappers))

    def close(self) -> None:
        """Stop intercepting, also where a reference to a wrapper remains."""
        self._pid = 0
        self._undo.close()

    @property
    def active(self) -> bool:
        """Whether a call from this thread is intercepted."""
        return self._pid == os.getpid() and not getattr(self._thread, "suspended", False)

    @contextmanager
    def suspended(self, suspended: bool = True) -> Iterator[None]:
        """Let this thread call the original functions, or with False, intercept it again."""
        before = getattr(self._thread, "suspended", False)
        self._thread.suspended = suspended
        try:
            yield
        finally:
            self._thread.suspended = before


class _Wrapper:
    """Stands in for a built-in function. Like one, it does not become a method when a class stores it."""

    def __init__(self, original: Any, handler: Callable[..., Any], interceptor: Interceptor) -> None:
        functools.update_wrapper(self, original)
        self._original = original
        self._handler = handler
        self._interceptor = interceptor

    def __call__(self, *given: Any, **named: Any) -> Any:
        if not self._interceptor.active:
            return self._original(*given, **named)
        with self._interceptor.suspended():
            return self._handler(self._original, *given, **named)

    def __eq__(self, other: object) -> bool:  # for sets such as os.supports_dir_fd
        return other is self or other is self._original

    def __hash__(self) -> int:
        return hash(self._original)

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, (f"{self._original.__module__}:{self._original.__name__}",)
