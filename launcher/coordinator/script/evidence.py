"""Decides what the comparisons of one recovery show, and which doubts they settle. No I/O.

Invariant: a doubt is settled only by a comparison that can see its subject. Equal weights say nothing about a moving
average that does not influence them.
"""

from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from holdfast.proto.messages.fingerprint import BATCH, INPUTS, SAMPLES, Compared, likely_cause

from .verification import Difference

LOADER: Final = "the loader"
"""The subject of a doubt about the data. Other subjects are the names of unprotected state."""


def difference_in(rank: int, compared: Compared) -> Difference | None:
    """The difference that a rank has found, if any."""
    parts = compared.different
    return Difference(compared.step, rank, parts, likely_cause(parts)) if parts else None


@dataclass(slots=True)
class Evidence:
    """What the ranks of one generation have compared by themselves."""

    awaited: set[int] = field(default_factory=set)
    """The ranks that have announced a comparison, and have not reported it yet."""
    equal: Counter[str] = field(default_factory=Counter)
    """On how many ranks each part was equal."""
    difference: Difference | None = None
    _equal_state: set[str] = field(default_factory=set)
    _other_state: set[str] = field(default_factory=set)
    _data_sources: set[str] = field(default_factory=set)

    def record(self, rank: int, compared: Compared) -> None:
        """Add a rank's report."""
        self.difference = self.difference or difference_in(rank, compared)
        if rank in self.awaited:
            self.awaited.remove(rank)
            self.equal.update(compared.equal)
            self._equal_state.update(compared.equal_state)
            self._other_state.update(compared.other_state)
            self._data_sources.update(compared.data_sources)

    def settled(self, *, verified: bool) -> set[str]:
        """The subjects that have come back. `verified` means that all ranks have recomputed a step equally."""
        if self.awaited or self.difference is not None:
            return set()
        settled = self._equal_state - self._other_state
        if verified or INPUTS in self.equal:
            return settled | self._data_sources | {LOADER}
        has_batch = any(part == BATCH or part.startswith(SAMPLES) for part in self.equal)
        return settled | {LOADER} if has_batch else settled

    def refuted(self) -> set[str]:
        """The subjects that are known to be lost. A source of data may express the same position in another way."""
        return self._other_state - self._data_sources
