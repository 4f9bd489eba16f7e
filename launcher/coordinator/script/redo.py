"""Decides what a `protect()` script does about a step that made its state non-finite. No I/O.

    NonFinite(s) ─▶ all ranks restart from the last snapshot ─┬─ a snapshot of s or later is sealed ─▶ transient
                                                              └─ NonFinite(s) again ─▶ stop, or restart and skip s

The ranks check every step of a redo, so the cause is narrowed down to one step even if snapshots are further apart.
Under --skip-bad-steps, failed_steps.py decides about the second report, and about the exceptions of any API.
Nothing here has to survive the coordinator: a successor finds the same step again, at the cost of more restarts.
"""

from dataclasses import dataclass, replace
from typing import Final

from holdfast.proto import exit_codes
from holdfast.proto.messages.agent import Announce, StopJob
from holdfast.proto.messages.bad_steps import StepRedone
from holdfast.proto.messages.rank import NonFinite
from holdfast.proto.messages.skips import StepFailed
from holdfast.proto.recovery.bad_steps import Remedy, remedy_for

from ..state.actions import Action, Record
from .failed_steps import FailedStep, FailedSteps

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

    @property
    def since(self) -> int:
        """The first step that may be the cause."""
        return self.report.since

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

    finding: BadStep | FailedStep
    actions: tuple[Action, ...]
    restarts: bool


class ScriptRedo:
    """The bad steps of one job."""

    def __init__(self) -> None:
        self.skipped: tuple[int, ...] = ()
        """The steps whose update the ranks must skip."""
        self.failed = FailedSteps()
        self.due_ns: int | None = None
        """When decide() must be called, if there are reports."""
        self._reports: dict[int, NonFinite] = {}
        self._failures: dict[int, StepFailed] = {}
        self._suspect: BadStep | None = None

    @property
    def suspect_step(self) -> int:
        """The step that is being redone; 0 for none."""
        return self._suspect.report.step if self._suspect is not None else self.failed.redone_since

    def record(self, now_ns: int, rank: int, report: NonFinite | StepFailed, ranks: int) -> None:
        """Record a report of the running generation, which has that many `ranks`."""
        if isinstance(report, NonFinite):
            self._reports.setdefault(rank, report)
        else:
            self._failures.setdefault(rank, report)
        is_complete = len(self._reports.keys() | self._failures.keys()) == ranks
        self.due_ns = now_ns if is_complete else self.due_ns or now_ns + GATHER_NS

    def decide(self, ranks: int) -> Decision:
        """Act on the reports so far. A non-finite state comes first, because it may be why another rank has raised."""
        reports, self._reports = self._reports, {}
        failures, self._failures = self._failures, {}
        self.due_ns = None
        return self._decide_nonfinite(reports, ranks) if reports else self._decide_failure(FailedStep.of(failures))

    def _decide_failure(self, finding: FailedStep) -> Decision:
        actions = self.failed.decide(finding)
        return Decision(finding, tuple(actions), restarts=not any(isinstance(one, StopJob) for one in actions))

    def _decide_nonfinite(self, reports: dict[int, NonFinite], ranks: int) -> Decision:
        finding = BadStep.of(reports, ranks)
        report = finding.report
        remedy = remedy_for(
            is_repeated=self._suspect is not None and report.step == self.suspect_step,
            can_retry=report.can_redo,
            may_skip=report.may_skip,
            was_skipped=report.step in self.skipped,
        )
        if remedy is Remedy.STOP_WITHOUT_RETRY:
            return _stop(finding, "the job has no snapshots to go back to")
        if remedy is Remedy.STOP_AFTER_SKIP:
            return _stop(finding, "skipping its update did not help", finding.record("data", "stopped"))
        if remedy is Remedy.RETRY:
            passed = self.on_sealed(report.since - 1)
            self._suspect = finding
            return Decision(finding, tuple(passed), restarts=True)
        self._suspect = None
        why = "a retry did the same, so the cause is the data or the model"
        if remedy is Remedy.SKIP:
            self.skipped += (report.step,)
            line = Announce(f"{finding}; {why}; the update is skipped")
            return Decision(finding, (finding.record("data", "skipped"), line), restarts=True)
        if report.failure is not None:
            blamed = {rank: reports[rank].failure for rank in finding.found_on if finding.rank in (rank, -1)}
            repeated = {rank: replace(failure, is_repeated=True) for rank, failure in blamed.items() if failure}
            return self._decide_failure(replace(FailedStep.of(repeated), rank=finding.rank))
        advice = f"{why}. Fix it, or pass skip_nonfinite=True to skip such updates"
        return _stop(finding, advice, finding.record("data", "stopped"))

    def on_sealed(self, step: int) -> list[Action]:
        """The state after `step` is finite on all ranks. Reports the fault as transient if that ends a redo."""
        if step >= self.failed.redone_since:
            self.failed.redone_since = 0
        finding = self._suspect
        if finding is None or step < finding.report.step:
            return []
        self._suspect = None
        line = f"{finding}; a retry did not, so the fault was transient; training continues"
        return [finding.record("transient", "continued"), Announce(line)]


def _stop(finding: BadStep, why: str, *actions: Action) -> Decision:
    return Decision(finding, (*actions, StopJob(exit_codes.FAILED, f"{finding}; {why}")), restarts=False)
