"""Decides what a `protect()` script does about a step that made its state non-finite. No I/O.

    NonFinite(s) ─▶ all ranks restart from the last snapshot ─┬─ a snapshot of s or later is sealed ─▶ transient
                                                              └─ NonFinite(s) again ─▶ stop, or restart and skip s

The ranks check every step of a redo, so the cause is narrowed down to one step even if snapshots are further apart.
Nothing here has to survive the coordinator: a successor finds the same step again, at the cost of more restarts.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from holdfast.proto import exit_codes
from holdfast.proto.messages.agent import Announce, StopJob
from holdfast.proto.messages.bad_steps import StepRedone
from holdfast.proto.messages.rank import NonFinite

from ..state.actions import Action, Record

GATHER_NS: Final = 2_000_000_000
"""How long the first report waits for those of the other ranks. A rank whose state is finite sends none."""


@dataclass(frozen=True, slots=True)
class BadStep:
    """The reports of one generation about its earliest bad step."""

    report: NonFinite
    found_on: tuple[int, ...]
    rank: int
    """The rank that computed the value; -1 if the exchange of gradients has hidden that."""

    @staticmethod
    def of(reports: dict[int, NonFinite], ranks: int) -> BadStep:
        """Combine the reports, by rank, of a job of that many `ranks`."""
        step = min(report.step for report in reports.values())
        first = {rank: report for rank, report in sorted(reports.items()) if report.step == step}
        culprits = [rank for rank, report in first.items() if report.computed] if len(first) == ranks else []
        if len(first) == 1:
            culprits = [rank for rank, report in first.items() if ranks == 1 or report.computed or not report.sharded]
        rank = culprits[0] if len(culprits) == 1 else -1
        return BadStep(first.get(rank) or next(iter(first.values())), tuple(first), rank)

    def record(self, cause: str, action: str) -> Record:
        """The entry for the event log."""
        report = self.report
        event = StepRedone(report.generation, report.step, "state", cause, action, self.rank).event()
        event |= {"tensor": report.tensor, "found_on": list(self.found_on)}
        if report.since < report.step:
            return Record(event | {"since": report.since})
        return Record(event | ({"epoch": report.epoch, "batch": report.batch} if report.batch >= 0 else {}))

    def __str__(self) -> str:
        return self.report.describe(self.rank)


@dataclass(frozen=True, slots=True)
class Decision:
    """What to do about a finding."""

    finding: BadStep
    actions: tuple[Action, ...]
    restarts: bool


class ScriptRedo:
    """The bad steps of one job."""

    def __init__(self) -> None:
        self.skipped: tuple[int, ...] = ()
        """The steps whose update the ranks must skip."""
        self.due_ns: int | None = None
        """When decide() must be called, if there are reports."""
        self._reports: dict[int, NonFinite] = {}
        self._suspect: BadStep | None = None

    @property
    def suspect_step(self) -> int:
        """The step that is being redone; 0 for none."""
        return self._suspect.report.step if self._suspect is not None else 0

    def record(self, now_ns: int, rank: int, report: NonFinite, ranks: int) -> None:
        """Record a report of the running generation, which has that many `ranks`."""
        self._reports.setdefault(rank, report)
        self.due_ns = now_ns if len(self._reports) == ranks else self.due_ns or now_ns + GATHER_NS

    def decide(self, ranks: int) -> Decision:
        """Act on the reports so far."""
        finding, self._reports, self.due_ns = BadStep.of(self._reports, ranks), {}, None
        report, step = finding.report, finding.report.step
        if not report.can_redo:
            return _stop(finding, "the job has no snapshots to go back to")
        if step in self.skipped:
            return _stop(finding, "skipping its update did not help", finding.record("data", "stopped"))
        if step != self.suspect_step:
            passed = self.on_sealed(report.since - 1)
            self._suspect = finding
            return Decision(finding, tuple(passed), restarts=True)
        self._suspect, why = None, "a redo did the same, so the cause is the data or the model"
        if not report.may_skip:
            advice = f"{why}. Fix it, or pass skip_nonfinite=True to skip such updates"
            return _stop(finding, advice, finding.record("data", "stopped"))
        self.skipped += (step,)
        line = Announce(f"{finding}; {why}; the update is skipped")
        return Decision(finding, (finding.record("data", "skipped"), line), restarts=True)

    def on_sealed(self, step: int) -> list[Action]:
        """The state after `step` is finite on all ranks. Reports the fault as transient if that ends a redo."""
        finding = self._suspect
        if finding is None or step < finding.report.step:
            return []
        self._suspect = None
        line = f"{finding}; a redo did not, so the fault was transient; training continues"
        return [finding.record("transient", "continued"), Announce(line)]


def _stop(finding: BadStep, why: str, *actions: Action) -> Decision:
    return Decision(finding, (*actions, StopJob(exit_codes.FAILED, f"{finding}; {why}")), restarts=False)
