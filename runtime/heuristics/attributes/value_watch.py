"""Notices changes to values that are too many to describe in each step, without a Python call for each.

Most modules of a model only have settings, and a long list that exists before training is mostly a dataset.
"""

import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import chain
from operator import attrgetter, is_
from typing import Any

from holdfast.proto.cpython import ContainerWatch

from ...base.objects.walk import reachable
from ...base.state.inspection import is_of
from ...base.state.plain_data import CONTAINERS, SCALARS, write_count


class ValueWatch:
    """Watches the contents of `values`, and which objects the `tables` hold. It looks at about `items_max` items."""

    def __init__(
        self, values: Iterable[Any], tables: Iterable[dict[str, Any]] = (), items_max: int = sys.maxsize
    ) -> None:
        self._dicts = list(tables)
        self._sequences: list[Any] = []
        self._room = items_max
        self._tensors = [value for value in reachable(values, self._enter) if write_count(value) is not None]
        self._versions = self._read_versions()
        self._watch = ContainerWatch(self._dicts, self._sequences)

    def _enter(self, value: Any) -> Iterable[Any]:
        if not is_of(value, CONTAINERS) or self._room < 0:
            return ()
        is_dict = is_of(value, dict)
        (self._dicts if is_dict else self._sequences).append(value)
        self._room -= len(value)
        items = dict.values(value) if is_dict else value
        return () if self._room < 0 or set(map(type, items)) <= SCALARS else items

    def _read_versions(self) -> list[int]:
        return list(map(attrgetter("_version"), self._tensors))

    def is_unchanged(self) -> bool:
        """Whether no item has been set, and no tensor among the values written (any thread)."""
        try:
            return self._watch.is_unchanged() and self._read_versions() == self._versions
        except RuntimeError:  # Another thread is changing a container.
            return False


class QuietObjects:
    """Watches the attributes that `read` returns for each of `things`, without the values with the ids in `data`."""

    def __init__(self, things: Sequence[Any], read: Callable[[Any], dict[str, Any]], data: Collection[int]) -> None:
        self.things = things
        self.ids = set(map(id, things))
        self._read = read
        self._attributes = list(map(read, things))
        # DDP's broadcast counts as a write to each buffer, so only their identity is watched.
        values = [
            [value for key, value in attributes.items() if key in vars(thing) and id(value) not in data]
            for thing, attributes in zip(things, self._attributes, strict=True)
        ]
        self._contents = list(map(ValueWatch, values))
        tables = [thing.__dict__ for thing in things]
        tables += [table["_buffers"] for table in tables if is_of(table.get("_buffers"), dict)]
        self._all = ValueWatch(chain.from_iterable(values), tables)

    def is_touched(self, number: int) -> bool:
        """Whether an attribute of one of the things has been set or written (any thread)."""
        before = self._attributes[number]
        now = self._read(self.things[number])
        is_same = now.keys() == before.keys() and all(map(is_, now.values(), before.values()))
        return not (is_same and self._contents[number].is_unchanged())

    def touched(self) -> set[int]:
        """The ids of all such things. One comparison mostly suffices, but it also notices `training` (any thread)."""
        if self._all.is_unchanged():
            return set()
        return {id(thing) for number, thing in enumerate(self.things) if self.is_touched(number)}
