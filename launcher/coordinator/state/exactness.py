"""Tracks whether a run still equals an uninterrupted one, and describes how it differs. No I/O.

    a Form with sources "stale" or "neighbours" ─▶ since: the first step computed from such a state
                                                ─▶ event log, status, last line of the run

Ranks store `since` with their state and report it whenever they join or connect, so it survives a change of coordinator
and carries over to a run that resumes from a checkpoint. Invariant: `since` is reset only if all ranks go back to a
state from before it, or if it rests only on doubts that evidence has settled.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

from holdfast.proto.messages.agent import Announce
from holdfast.proto.recovery.fallback import INEXACT, announce
from holdfast.proto.recovery.resume_step import Resume

from .actions import Action, Record

WHAT_HELPS: Final = (
    "To survive such a loss, use snapshots (--recovery auto), --recovery neighbours+ for the first and last layers, "
    "or --checkpoint-dir"
)


@dataclass(frozen=True, slots=True)
class InexactRank:
    """A rank whose state is not exact: a description for the operator, and facts for the event log."""

    description: str
    facts: Mapping[str, object]
    """The recovery source and the stage; for a stale snapshot also its step and its age in steps."""


@dataclass(frozen=True, slots=True)
class Formation:
    """The inexact parts of one generation."""

    ranks: Mapping[int, InexactRank] = field(default_factory=dict)
    since: int = 0
    """First inexact step of the run; 0 if there is none."""

    @property
    def description(self) -> str:
        """A description for the operator; empty if this generation adds nothing inexact."""
        ordered = sorted(self.ranks.values(), key=lambda lossy: str(lossy.facts["stage"]).zfill(6))
        return "; ".join(dict.fromkeys(lossy.description for lossy in ordered))


@dataclass(slots=True)
class Exactness:
    """The exactness of one job."""

    known_since: int = 0
    """First step that no evidence can make exact again; 0 if there is none."""
    doubts: dict[str, int] = field(default_factory=dict)
    """Something that a recovery may have lost -> the first step that it would have changed."""
    count: int = 0
    """Number of inexact recoveries that this coordinator has seen."""
    last: str = ""
    """Description of the last of them."""
    earlier: bool = False
    """Whether an earlier trainer of the script was inexact."""
    differed: bool = False
    """Whether a recomputed step differed. Going back cannot undo that, because the lost state is in no snapshot."""
    outcomes: Counter[str] = field(default_factory=Counter)
    """How many recoveries had each outcome."""
    _doubted_steps: set[int] = field(default_factory=set)

    @property
    def since(self) -> int:
        """First step that is inexact or in doubt; 0 if there is none."""
        return min(filter(None, (self.known_since, *self.doubts.values())), default=0)

    def record(self, since: int) -> None:
        """Record a step that is known to be inexact."""
        if since:
            self.known_since = min(self.known_since or since, since)

    def carried(self, since: int) -> None:
        """Record the first inexact step that a rank has stored, unless it only repeats one of the doubts."""
        if since not in self._doubted_steps:
            self.record(since)

    def doubt(self, subjects: Collection[str], since: int) -> None:
        """Count the run as inexact from `since` on, until these subjects are cleared."""
        for subject in subjects:
            self.doubts[subject] = min(self.doubts.get(subject, since), since)
            self._doubted_steps.add(since)

    def clear_doubts(self, subjects: Collection[str]) -> list[Action]:
        """Withdraw the doubts about `subjects`. Returns the event and the line that report it."""
        cleared = sorted(subject for subject in self.doubts if subject in subjects)
        for subject in cleared:
            del self.doubts[subject]
        event = {"event": "doubts_cleared", "cleared": cleared, "since": self.since}
        line = f"no longer in doubt, because a later comparison agreed: {'; '.join(cleared)}"
        return [Record(event), Announce(line)] if cleared else []

    def formed(
        self, decision: Resume, carried: Mapping[int, int], stages: Mapping[int, int], before: Formation | None = None
    ) -> Formation:
        """Account for a new generation, and return its inexact parts.

        `carried` holds each rank's first inexact step before it restores. `before` is the previous generation of the
        same recovery: a rank that was rebuilt there has live state by now, but is still inexact.
        """
        live = {rank for rank, source in decision.sources.items() if source.kind in ("live", "ready")}
        kept = [carried[rank] for rank in live]
        if self.known_since > decision.step and not any(kept) and not self.differed:
            self.known_since = 0  # all ranks are back at a state from before the first inexact step
        for since in kept:
            self.record(since)
        earlier = before.ranks if before is not None else {}
        ranks = {rank: lossy for rank, lossy in earlier.items() if rank in live and carried[rank]}
        for rank, source in decision.sources.items():
            if source.kind in INEXACT:
                description = announce({rank: source}, stages, decision.step)
                aged = {"step": source.step, "age": decision.step - source.step} if source.kind == "stale" else {}
                ranks[rank] = InexactRank(description, {"rung": source.kind, "stage": stages[rank], **aged})
        if ranks:
            self.record(decision.step + 1)
        return Formation(dict(sorted(ranks.items())), self.since)

    def next_trainer(self) -> Exactness:
        """The exactness of the script's next trainer, which may build on the result of this one."""
        return Exactness(earlier=self.earlier or bool(self.since))

    def recovered(self, formation: Formation, outcome: str = "", difference: str = "") -> None:
        """Count a recovery whose first step is committed. A generation that ended before that is not counted."""
        self.outcomes[outcome] += 1
        if why_not := formation.description or difference:
            self.count += 1
            self.last = why_not

    def status(self) -> dict[str, object]:
        """The exactness section of `holdfast status`."""
        return {
            "exact": not self.since and not self.earlier,
            "inexact_since": self.since,
            "inexact_recoveries": self.count,
            "last": self.last,
            "verified_recoveries": self.outcomes["verified"],
            "unverified_recoveries": self.outcomes["restored"],
        }

    def last_line(self) -> str:
        """The line that is printed when the job is done; empty if the run was exact."""
        if not self.since:
            return "done, NOT exact: an earlier trainer of the script was inexact" if self.earlier else ""
        again = f"; inexact recoveries: {self.count}, the last: {self.last}" if self.count else ""
        return f"done, NOT exact since step {self.since}{again}"
