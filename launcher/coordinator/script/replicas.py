"""Compares the checksums of a script's replicas, and decides what follows from a difference. No I/O.

    they differ ─┬─ under --audit-every, the first time ──▶ all ranks go back to a snapshot from before that step
                 └─ otherwise ──▶ the script may mean it: one warning, and each replica snapshots all of its state

Nothing here has to survive the coordinator: a successor finds the difference again.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Final

from holdfast.proto.messages.agent import Announce
from holdfast.proto.messages.replicas import DIFFER, ReplicaSums
from holdfast.proto.recovery.bad_steps import unequal_replica

from ..state.actions import Action, Record

RECORDED_SUMS: Final = 4096


@dataclass(frozen=True, slots=True)
class Mismatch:
    """Replicas have different states after `step`. `ranks` are two of them, if a checksum has shown that."""

    step: int
    ranks: tuple[int, ...] = ()

    def record(self, action: str) -> Record:
        """The entry for the event log."""
        return Record({"event": "replicas_differ", "step": self.step, "ranks": list(self.ranks), "action": action})

    def __str__(self) -> str:
        which = f" on ranks {self.ranks[0]} and {self.ranks[1]}" if self.ranks else ""
        return f"the replicas{which} differ after step {self.step}"


class Replicas:
    """What is known about the replicas of one training."""

    def __init__(self) -> None:
        self.suspect: Mismatch | None = None
        """The difference that the job goes back from, until the replicas are found equal at or after its step."""
        self._accepted: Mismatch | None = None
        self._has_warned = False
        self._must_agree = False  # as the ranks have last reported
        self._first: dict[tuple[int, int, str], tuple[int, int]] = {}  # generation, step, group -> rank, checksum
        self._reports = Counter[tuple[int, int]]()
        self._suspected_in = 0

    @property
    def is_accepted(self) -> bool:
        """Whether the job continues with replicas that differ."""
        return self._accepted is not None

    def invalid_from(self, step: int) -> None:
        """Forget a difference from `step` on, because the job goes back before it."""
        if self._accepted is not None and self._accepted.step >= step:
            self._accepted = None

    def compare(self, rank: int, report: ReplicaSums) -> Mismatch | None:
        """Compare a rank's checksums with the first ones of their groups."""
        self._must_agree = report.must_agree
        while len(self._first) > RECORDED_SUMS:
            del self._first[next(iter(self._first))]
        sums = (((report.generation, report.step, group), checksum) for group, checksum in report.sums.items())
        found = unequal_replica(self._first, rank, sums)
        return Mismatch(report.step, tuple(sorted((rank, found[1])))) if found else None

    def on_equal(self, report: ReplicaSums, ranks: int) -> list[Action]:
        """Count a report without a difference. One from each of the `ranks` shows that a suspect was transient."""
        suspect = self.suspect
        if suspect is None or report.generation == self._suspected_in or report.step < suspect.step:
            return []
        self._reports[report.generation, report.step] += 1
        if self._reports[report.generation, report.step] < ranks:
            return []
        self.suspect = None
        self._reports.clear()
        line = f"{suspect}; after a retry they do not, so the fault was transient; training continues"
        return [suspect.record("redone"), Announce(line)]

    def goes_back(self, generation: int, mismatch: Mismatch) -> bool:
        """Whether the difference counts as a fault. One that a redo repeats does not, since the script causes it."""
        if self.is_accepted or not self._must_agree:
            return False
        if self.suspect is not None and generation > self._suspected_in:
            return False
        if self.suspect is None or mismatch.step < self.suspect.step:
            self.suspect = mismatch
        self._suspected_in = generation
        return True

    def accept(self, mismatch: Mismatch) -> list[Action]:
        """Continue with replicas that differ, and say so once."""
        if self.is_accepted:
            return []
        self._accepted = mismatch
        self.suspect = None
        lines = [] if self._has_warned else [Announce(f"warning: {DIFFER.format(step=mismatch.step)}")]
        self._has_warned = True
        return [mismatch.record("continued"), *lines]

    def unequal_from(self, generation: int) -> int:
        """The first step that a recovery must avoid, if `generation` was the last to run. 0 for none."""
        return self.suspect.step if self.suspect is not None and generation <= self._suspected_in else 0
