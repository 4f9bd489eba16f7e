"""The table of a snapshot buffer: the offset of each tensor piece, and the metadata. No I/O.

    layout(pieces) ──▶ offsets      place(pieces) ──▶ ArenaEntry      Table.encoded() ◀──▶ Table.decoded()

arena.py stores and digests what this module encodes. Invariants:

* every entry starts at a multiple of 64 bytes, and no two overlap;
* decoded() never returns an entry outside the given bounds.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any, Final

from holdfast.proto.errors import SnapshotCorrupt, SnapshotError

from ..pieces import Piece
from ..selection import from_json, to_json

HEADER_BYTES: Final = 4096
"""The size of a buffer's header page. The data follows it."""
ALIGN_BYTES: Final = 64
_TABLE_STEP_BYTES: Final = 64 << 10
_BEFORE_METADATA: Final = b'],"metadata":'
"""The end of the entries. No string has these bytes, because it would escape the quotes."""
_REPLICATED: Final = b'{"replicated":true'


@dataclass(frozen=True, slots=True)
class ArenaEntry(Piece):
    """A tensor piece with its byte `offset` in a snapshot buffer. ArenaBuffer.begin() assigns the offset."""

    offset: int = -1


entry_of = lru_cache(1 << 14, typed=True)(ArenaEntry)
"""Caches entries, because a job has the same ones at every step. Each is constructed and validated once."""


@dataclass(frozen=True)
class Unparsed:
    """Metadata as JSON. It grows with a script's histories, and most readers only pass it on or need the entries."""

    text: memoryview

    @cached_property
    def value(self) -> Any:
        """Raises SnapshotCorrupt if it is not JSON."""
        try:
            return json.loads(str(self.text, "utf-8"))
        except (ValueError, RecursionError) as error:
            raise SnapshotCorrupt("the snapshot's metadata cannot be read", reason=str(error)) from error


def parsed(metadata: Any) -> Any:
    """Return metadata as a JSON value."""
    return metadata.value if isinstance(metadata, Unparsed) else metadata


class _ParsedOnUse:
    """A required field of Table, which keeps what it is given in `stored`."""

    def __get__(self, table: Table | None, kind: type) -> Any:
        if table is None:
            raise AttributeError("the field has no default")
        return parsed(table.stored)

    def __set__(self, table: Table, value: Any) -> None:
        vars(table)["stored"] = value


@dataclass(frozen=True)
class Table:
    """The description of the snapshot in a buffer.

    Attributes:
        step: The step of the snapshot.
        fill: The number of snapshots that have been started in this buffer, including this one.
        plan_digest: The digest of the job's plan.
        incarnation: The incarnation of the rank that wrote the snapshot.
        entries: The tensor pieces and their offsets.
        metadata: The non-tensor state as a JSON value. If given as Unparsed, reading it may raise SnapshotCorrupt.
    """

    step: int
    fill: int
    plan_digest: bytes
    incarnation: int
    entries: tuple[ArenaEntry, ...]
    metadata: Any = _ParsedOnUse()

    @property
    def stored(self) -> Any:
        """The metadata as it was given, for passing it on."""
        return vars(self)["stored"]

    @property
    def is_replicated(self) -> bool:
        """Whether the entries are one replica's share of a common state (runtime/base/snapshot/replica_shards.py)."""
        if isinstance(self.stored, Unparsed) and bytes(self.stored.text[: len(_REPLICATED)]) == _REPLICATED:
            return True
        if isinstance(self.stored, Unparsed) and bytes(self.stored.text[:1]) != b"{":
            return False
        return isinstance(self.metadata, dict) and self.metadata.get("replicated") is True

    def encoded(self) -> bytes:
        """Return the table as JSON."""
        value = {
            "step": self.step,
            "fill": self.fill,
            "plan": self.plan_digest.hex(),
            "incarnation": self.incarnation,
            "entries": [
                [e.name, e.state, e.dtype, e.shape, e.start, e.stop, e.offset, *to_json(e.selection)]
                for e in self.entries
            ],
        }
        head = dumps(value).removesuffix(b"]}")
        return b"".join([head, _BEFORE_METADATA, *_json_parts(self.stored), b"}"])

    @classmethod
    def decoded(cls, raw: bytes, data_start: int, data_stop: int) -> Table:
        """Parse a table, except for its metadata.

        Args:
            raw: The result of encoded().
            data_start: The offset of the buffer's data region.
            data_stop: The end of the data region.

        Returns:
            The table.

        Raises:
            SnapshotCorrupt: An entry is outside the data region.
            ValueError: `raw` is not JSON. JSON of the wrong structure may also raise KeyError or TypeError.
        """
        end = raw.index(_BEFORE_METADATA)
        value = json.loads(raw[:end] + b"]}")
        entries = tuple(
            entry_of(name, state, dtype, tuple(shape), start, stop, offset, selection=from_json(rest))
            for name, state, dtype, shape, start, stop, offset, *rest in value["entries"]
        )
        for entry in entries:
            if entry.offset < data_start or entry.offset + entry.nbytes > data_stop:
                raise SnapshotCorrupt("an entry is outside the snapshot's data", name=entry.name, state=entry.state)
        plan = bytes.fromhex(value["plan"])
        metadata = Unparsed(memoryview(raw)[end + len(_BEFORE_METADATA) : -1])
        return cls(value["step"], value["fill"], plan, value["incarnation"], entries, metadata)


