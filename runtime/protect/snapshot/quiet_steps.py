"""Spares the coordinator the reports of the steps between two automatic snapshots. No I/O.

    one rank has news ──▶ coordinator ──▶ a decision with `awaited` > `decided` ──▶ the others send withheld reports

Invariant: a withheld report is sent as soon as a decision is pending, even if the rank never commits again. A stop
relies on that, since one rank may need a buffer for its last step while the others are blocked in the next.
"""

from dataclasses import fields
from operator import attrgetter
from typing import Final

from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import RetentionDecision, SnapshotReport

_content: Final = attrgetter(*(field.name for field in fields(SnapshotReport) if field.name != "step"))


def needs_decision(
    report: SnapshotReport, before: SnapshotReport | None, decision: RetentionDecision, submitted: int
) -> bool:
    """Whether to report `report` in a step without a snapshot. `submitted` is the newest step that had one.

    No decision is needed while the last one retains just that snapshot, so that the other buffer is free for the next.
    """
    if before is None or _content(report) != _content(before) or decision.is_pending or not decision.every:
        return True
    is_safe = submitted == decision.sealed and (not decision.placement or decision.protected == submitted)
    is_free = decision.steps == {submitted} and max(report.steps, default=NO_STEP) == submitted
    return not (is_safe and is_free) or NO_STEP < decision.due <= report.step + 1


class QuietSteps:
    """The report that one rank has withheld. Not thread-safe."""

    def __init__(self) -> None:
        self._before: SnapshotReport | None = None
        self._withheld: SnapshotReport | None = None

    @property
    def is_withholding(self) -> bool:
        """Whether the last report had no news, and the coordinator has not asked for it."""
        return self._withheld is not None

    def filter(self, report: SnapshotReport, decision: RetentionDecision, submitted: int) -> SnapshotReport | None:
        """Return the report of a step without a snapshot, or None if it is withheld."""
        is_needed = needs_decision(report, self._before, decision, submitted)
        self._before, self._withheld = report, None if is_needed else report
        return report if is_needed else None

    def requested(self, decision: RetentionDecision) -> SnapshotReport | None:
        """Return the withheld report, once, if the coordinator waits for it."""
        if not decision.is_pending:
            return None
        report, self._withheld = self._withheld, None
        return report

    def forget(self) -> None:
        """Drop the withheld report, because a newer one follows or the generation is over."""
        self._before = self._withheld = None
