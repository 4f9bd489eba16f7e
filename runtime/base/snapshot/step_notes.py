"""Compares what a rank computes in a step with what it, or an earlier process of it, has noted of the same step.

    note() ──▶ a ring in the lease page ── the agent copies it to the rank's next page ──▶ resume() ──▶ Compared

Unlike a fingerprint, a note needs no message and no finished step. Notes are lost if the rank moves to another host.

Invariant: a part may be noted several times in a step, and either process may have made calls that the other has not.
So it differs only if no digest is common to both, and is equal only if all earlier digests have come again.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Mapping
from typing import Final

from holdfast.proto.lease import NOTE_RING, LeasePage, StepNote, Word
from holdfast.proto.messages.fingerprint import Compared
from holdfast.proto.recovery.disputes import Verdict, weigh

from ..state.digest import hash_of

_DISPUTED: Final = "disputed "
_STEP_BITS: Final = 26
_PART_BITS: Final = 22
_STEP_MASK: Final = (1 << _STEP_BITS) - 1
_SCOPE_SHIFT: Final = _STEP_BITS + _PART_BITS


class StepNotes:
    """The notes of one training in one process. One thread at a time."""

    def __init__(self, page: LeasePage, scope: object, *, has_survivors: bool = False) -> None:
        """Only notes with the same repr() of `scope` are compared.

        With `has_survivors`, all processes are new only after a dispute, so the first one shows nothing about noise.
        """
        self._has_survivors = has_survivors
        self._page = page
        self._scope = hash_of([ascii(scope).encode()]) >> _SCOPE_SHIFT
        self._origin = 0
        self._earlier: dict[int, list[StepNote]] = {}
        self._current: dict[str, set[int]] = defaultdict(set)
        self._unreported: set[str] = set()
        self._lasting = deque[StepNote](maxlen=NOTE_RING // 8)
        self._count = 0

    def resume(self, step: int, *, comparable: bool) -> None:
        """Begin a generation after `step`. Unless its steps are `comparable` with the earlier ones, drop all notes."""
        if not comparable:
            self._page.set(Word.NOTES, 0)
        self._origin = step
        self._current.clear()
        self._earlier = {}
        for note in self._page.notes():
            self._earlier.setdefault(note.key, []).append(note)

    def withhold_after(self, step: int) -> None:
        """Pass no earlier note of a later step to the next process, whose history may have diverged unseen by then."""
        notes = dict.fromkeys(self._page.notes())
        self._page.set(Word.NOTES, 0)
        for note in notes:
            if note.key >> _SCOPE_SHIFT != self._scope or note.key & _STEP_MASK <= step & _STEP_MASK:
                self._page.add_note(note)

    def expects(self, step: int, part: str) -> bool:
        """Whether an earlier generation has noted this part of `step`."""
        return self._key(step, part) in self._earlier

    def note(self, step: int, digests: Mapping[str, int], *, reported: bool = True, lasting: bool = False) -> None:
        """Note parts of the step in progress.

        Args:
            step: Its number.
            digests: By the names of the parts.
            reported: Whether finish() compares them. verdicts() does so in any case.
            lasting: Whether the step follows a snapshot, so that its notes must outlast those of later steps.
        """
        for part, digest in digests.items():
            if not reported and part not in self._current:
                self._unreported.add(part)
            if digest not in self._current[part]:
                self._current[part].add(digest)
                self._add(StepNote(self._key(step, part), digest, self._origin), lasting=lasting)

    def _add(self, note: StepNote, *, lasting: bool) -> None:
        self._page.add_note(note)
        if lasting:
            self._lasting.append(note)
        self._count += 1
        for old in self._lasting if self._count % (NOTE_RING // 2) == 0 else ():
            self._page.add_note(old)

    def verdicts(self, step: int) -> dict[str, Verdict]:
        """Weigh each part that the step in progress has noted so far."""
        found = {}
        for part, digests in self._current.items():
            earlier = self._earlier.get(self._key(step, part), ())
            disputed = {note.digest for note in self._earlier.get(self._key(step, _DISPUTED + part), ())}
            first = {note.digest for note in earlier if note.origin != self._origin} - disputed
            siblings = {note.digest for note in earlier if note.origin == self._origin}
            if self._has_survivors:
                first = {note.digest for note in earlier} - disputed
                siblings = disputed if len(disputed) > 1 else set()
            found[part] = weigh(part, digests, first=first, disputed=disputed, siblings=siblings)
        return found

    def dispute(self, step: int, parts: Iterable[str]) -> list[StepNote]:
        """Record that these parts of the step in progress differ from its first computation."""
        notes = [
            StepNote(self._key(step, _DISPUTED + part), digest, self._origin)
            for part in parts
            for digest in self._current[part]
        ]
        for note in notes:
            self._add(note, lasting=True)
        return notes

    def inherit(self, notes: Iterable[StepNote]) -> None:
        """Add what dispute() has returned in an earlier launch."""
        for note in notes:
            self._earlier.setdefault(note.key, []).append(note)

    def finish(self, generation: int, step: int) -> Compared:
        """End `step`, and compare the parts that both generations have noted."""
        equal = []
        different = []
        for part in sorted(self._current.keys() - self._unreported) if self._earlier else ():
            digests = self._current[part]
            earlier = self._earlier.pop(self._key(step, part), [])
            # Two processes that resume from the same step lose the same state, so their agreement shows nothing.
            independent = {note.digest for note in earlier if note.origin != self._origin}
            if earlier and digests.isdisjoint(independent or {note.digest for note in earlier}):
                different.append(part)
            elif independent and independent <= digests:
                equal.append(part)
        self._current.clear()
        self._unreported.clear()
        return Compared(generation, step, tuple(equal), tuple(different))

    def _key(self, step: int, part: str) -> int:
        of_part = hash_of([part.encode(errors="replace")]) >> (64 - _PART_BITS)
        return self._scope << _SCOPE_SHIFT | of_part << _STEP_BITS | step & _STEP_MASK
