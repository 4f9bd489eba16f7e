"""The names that protected objects have in snapshots and checkpoints."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch


def labelled(objects: Iterable[Any]) -> dict[str, Any]:
    """Name objects after their classes. The second and later objects of a class get a number."""
    found: dict[str, Any] = {}
    for thing in objects:
        name = _name_of(thing)
        found[name if name not in found else f"{name}{sum(one.startswith(name) for one in found) + 1}"] = thing
    return found


def _name_of(thing: Any) -> str:
    """The class name of the object inside any wrappers."""
    while isinstance(inner := getattr(thing, "_orig_mod", getattr(thing, "module", None)), torch.nn.Module):
        thing = inner
    return type(thing).__name__
