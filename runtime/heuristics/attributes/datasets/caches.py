"""Decides which of the changing attributes of a dataset or a collator are caches. It touches none of them.

how an attribute changes                          what it is    after a restart
outside of reads, or an item changes again        progress      it is restored
a few reads fill it                               either        those reads are repeated, which is right for both
many reads fill it with samples                   a cache       each sample that was read is read again
many reads fill it otherwise                      progress      it is restored
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from ....base.state.digest import hash_of
from ...limits import FILLS_MAX, READS_MAX
from .changes import Change

REFERENCE: Final = b"#"


@dataclass(frozen=True, slots=True)
class Update:
    """An attribute's new state, and how it differs from the last one."""

    state: bytes
    changes: set[Change]


def reference(number: int, state: bytes) -> bytes:
    """Stands for the state that the read with this number has produced."""
    return b"%s%d %d" % (REFERENCE, number, hash_of([state[:-1]]))


class Caches:
    """The attributes that have only filled up so far, by name, and the first reads that have filled them."""

    def __init__(self) -> None:
        self.reads: list[bytes] = []
        self.refills: dict[str, dict[bytes, bytes]] = {}
        """For each state of an attribute that few reads have filled, the reference that is stored in its place."""
        self.left: dict[str, bytes] = {}
        """The caches, which are never stored or set. Each has the last of its references, if it had any."""
        self.progress: set[str] = set()

    def note_progress(self, name: str) -> None:
        """This attribute is no cache."""
        self.progress.add(name)
        self.refills.pop(name, None)
        self.left.pop(name, None)

    def note_cache(self, name: str) -> None:
        """This attribute is a cache."""
        self.progress.discard(name)
        self.left.setdefault(name, next(reversed(self.refills.pop(name, {}).values()), b""))

    def note(self, updates: Mapping[str, Update], describe: Callable[[], bytes | None] = lambda: None) -> None:
        """Classify changed attributes. `describe` returns all that is needed to repeat their read, if it can."""
        for name, update in updates.items():
            if Change.OVERWRITTEN in update.changes:
                self.note_progress(name)
        filling = updates.keys() - self.progress - self.left.keys()
        new = {name for name in filling if updates[name].state not in self.refills.get(name, ())}
        few = {name for name in new if len(self.refills.get(name, ())) < FILLS_MAX}
        if few and len(self.reads) < READS_MAX and (description := describe()) is not None:
            for name in few:
                self.refills.setdefault(name, {})[updates[name].state] = reference(len(self.reads), updates[name].state)
            self.reads.append(description)
            new -= few
        for name in new:
            if Change.MARK in updates[name].changes:
                self.note_progress(name)
            else:
                self.note_cache(name)
