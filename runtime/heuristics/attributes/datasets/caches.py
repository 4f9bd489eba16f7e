"""Decides which of the changing attributes of a dataset or a collator are caches. It touches none of them.

how an attribute changes                          what it is    after a restart
outside of reads, or an item changes again        progress      it is restored
a few reads fill it                               either        those reads are repeated, which is right for both
many reads fill it with samples                   a cache       attributes.py decides
many reads fill it otherwise                      progress      it is restored
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from ...limits import FILLS_MAX, READS_MAX
from .changes import Change


@dataclass(frozen=True, slots=True)
class Update:
    """An attribute's new state, and how it differs from the last one."""

    state: bytes
    changes: set[Change]


@dataclass(frozen=True, slots=True)
class Read:
    """The read of one batch."""

    has_drawn: bool
    """Whether it has advanced a random generator."""
    describe: Callable[[], bytes | None]
    """Returns all that is needed to repeat it, or None if that cannot be stored."""


class Caches:
    """The attributes that have only filled up so far, by name, and the reads that have filled them."""

    def __init__(self) -> None:
        self.reads: list[bytes] = []
        self.refills: dict[str, dict[bytes, int]] = {}
        """For each state of an attribute, the index of the read that has produced it."""
        self.left: set[str] = set()
        """The caches that repeated reads do not fill again."""
        self.unstored: set[str] = set()
        """Those of them that are too large to store, or hold objects."""
        self.first_fills: dict[str, tuple[bytes, int]] = {}
        """The first of the refills of each cache. Repeating that read shows whether the data has changed."""
        self.progress: set[str] = set()
        self._not_data: set[str] = set()  # These have received something other than samples.
        self._overwritten: set[str] = set()
        self._beside: dict[str, set[str]] = {}  # What was filling at each change of an attribute.
        self._outgrown: set[str] = set()  # The current read has added these to `unstored`.
        self.drawn: set[str] = set()
        """Reads that have drawn random numbers have filled these, so later reads may fill them differently."""

    def growing(self) -> set[str]:
        """The attributes that reads have only added to, such as a set of the samples that they have seen."""
        return self._not_data - self._overwritten

    def companions(self) -> set[str]:
        """The attributes that have changed only while an unstored cache was filling, such as its size."""
        return {name for name in self.progress if self._beside.get(name, set()) & self.unstored}

    def note_progress(self, name: str) -> None:
        """This attribute is no cache."""
        self.progress.add(name)
        self.refills.pop(name, None)
        self.left.discard(name)

    def note_cache(self, name: str) -> None:
        """This attribute is a cache."""
        self.progress.discard(name)
        if refills := self.refills.pop(name, None):
            self.first_fills[name] = next(iter(refills.items()))
        self.left.add(name)

    def note_unstored(self, name: str) -> None:
        """This attribute is a cache that cannot be stored."""
        self.note_cache(name)
        self.unstored.add(name)
        self._outgrown.add(name)

    def note(self, updates: Mapping[str, Update], read: Read | None) -> None:
        """Classify the attributes that one read has changed. `read` is None for changes between the reads."""
        for name, update in updates.items():
            is_scripts = read is None and name not in self.refills and name not in self.left
            if name not in self.progress and (is_scripts or Change.OVERWRITTEN in update.changes):
                self.note_progress(name)
                self._overwritten.add(name)
        filling = updates.keys() - self.progress
        filled = set() if read is None else filling | self._outgrown
        self._beside |= {name: self._beside.get(name, filled) & filled for name in updates}
        self._outgrown.clear()
        self._not_data |= {name for name in filling if Change.MARK in updates[name].changes}
        if read is not None and read.has_drawn:
            self.drawn |= filling
        new = {name for name in filling - self.left if updates[name].state not in self.refills.get(name, ())}
        for name in new - self._log_read({name: updates[name].state for name in new}, read):
            if name in self._not_data or read is None:
                self.note_progress(name)
            else:
                self.note_cache(name)

    def _log_read(self, states: Mapping[str, bytes], read: Read | None) -> set[str]:
        """Return the attributes for which a restart will repeat this read."""
        names = {name for name in states if len(self.refills.get(name, ())) < FILLS_MAX}
        if not names or read is None or len(self.reads) == READS_MAX or (description := read.describe()) is None:
            return set()
        for name in names:
            self.refills.setdefault(name, {})[states[name]] = len(self.reads)
        self.reads.append(description)
        return names
