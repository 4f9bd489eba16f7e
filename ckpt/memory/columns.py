"""Encodes many similar values at once, column by column, as one compressed chunk of ASCII. No I/O.

    [{"step": 1, "loss": 0.5}, {"step": 2, "loss": 0.4}] ──▶ ["dict", ["step", "loss"], ["json", [1, 2]], ["float", …]]

Invariant: as in metadata.py, decoding returns the same types and bits, and never runs code that the data names.
"""

import binascii
import json
import struct
from collections.abc import Callable, Hashable, Iterable
from itertools import chain, islice, repeat
from operator import itemgetter
from types import NoneType
from typing import Any, Final

import zstandard

from holdfast.proto.errors import SnapshotCorrupt
from holdfast.proto.inputs.limits import RECORD_BYTES

NUMPY_TYPES: Final = frozenset({"|b1", "|i1", "|u1", *(f"<{kind}{size}" for kind in "iuf" for size in (2, 4, 8))})
"""The supported numpy scalar types, such as a learning rate from np.cos() or a loss from np.mean()."""
_JSON_TYPES: Final = frozenset({NoneType, bool, int, str})
_DEPTH_MAX: Final = 8


class NotPlain(Exception):
    """The values are too many, or do not consist only of numbers, strings, lists, tuples and dicts."""


def is_numpy_scalar(value: Any) -> bool:
    """Whether the value is a supported numpy scalar (a number or a bool), as opposed to an array."""
    dtype = getattr(value, "dtype", None) if type(value).__module__ == "numpy" else None
    return dtype is not None and type(value) is dtype.type and dtype.str in NUMPY_TYPES


class Columns:
    """Encodes `items`, with at most `values_max` values in them. `convert` makes other types plain. Raises NotPlain."""

    def __init__(self, items: list[Any], values_max: int, convert: Callable[[Any], Any] | None = None) -> None:
        self._left = values_max
        self._convert = convert
        self.has_text = False
        """Whether there is a string among the values or the keys."""
        self.dicts: list[dict[Any, Any]] = []
        self.lists: list[list[Any]] = []
        """With `dicts`, everything in the items that can change in place."""
        try:
            text = json.dumps(self._column(items, 0), separators=(",", ":")).encode()
        except ValueError as error:  # Python limits the digits of an integer.
            raise NotPlain from error
        if len(text) > RECORD_BYTES:
            raise NotPlain
        self.chunk = binascii.b2a_base64(zstandard.compress(text, 1), newline=False)

    def _column(self, values: list[Any], depth: int) -> list[Any]:
        kinds = set(map(type, values))
        self.has_text |= str in kinds
        if kinds <= _JSON_TYPES:
            return ["json", values]
        if len(kinds) > 1:
            return self._mixed(values, map(type, values), depth)
        (kind,) = kinds
        if kind is float:
            return ["float", struct.pack(f"<{len(values)}d", *values).hex()]
        if is_numpy_scalar(values[0]):
            return ["numpy", values[0].dtype.str, b"".join(values).hex()]
        if depth == _DEPTH_MAX:
            raise NotPlain
        if kind is dict and set(map(type, chain.from_iterable(values))) <= {str, int}:
            return self._dicts(values, depth)
        if kind in (list, tuple):
            lengths = list(map(len, values))
            self._count(sum(lengths))
            if kind is list:
                self.lists += values
            return [kind.__name__, lengths, self._column(list(chain.from_iterable(values)), depth + 1)]
        if self._convert is None:
            raise NotPlain
        return self._column(list(map(self._convert, values)), depth + 1)

    def _dicts(self, values: list[dict[Any, Any]], depth: int) -> list[Any]:
        if len(set(map(tuple, values))) > 1:
            return self._mixed(values, map(tuple, values), depth)
        keys = list(values[0])
        self.has_text |= str in map(type, keys)
        self._count(len(keys) * len(values))
        self.dicts += values
        columns = [self._column(list(map(itemgetter(key), values)), depth + 1) for key in keys]
        return ["dict", keys, *columns] if keys else ["json", values]

    def _mixed(self, values: list[Any], shapes: Iterable[Hashable], depth: int) -> list[Any]:
        numbers: dict[Hashable, int] = {}
        order = [numbers.setdefault(shape, len(numbers)) for shape in shapes]
        groups: list[list[Any]] = [[] for _ in numbers]
        for number, value in zip(order, values, strict=True):
            groups[number].append(value)
        return ["mixed", order, *(self._column(group, depth) for group in groups)]

    def _count(self, values: int) -> None:
        self._left -= values
        if self._left < 0:
            raise NotPlain


class Decoded:
    """The `items` of a chunk, with the attributes of its Columns. Raises SnapshotCorrupt for a malformed chunk."""

    def __init__(self, chunk: bytes) -> None:
        self.chunk = chunk
        self.has_text = True  # It is not searched.
        self.dicts: list[dict[Any, Any]] = []
        self.lists: list[list[Any]] = []
        try:
            packed = binascii.a2b_base64(chunk, strict_mode=True)
            if not 0 <= zstandard.frame_content_size(packed) <= RECORD_BYTES:
                raise ValueError("it is too large")
            self.items = self._values(json.loads(zstandard.decompress(packed)))
        except (ValueError, TypeError, LookupError, RecursionError, struct.error, zstandard.ZstdError) as error:
            raise SnapshotCorrupt("a history in the snapshot's metadata is malformed", reason=str(error)) from error

    def _values(self, column: Any) -> list[Any]:
        match column:
            case ["json", list(values)]:
                if values and type(values[0]) is dict:
                    self.dicts += [value for value in values if type(value) is dict]
                return values
            case ["float", text]:
                return list(struct.unpack(f"<{len(text) // 16}d", bytes.fromhex(text)))
            case ["numpy", dtype, text] if dtype in NUMPY_TYPES:
                import numpy  # imported late, so that the checkpoint saver starts without it

                return list(numpy.frombuffer(bytes.fromhex(text), dtype))
            case ["tuple", lengths, inner]:
                return list(map(tuple, map(islice, repeat(iter(self._values(inner))), lengths)))
            case ["list", lengths, inner]:
                lists = list(map(list, self._values(["tuple", lengths, inner])))
                self.lists += lists
                return lists
            case ["dict", keys, *columns]:
                return self._dicts(keys, list(map(self._values, columns)))
            case ["mixed", order, *columns]:
                groups = [self._values(inner)[::-1] for inner in columns]
                return [groups[number].pop() for number in order]
        raise ValueError("it has an unknown column")

    def _dicts(self, keys: list[Any], columns: list[list[Any]]) -> list[Any]:
        rows: list[dict[Any, Any]] = list(map(dict.copy, repeat(dict.fromkeys(keys), len(columns[0]))))
        for key, values in zip(keys, columns, strict=True):
            for row, value in zip(rows, values, strict=True):
                row[key] = value
        self.dicts += rows
        return rows
