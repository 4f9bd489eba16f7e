"""The seal record: describes a sealed buffer in a few hundred bytes, plus eight bytes per block.

    image  = bytes [4096, image_end) of the buffer, protected by stripes
    tail   = bytes from image_end to the end of the table, mirrored
    chunks = ranges of the image, each with the xxh3-64 of its 1 MiB blocks (the last block may be shorter)

The record suffices to verify a single block, rewrite a header, and verify an entire rebuilt buffer. Invariant: chunks
are ordered, do not overlap, and are within the image. from_json() enforces this for records from any sender.
"""

import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, get_type_hints

import xxhash

from holdfast.proto.errors import ProtocolViolation, SnapshotCorrupt, SnapshotError

from ..memory.digest import DIGEST_BLOCK_BYTES, NO_PREFIX, Prefix, block_count, block_sum, digest_from, from_hex
from ..memory.table import HEADER_BYTES, Table
from ..util.parallel import map_spans
from .options import BLOCK_BYTES

DIGEST_BYTES: Final = 8
_BYTES_MAX: Final = 1 << 50
_CHUNKS_MAX: Final = 1 << 16


def digest_of_block(data: memoryview | bytes | bytearray) -> bytes:
    """Return the xxh3-64 of one block. Releases the GIL."""
    return xxhash.xxh3_64_digest(data)


