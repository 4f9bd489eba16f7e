"""Which steps are copied, deferred or only counted."""

from dataclasses import fields

import pytest

from holdfast.launcher.coordinator.script.retention import Retention
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import SnapshotReport
from holdfast.proto.recovery.durability import Durability
from holdfast.proto.recovery.interval import deferring_gains_time
from holdfast.runtime.base.snapshot.commit_decision import Action, Commit, CountOnlyProposal, SuddenEnds, decide
from holdfast.runtime.base.snapshot.schedule import Exposure, Schedule


@pytest.mark.parametrize(
    ("step_s", "mtbf_s", "returning", "gains"),
    [(0.1, 10800, 0.2, False), (0.1, 60, 0.2, True), (3, 10800, 0.2, True), (3, 60, 1.0, False)],
    ids=["short steps", "frequent failures", "long steps", "no replica"],
)
def test_records_are_kept_where_they_gain_time(step_s, mtbf_s, returning, gains):
    assert (
        deferring_gains_time(step_s=step_s, record_s=0.004, snapshot_s=0.5, rate=1 / mtbf_s, returning=returning)
        is gains
    )


@pytest.mark.parametrize(
    "obstacle",
    [{"is_ending": True}, *({"sudden": SuddenEnds(**{end.name: True})} for end in fields(SuddenEnds))],
)
def test_steps_are_held_if_a_planned_end_may_get_no_further_commit(obstacle):
    usual = {"gains_time": True, "sudden": SuddenEnds(), "is_ending": False}
    steps = CountOnlyProposal()
    steps.committed(**usual | obstacle)
    assert (steps.is_proposed, steps.owes_step) == (False, False)
    steps.committed(**usual)
    assert (steps.is_proposed, steps.owes_step) == (True, True)


@pytest.mark.parametrize("agrees", [False, True])
def test_one_rank_that_holds_its_steps_makes_all_hold_them(agrees):
    retention = Retention(1, 2, 0)
    retention.record(0, SnapshotReport(1, 70, frozenset({64}), count_only=agrees, no_records=not agrees))
    decision = retention.record(1, SnapshotReport(1, 70, frozenset({64}), count_only=True, no_records=True))
    assert (decision.count_only, decision.no_records) == (agrees, not agrees)


def test_a_new_process_measures_a_snapshot_before_the_interval_that_it_has_learned():
    schedule = Schedule("auto")
    exposure = Exposure(mtbf_s=1e7, failures=1, age_s=0, replicated=True, several_hosts=False)
    schedule.resumed(4096)
    schedule.agree(4096)
    copied = []
    for step in range(4097, 4400):
        copied += [step] * schedule.needs_cost(step)
        schedule.committed(step, step / 10, max(copied, default=4096), lambda: exposure, snapshot=step in copied)
        schedule.charge_deferral(0.004)
    assert (copied, schedule.deferring_loses_time) == ([4160], True)


def test_the_decision_and_its_forecast_do_not_wait_for_a_distant_snapshot():
    schedule = Schedule("auto")
    exposure = Exposure(mtbf_s=1e7, failures=0, age_s=0, replicated=True, several_hosts=False)
    for step in range(1, 129):
        assert not schedule.forecast()
        schedule.committed(step, step / 10, 1, lambda: exposure, snapshot=step == 1)
        assert schedule.deferring_loses_time == (step >= 64)
        schedule.is_deferring = not schedule.deferring_loses_time
        if schedule.is_deferring and step > 1:
            schedule.charge_deferral(0.004)
    assert "replicas no longer save the last step" in schedule.forecast()


@pytest.mark.parametrize(
    ("facts", "fixed", "automatic", "agreed"),
    [
        ({}, "COUNT_ONLY", "DEFER", "COUNT_ONLY"),
        ({"is_scheduled": True}, "COPY", "COPY_AND_DEFER", "COPY"),
        ({"is_required": True}, "COPY", "COPY_AND_DEFER", "COPY"),
        ({"needs_nan_check": True}, "COPY", "COPY_AND_DEFER", "COPY"),
        ({"is_stopping": True}, "COUNT_ONLY", "COPY_AND_DEFER", "COPY"),
        ({"precedes_redo": True}, "COUNT_ONLY", "COPY_AND_DEFER", "COPY"),
        ({"steps_left": 2}, "COUNT_ONLY", "DEFER", "COUNT_ONLY"),
        ({"steps_left": 2, "stride": 2}, "COUNT_ONLY", "COPY_AND_DEFER", "COPY"),
        ({"steps_left": 1}, "COUNT_ONLY", "COPY_AND_DEFER", "COPY"),
        ({"steps_left": 0}, "COUNT_ONLY", "DEFER", "DEFER"),
        ({"follows_epoch": True}, "COUNT_ONLY", "COPY_AND_DEFER", "COPY"),
        ({"is_too_large": True}, "COUNT_ONLY", "COUNT_ONLY", "COUNT_ONLY"),
        ({"is_too_large": True, "is_scheduled": True}, "COPY", "COPY_AND_DEFER", "COPY"),
        ({"can_snapshot": False, "is_required": True}, "SKIP", "SKIP", "SKIP"),
    ],
    ids=str,
)
def test_the_action_of_a_commit(facts, fixed, automatic, agreed):
    assert decide(Commit(**facts)) is Action[fixed]
    assert decide(Commit(keeps_last_step=True, **facts)) is Action[automatic]
    assert decide(Commit(keeps_last_step=True, count_only_agreed=True, **facts)) is Action[agreed]


@pytest.mark.parametrize(
    ("end", "due", "is_idle"),
    [(120, NO_STEP, True), (128, NO_STEP, False), (80, 81, True), (80, 80, False), (80, 72, False), (80, 64, True)],
)
def test_the_schedule_is_idle_only_until_the_next_snapshot_or_checkpoint(end, due, is_idle):
    schedule = Schedule("auto")
    schedule.agree(64)
    schedule.passed(71, 7.1)
    schedule.passed(72, 7.2)
    assert schedule.is_idle_until(end, Durability(sealed=64, due=due)) is is_idle


@pytest.mark.parametrize(
    ("earlier_s", "search_s", "every", "holds"),
    [(None, 0, 128, False), (None, 0.2, 512, False), (None, 60, 1024, True), (0.2, 60, 512, False)],
)
def test_the_search_before_a_snapshot_is_priced_by_its_usual_time(earlier_s, search_s, every, holds):
    schedule = Schedule("auto")
    if earlier_s is not None:
        schedule.charge_search(earlier_s)
    schedule.agree(512)
    exposure = Exposure(mtbf_s=10800, failures=0, age_s=0, replicated=True, several_hosts=False)
    for step in range(1, 131):
        schedule.is_deferring = step <= 64
        now_s = step / 10 + search_s * (step > 128)
        schedule.committed(step, now_s, step - 1, lambda: exposure, snapshot=step.bit_count() == 1)
        schedule.charge(0.01)
        schedule.charge_deferral(0.004)
        if step == 128:
            schedule.charge_search(search_s)
    assert (schedule.proposal, not schedule.deferring_loses_time) == (every, holds)
