"""The variables that the hooks of Accelerate's save_state() and load_state() use.

The hooks themselves are never called: they write files, often on one rank only, and empty the lists that they get.
Their state is in the objects that they refer to, which are snapshotted directly.
"""

import dis
import inspect
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import cache, partial
from types import CellType, CodeType, FunctionType, MethodType
from typing import Any


class HookVariables:
    """The closures, globals and bound arguments of some functions, and of the helpers that they call."""

    def __init__(self, hooks: Iterable[Any]) -> None:
        self._places: dict[str, CellType | tuple[dict[str, Any], str]] = {}
        self._seen: set[FunctionType] = set()
        for hook in hooks:
            self._add_callable(hook)

    def _add_callable(self, hook: Any) -> None:
        if type(hook) is FunctionType:
            self._add_function(inspect.unwrap(hook))
        elif type(hook) is partial:
            for value in (*hook.args, *hook.keywords.values()):
                self._add("argument", CellType(value))
            self._add_callable(hook.func)
        elif type(hook) is MethodType:
            self._add("self", CellType(hook.__self__))
            self._add_callable(hook.__func__)
        else:
            self._add("self", CellType(hook))

    def _add_function(self, function: Any) -> None:
        if type(function) is not FunctionType or function in self._seen:
            return
        self._seen.add(function)
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            self._add(name, cell)
        for name in _globals_of(function.__code__):
            self._add(name, (function.__globals__, name))
        for value in (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()):
            self._add("argument", CellType(value))
        for value in self.values().values():
            if type(value) is FunctionType and value.__module__ == function.__module__:
                self._add_callable(value)

    def _add(self, name: str, place: CellType | tuple[dict[str, Any], str]) -> None:
        while name in self._places:
            if _identity(self._places[name]) == _identity(place):
                return
            name += "'"
        self._places[name] = place

    def values(self) -> dict[str, Any]:
        """The variables that have a value."""
        found = {}
        for name, place in self._places.items():
            with suppress(KeyError, ValueError):
                found[name] = place[0][place[1]] if isinstance(place, tuple) else place.cell_contents
        return found

    def assign(self, name: str, value: Any) -> None:
        """Set a variable, if the functions still use it."""
        place = self._places.get(name)
        if isinstance(place, tuple):
            place[0][place[1]] = value
        elif place is not None:
            place.cell_contents = value


def _identity(place: CellType | tuple[dict[str, Any], str]) -> int:
    return id(place[0] if isinstance(place, tuple) else place)


@cache
def _globals_of(code: CodeType) -> list[str]:
    names = {instruction.argval for instruction in dis.get_instructions(code) if instruction.opname.endswith("_GLOBAL")}
    return sorted(names.union(*(_globals_of(inner) for inner in code.co_consts if isinstance(inner, CodeType))))


def variables_of_hooks(hooks: Sequence[Any]) -> dict[str, HookVariables]:
    """The variables of these hooks, under their name in snapshots. Empty without hooks."""
    return {"accelerator hooks": HookVariables(hooks)} if hooks else {}
