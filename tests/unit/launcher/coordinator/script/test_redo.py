"""The decisions about a step that made the state of a protect() script non-finite."""

from dataclasses import replace

from holdfast.launcher.coordinator.script.redo import GATHER_NS, BadStep, Decision, ScriptRedo
from holdfast.launcher.coordinator.script.verification import Verifier
from holdfast.proto.messages.agent import StopJob
from holdfast.proto.messages.fingerprint import WEIGHTS
from holdfast.proto.messages.rank import Fingerprint, NonFinite
from holdfast.proto.messages.skips import Skip, StepFailed

BAD = NonFinite(1, 7, "w", 7, may_skip=True)


def decided(redo: ScriptRedo, report: NonFinite) -> Decision:
    redo.record(5, 0, report, 1)
    return redo.decide(1)


def test_only_the_same_step_twice_is_blamed_on_the_data_and_a_skip_that_does_not_help_stops_the_job() -> None:
    redo = ScriptRedo()
    assert decided(redo, replace(BAD, step=10, since=6)).restarts
    assert (decided(redo, BAD).actions, redo.suspect_step, redo.skipped) == ((), 7, ())
    assert redo.on_sealed(6) == []
    assert (decided(redo, BAD).restarts, redo.skipped) == (True, (7,))
    assert redo.on_sealed(10) == []
    last = decided(redo, BAD)
    assert (last.restarts, type(last.actions[-1])) == (False, StopJob)


def test_a_job_without_snapshots_stops_at_once() -> None:
    (stop,) = decided(ScriptRedo(), replace(BAD, can_redo=False)).actions
    assert stop == StopJob(1, "step 7 (rank 0) made w non-finite; the job has no snapshots to go back to")


def test_the_first_report_waits_for_the_other_ranks_for_a_bounded_time() -> None:
    redo, dues = ScriptRedo(), []
    for rank in range(3):
        redo.record(10 + rank, rank, BAD, 3)
        dues.append(redo.due_ns)
    assert dues == [10 + GATHER_NS, 10 + GATHER_NS, 12]


def test_a_rank_is_named_only_on_evidence_that_singles_it_out() -> None:
    own = replace(BAD, computed=True)
    assert BadStep.of({0: BAD, 1: own}, 2).rank == 1
    assert BadStep.of({0: replace(BAD, step=8), 1: BAD}, 2).rank == 1
    for reports in ({0: BAD, 1: BAD}, {0: own, 1: own}, {1: replace(BAD, sharded=True)}):
        assert BadStep.of(reports, 2).rank == -1


def test_a_redo_is_not_compared_with_the_steps_that_were_not_finite() -> None:
    verifier = Verifier()
    verifier.formed([0], 0, 0)
    for step in (1, 2):
        verifier.record(0, Fingerprint(1, step, {WEIGHTS: step}))
    verifier.invalid_from(2)
    verifier.record(0, Fingerprint(1, 3, {WEIGHTS: 3}))
    verifier.formed([0], 1, 1)
    assert [verifier.record(0, Fingerprint(2, step, {WEIGHTS: 9})) for step in (2, 3)] == [None, None]


RAISED = StepFailed(1, Skip(7, 7, 0, 6), "error", "OSError: truncated", "OSError at data.py:3", (4, 5), limit=2)


def failed(redo: ScriptRedo, report: StepFailed) -> Decision:
    redo.record(5, 0, report, 1)
    return redo.decide(1)


def test_only_the_same_exception_twice_is_skipped_and_a_third_time_stops_the_job() -> None:
    redo = ScriptRedo()
    for report in (RAISED, replace(RAISED, where="KeyError at model.py:9")):
        assert (failed(redo, report).restarts, redo.failed.skips, redo.suspect_step) == (True, (), 7)
    assert (failed(redo, RAISED).restarts, redo.failed.skips) == (True, (RAISED.remedy,))
    last = failed(redo, RAISED)
    assert not last.restarts
    assert "skipping the step did not help" in last.actions[-1].reason


def test_the_limit_counts_updates_with_those_of_earlier_launches_but_no_requested_ones() -> None:
    redo = ScriptRedo()
    report = replace(RAISED, used=(2,), is_repeated=True)
    remedies = [Skip(5, 5, 0, 4, is_requested=True), Skip(7, 7, 0, 6), Skip(7, 8, 0, 7), Skip(9, 9, 0, 8)]
    assert [failed(redo, replace(report, remedy=remedy)).restarts for remedy in remedies] == [True, True, True, False]
