"""Collects the snapshot reports of the ranks of a `protect()` script, since they have no step barrier. No I/O.

    SnapshotReport from every rank, all past step s ──▶ which steps up to s do all hold? ──▶ RetentionDecision

A step is decided only once all ranks are past it, because by then every rank holds it or never will. So no rank drops
the one step that the others rely on, however far ahead it is. After the last step, all ranks repeat their report,
equally often, until that step is decided: it may be waiting for parity or the checkpoint saver, and no further step
would trigger a decision.
"""

from collections.abc import Set
from dataclasses import replace

from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import RetentionDecision, SnapshotReport
from holdfast.proto.recovery.durability import Durability, Holdings, decide_retention


class Retention:
    """The retention decisions of one generation."""

    def __init__(self, generation: int, ranks: int, placement: int, fallback: int = NO_STEP) -> None:
        self._generation = generation
        self._placement = placement
        self._reports: dict[int, SnapshotReport] = {}
        self._ranks = ranks
        self._behind = ranks  # number of ranks that are not past the step after the last decision
        self._asking: set[int] = set()  # ranks that have completed all steps and have reported since the last decision
        self._decided = NO_STEP
        self.newest = NO_STEP
        """The newest step that any rank has reported."""
        self._durability = Durability(fallback=fallback)

    def record(self, rank: int, holds: SnapshotReport, mixed: Set[int] = frozenset()) -> RetentionDecision | None:
        """Record that a rank is past a step. Returns a new decision once all ranks are past an undecided step.

        The `mixed` snapshots are shares of replicas that differ, so they must not replace an earlier one.
        """
        before = self._reports.get(rank)
        self._reports[rank] = holds
        self.newest = max(self.newest, holds.step)
        was = before.step if before is not None else NO_STEP
        if was <= self._decided < holds.step:
            self._behind -= 1
        if holds.last:
            self._asking.add(rank)
        return self._decide(mixed) if self._behind == 0 or len(self._asking) == self._ranks else None

    def _decide(self, mixed: Set[int]) -> RetentionDecision:
        reports = [self._reports[rank] for rank in sorted(self._reports)]
        if mixed:
            reports = [replace(holds, steps=holds.steps - mixed) for holds in reports]
        self._decided = decided = min(holds.step for holds in reports)
        self._behind = sum(holds.step == decided for holds in reports)
        self._asking.clear()
        known = [_holdings(holds, decided) for holds in reports]
        self._durability = durability = Durability.of(known, self._placement, self._durability)
        held = {step for holds in reports for step in holds.steps if step <= decided}
        must = all(holds.last for holds in reports)
        decision = decide_retention(held, decided, durability, must=must, generation=self._generation)
        count_only = all(holds.count_only for holds in reports)
        return replace(decision, count_only=count_only, no_records=all(holds.no_records for holds in reports))


def _holdings(holds: SnapshotReport, decided: int) -> Holdings:
    """A rank's holdings, limited to the steps that all ranks have reported on."""
    one, other, *_ = *sorted(step for step in holds.steps if step <= decided), NO_STEP, NO_STEP
    return Holdings(one, other, holds.placement, holds.parity, holds.due, holds.protected, holds.stalled, holds.every)