def layout(entries: Iterable[Piece]) -> tuple[tuple[int, ...], int]:
    """Compute the position of each piece in a snapshot buffer.

    Args:
        entries: The pieces, in storage order.

    Returns:
        The offset of each piece, and the end of the last one.
    """
    end = HEADER_BYTES
    offsets = []
    for entry in entries:
        offset = aligned(end, ALIGN_BYTES)
        offsets.append(offset)
        end = offset + entry.nbytes
    return tuple(offsets), end


def arena_bytes(entries: Sequence[Piece], metadata: Any) -> int:
    """Compute the size that a snapshot buffer needs.

    The table's share is an upper bound rounded to 64 KiB, so that a step number or a scheduler state that grows by a
    digit does not require a new buffer.

    Args:
        entries: The tensor pieces.
        metadata: The non-tensor state as a JSON value, or Unparsed.

    Returns:
        The size in bytes, a multiple of the page size.
    """
    bound = 512 + sum(map(len, _json_parts(metadata)))
    for entry in entries:
        bound += 64 + 6 * (len(entry.name) + len(entry.state)) + 21 * (len(entry.shape) + 3)
        bound += len(str(entry.selection)) if entry.selection else 0  # No shorter than its JSON.
    data = aligned(layout(entries)[1], ALIGN_BYTES)
    return aligned(data + aligned(bound, _TABLE_STEP_BYTES), HEADER_BYTES)


def place(entries: Sequence[Piece]) -> tuple[tuple[ArenaEntry, ...], int]:
    """Return the entries with their offsets, and the end of the last one."""
    if len({(e.name, e.state, e.start) for e in entries}) != len(entries):
        raise SnapshotError("the snapshot lists the same piece twice")
    offsets, end = layout(entries)
    placed = (
        ArenaEntry(e.name, e.state, e.dtype, e.shape, e.start, e.stop, offset, selection=e.selection)
        for e, offset in zip(entries, offsets, strict=True)
    )
    return tuple(placed), end


def aligned(value: int, step: int) -> int:
    """`value` rounded up to a multiple of `step`."""
    return (value + step - 1) // step * step


def dumps(value: Any) -> bytes:
    """Return JSON. The chunks of histories, which are `bytes` that need no escapes, are inserted as strings."""
    return b"".join(_json_parts(value))


def _json_parts(value: Any) -> Sequence[bytes | memoryview]:
    if isinstance(value, Unparsed):
        return [value.text]
    chunks: list[bytes] = []

    def set_aside(chunk: object) -> dict[str, int]:
        if type(chunk) is not bytes:
            raise TypeError(f"a {type(chunk).__name__} is not JSON")
        chunks.append(chunk)
        return {"$chunk": 0}

    text = json.dumps(value, separators=(",", ":"), allow_nan=False, default=set_aside).encode()
    first, *others = text.split(b'{"$chunk":0}', len(chunks))
    parts = [first]
    for chunk, following in zip(chunks, others, strict=True):
        parts += (b'"', chunk, b'"', following)
    return parts
