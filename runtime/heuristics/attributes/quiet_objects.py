"""The objects that the search for a program's attributes can skip, because nothing in them has changed.

Most modules of a model only have settings. One comparison covers all of them, without a Python call for each.
"""

import weakref
from collections.abc import Mapping
from operator import attrgetter
from typing import Any

from holdfast.proto.cpython import ContainerWatch

from ...base.state.inspection import is_of
from ...base.state.plain_data import CONTAINERS, SCALARS, write_count
from .plain_values import PlainValue


def can_watch(value: PlainValue) -> bool:
    """Whether QuietObjects notices every change to this attribute that a search would."""
    if not is_of(value.value, CONTAINERS):
        return True
    return type(value.value) in (tuple, list) and value.is_complete and set(map(type, value.value)) <= SCALARS


class QuietObjects:
    """Watches `things`, by name, whose attributes are `values`. `parts` names the holders they refer to, by id."""

    def __init__(self, things: Mapping[str, Any], values: list[PlainValue], parts: Mapping[int, str]) -> None:
        self.things = things
        self.ids = set(map(id, things.values()))
        self.parts = parts
        dicts: list[Any] = list(map(vars, things.values()))
        dicts += [found["_buffers"] for found in dicts if is_of(found.get("_buffers"), dict)]
        lists = [value.value for value in values if type(value.value) is list]
        self._watch = ContainerWatch(dicts, lists)
        arrays = [array for value in values for array in value.arrays]
        self._tensors = [weakref.proxy(array) for array in arrays if write_count(array) is not None]
        self._versions = self._read_versions()

    def _read_versions(self) -> list[int]:
        return list(map(attrgetter("_version"), self._tensors))

    def is_unchanged(self) -> bool:
        """Whether no attribute has been set, and no tensor among them written."""
        return self._watch.is_unchanged() and self._read_versions() == self._versions
