"""encode() and decode(): validate the buffers, then run the engine on them in place.

    buffers ──▶ validated vectors ──▶ recipe (shards and coefficients) ──▶ copy, zero, engine.apply

Encoding is decoding with all data available and the parity requested, so both share one code path. This module does not
allocate shards, verify digests or start threads. Invariants:

- Nothing is written until every count, length and address has been validated.
- Shards that are known to be zero (in short stripes) cost no reads and no arithmetic.
"""

import itertools
from collections.abc import Buffer, Mapping, Sequence
from typing import Final

import numpy as np

from holdfast.proto.errors import SnapshotError

from .isal import Bytes, engine
from .matrix import Code, recipe

BLOCK_BYTES: Final = 1 << 20
"""A good shard length per call for block-wise callers. At 64 KiB the call overhead becomes noticeable."""


def encode(code: Code, data: Sequence[Buffer | None], parity: Sequence[Buffer | None]) -> None:
    """Write the parity of `data`. None in `data` is an all-zero shard, and None in `parity` skips that shard.

    Raises:
        SnapshotError: The counts, lengths or buffers are invalid. Nothing has been written.
    """
    if len(data) != code.k or len(parity) != code.m:
        raise SnapshotError(
            "encode takes k data and m parity shards", k=code.k, m=code.m, data=len(data), parity=len(parity)
        )
    wanted = {code.k + at: shard for at, shard in enumerate(parity) if shard is not None}
    _work(code, dict(enumerate(data)), wanted)


def decode(code: Code, have: Mapping[int, Buffer | None], want: Mapping[int, Buffer]) -> None:
    """Reconstruct the data or parity shards in `want` from any k of those in `have`. None is an all-zero shard.

    Raises:
        SnapshotIncomplete: Fewer than k shards are available. Nothing has been written.
        SnapshotError: The shard numbers, lengths or buffers are invalid. Nothing has been written.
    """
    unknown = sorted(shard for shard in {*have, *want} if not 0 <= shard < code.n)
    if unknown:
        raise SnapshotError("no such shards in this code", k=code.k, m=code.m, shards=unknown)
    _work(code, have, want)


def _work(code: Code, have: Mapping[int, Buffer | None], want: Mapping[int, Buffer]) -> None:
    given = {shard: _vector(shard, buffer) for shard, buffer in have.items() if buffer is not None}
    targets = {shard: _vector(shard, buffer, written=True) for shard, buffer in want.items()}
    empty = frozenset(shard for shard, buffer in have.items() if buffer is None)
    how = recipe(code, frozenset(given), empty, tuple(targets))
    if _common_length(given, targets) == 0:
        return
    _refuse_overlap(given, targets)
    for shard in how.zeros:
        targets[shard][:] = 0
    for source, target in how.copies:
        np.copyto(targets[target], given[source])
    if how.targets:
        engine().apply(
            how.matrix,
            len(how.targets),
            len(how.sources),
            [given[shard] for shard in how.sources],
            [targets[shard] for shard in how.targets],
        )


def _vector(shard: int, buffer: Buffer, *, written: bool = False) -> Bytes:
    """View a buffer as bytes. Raises SnapshotError if it is not contiguous, or is read-only but must be written."""
    try:
        vector: Bytes = np.frombuffer(memoryview(buffer), np.uint8)
    except (TypeError, ValueError, BufferError) as error:
        raise SnapshotError(f"a shard must be contiguous in memory: {error}", shard=shard) from None
    if written and not vector.flags.writeable:
        raise SnapshotError("a shard to be written is in read-only memory", shard=shard)
    return vector


def _common_length(given: Mapping[int, Bytes], targets: Mapping[int, Bytes]) -> int:
    lengths = {vector.nbytes for vectors in (given, targets) for vector in vectors.values()}
    if len(lengths) > 1:
        raise SnapshotError(
            "shards of different lengths",
            at_hand={shard: vector.nbytes for shard, vector in given.items()},
            wanted={shard: vector.nbytes for shard, vector in targets.items()},
        )
    return lengths.pop() if lengths else 0


def _refuse_overlap(given: Mapping[int, Bytes], targets: Mapping[int, Bytes]) -> None:
    """Check that no target overlaps another shard, because ISA-L writes targets while it still reads sources.

    Sources may overlap each other, so two equal shards can be read from the same memory.
    """
    spans = [(vector.ctypes.data, shard, False, vector.nbytes) for shard, vector in given.items()]
    spans += [(vector.ctypes.data, shard, True, vector.nbytes) for shard, vector in targets.items()]
    # All shards have the same length, so if any two overlap, two that are adjacent by address overlap too. This also
    # holds when a source starts between a target and the shard it overlaps: that source overlaps both.
    spans.sort()
    for (low, first, first_written, nbytes), (high, second, second_written, _) in itertools.pairwise(spans):
        if high < low + nbytes and (first_written or second_written):
            raise SnapshotError(
                "the memory of a shard to be written overlaps another shard's",
                shards=[first, second],
                overlap_bytes=low + nbytes - high,
            )
