"""Reads fields of CPython's objects, to see at the speed of memory whether those have changed.

They are `ob_item` of a list and the opaque fields of an extension type. Without them, callers get the same answers
more slowly. The only field that is written is the count of an enumerate(), which Python has no way to set.
"""

import ctypes
import operator
import sys
import sysconfig
from functools import cache
from itertools import chain
from typing import Any, Final

_WORD_BYTES: Final = 8
_PROBE_COUNT: Final = 123_456_789
_SIZE_OFFSET: Final = 16
_FIELD_OFFSET: Final = 24
"""`ob_item` follows the object's header and its length."""


@cache
def _has_known_layout() -> bool:
    is_usual = sys.implementation.name == "cpython" and not sysconfig.get_config_var("Py_GIL_DISABLED")
    return is_usual and (object.__basicsize__, list.__basicsize__) == (16, 40) and sys.version_info < (3, 15)


@cache
def _memcmp() -> Any:
    function = ctypes.PyDLL(None).memcmp  # It keeps the GIL.
    function.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t]
    return function


def advance_count(enumeration: enumerate[Any], steps: int) -> None:
    """Add to the count of an enumerate(), if a probe shows that it is the first field."""
    probe = enumerate("", _PROBE_COUNT)
    if _first_field(probe).value == _PROBE_COUNT:
        _first_field(enumeration).value += steps


def _first_field(value: object) -> ctypes.c_ssize_t:
    return ctypes.c_ssize_t.from_address(id(value) + object.__basicsize__)


def fields_of(value: object) -> memoryview:
    """A live view of an object's memory after its header, which keeps it alive. Empty if the layout is unknown."""
    if not _has_known_layout():
        return memoryview(b"")
    header_bytes = object.__basicsize__
    fields = (ctypes.c_char * (type(value).__basicsize__ - header_bytes)).from_address(id(value) + header_bytes)
    vars(fields)["owner"] = value
    return memoryview(fields).toreadonly()


def has_objects(values: list[Any], start: int, wanted: list[Any]) -> bool:
    """Whether `values` has the very objects of the private list `wanted`, from index `start` on."""
    count = len(wanted)
    if not count or not _has_known_layout():
        return len(values) >= start + count and all(map(operator.is_, values[start : start + count], wanted))
    compare = _memcmp()
    size = ctypes.c_ssize_t.from_address(id(values) + _SIZE_OFFSET)
    items = ctypes.c_size_t.from_address(id(values) + _FIELD_OFFSET)
    other = ctypes.c_size_t.from_address(id(wanted) + _FIELD_OFFSET).value
    # No call separates the reads from the comparison, so no other thread can resize the list in between.
    return size.value >= start + count and not compare(items.value + _WORD_BYTES * start, other, _WORD_BYTES * count)


class ContainerWatch:
    """Notices any change to which objects some dicts and lists hold. It does not look into those objects."""

    def __init__(self, dicts: list[dict[Any, Any]], lists: list[list[Any]]) -> None:
        self._compared: list[Any] = [*lists, *dicts, *map(dict.values, dicts)]
        self._lengths = list(map(len, self._compared))
        self._contents = list(chain.from_iterable(self._compared))

    def is_unchanged(self) -> bool:
        """Whether all containers are as they were when the watch was created."""
        if list(map(len, self._compared)) != self._lengths:
            return False
        return not self._contents or has_objects(list(chain.from_iterable(self._compared)), 0, self._contents)
