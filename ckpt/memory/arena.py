"""The layout of one half: one step of one slot's state in shared memory, readable after its writer died.

    0                4096                                  64 B aligned                    end of the memfd
    | header page    | data: each tensor 64 B aligned      | table (JSON): entries, metadata | slack |
      STATE   fill << 8 | EMPTY, FILLING, COPIED           written by the rank alone
      VERDICT fill << 8 | SEALED, CORRUPT                  written by the manager alone

    rank     begin() STATE=FILLING ▸ header, table ▸ bytes ▸ finish() STATE=COPIED
    manager  digest while COPIED ▸ still the same fill? ▸ data digest ▸ VERDICT=SEALED
    reader   STATE, then VERDICT of the same fill ▸ header, table digest ▸ (verify: data digest) ▸ STATE again

A half is SEALED or CORRUPT only if the verdict is about the fill that STATE names. So each word has one
writer and no compare-and-swap is needed: a verdict that comes late, when the next fill has begun, says
nothing. `fill` counts the times this memory was begun. Opens no files, takes no shared memory. What a dead
writer left is in program order; while it lives, "still the same STATE" also needs its stores to be seen in
order: x86 does that, elsewhere the GIL's lock around each copy does. Invariants:

* STATE is FILLING before the first other byte of a fill changes, and COPIED after the last one: one aligned
  8-byte store each. A writer killed at any instruction leaves FILLING, or one whole step.
* No length or offset from a header or table is used before it is checked against the real size of the
  mapping. What does not fit is refused; bytes are never reinterpreted.
* Step, fill, plan and incarnation are in the digested table too, so that a flipped header bit is found.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from mmap import mmap
from typing import Any, Final

from holdfast.proto.errors import HoldfastError, SnapshotCorrupt, SnapshotError, SnapshotIncomplete

from ..deprecated import install_aliases
from ..pieces import Piece
from .digest import DIGEST_BYTES, NO_PREFIX, Prefix, digest_of, digest_while
from .table import ALIGN_BYTES, HEADER_BYTES, ArenaEntry, Table, aligned, arena_bytes, layout, place

__all__ = [
    "HALVES",
    "HEADER_BYTES",
    "RESTORABLE",
    "SPARES",
    "ArenaEntry",
    "Half",
    "HalfState",
    "Table",
    "arena_bytes",
    "layout",
]

MAGIC: Final = b"HFARENA1"
VERSION: Final = 2
HALVES: Final = (0, 1)
SPARES: Final = (2, 3)
"""Further buffers of a slot, allocated when parity lags (runtime/snapshot/double_buffer.py). Parity is not computed
from them."""
PLAN_DIGEST_BYTES: Final = 32
_FILL_MAX: Final = (1 << 56) - 1
_MASK: Final = 0xFFFF_FFFF_FFFF_FFFF


class HalfState(IntEnum):
    """What a half holds."""

    EMPTY = 0  # nothing was ever begun
    FILLING = 1  # a rank writes, or died writing
    COPIED = 2  # whole; not digested yet
    SEALED = 3  # whole and digested
    CORRUPT = 4  # its bytes are not those that were sealed, or its table is not what was copied


RESTORABLE: Final = frozenset({HalfState.COPIED, HalfState.SEALED})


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
    PLAN = 16  # four words, the first one the partition's number
    EXTRA_DIGEST = 20  # two words: of the metadata's tensors, which a reader needs before it has read all data
    FROZEN_BLOCKS = 22  # leading blocks whose digest the writer supplies, because it does not rewrite them
    FROZEN_DIGEST = 23  # two words


class Half:
    """One half over a mapping. The rank that owns the slot writes it, the manager judges it, anybody reads.

    One thread at a time. Views that were handed out stay valid after release(), as long as they are kept.
    """

    def __init__(self, buffer: mmap | memoryview | bytearray, job: str, *, writable: bool = True) -> None:
        self._bytes: Final = memoryview(buffer).cast("B")
        if self._bytes.nbytes < HEADER_BYTES:
            raise SnapshotCorrupt("smaller than a header", nbytes=self._bytes.nbytes)
        self._words: Final = self._bytes[:HEADER_BYTES].cast("Q")
        self._job = digest_of(job.encode())
        self._writable = writable
        self._filling = 0  # the STATE word of the fill begun through this object
        self._placed: tuple[tuple[Piece, ...], tuple[ArenaEntry, ...], int] | None = None

    # ---- everybody ------------------------------------------------------------------------------------

    @property
    def nbytes(self) -> int:
        """Size of the arena, header and slack included."""
        return self._bytes.nbytes

    @property
    def state(self) -> HalfState:
        """What it holds now; CORRUPT for a state word that nobody writes."""
        return self.peek()[0]

    @property
    def step(self) -> int:
        """Step named by the header. Means something together with `state` only: see peek()."""
        return self._signed(HeaderWord.STEP)

    def peek(self) -> tuple[HalfState, int, int, int]:
        """State, step, fill and partition, all of the same fill, although a rank may write at this moment."""
        while True:
            word = self._words[HeaderWord.STATE]
            verdict = self._words[HeaderWord.VERDICT]
            step, partition = self._signed(HeaderWord.STEP), self._words[HeaderWord.PLAN]
            if self._words[HeaderWord.STATE] == word:
                return _state(word, verdict), step, word >> 8, partition

    def release(self) -> None:
        """Drop this object's own views, so that the mapping under it can be closed."""
        self._words.release()
        self._bytes.release()

    def check(self) -> None:
        """Raise SnapshotCorrupt unless this is an arena of our version and our job."""
        magic = self._words[HeaderWord.MAGIC].to_bytes(8, "little")
        if magic != MAGIC:
            raise SnapshotCorrupt("not an arena", magic=magic.hex())
        if self._words[HeaderWord.VERSION] != VERSION:
            raise SnapshotCorrupt("an arena of another version", version=self._words[HeaderWord.VERSION], ours=VERSION)
        if self._raw(HeaderWord.JOB, DIGEST_BYTES) != self._job:
            raise SnapshotCorrupt("an arena of another job")

    # ---- writer -----------------------------------------------------------------------------------------

    def begin(
        self, step: int, plan_digest: bytes, incarnation: int, entries: Sequence[Piece], metadata: Any
    ) -> tuple[ArenaEntry, ...]:
        """Start a fill and return where each piece goes; write all of them, then finish().

        Whatever can be refused is refused before the first store: until then the old step is whole.
        From the FILLING store on, until finish(), there is nothing to restore here.
        """
        assert self._writable, "a half opened for reading is a private copy: a snapshot in it would be lost"
        assert len(plan_digest) == PLAN_DIGEST_BYTES
        self.check()
        placed, data_end = self._place(entries)
        fill = self._words[HeaderWord.STATE] >> 8
        if fill >= _FILL_MAX:
            raise SnapshotCorrupt("a fill number that nobody reaches", fill=fill)
        fill += 1
        table = Table(step, fill, plan_digest, incarnation, placed, metadata).encoded()
        offset = aligned(data_end, ALIGN_BYTES)
        if offset + len(table) > self.nbytes:
            raise SnapshotError("the arena is too small", needed_bytes=offset + len(table), nbytes=self.nbytes)
        words = self._words
        self._filling = fill << 8 | HalfState.FILLING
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
        """Every byte is in place: the half is COPIED from this store on, whatever becomes of the writer.

        `frozen`: leading blocks with their digest from the time they were copied. The half is sealed with that digest,
        so damage to bytes that stay in place over many fills is never sealed as if it were state.
        """
        if self._filling == 0 or self._words[HeaderWord.STATE] != self._filling:
            raise SnapshotError("finish() of a fill that is not this writer's", **self._named())
        assert self._placed is not None
        self._store(HeaderWord.EXTRA_DIGEST, self._extra_digest(self._placed[1]))
        self._words[HeaderWord.FROZEN_BLOCKS] = frozen.blocks
        self._store(HeaderWord.FROZEN_DIGEST, frozen.digest)
        self._words[HeaderWord.STATE] = self._filling & ~0xFF | HalfState.COPIED
        self._filling = 0

    def clear(self) -> None:
        """Make the half EMPTY, so that nobody restores from it. Its data stays in place."""
        self._words[HeaderWord.STATE] = self._words[HeaderWord.STATE] & ~0xFF | HalfState.EMPTY

    def view(self, entry: ArenaEntry) -> memoryview:
        """The bytes of one entry. Valid as long as the view is kept, even if the arena is closed."""
        if entry.offset < HEADER_BYTES or entry.offset + entry.nbytes > self.nbytes:
            raise SnapshotCorrupt("an entry outside of its arena", name=entry.name, state=entry.state)
        return self._bytes[entry.offset : entry.offset + entry.nbytes]

    # ---- reader -----------------------------------------------------------------------------------------

    def read(self, step: int | None = None, plan_digest: bytes | None = None) -> Table:
        """The table of what this half holds, after every check but the digest of the data.

        Raises SnapshotIncomplete if it does not hold that step under that plan, whole; SnapshotCorrupt
        if what it holds contradicts itself.
        """
        self.check()
        with self._steady() as word:
            table = self._parse(self._table_bytes())
            said = (table.step, table.fill, table.plan_digest, table.incarnation)
            plan = self._raw(HeaderWord.PLAN, PLAN_DIGEST_BYTES)
            if said != (self.step, word >> 8, plan, self._words[HeaderWord.INCARNATION]):
                raise SnapshotCorrupt("header and table disagree", **self._named(), table_step=table.step)
        if step is not None and table.step != step:
            raise SnapshotIncomplete("the half holds another step", **self._named(), wanted=step)
        if plan_digest is not None and table.plan_digest != plan_digest:
            ours, theirs = plan_digest.hex()[:12], table.plan_digest.hex()[:12]
            raise SnapshotIncomplete("the half holds another plan", **self._named(), plan=theirs, wanted=ours)
        return table

    def verify(self, digest: Callable[[], bytes | None] | None = None) -> None:
        """Compare the digest of all data with what was sealed. SnapshotCorrupt names both digests.

        `digest`: computes it instead, for a caller that has digested some of the data already.
        """
        self.check()
        with self._steady() as word:
            if _state(word, self._words[HeaderWord.VERDICT]) is not HalfState.SEALED:
                raise SnapshotIncomplete("the half is not digested yet", **self._named())
            sealed = self._raw(HeaderWord.DATA_DIGEST, DIGEST_BYTES).hex()
            self._table_bytes()
            found = digest() if digest else digest_while(self.data(), lambda: self._words[HeaderWord.STATE] == word)
            if found is None or found.hex() != sealed:
                named = {**self._named(), "sealed": sealed, "found": found.hex() if found else ""}
                raise SnapshotCorrupt("the data is not what was sealed", **named)

    def verify_extra(self, table: Table) -> None:
        """Raise SnapshotCorrupt unless the tensors of the metadata are what the writer stored."""
        with self._steady() as word:
            if word >> 8 != table.fill:
                raise SnapshotIncomplete("the half was overwritten while it was read", step=table.step)
            if self._extra_digest(table.entries) != self._raw(HeaderWord.EXTRA_DIGEST, DIGEST_BYTES):
                raise SnapshotCorrupt("the metadata's tensors are not what was written", **self._named())

    def table(self) -> Table:
        """The same as read() without arguments."""
        return self.read()

    def data(self) -> memoryview:
        """The bytes that the data digest covers."""
        return self._span(HeaderWord.DATA_OFFSET, HeaderWord.DATA_BYTES)

    def frozen(self) -> Prefix:
        """What the writer passed to finish()."""
        return Prefix(self._words[HeaderWord.FROZEN_BLOCKS], self._raw(HeaderWord.FROZEN_DIGEST, DIGEST_BYTES))

    def confirm(self, table: Table) -> None:
        """Raise SnapshotIncomplete if a new fill began since `table` was read: call it after copying out."""
        if self._words[HeaderWord.STATE] != (table.fill << 8 | HalfState.COPIED):
            raise SnapshotIncomplete("the half was overwritten while it was read", step=table.step)

    # ---- manager ----------------------------------------------------------------------------------------

    def format(self) -> None:
        """Make new memory an EMPTY arena of this job."""
        self._words[HeaderWord.VERSION] = VERSION
        self._store(HeaderWord.JOB, self._job)
        self._words[HeaderWord.STATE] = HalfState.EMPTY
        self._words[HeaderWord.MAGIC] = int.from_bytes(MAGIC, "little")

    def judge(self) -> tuple[int, bytes | HoldfastError] | None:
        """(fill, digest of its data, or what is wrong with it); None if there is nothing whole to judge.

        Takes time; stores nothing. That STATE still names the same fill *after* the last byte was read
        proves that no byte changed meanwhile: a writer stores FILLING first.
        """
        word = self._words[HeaderWord.STATE]
        if _state(word, self._words[HeaderWord.VERDICT]) is not HalfState.COPIED:
            return None
        try:
            self.verify_extra(self.read())
            digest = digest_while(self.data(), lambda: self._words[HeaderWord.STATE] == word, self.frozen())
        except SnapshotError as error:
            return (word >> 8, error) if self._words[HeaderWord.STATE] == word else None
        if digest is None or self._words[HeaderWord.STATE] != word:
            return None
        return word >> 8, digest

    def judged(self, fill: int, verdict: HalfState) -> bool:
        """Whether that is the verdict about `fill`."""
        return self._words[HeaderWord.VERDICT] == fill << 8 | verdict

    def seal(self, fill: int, digest: bytes) -> None:
        """Store the digest of `fill`, once: a second one would hide what changed since the first."""
        if self._words[HeaderWord.VERDICT] >> 8 == fill:
            return
        self._store(HeaderWord.DATA_DIGEST, digest)
        self._words[HeaderWord.VERDICT] = fill << 8 | HalfState.SEALED

    def condemn(self, fill: int) -> None:
        """`fill` is not to be restored from."""
        self._words[HeaderWord.VERDICT] = fill << 8 | HalfState.CORRUPT

    # ---- protector ------------------------------------------------------------------------------------

    @property
    def memory(self) -> memoryview:
        """All of it, header included."""
        return self._bytes

    def word(self, word: HeaderWord) -> int:
        """One word of the header."""
        return self._words[word]

    def holds(self, fill: int) -> bool:
        """Whether STATE names that fill, whole: true after bytes were taken means that they are its bytes."""
        return self._words[HeaderWord.STATE] == fill << 8 | HalfState.COPIED

    def sealed_digest(self) -> bytes:
        """The digest of the data that was stored with the last verdict."""
        return self._raw(HeaderWord.DATA_DIGEST, DIGEST_BYTES)

    # ---- inside -----------------------------------------------------------------------------------------

    def _place(self, entries: Sequence[Piece]) -> tuple[tuple[ArenaEntry, ...], int]:
        """Entries with their offsets. A training job asks the same at each step: remembered."""
        asked = tuple(entries)
        if self._placed is None or self._placed[0] != asked:
            self._placed = asked, *place(asked)
        return self._placed[1], self._placed[2]

    @contextlib.contextmanager
    def _steady(self) -> Iterator[int]:
        """The STATE word, of one whole fill that is not condemned, during the whole block.

        If a writer overtook the block, that is the error, whatever it found: a table that is half of the
        next fill is no corruption.
        """
        word = self._words[HeaderWord.STATE]
        state = _state(word, self._words[HeaderWord.VERDICT])
        if state is HalfState.CORRUPT:
            raise SnapshotCorrupt("the half is marked corrupt", **self._named())
        if state not in RESTORABLE:
            raise SnapshotIncomplete(f"the half is {state.name}", **self._named())
        try:
            yield word
        except SnapshotError as error:
            if self._words[HeaderWord.STATE] == word:
                raise
            raise SnapshotIncomplete("the half was overwritten while it was read", **self._named()) from error
        if self._words[HeaderWord.STATE] != word:
            raise SnapshotIncomplete("the half was overwritten while it was read", **self._named())

    def _named(self) -> dict[str, int]:
        return {"step": self.step, "fill": self._words[HeaderWord.STATE] >> 8}

    def _span(self, offset_word: HeaderWord, bytes_word: HeaderWord) -> memoryview:
        """A region that the header names, if it lies in the arena."""
        offset, length = self._words[offset_word], self._words[bytes_word]
        if offset < HEADER_BYTES or offset + length > self.nbytes:
            where = offset_word.name.partition("_")[0].lower()
            raise SnapshotCorrupt(
                f"the {where} does not lie in the arena", offset=offset, length=length, nbytes=self.nbytes
            )
        return self._bytes[offset : offset + length]

    def _extra_digest(self, entries: Iterable[ArenaEntry]) -> bytes:
        return digest_of(b"", *(self.view(entry) for entry in entries if entry.state == "extra"))

    def _table_bytes(self) -> bytes:
        """A private copy of the table, so that what was digested is what is parsed."""
        raw = bytes(self._span(HeaderWord.TABLE_OFFSET, HeaderWord.TABLE_BYTES))
        if digest_of(raw) != self._raw(HeaderWord.TABLE_DIGEST, DIGEST_BYTES):
            raise SnapshotCorrupt("the table is not what was written", **self._named())
        return raw

    def _parse(self, raw: bytes) -> Table:
        """The table, if every entry lies in the data."""
        first, length = self._words[HeaderWord.DATA_OFFSET], self.data().nbytes
        try:
            return Table.decoded(raw, first, first + length)
        except (ValueError, KeyError, TypeError, RecursionError, HoldfastError) as error:
            raise SnapshotCorrupt("the table cannot be read", **self._named(), reason=str(error)) from error

    def _signed(self, word: HeaderWord) -> int:
        value = self._words[word]
        return value - (1 << 64) if value >> 63 else value

    def _raw(self, word: HeaderWord, length: int) -> bytes:
        return bytes(self._bytes[word * 8 : word * 8 + length])

    def _store(self, word: HeaderWord, raw: bytes) -> None:
        self._bytes[word * 8 : word * 8 + len(raw)] = raw


def _state(word: int, verdict: int) -> HalfState:
    """The half's state: the rank's word, or the manager's if it judged this very fill."""
    state = word & 0xFF
    if (
        state == HalfState.COPIED
        and verdict >> 8 == word >> 8
        and verdict & 0xFF in (HalfState.SEALED, HalfState.CORRUPT)
    ):
        return HalfState(verdict & 0xFF)
    return HalfState(state) if state <= HalfState.COPIED else HalfState.CORRUPT


install_aliases(globals())
