"""Temporary changes to the objects of another package."""

from contextlib import ExitStack
from typing import Any


def replace_until(undo: ExitStack, owner: Any, name: str, value: Any) -> Any:
    """Replace an attribute of one object until `undo` is closed, and return the original."""
    original = getattr(owner, name)
    if name in vars(owner):
        undo.callback(setattr, owner, name, original)
    else:
        undo.callback(vars(owner).pop, name, None)
    setattr(owner, name, value)
    return original
