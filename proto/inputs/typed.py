"""Checks a JSON value against a type annotation. No I/O."""

import math
from dataclasses import is_dataclass
from functools import cache
from types import UnionType
from typing import Any, get_args, get_origin, get_type_hints

from . import limits

_fields_of = cache(get_type_hints)


def as_type[T](value: Any, kind: type[T]) -> T:
    """Return the value with its dataclasses and tuples built. Raises ValueError, also if a number is not finite."""
    found: T = _converted(value, kind)
    return found


def _converted(value: Any, kind: Any) -> Any:
    origin = get_origin(kind) or kind
    inner = get_args(kind) or (Any, Any)
    if origin is UnionType:  # X | None
        return None if value is None else _converted(value, inner[0])
    if origin in (list, tuple) and type(value) is list:
        return origin(_converted(item, inner[0]) for item in value)
    if origin is dict and type(value) is dict:
        return {key: _converted(item, inner[1]) for key, item in value.items()}
    if is_dataclass(kind) and type(value) is dict:
        try:
            return origin(**{key: _converted(item, _fields_of(origin)[key]) for key, item in value.items()})
        except KeyError, TypeError:
            raise ValueError(f"it has other fields than a {origin.__name__}") from None
    if kind in (Any, object) or _is_scalar(value, kind):
        return value
    raise ValueError(f"{limits.excerpt(value)} is not a value of the type {origin.__name__}")


def _is_scalar(value: Any, kind: Any) -> bool:
    if type(value) is int:
        return kind in (int, float) and abs(value) < limits.COUNT
    return type(value) is kind and (kind is not float or math.isfinite(value))
