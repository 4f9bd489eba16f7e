"""The layout of a snapshot buffer: one step of one slot's state in shared memory, readable after its writer dies.

A *fill* is one write of a snapshot into the buffer, and fills are numbered consecutively.

    0                4096                                  64 B aligned                    end of the memfd
    | header page    | data: each tensor 64 B aligned      | table (JSON): entries, metadata | slack |
      STATE   fill << 8 | EMPTY, FILLING, COPIED           written only by the rank
      VERDICT fill << 8 | SEALED, CORRUPT                  written only by the manager

    rank     begin() STATE=FILLING ▸ header, table ▸ bytes ▸ finish() STATE=COPIED
    manager  digest while COPIED ▸ still the same fill? ▸ data digest ▸ VERDICT=SEALED
    reader   STATE, then VERDICT of the same fill ▸ header, table digest ▸ (verify: data digest) ▸ STATE again

A buffer is SEALED or CORRUPT only if VERDICT and STATE refer to the same fill. Each word therefore has one writer and
needs no compare-and-swap: a verdict that arrives after the next fill has begun is ignored.

The stores of a dead writer are seen in program order. While the writer is alive, the check that STATE is unchanged also
requires its stores to become visible in order. x86 guarantees that, and on other CPUs the GIL's lock around each copy
does. This module opens no files and allocates no shared memory. Invariants:

* STATE becomes FILLING before any other byte of a fill changes, and COPIED after the last one, each by one aligned
  8-byte store. The COPIED store is the commit point: a killed writer leaves either FILLING or one complete step.
* Every length and offset from a header or table is checked against the real size of the mapping before it is used.
  Values that do not fit are rejected, and bytes are never reinterpreted.
* The step, fill, plan and incarnation are repeated in the digested table, so a flipped header bit is detected.
"""

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from mmap import mmap
from typing import Any, Final

from holdfast.proto.errors import HoldfastError, SnapshotCorrupt, SnapshotError, SnapshotIncomplete

from ..pieces import Piece
from .digest import DIGEST_BYTES, NO_PREFIX, Prefix, digest_of, digest_while
from .table import ALIGN_BYTES, HEADER_BYTES, ArenaEntry, Table, aligned, place

MAGIC: Final = b"HFARENA1"
VERSION: Final = 2
BUFFERS: Final = (0, 1)
SPARES: Final = (2, 3)
"""Extra buffers of a slot, allocated when parity lags (runtime/base/snapshot/double_buffer.py). Parity is not computed
from them.
"""
PLAN_DIGEST_BYTES: Final = 32
_FILL_MAX: Final = (1 << 56) - 1
_MASK: Final = 0xFFFF_FFFF_FFFF_FFFF


class BufferState(IntEnum):
    """The state of a snapshot buffer."""

    EMPTY = 0  # holds no snapshot
    FILLING = 1  # a rank is writing, or died while writing
    COPIED = 2  # complete but not yet digested
    SEALED = 3  # complete and digested
    CORRUPT = 4  # the data changed after sealing, or the table changed after copying


RESTORABLE: Final = frozenset({BufferState.COPIED, BufferState.SEALED})


class HeaderWord(IntEnum):
    """Index of each 8-byte word of the header."""

    MAGIC = 0
    VERSION = 1
    STATE = 2
    VERDICT = 3
    STEP = 4  # two's complement
    INCARNATION = 5
    TABLE_OFFSET = 6
    TABLE_BYTES = 7
    DATA_OFFSET = 8
    DATA_BYTES = 9
    TABLE_DIGEST = 10  # two words
    DATA_DIGEST = 12  # two words, written by the manager before VERDICT
    JOB = 14  # two words
    PLAN = 16  # four words; the first is the number of the layer partition
    EXTRA_DIGEST = 20  # two words: digest of the metadata's tensors, which a reader needs before it has read all data
    FROZEN_BLOCKS = 22  # leading blocks whose digest the writer supplies, because it does not rewrite them
    FROZEN_DIGEST = 23  # two words


