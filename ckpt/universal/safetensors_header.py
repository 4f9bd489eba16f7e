"""Parses safetensors headers within limits, and builds headers that the reference reader accepts.

    | 8 bytes: n, little-endian | n bytes of JSON {name: {dtype, shape, data_offsets}} | data, no holes |

This module reads no tensor data. Invariants of a parsed header:

* the entries are contiguous and sorted by offset, from the start of the data to the end of the file;
* each entry has exactly the size that follows from its dtype and shape.
"""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Any, Final

from ..dtypes import ITEM_BYTES
from ..remote.location import Place
from .disk import explained
from .errors import CUT_SHORT, CorruptError, UnsupportedError
from .jsonio import parse
from .model import ELEMENTS_MAX, check_dimensions
from .objects import read_range

HEADER_BYTES_MAX: Final = 100_000_000
"""The reference reader's own limit."""
ENTRIES_MAX: Final = 1_000_000
_ORDER: Final = attrgetter("offset", "nbytes", "name")


@dataclass(frozen=True, slots=True)
class HeaderEntry:
    """One tensor of a file. Offsets count from the start of the file."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    offset: int
    nbytes: int


@dataclass(frozen=True, slots=True)
class Header:
    entries: tuple[HeaderEntry, ...]
    """Sorted by offset."""
    metadata: Mapping[str, str]


def read_header(path: Place) -> Header:
    """The header of a file, checked against the size of the file."""
    with explained(path, "reading a safetensors header"):
        size = path.stat().st_size
        length = int.from_bytes(read_range(path, 0, 8), "little")
        if size < 8 or length > min(size - 8, HEADER_BYTES_MAX):
            advice = {"next": CUT_SHORT} if length <= HEADER_BYTES_MAX else {}
            raise CorruptError(
                "the safetensors header is longer than its file or the limit",
                file=str(path),
                header_bytes=length,
                **advice,
            )
        return parse_header(read_range(path, 8, 8 + length), size, str(path))


def parse_header(data: bytes, file_bytes: int, label: str) -> Header:
    """Parse a header from its JSON bytes. Raises a CorruptError that names `label` if it is invalid."""
    value = parse(data, label)
    if not isinstance(value, dict):
        raise CorruptError("not a safetensors header", file=label)
    if len(value) > ENTRIES_MAX:
        raise UnsupportedError("the number of tensors exceeds Holdfast's limit", file=label, limit=ENTRIES_MAX)
    metadata = value.pop("__metadata__", {})
    if not isinstance(metadata, dict) or any(not isinstance(text, str) for text in metadata.values()):
        raise CorruptError("the safetensors metadata must contain only strings", file=label)
    start = 8 + len(data)
    entries = sorted((_entry(name, facts, start, label) for name, facts in value.items()), key=_ORDER)
    reached = start
    for entry in entries:
        if entry.offset != reached:
            raise CorruptError("tensors overlap or leave a hole", file=label, tensor=entry.name)
        reached += entry.nbytes
    if reached != file_bytes:
        advice = {"next": CUT_SHORT} if file_bytes < reached else {}
        raise CorruptError(
            "the file's size does not match its tensors", file=label, bytes=file_bytes, expected=reached, **advice
        )
    return Header(tuple(entries), metadata)


def _count(value: Any) -> bool:
    return type(value) is int and 0 <= value <= ELEMENTS_MAX


def _entry(name: str, facts: Any, start: int, label: str) -> HeaderEntry:
    if not isinstance(facts, dict) or facts.keys() != {"dtype", "shape", "data_offsets"}:
        raise CorruptError("a header entry does not describe a tensor", file=label, tensor=name)
    dtype, shape, offsets = facts["dtype"], facts["shape"], facts["data_offsets"]
    if not isinstance(dtype, str) or dtype not in ITEM_BYTES:
        raise CorruptError("unknown dtype", file=label, tensor=name, dtype=str(dtype)[:20])
    if not isinstance(shape, list) or not all(map(_count, shape)):
        raise CorruptError("invalid tensor shape", file=label, tensor=name)
    check_dimensions(shape, file=label, tensor=name)
    if not isinstance(offsets, list) or len(offsets) != 2 or not all(map(_count, offsets)):
        raise CorruptError("invalid tensor offsets", file=label, tensor=name)
    nbytes = math.prod(shape) * ITEM_BYTES[dtype]
    if offsets[1] - offsets[0] != nbytes:
        raise CorruptError("a tensor's offsets do not match its shape", file=label, tensor=name, shape=tuple(shape))
    return HeaderEntry(name, dtype, tuple(shape), start + offsets[0], nbytes)


def build_header(tensors: Sequence[tuple[str, str, tuple[int, ...], int]], metadata: Mapping[str, str]) -> bytes:
    """Build the header of a file that stores `tensors`, each (name, dtype, shape, bytes), contiguously in this order.

    The header is padded with spaces, as the format allows, so that the data begins at a multiple of 64 bytes.
    """
    listed: dict[str, Any] = {"__metadata__": dict(metadata)} if metadata else {}
    reached = 0
    for name, dtype, shape, nbytes in tensors:
        listed[name] = {"dtype": dtype, "shape": list(shape), "data_offsets": [reached, reached + nbytes]}
        reached += nbytes
    data = json.dumps(listed, separators=(",", ":"), ensure_ascii=False).encode()
    data += b" " * (-(8 + len(data)) % 64)
    return len(data).to_bytes(8, "little") + data
