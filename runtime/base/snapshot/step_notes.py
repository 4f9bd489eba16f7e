"""Compares what a rank computes in a step with what it, or an earlier process of it, has noted of the same step.

    note() ──▶ a ring in the lease page ── the agent copies it to the rank's next page ──▶ resume() ──▶ Compared

Unlike a fingerprint, a note needs no message and no finished step. Notes are lost if the rank moves to another host.

Invariant: a part may be noted several times in a step, and either process may have made calls that the other has not.
So it differs only if no digest is common to both, and is equal only if all earlier digests have come again.
"""

from collections import defaultdict
from collections.abc import Mapping

from holdfast.proto.lease import LeasePage, StepNote, Word
from holdfast.proto.messages.fingerprint import Compared

from ..state.digest import hash_of


class StepNotes:
    """The notes of one training in one process. One thread at a time."""

    def __init__(self, page: LeasePage, scope: object) -> None:
        """Only notes with the same repr() of `scope` are compared."""
        self._page = page
        self._scope = scope
        self._origin = 0
        self._earlier: dict[int, list[StepNote]] = {}
        self._current: dict[str, set[int]] = defaultdict(set)

    def resume(self, step: int, *, comparable: bool) -> None:
        """Begin a generation after `step`. Unless its steps are `comparable` with the earlier ones, drop all notes."""
        if not comparable:
            self._page.set(Word.NOTES, 0)
        self._origin = step
        self._current.clear()
        self._earlier = {}
        for note in self._page.notes():
            self._earlier.setdefault(note.key, []).append(note)

    def expects(self, step: int, part: str) -> bool:
        """Whether an earlier generation has noted this part of `step`."""
        return self._key(step, part) in self._earlier

    def contradicts(self, step: int, part: str, digest: int) -> bool:
        """Whether earlier generations have noted only other digests for this part of `step`."""
        return self.expects(step, part) and all(note.digest != digest for note in self._earlier[self._key(step, part)])

    def note(self, step: int, digests: Mapping[str, int]) -> None:
        """Note parts of the step in progress."""
        for part, digest in digests.items():
            if digest not in self._current[part]:
                self._current[part].add(digest)
                self._page.add_note(StepNote(self._key(step, part), digest, self._origin))

    def finish(self, generation: int, step: int) -> Compared:
        """End `step`, and compare the parts that both generations have noted."""
        equal = []
        different = []
        for part, digests in sorted(self._current.items()) if self._earlier else ():
            earlier = self._earlier.pop(self._key(step, part), [])
            # Two processes that resume from the same step lose the same state, so their agreement shows nothing.
            independent = {note.digest for note in earlier if note.origin != self._origin}
            if earlier and digests.isdisjoint(independent or {note.digest for note in earlier}):
                different.append(part)
            elif independent and independent <= digests:
                equal.append(part)
        self._current.clear()
        return Compared(generation, step, tuple(equal), tuple(different))

    def _key(self, step: int, part: str) -> int:
        return hash_of([ascii((self._scope, step, part)).encode()])