class ArenaBuffer:
    """One snapshot buffer. The slot's rank writes it, the snapshot manager seals it, and any process may read it.

    Not thread-safe. Views that it has returned remain valid after release() for as long as they are referenced.

    Args:
        buffer: The mapped memory, starting with the header page.
        job: The id of the job that the buffer belongs to.
        writable: Whether snapshots may be written through this object.

    Raises:
        SnapshotCorrupt: `buffer` is smaller than the header.
    """

    def __init__(self, buffer: mmap | memoryview | bytearray, job: str, *, writable: bool = True) -> None:
        self._bytes: Final = memoryview(buffer).cast("B")
        if self._bytes.nbytes < HEADER_BYTES:
            raise SnapshotCorrupt("the snapshot buffer is smaller than its header", nbytes=self._bytes.nbytes)
        self._words: Final = self._bytes[:HEADER_BYTES].cast("Q")
        self._job = digest_of(job.encode())
        self._writable = writable
        self._filling = 0  # the STATE word of the fill that this object started
        self._placed: tuple[tuple[Piece, ...], tuple[ArenaEntry, ...], int] | None = None

    # ---- all processes--------------------------------------------------------------------------------

    @property
    def nbytes(self) -> int:
        """The size of the buffer, including the header and the slack."""
        return self._bytes.nbytes

    @property
    def state(self) -> BufferState:
        """The current state. An invalid state word reads as CORRUPT."""
        return self.peek()[0]

    @property
    def step(self) -> int:
        """The step in the header. It is meaningful only together with `state`; peek() reads both consistently."""
        return self._signed(HeaderWord.STEP)

    def peek(self) -> tuple[BufferState, int, int, int]:
        """Return (state, step, fill, partition) of a single fill, even while a rank is writing."""
        while True:
            word = self._words[HeaderWord.STATE]
            verdict = self._words[HeaderWord.VERDICT]
            step, partition = self._signed(HeaderWord.STEP), self._words[HeaderWord.PLAN]
            if self._words[HeaderWord.STATE] == word:
                return _state(word, verdict), step, word >> 8, partition

    def release(self) -> None:
        """Release this object's own views, so that the underlying mapping can be closed."""
        self._words.release()
        self._bytes.release()

    def check(self) -> None:
        """Raise SnapshotCorrupt unless the header has the expected magic number, version and job."""
        magic = self._words[HeaderWord.MAGIC].to_bytes(8, "little")
        if magic != MAGIC:
            raise SnapshotCorrupt("the memory is not a snapshot buffer", magic=magic.hex())
        if self._words[HeaderWord.VERSION] != VERSION:
            raise SnapshotCorrupt(
                "the snapshot buffer has another format version", version=self._words[HeaderWord.VERSION], ours=VERSION
            )
        if self._raw(HeaderWord.JOB, DIGEST_BYTES) != self._job:
            raise SnapshotCorrupt("the snapshot buffer belongs to another job")

    # ---- writer -----------------------------------------------------------------------------------------

    def begin(
        self, step: int, plan_digest: bytes, incarnation: int, entries: Sequence[Piece], metadata: Any
    ) -> tuple[ArenaEntry, ...]:
        """Start a fill. The caller must then write every piece and call finish().

        All checks precede the first store, so an error leaves the previous snapshot intact. From the FILLING store
        until finish(), the buffer holds nothing that can be restored.

        Args:
            step: The step of the snapshot.
            plan_digest: The 32-byte digest of the job's plan.
            incarnation: The incarnation of the writing rank.
            entries: The tensor pieces that will be written.
            metadata: A JSON value to store in the table.

        Returns:
            The pieces with their offsets.

        Raises:
            SnapshotError: The buffer is too small, or a piece is listed twice.
            SnapshotCorrupt: The header is invalid.
        """
        assert self._writable, "a read-only buffer is a private copy: a snapshot written to it would be lost"
        assert len(plan_digest) == PLAN_DIGEST_BYTES
        self.check()
        placed, data_end = self._place(entries)
        fill = self._words[HeaderWord.STATE] >> 8
        if fill >= _FILL_MAX:
            raise SnapshotCorrupt("the fill counter is impossibly large", fill=fill)
        fill += 1
        table = Table(step, fill, plan_digest, incarnation, placed, metadata).encoded()
        offset = aligned(data_end, ALIGN_BYTES)
        if offset + len(table) > self.nbytes:
            raise SnapshotError(
                "the snapshot buffer is too small", needed_bytes=offset + len(table), nbytes=self.nbytes
            )
        words = self._words
        self._filling = fill << 8 | BufferState.FILLING
        words[HeaderWord.STATE] = self._filling
        words[HeaderWord.STEP] = step & _MASK
        words[HeaderWord.INCARNATION] = incarnation & _MASK
        words[HeaderWord.TABLE_OFFSET] = offset
        words[HeaderWord.TABLE_BYTES] = len(table)
        words[HeaderWord.DATA_OFFSET] = HEADER_BYTES
        words[HeaderWord.DATA_BYTES] = data_end - HEADER_BYTES
        self._store(HeaderWord.PLAN, plan_digest)
        self._store(HeaderWord.TABLE_DIGEST, digest_of(table))
        self._bytes[offset : offset + len(table)] = table
        return placed

    def finish(self, frozen: Prefix = NO_PREFIX) -> None:
        """Commit the fill by storing COPIED. From then on the snapshot survives the writer's death.

        Args:
            frozen: Leading blocks that were not rewritten, with their digest from when they were copied. The buffer is
                sealed with that digest, so damage to bytes that stay in place over many fills is never sealed as valid.

        Raises:
            SnapshotError: This object did not start the current fill.
        """
        if self._filling == 0 or self._words[HeaderWord.STATE] != self._filling:
            raise SnapshotError("finish() was called for a fill that this writer did not start", **self._error_fields())
        assert self._placed is not None
        self._store(HeaderWord.EXTRA_DIGEST, self._extra_digest(self._placed[1]))
        self._words[HeaderWord.FROZEN_BLOCKS] = frozen.blocks
        self._store(HeaderWord.FROZEN_DIGEST, frozen.digest)
        self._words[HeaderWord.STATE] = self._filling & ~0xFF | BufferState.COPIED
        self._filling = 0

    def clear(self) -> None:
        """Mark the buffer EMPTY, so that it is not restored from. Its data stays in place."""
        self._words[HeaderWord.STATE] = self._words[HeaderWord.STATE] & ~0xFF | BufferState.EMPTY

    def view(self, entry: ArenaEntry) -> memoryview:
        """Return the bytes of one entry.

        Args:
            entry: An entry from begin() or from the table.

        Returns:
            A view that stays valid while it is referenced, even if the buffer is closed.

        Raises:
            SnapshotCorrupt: The entry is out of bounds.
        """
        if entry.offset < HEADER_BYTES or entry.offset + entry.nbytes > self.nbytes:
            raise SnapshotCorrupt("an entry is outside its snapshot buffer", name=entry.name, state=entry.state)
        return self._bytes[entry.offset : entry.offset + entry.nbytes]

    # ---- reader -----------------------------------------------------------------------------------------

    def read(self, step: int | None = None, plan_digest: bytes | None = None) -> Table:
        """Read the table after performing every check except that of the data digest.

        Args:
            step: If given, the step that the buffer must hold.
            plan_digest: If given, the plan that the snapshot must have been taken under.

        Returns:
            The snapshot's table.

        Raises:
            SnapshotIncomplete: The buffer holds no complete snapshot of that step and plan.
            SnapshotCorrupt: The buffer's contents are inconsistent.
        """
        self.check()
        with self._stable_fill() as word:
            table = self._parse(self._table_bytes())
            recorded = (table.step, table.fill, table.plan_digest, table.incarnation)
            plan = self._raw(HeaderWord.PLAN, PLAN_DIGEST_BYTES)
            if recorded != (self.step, word >> 8, plan, self._words[HeaderWord.INCARNATION]):
                raise SnapshotCorrupt(
                    "the snapshot's header and table disagree", **self._error_fields(), table_step=table.step
                )
        if step is not None and table.step != step:
            raise SnapshotIncomplete("the snapshot buffer holds another step", **self._error_fields(), wanted=step)
        if plan_digest is not None and table.plan_digest != plan_digest:
            wanted_plan, found_plan = plan_digest.hex()[:12], table.plan_digest.hex()[:12]
            raise SnapshotIncomplete(
                "the snapshot buffer holds another plan", **self._error_fields(), plan=found_plan, wanted=wanted_plan
            )
        return table

    def verify(self, digest: Callable[[], bytes | None] | None = None) -> None:
        """Compare the digest of all data with the sealed digest.

        Args:
            digest: Computes the digest instead, for a caller that has already digested some of the data.

        Raises:
            SnapshotCorrupt: The digests differ. The error includes both.
            SnapshotIncomplete: The buffer is not sealed, or was overwritten during the check.
        """
        self.check()
        with self._stable_fill() as word:
            if _state(word, self._words[HeaderWord.VERDICT]) is not BufferState.SEALED:
                raise SnapshotIncomplete("the snapshot is not sealed yet", **self._error_fields())
            sealed = self._raw(HeaderWord.DATA_DIGEST, DIGEST_BYTES).hex()
            self._table_bytes()
            found = digest() if digest else digest_while(self.data(), lambda: self._words[HeaderWord.STATE] == word)
            if found is None or found.hex() != sealed:
                named = {**self._error_fields(), "sealed": sealed, "found": found.hex() if found else ""}
                raise SnapshotCorrupt("the snapshot's data does not match its sealed digest", **named)

    def verify_extra(self, table: Table) -> None:
        """Check the digest of the tensors in the metadata.

        Args:
            table: The result of read().

        Raises:
            SnapshotCorrupt: The tensors changed after they were written.
            SnapshotIncomplete: The buffer was overwritten since `table` was read.
        """
        with self._stable_fill() as word:
            if word >> 8 != table.fill:
                raise SnapshotIncomplete("the snapshot was overwritten while it was read", step=table.step)
            if self._extra_digest(table.entries) != self._raw(HeaderWord.EXTRA_DIGEST, DIGEST_BYTES):
                raise SnapshotCorrupt(
                    "the tensors in the snapshot's metadata do not match their digest", **self._error_fields()
                )

    def data(self) -> memoryview:
        """Return the bytes that the data digest covers."""
        return self._span(HeaderWord.DATA_OFFSET, HeaderWord.DATA_BYTES)

    def frozen(self) -> Prefix:
        """Return the frozen prefix that the writer passed to finish()."""
        return Prefix(self._words[HeaderWord.FROZEN_BLOCKS], self._raw(HeaderWord.FROZEN_DIGEST, DIGEST_BYTES))

    def confirm(self, table: Table) -> None:
        """Raise SnapshotIncomplete if a new fill began since `table` was read. Call this after copying data out."""
        if self._words[HeaderWord.STATE] != (table.fill << 8 | BufferState.COPIED):
            raise SnapshotIncomplete("the snapshot was overwritten while it was read", step=table.step)

    # ---- manager ----------------------------------------------------------------------------------------

    def format(self) -> None:
        """Initialise new memory as an EMPTY buffer of this job."""
        self._words[HeaderWord.VERSION] = VERSION
        self._store(HeaderWord.JOB, self._job)
        self._words[HeaderWord.STATE] = BufferState.EMPTY
        self._words[HeaderWord.MAGIC] = int.from_bytes(MAGIC, "little")

    def judge(self) -> tuple[int, bytes | HoldfastError] | None:
        """Check and digest a COPIED snapshot. This reads all data and writes nothing.

        A writer stores FILLING first, so if STATE is unchanged after the last byte was read, no byte changed in
        between.

        Returns:
            (fill, data digest), or (fill, error) if the snapshot is damaged. None if the buffer is not COPIED or was
            overwritten during the call.
        """
        word = self._words[HeaderWord.STATE]
        if _state(word, self._words[HeaderWord.VERDICT]) is not BufferState.COPIED:
            return None
        try:
            self.verify_extra(self.read())
            digest = digest_while(self.data(), lambda: self._words[HeaderWord.STATE] == word, self.frozen())
        except SnapshotError as error:
            return (word >> 8, error) if self._words[HeaderWord.STATE] == word else None
        if digest is None or self._words[HeaderWord.STATE] != word:
            return None
        return word >> 8, digest

    def judged(self, fill: int, verdict: BufferState) -> bool:
        """Whether `verdict` is the stored verdict for `fill`."""
        return self._words[HeaderWord.VERDICT] == fill << 8 | verdict

    def seal(self, fill: int, digest: bytes) -> None:
        """Seal `fill` with `digest` unless it already has a verdict, because a second digest would hide any change."""
        if self._words[HeaderWord.VERDICT] >> 8 == fill:
            return
        self._store(HeaderWord.DATA_DIGEST, digest)
        self._words[HeaderWord.VERDICT] = fill << 8 | BufferState.SEALED

    def condemn(self, fill: int) -> None:
        """Mark `fill` as CORRUPT, so that it is not restored from."""
        self._words[HeaderWord.VERDICT] = fill << 8 | BufferState.CORRUPT

    # ---- parity service-------------------------------------------------------------------------------

    @property
    def memory(self) -> memoryview:
        """The entire buffer, including the header."""
        return self._bytes

    def word(self, word: HeaderWord) -> int:
        """Return one word of the header."""
        return self._words[word]

    def holds(self, fill: int) -> bool:
        """Whether the buffer holds the complete `fill`. If true after a read, the bytes read belong to that fill."""
        return self._words[HeaderWord.STATE] == fill << 8 | BufferState.COPIED

    def sealed_digest(self) -> bytes:
        """Return the data digest that was stored with the last verdict."""
        return self._raw(HeaderWord.DATA_DIGEST, DIGEST_BYTES)

    # ---- internals--------------------------------------------------------------------------------------

    def _place(self, entries: Sequence[Piece]) -> tuple[tuple[ArenaEntry, ...], int]:
        """Assign offsets to the entries. The result is cached, because a job has the same entries at every step."""
        pieces = tuple(entries)
        if self._placed is None or self._placed[0] != pieces:
            self._placed = pieces, *place(pieces)
        return self._placed[1], self._placed[2]

    @contextlib.contextmanager
    def _stable_fill(self) -> Iterator[int]:
        """Yield the STATE word of a complete, uncorrupted fill, and raise if it changes during the block.

        If a writer overwrites the buffer during the block, that replaces any error that the block raised, because a
        table that is partly from the next fill is not corruption.
        """
        word = self._words[HeaderWord.STATE]
        state = _state(word, self._words[HeaderWord.VERDICT])
        if state is BufferState.CORRUPT:
            raise SnapshotCorrupt("the snapshot is marked corrupt", **self._error_fields())
        if state not in RESTORABLE:
            raise SnapshotIncomplete(f"the snapshot buffer is {state.name}", **self._error_fields())
        try:
            yield word
        except SnapshotError as error:
            if self._words[HeaderWord.STATE] == word:
                raise
            raise SnapshotIncomplete(
                "the snapshot was overwritten while it was read", **self._error_fields()
            ) from error
        if self._words[HeaderWord.STATE] != word:
            raise SnapshotIncomplete("the snapshot was overwritten while it was read", **self._error_fields())

    def _error_fields(self) -> dict[str, int]:
        return {"step": self.step, "fill": self._words[HeaderWord.STATE] >> 8}

    def _span(self, offset_word: HeaderWord, bytes_word: HeaderWord) -> memoryview:
        """Return a region that the header describes, after checking its bounds."""
        offset, length = self._words[offset_word], self._words[bytes_word]
        if offset < HEADER_BYTES or offset + length > self.nbytes:
            where = offset_word.name.partition("_")[0].lower()
            raise SnapshotCorrupt(
                f"the {where} is outside the snapshot buffer", offset=offset, length=length, nbytes=self.nbytes
            )
        return self._bytes[offset : offset + length]

    def _extra_digest(self, entries: Iterable[ArenaEntry]) -> bytes:
        return digest_of(b"", *(self.view(entry) for entry in entries if entry.state == "extra"))

    def _table_bytes(self) -> bytes:
        """Return a verified private copy of the table, so that the digested bytes are the ones that get parsed."""
        raw = bytes(self._span(HeaderWord.TABLE_OFFSET, HeaderWord.TABLE_BYTES))
        if digest_of(raw) != self._raw(HeaderWord.TABLE_DIGEST, DIGEST_BYTES):
            raise SnapshotCorrupt("the snapshot's table does not match its digest", **self._error_fields())
        return raw

    def _parse(self, raw: bytes) -> Table:
        """Parse the table and check that every entry is within the data region."""
        first, length = self._words[HeaderWord.DATA_OFFSET], self.data().nbytes
        try:
            return Table.decoded(raw, first, first + length)
        except (ValueError, KeyError, TypeError, RecursionError, HoldfastError) as error:
            raise SnapshotCorrupt(
                "the snapshot's table cannot be read", **self._error_fields(), reason=str(error)
            ) from error

    def _signed(self, word: HeaderWord) -> int:
        value = self._words[word]
        return value - (1 << 64) if value >> 63 else value

    def _raw(self, word: HeaderWord, length: int) -> bytes:
        return bytes(self._bytes[word * 8 : word * 8 + length])

    def _store(self, word: HeaderWord, raw: bytes) -> None:
        self._bytes[word * 8 : word * 8 + len(raw)] = raw


def _state(word: int, verdict: int) -> BufferState:
    """Return the buffer's state: the manager's verdict if it refers to this fill, otherwise the rank's state."""
    state = word & 0xFF
    if (
        state == BufferState.COPIED
        and verdict >> 8 == word >> 8
        and verdict & 0xFF in (BufferState.SEALED, BufferState.CORRUPT)
    ):
        return BufferState(verdict & 0xFF)
    return BufferState(state) if state <= BufferState.COPIED else BufferState.CORRUPT