def blocks_of(nbytes: int) -> int:
    """Return the number of blocks that cover `nbytes`."""
    return -(-nbytes // BLOCK_BYTES)


@dataclass(frozen=True, slots=True)
class BlockDigests:
    """Bytes [start, stop) of the image and the digests of their blocks, counted from `start`."""

    start: int
    stop: int
    digests: bytes

    def digest(self, block: int) -> bytes:
        return self.digests[block * DIGEST_BYTES : (block + 1) * DIGEST_BYTES]

    def span(self, block: int) -> tuple[int, int]:
        """Return the byte range of one block within the image."""
        start = self.start + block * BLOCK_BYTES
        return start, min(start + BLOCK_BYTES, self.stop)

    def spans(self) -> Iterator[tuple[int, int, int]]:
        """Yield (block, start, stop) for every block."""
        for block in range(blocks_of(self.stop - self.start)):
            yield block, *self.span(block)

    def part(self, first: int, count: int) -> BlockDigests:
        """Return those of `count` blocks from `first` on that exist."""
        start, stop = (min(self.start + block * BLOCK_BYTES, self.stop) for block in (first, first + count))
        return BlockDigests(start, stop, self.digests[first * DIGEST_BYTES : (first + count) * DIGEST_BYTES])


@dataclass(frozen=True, slots=True)
class SealRecord:
    """The description and digests of one sealed buffer."""

    slot: int
    step: int
    fill: int
    plan: str
    incarnation: int
    table_offset: int
    table_bytes: int
    data_bytes: int
    image_end: int
    data_digest: str
    tail_digest: str
    placement: int
    """The placement that defines the chunks. With -1 there is none, and the image is one chunk."""
    chunks: tuple[BlockDigests, ...]

    @property
    def partition(self) -> int:
        """The number of the snapshot's layer partition, which is the first word of `plan`."""
        return int.from_bytes(bytes.fromhex(self.plan)[:8], sys.byteorder)

    @property
    def image_bytes(self) -> int:
        """Size of the part that stripes protect."""
        return self.image_end - HEADER_BYTES

    @property
    def tail_bytes(self) -> int:
        """Size of the mirrored part."""
        return self.table_offset + self.table_bytes - self.image_end

    def chunk(self, start: int) -> BlockDigests:
        """Return the chunk that begins at `start`. It is empty if the image ends before that."""
        found = next((chunk for chunk in self.chunks if chunk.start == start), None)
        if found is None:
            raise SnapshotError("the seal record has no such chunk", slot=self.slot, step=self.step, start=start)
        return found

    def same_state(self, other: SealRecord) -> bool:
        """Whether both records describe the same bytes, regardless of the fill."""
        ours = (self.slot, self.step, self.plan, self.data_bytes, self.data_digest, self.image_end)
        return ours == (other.slot, other.step, other.plan, other.data_bytes, other.data_digest, other.image_end)

    def to_json(self) -> dict[str, Any]:
        value = {name: getattr(self, name) for name in _INTEGERS + _HEXES}
        value["chunks"] = [[chunk.start, chunk.stop, chunk.digests.hex()] for chunk in self.chunks]
        return value

    @classmethod
    def from_json(cls, value: object) -> SealRecord:
        """Parse a record and validate every field. Raises ProtocolViolation."""
        if not isinstance(value, dict) or set(value) != {*_INTEGERS, *_HEXES, "chunks"}:
            raise ProtocolViolation("seal record has missing or unknown fields")
        for name in _INTEGERS:
            low = -1 if name == "placement" else 0
            if type(value[name]) is not int or not low <= value[name] <= _BYTES_MAX:
                raise ProtocolViolation("seal record has an invalid number", field=name)
        for name, length in zip(_HEXES, _HEX_BYTES, strict=True):
            if len(from_hex(value[name])) != length:
                raise ProtocolViolation("seal record has an invalid digest", field=name)
        if not HEADER_BYTES <= value["image_end"] <= value["table_offset"]:
            raise ProtocolViolation("seal record's image does not end before its table")
        if HEADER_BYTES + value["data_bytes"] > value["table_offset"]:
            raise ProtocolViolation("seal record's data does not end before its table")
        chunks = _chunks(value["chunks"], value["image_end"] - HEADER_BYTES)
        return cls(**{name: value[name] for name in _INTEGERS + _HEXES}, chunks=chunks)


_INTEGERS: Final = tuple(name for name, kind in get_type_hints(SealRecord).items() if kind is int)
_HEXES: Final = ("plan", "data_digest", "tail_digest")
_HEX_BYTES: Final = (32, 16, 16)


def _chunks(rows: object, image_bytes: int) -> tuple[BlockDigests, ...]:
    if not isinstance(rows, list) or len(rows) > _CHUNKS_MAX:
        raise ProtocolViolation("seal record has no valid chunk list")
    chunks, end = [], 0
    for row in rows:
        if not isinstance(row, list) or len(row) != 3 or type(row[0]) is not int or type(row[1]) is not int:
            raise ProtocolViolation("seal record has an invalid chunk")
        start, stop, digests = row[0], row[1], from_hex(row[2])
        if not end <= start <= stop or (stop > image_bytes and stop > start):
            raise ProtocolViolation("seal record's chunks overlap or extend beyond the image")
        if len(digests) != DIGEST_BYTES * blocks_of(stop - start):
            raise ProtocolViolation("seal record has the wrong number of digests")
        chunks.append(BlockDigests(start, stop, digests))
        end = stop
    return tuple(chunks)


def image_end_of(table: Table, table_offset: int, planned_bytes: int | None = None) -> int:
    """Return the image's end. Replicated state ends at its first `extra` entry, which differs between replicas.

    Otherwise only what those entries have grown beyond the planned size of the image is left to the tail.
    """
    first_extra = min((entry.offset for entry in table.entries if entry.state == "extra"), default=table_offset)
    if table.is_replicated:
        return first_extra
    if planned_bytes is None:
        return table_offset
    return max(first_extra, min(table_offset, HEADER_BYTES + planned_bytes))


def cut(ranges: Iterable[tuple[int, int]], image_bytes: int) -> list[tuple[int, int]]:
    """Clip a placement's ranges to the image, and append one range for any remainder that they do not cover."""
    found, end = [], 0
    for start, stop in sorted(ranges):
        found.append((start, max(start, min(stop, image_bytes))))
        end = stop
    if end < image_bytes:
        found.append((end, image_bytes))
    return found


def measure(
    data: memoryview,
    ranges: Iterable[tuple[int, int]],
    *,
    first: int,
    data_bytes: int,
    frozen: Prefix = NO_PREFIX,
    earlier: Sequence[BlockDigests] = (),
) -> tuple[tuple[BlockDigests, ...], str]:
    """Digest each range's blocks and all data in one parallel pass, while each block is in the cache.

    Args:
        data: The entire arena.
        ranges: Counted from `first`, where the data begins.
        frozen: The leading blocks whose digest the writer supplied.
        earlier: The result for another fill with the same `frozen`. Those blocks are then not read again.

    Raises:
        SnapshotCorrupt: The frozen blocks were read and do not have the writer's digest.
    """
    image, whole = data[first:], data[first : first + data_bytes]
    skipped = frozen.blocks if earlier else 0
    known = {(start, stop): one.digest(block) for one in earlier for block, start, stop in one.spans()}
    known = {span: digest for span, digest in known.items() if span[1] <= skipped * DIGEST_BLOCK_BYTES}
    chunks = [BlockDigests(start, stop, b"") for start, stop in ranges]
    starting: dict[int, list[tuple[int, int]]] = {}
    for _, start, stop in (span for chunk in chunks for span in chunk.spans() if span[1:] not in known):
        starting.setdefault(max(skipped, start // DIGEST_BLOCK_BYTES), []).append((start, stop))
    count = block_count(data_bytes)

    def visit(blocks: range) -> list[int]:
        sums = []
        for block in blocks:
            sums.append(block_sum(whole, (block,)) if block < count else 0)
            for start, stop in starting.get(block, ()):
                known[start, stop] = digest_of_block(image[start:stop])
        return sums

    parts = map_spans(visit, range(skipped, max(count, max(starting, default=-1) + 1)))
    sums = [one for part in parts for one in part]
    if not skipped and digest_from(sum(sums[: frozen.blocks])) != frozen.digest:
        raise SnapshotCorrupt("frozen weights changed in the snapshot after they were copied")
    found = (BlockDigests(one.start, one.stop, b"".join(known[span[1:]] for span in one.spans())) for one in chunks)
    return tuple(found), digest_from(sum(sums) + (frozen.total if skipped else 0)).hex()
