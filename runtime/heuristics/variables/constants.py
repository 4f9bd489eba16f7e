"""Describes the immutable values that are not plain, and creates them again. No description can name other code."""

import sys
from collections.abc import Callable
from datetime import date, datetime, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path, PosixPath
from types import BuiltinFunctionType, FunctionType
from typing import Any, Final
from uuid import UUID

import torch

from ...base.objects.ownership import Program
from ...base.state.inspection import is_of
from ..attributes.plain_values import CannotRebuild

_FROM_TEXT: Final[dict[type, Callable[[str], Any]]] = {
    PosixPath: Path,
    datetime: datetime.fromisoformat,
    date: date.fromisoformat,
    torch.dtype: lambda text: getattr(torch, text.removeprefix("torch.")),
    **{kind: kind for kind in (Decimal, Fraction, UUID, torch.device)},
}
_FROM_PARTS: Final[dict[type, Callable[..., Any]]] = {kind: kind for kind in (range, slice, timedelta)}
_MAKERS: Final = {kind.__name__: make for kind, make in (_FROM_TEXT | _FROM_PARTS).items()}
_LIBRARIES: Final = {"functional": torch.nn.functional, "torch": torch}


def described(value: Any) -> tuple[Any, ...] | None:
    """The arguments of created(), or None if the value is no such constant."""
    kind = type(value)
    if is_of(value, (FunctionType, BuiltinFunctionType)):
        modules = (module for module in (value.__module__, *_LIBRARIES) if _function(module, value.__name__) is value)
        return next((("function", module, value.__name__) for module in modules), None)
    if any(kind is known for known in _FROM_TEXT):
        return kind.__name__, str(value)
    return (kind.__name__, *value.__reduce__()[1]) if any(kind is known for known in _FROM_PARTS) else None


def created(kind: str, *arguments: Any) -> Any:
    """Undo described(). Raises CannotRebuild if the program no longer has that function."""
    if kind != "function":
        return _MAKERS[kind](*arguments)
    if (function := _function(*arguments)) is None:
        raise CannotRebuild
    return function


def _function(module: str, name: str) -> Any:
    """A function at the top of one of the program's modules, or one of torch's on tensors. Otherwise None."""
    if module in _LIBRARIES:
        found = vars(_LIBRARIES[module]).get(name)
        return found if module == "functional" or type(found) is BuiltinFunctionType else None
    found = getattr(sys.modules.get(module), "__dict__", {}).get(name)
    return found if type(found) is FunctionType and Program().defines(found) else None
