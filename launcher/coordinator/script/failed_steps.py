"""Decides what a job with --skip-bad-steps does about a step that has failed, under any API. No I/O.

    StepFailed(s) ─▶ all ranks redo s ─▶ the same StepFailed(s) ─┬─ within the limit ─▶ all ranks skip s
                                                                 └─ beyond it, or s is already skipped ─▶ stop

A device's error ends its process, so the agent compares the two failures (agent/ranks/device_blame.py).
The ranks store the skips with their state, and report those that count against the limit.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from holdfast.proto import exit_codes
from holdfast.proto.messages.agent import Announce, StopJob
from holdfast.proto.messages.bad_steps import BatchFailed, StepRedone
from holdfast.proto.messages.skips import Skip, StepFailed, list_samples
from holdfast.proto.recovery.bad_steps import Remedy, remedy_for

from ..state.actions import Action, Record


@dataclass(frozen=True, slots=True)
class FailedStep:
    """The reports of one generation about its earliest failure."""

    report: StepFailed
    rank: int
    """The rank that has failed; -1 if several have."""
    samples: tuple[int, ...]

    @staticmethod
    def of(reports: Mapping[int, StepFailed]) -> FailedStep:
        """Combine the reports, by rank."""
        remedy = min(report.remedy for report in reports.values())
        first = {rank: report for rank, report in sorted(reports.items()) if report.remedy == remedy}
        samples = dict.fromkeys(sample for report in first.values() for sample in report.samples)
        rank = min(first)
        return FailedStep(first[rank], rank if len(first) == 1 else -1, tuple(samples))

    @property
    def since(self) -> int:
        """The first step that is computed again."""
        return self.report.remedy.since

    def record(self, action: str) -> Record:
        """The entry for the event log."""
        report = self.report
        skip = report.remedy
        redone = StepRedone(
            report.generation, skip.step, report.trigger, "data", action, self.rank, samples=self.samples
        )
        event = redone.event() | {"error": report.what}
        event |= {"since": skip.since} if skip.since < skip.step else {}
        return Record(event | ({"epoch": skip.epoch, "batch": skip.batch} if skip.batch >= 0 else {}))

    def __str__(self) -> str:
        skip = self.report.remedy
        place = [f"epoch {skip.epoch}, batch {skip.batch}"] if skip.batch >= 0 else []
        place += [f"rank {self.rank}"] if self.rank >= 0 else []
        if self.samples:
            place.append(f"samples {list_samples(self.samples)}")
        where = f" ({', '.join(place)})" if place else ""
        return f"step {skip.step}{where} failed with {self.report.what}"


class FailedSteps:
    """The failures and the skips of one training."""

    def __init__(self) -> None:
        self.skips: tuple[Skip, ...] = ()
        self.redone_since = 0
        """The first step of the update that is being redone or skipped; 0 for none."""
        self._seen: set[tuple[Skip, str]] = set()

    def decide_after_check(self, failed: BatchFailed) -> list[Action]:
        """Decide about a device's error that has repeated. The ranks that it has ended report it one by one."""
        if failed.report.remedy in self.skips:
            return []
        return self.decide(FailedStep.of({failed.rank: replace(failed.report, is_repeated=True)}))

    def decide(self, finding: FailedStep) -> list[Action]:
        """All ranks then redo the step, unless the last action stops the job."""
        report = finding.report
        skip = report.remedy
        self.redone_since = skip.since
        used = {*report.used, *(earlier.since for earlier in self.skips if not earlier.is_requested), skip.since}
        remedy = remedy_for(
            is_repeated=report.is_repeated or (skip, report.where) in self._seen,
            may_skip=len(used) <= report.limit,
            was_skipped=skip in self.skips,
        )
        if remedy is Remedy.STOP_AFTER_SKIP:
            return _stop(finding, "skipping the step did not help, so its samples are not the cause")
        self._seen = {seen for seen in self._seen if seen[0].since >= skip.since} | {(skip, report.where)}
        if skip.is_requested:
            self.skips += (skip,)
            return [Announce(f"{finding}; --skip-steps includes it, so its batch is not computed again")]
        if remedy is Remedy.RETRY:
            return []
        if remedy is Remedy.STOP_AFTER_RETRY:
            advice = "Fix the cause, or resume with a higher limit"
            return _stop(finding, f"a retry did the same, and --skip-bad-steps {report.limit} is used up. {advice}")
        self.skips += (skip,)
        line = f"{finding}; a retry did the same, so the step is skipped ({len(used)} of {report.limit})"
        return [finding.record("skipped"), Announce(line)]


def _stop(finding: FailedStep, why: str) -> list[Action]:
    return [finding.record("stopped"), StopJob(exit_codes.FAILED, f"{finding}; {why}")]
