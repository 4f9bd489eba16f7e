"""Follows the steps that --audit-every has checked, under any API. No I/O.

Invariant: a step counts as audited only if every rank of one generation has reported it.
"""

from __future__ import annotations

from holdfast.proto.messages.bad_steps import StepAudited

from ..state.actions import Action, Record


class Audits:
    """The audits of one job."""

    def __init__(self) -> None:
        self._reports: dict[tuple[int, int], dict[int, StepAudited]] = {}  # by generation and step, then by rank

    def on_passed(self, rank: int, report: StepAudited, *, ranks: int, trainer: int) -> list[Action]:
        """Record a report of a generation that has that many `ranks`. The last one for a step gives its event."""
        key = report.generation, report.step
        reports = self._reports.setdefault(key, {})
        reports[rank] = report
        if len(reports) < ranks:
            return []
        self._reports = {later: held for later, held in self._reports.items() if later > key}
        event: dict[str, object] = {"event": "step_audited", "trainer": trainer, "step": report.step}
        event["products"] = sum(one.products for one in reports.values())
        event["recomputed"] = all(one.is_recomputed for one in reports.values())
        event["unchecked_ranks"] = sum(not (one.products or one.is_recomputed) for one in reports.values())
        return [Record(event)]
