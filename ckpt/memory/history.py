"""Stores long lists and dicts of plain values, such as a log of losses, without encoding them again in every step.

    [0.9, 0.8, … 17,500 items] ── Histories.of() ──▶ (LIST, 16,384 items, 1,024 items, 64 items, 28 items)
                               ◀── expanded() ────    a *history*: a tag, and chunks of bytes (columns.py)

Invariants:

* A chunk is the same `bytes` object from step to step while its items are unchanged. Appending replaces only the last
  chunk, and now and then merges small chunks.
* Every call compares all items, by identity, so an edit anywhere in a list or inside an item is in the next history.
* Equal lists have equal histories, however they have grown.
"""

import copy
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from holdfast.proto.cpython import ContainerWatch, has_objects
from holdfast.proto.errors import SnapshotCorrupt

from .columns import Columns, Decoded, NotPlain

LIST: Final = "holdfast.history.list"
DICT: Final = "holdfast.history.dict"
"""Its chunks have all keys, and then all values."""
LONG_ITEMS: Final = 64
"""A shorter container is not worth a history."""
_CHUNK_ITEMS: Final = (16384, 4096, 1024, 256, 64)
_CONTAINERS: Final = frozenset({list, tuple, dict, OrderedDict})
_DEPTH_MAX: Final = 12

History = tuple[Any, ...]


def is_history(value: Any) -> bool:
    """Whether it is a result of Histories.of()."""
    return type(value) is tuple and bool(value) and type(value[0]) is str and value[0] in (LIST, DICT)


def expanded(value: Any) -> Any:
    """Return `value` with a new list or dict in place of each history. Raises SnapshotCorrupt."""
    return Histories().restored(value)


def _replaced(value: Any, replacement: Callable[[Any], Any], depth: int) -> Any:
    """Replace the containers that have a replacement other than None. Only those around them are copied."""
    kind = type(value)
    if kind not in _CONTAINERS or not depth:
        return value
    if (found := replacement(value)) is not None:
        return found
    result = value
    for key, item in enumerate(value) if kind in (list, tuple) else value.items():
        if type(item) in _CONTAINERS and item and (new := _replaced(item, replacement, depth - 1)) is not item:
            if result is value:
                result = list(value) if kind is tuple else copy.copy(value)
            result[key] = new
    return tuple(result) if kind is tuple else result


def _spans(length: int) -> Iterator[tuple[int, int]]:
    start = 0
    for size in _CHUNK_ITEMS:
        while start + size <= length:
            yield start, start + size
            start += size
    if start < length:
        yield start, length


def _key(values: list[Any], start: int, stop: int) -> tuple[int, ...]:
    return start, stop, *map(id, values[start : stop : max(1, (stop - start) // 4)])


class RestoresHistories:
    """An object whose load_state_dict() takes histories as they are, and expands them itself."""


@dataclass(slots=True)
class Work:
    """What some histories have cost."""

    items: int = 0
    encoded: int = 0
    """The items that had no chunk yet."""
    compared: int = 0
    """The values that every call has to read one by one: those of nested lists, and those of a dict's history."""
    nbytes: int = 0
    has_text: bool = False


class _Encoded:
    """Consecutive items of a list, their chunk, and what is needed to notice a change to them."""

    def __init__(self, items: list[Any], columns: Columns | Decoded) -> None:
        self.chunk = columns.chunk
        self.has_text = columns.has_text
        self.nested = sum(map(len, columns.lists))
        self._items = items
        self._watch = ContainerWatch(columns.dicts, columns.lists)

    def matches(self, values: list[Any], start: int) -> bool:
        return has_objects(values, start, self._items) and self._watch.is_unchanged()


class Histories:
    """Makes the histories of one state, and remembers their chunks from one step to the next. One thread at a time.

    Args:
        width_max: A container whose items have more values than this, on average, gets no history.
        convert: Makes a value of another type plain. Without it, a container with such a value gets no history.
    """

    def __init__(self, *, width_max: int = sys.maxsize, convert: Callable[[Any], Any] | None = None) -> None:
        self._width_max = width_max
        self._convert = convert
        self.work = Work()
        self._earlier: dict[tuple[int, ...], _Encoded] = {}
        self._current: dict[tuple[int, ...], _Encoded] = {}

    def condensed(self, state: Any) -> Any:
        """Return the entire state with a history in place of each long container. The rest is not copied."""
        result = _replaced(state, self._replacement, _DEPTH_MAX)
        self.sweep()
        return result

    def copied(self, state: Any) -> Any:
        """Like condensed(), but the result is unaffected by later changes to the state."""
        return copy.deepcopy(self.condensed(state))

    def restored(self, state: Any) -> Any:
        """Like expanded(), and the new lists keep their chunks, so the next step does not encode them again."""
        return _replaced(state, self._container_of, 2 * _DEPTH_MAX)

    def _container_of(self, value: Any) -> Any:
        if not is_history(value):
            return value if type(value) is list and len(value) >= LONG_ITEMS else None
        if value[0] == LIST:
            return self._items_of(value[1:])
        middle = 1 + len(value) // 2
        keys = self._items_of(value[1:middle])
        try:
            return dict(zip(keys, self._items_of(value[middle:]), strict=True))
        except (ValueError, TypeError) as error:
            raise SnapshotCorrupt("the history of a dict is malformed", reason=str(error)) from error

    def _items_of(self, chunks: Iterable[bytes]) -> list[Any]:
        items: list[Any] = []
        for decoded in map(Decoded, chunks):
            start = len(items)
            items += decoded.items
            self._earlier[_key(items, start, len(items))] = _Encoded(decoded.items, decoded)
        return items

    def _replacement(self, value: Any) -> Any:
        if len(value) < LONG_ITEMS:
            return None
        return self.of(value) or (value if type(value) is list else None)  # expanded() does not search long lists.

    def of(self, value: Any) -> History | None:
        """Return the history of a list or dict of plain values, and None for anything else."""
        try:
            if type(value) is list:
                return (LIST, *self._chunks(value))
            if type(value) is dict:
                values = self._chunks(list(value.values()))
                self.work.compared += len(value)
                return (DICT, *self._chunks(list(value)), *values)
        except NotPlain:
            pass
        return None

    def sweep(self) -> None:
        """Release the chunks that of() has not returned since the last sweep."""
        self._earlier = self._current
        self._current = {}

    def _chunks(self, values: list[Any]) -> list[bytes]:
        chunks = []
        for start, stop in _spans(len(values)):
            key = _key(values, start, stop)
            encoded = self._earlier.get(key)
            if encoded is None or not encoded.matches(values, start):
                items = values[start:stop]
                values_max = self._width_max * max(len(items), LONG_ITEMS)
                encoded = _Encoded(items, Columns(items, values_max, self._convert))
                self.work.encoded += len(items)
            self.work.items += stop - start
            self.work.compared += encoded.nested
            self.work.nbytes += len(encoded.chunk)
            self.work.has_text |= encoded.has_text
            self._current[key] = encoded
            chunks.append(encoded.chunk)
        return chunks
