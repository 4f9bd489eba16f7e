"""Steps pass without being held only if that gains time, all ranks agree, and a planned end can still commit."""

from dataclasses import fields

import pytest

from holdfast.launcher.coordinator.script.retention import Retention
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import Holds
from holdfast.proto.recovery.durability import Durability
from holdfast.proto.recovery.interval import records_gain_time
from holdfast.runtime.base.snapshot.schedule import Exposure, Schedule
from holdfast.runtime.protect.snapshot.unheld_steps import Lull, SuddenEnds, UnheldSteps


@pytest.mark.parametrize(
    ("step_s", "mtbf_s", "returning", "gains"),
    [(0.1, 10800, 0.2, False), (0.1, 60, 0.2, True), (3, 10800, 0.2, True), (3, 60, 1.0, False)],
    ids=["short steps", "frequent failures", "long steps", "no replica"],
)
def test_records_are_kept_where_they_gain_time(step_s, mtbf_s, returning, gains):
    assert (
        records_gain_time(step_s=step_s, record_s=0.004, snapshot_s=0.5, rate=1 / mtbf_s, returning=returning) is gains
    )


@pytest.mark.parametrize(
    "obstacle",
    [{"step_s": 0.6}, {"is_ending": True}, *({"sudden": SuddenEnds(**{end.name: True})} for end in fields(SuddenEnds))],
)
def test_steps_are_held_if_a_planned_end_may_get_no_further_commit(obstacle):
    usual = {"gains_time": True, "step_s": 0.1, "sudden": SuddenEnds(), "is_ending": False}
    steps = UnheldSteps()
    steps.committed(**usual | obstacle)
    assert (steps.is_proposed, steps.owes_step) == (False, False)
    steps.committed(**usual)
    assert (steps.is_proposed, steps.owes_step) == (True, True)


@pytest.mark.parametrize("agrees", [False, True])
def test_one_rank_that_holds_its_steps_makes_all_hold_them(agrees):
    retention = Retention(1, 2, 0)
    retention.record(0, Holds(1, 70, frozenset({64}), unheld=agrees))
    assert retention.record(1, Holds(1, 70, frozenset({64}), unheld=True)).unheld is agrees


def test_the_decision_and_its_forecast_do_not_wait_for_a_distant_snapshot():
    schedule = Schedule("auto")
    exposure = Exposure(mtbf_s=1e7, failures=0, age_s=0, replicated=True, several_hosts=False)
    for step in range(1, 129):
        assert not schedule.forecast()
        schedule.committed(step, step / 10, 1, lambda: exposure, snapshot=step == 1)
        assert schedule.holding_loses_time == (step >= 64)
        schedule.is_holding = not schedule.holding_loses_time
        if schedule.is_holding and step > 1:
            schedule.charge_hold(0.004)
    assert "replicas no longer save the last step" in schedule.forecast()


@pytest.mark.parametrize(
    ("change", "covers"),
    [
        ({}, True),
        ({"steps_left": 2}, True),
        ({"step": 80}, False),
        ({"stride": 2}, False),
        ({"steps_left": 1}, False),
        ({"steps_left": 0}, False),
        ({"news": "a stop"}, False),
    ],
)
def test_a_lull_ends_with_any_news_and_before_the_end_of_an_epoch(change, covers):
    assert Lull(80, "none").covers(**{"step": 79, "stride": 1, "steps_left": None, "news": "none"} | change) is covers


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
    [(None, 0, 128, False), (None, 0.2, 512, False), (None, 20, 1024, True), (0.2, 20, 512, False)],
)
def test_the_search_before_an_unheld_snapshot_is_priced_by_its_usual_time(earlier_s, search_s, every, holds):
    schedule = Schedule("auto")
    if earlier_s is not None:
        schedule.charge_search(earlier_s)
    schedule.agree(512)
    exposure = Exposure(mtbf_s=10800, failures=0, age_s=0, replicated=True, several_hosts=False)
    for step in range(1, 131):
        schedule.is_holding = step <= 64
        now_s = step / 10 + search_s * (step > 128)
        schedule.committed(step, now_s, step - 1, lambda: exposure, snapshot=step.bit_count() == 1)
        schedule.charge(0.01)
        schedule.charge_hold(0.004)
        if step == 128:
            schedule.charge_search(search_s)
    assert (schedule.proposal, not schedule.holding_loses_time) == (every, holds)
