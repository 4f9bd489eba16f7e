"""Which steps get a snapshot, under a virtual clock."""

import pytest

from holdfast.proto.ids import NO_STEP
from holdfast.proto.recovery.durability import Durability, Holdings, common
from holdfast.runtime.base.snapshot.schedule import Exposure, Readiness, Schedule


def train(schedule, steps, *, step_s=2.0, charged_s=0.3, hidden_s=0.0, mtbf_s=3600.0, replicated=False, due=NO_STEP):
    """Return the snapshotted steps. `hidden_s` is a snapshot's cost in other processes, which only slows a step."""
    taken, now_s, previous = [], 0.0, steps[0] - 1 if steps.step == 1 else 0
    for step in steps:
        now_s += step_s * (step - previous) + (charged_s + hidden_s) * (previous in taken)
        sealed = max((one for one in taken if one < previous), default=NO_STEP)
        snapshot = schedule.is_due(step, Durability(sealed, due=due), has_snapshot=bool(taken) or steps[0] > 3)
        schedule.committed(step, now_s, sealed, lambda: Exposure(mtbf_s, 0, 0.0, replicated, False), snapshot=snapshot)
        if snapshot:
            taken.append(step)
            schedule.charge(charged_s)
        schedule.agree(schedule.proposal)
        previous = step
    return taken


def test_the_first_copy_gives_the_interval():
    assert train(Schedule("auto"), range(1, 130)) == [1, 16, 32, 64, 96, 128]


@pytest.mark.parametrize(
    ("ready_at", "required", "saving_s", "first"),
    [
        (10, None, 0.0, [12, 16, 32]),
        (10, 3, 0.0, [3, 12, 16]),
        (100, None, 0.0, [64, 104, 112]),
        (1, 0, 1e9, [4, 16, 32]),
    ],
    ids=["it waits for the memory", "an earlier one is not measured", "it waits only so long", "a checkpoint's write"],
)
def test_one_time_costs_do_not_stretch_the_interval_of_a_large_state(ready_at, required, saving_s, first):
    schedule = Schedule("auto")
    exposure = Exposure(3600.0, 0, 0.0, replicated=False, several_hosts=False, saving_s=saving_s)
    taken, now_s = [], 0.0
    for step in range(1, 300):
        now_s += 2.0 + (step - 1 in taken) * (50.0 if step <= ready_at or saving_s else 0.15)
        schedule.follow_memory(Readiness.PREPARING if step < ready_at else Readiness.READY, has_snapshot=bool(taken))
        sealed = max((one for one in taken if one < step - 1), default=NO_STEP)
        copies = step == required or schedule.is_due(step, Durability(sealed), has_snapshot=bool(taken))
        schedule.committed(step, now_s, sealed, lambda: exposure, snapshot=copies)
        if copies:
            taken.append(step)
            schedule.charge(50.0 if step < ready_at else 0.15)
        schedule.agree(schedule.proposal)
    assert (taken[:3], schedule.every) == (first, 16)


def test_a_long_interval_is_measured_again_after_the_trial_and_then_doubles():
    assert train(Schedule("auto"), range(1, 600), mtbf_s=1e9) == [1, 64, 128, 256, 512]


def test_a_first_snapshot_that_does_not_become_protected_is_soon_followed_by_others():
    schedule = Schedule("auto")
    exposure = Exposure(mtbf_s=1e9, failures=0, age_s=0, replicated=False, several_hosts=False)
    taken = []
    for step in range(1, 10):
        is_due = schedule.is_due(step, Durability(), has_snapshot=False)
        schedule.committed(step, float(step), NO_STEP, lambda: exposure, snapshot=is_due)
        schedule.charge(1.0)
        schedule.agree(schedule.proposal)
        taken += [step] * is_due
    assert taken == [1, 2, 4, 8]


def test_a_cost_that_shows_only_in_the_step_time_lengthens_the_interval():
    train(schedule := Schedule("auto"), range(1, 2000), hidden_s=4.0)
    assert schedule.every == 64


def test_replicas_lengthen_the_interval():
    train(schedule := Schedule("auto"), range(1, 1000), replicated=True)
    assert schedule.every == 64


def test_accumulation_does_not_stretch_the_interval():
    taken = train(Schedule("auto"), range(3, 400, 3))
    assert taken[-3:] == [321, 354, 384]


def test_a_fixed_interval_takes_the_next_update_if_its_own_steps_have_none():
    assert train(Schedule(4), range(1, 14, 2)) == [5, 9, 13]
    assert train(Schedule(4), range(1, 14)) == [4, 8, 12]


def test_a_due_checkpoint_gets_one_snapshot_of_its_own_step():
    assert train(Schedule("auto"), range(1, 100), due=50)[-4:] == [32, 50, 64, 96]


def test_a_checkpoint_that_is_already_overdue_is_snapshotted_until_all_ranks_have_a_step():
    (schedule := Schedule("auto")).agree(64)
    schedule.resumed(70)
    assert train(schedule, range(71, 90), due=66, mtbf_s=86400.0) == [71, 72]


def test_a_restarted_rank_that_learns_no_interval_measures_one():
    (schedule := Schedule("auto")).resumed(500)
    assert train(schedule, range(501, 520))[0] == 505


def test_the_longest_proposal_survives_the_barriers_reduction():
    holdings = [Holdings(every=every) for every in (4, 0, 16, 8)]
    assert Durability.of(common(holdings), 0).every == 16


@pytest.mark.parametrize(("every", "charged_s", "steps", "share"), [(1, 0.5, 40, "20%"), (4, 0.8, 80, "9%")])
def test_an_expensive_fixed_interval_names_the_option(every, charged_s, steps, share):
    assert train(schedule := Schedule(every), range(1, steps), charged_s=charged_s) == [*range(every, steps, every)]
    assert schedule.advice().startswith(f"snapshots take {share} of the training time; `holdfast run --snapshot-every")


@pytest.mark.parametrize(("every", "charged_s", "steps"), [(1, 0.1, 1000), (1, 0.5, 10), ("auto", 5.0, 1000)])
def test_nothing_is_said_about_a_cheap_interval_a_short_job_or_auto(every, charged_s, steps):
    train(schedule := Schedule(every), range(1, steps), charged_s=charged_s)
    assert schedule.advice() == ""


def advice_with_parity(every, step_s, protected):
    schedule = Schedule(every)
    exposure = Exposure(3600.0, 0, 0.0, replicated=False, several_hosts=True, has_parity=True)
    lines = set()
    for step in range(1, 200):
        due = schedule.is_due(step, Durability(), has_snapshot=True)
        schedule.committed(step, step * step_s, protected(step), lambda: exposure, snapshot=due)
        lines.add(schedule.advice())
    return "".join(lines)


def test_parity_that_always_lags_is_reported_although_the_rank_never_waits():
    line = advice_with_parity(1, 3.0, lambda step: (step - 1) // 5 * 5)
    assert line.startswith("parity takes 15 s and covers only one snapshot in 5")
    assert "--snapshot-every auto" in line


@pytest.mark.parametrize(("every", "step_s", "steps"), [(1, 30.0, 3), (1, 0.01, 9), (5, 3.0, 5), ("auto", 3.0, 5)])
def test_nothing_is_said_about_parity_that_keeps_up_or_takes_little_time(every, step_s, steps):
    assert advice_with_parity(every, step_s, lambda step: (step - 1) // steps * steps) == ""


def test_one_pause_of_parity_is_not_a_lag():
    assert advice_with_parity(1, 3.0, lambda step: 48 if 50 <= step < 150 else step - 2) == ""


def test_one_snapshot_doubles_the_interval_once_although_another_rank_has_measured_it_first():
    schedule = Schedule("auto")
    exposure = Exposure(mtbf_s=1e9, failures=0, age_s=0, replicated=False, several_hosts=False)
    schedule.agree(128)
    schedule.committed(128, 12.8, 64, lambda: exposure, snapshot=True)
    schedule.charge(1.0)
    schedule.agree(256)
    schedule.committed(129, 12.9, 128, lambda: exposure, snapshot=False)
    assert schedule.proposal == 256


def test_in_a_burst_the_first_steps_after_a_recovery_get_snapshots():
    (schedule := Schedule("auto")).agree(64)
    schedule.resumed(130)
    schedule.in_burst = True
    taken = []
    for step in range(131, 300):
        taken += [step] * schedule.is_due(step, Durability(), has_snapshot=True)
        schedule.passed(step, float(step))
    assert taken == [131, 132, 134, 138, 146, 162, 192, 194, 256]


def test_the_step_time_is_the_elapsed_time_although_most_commits_are_fast():
    schedule = Schedule("auto")
    exposure = Exposure(3600.0, 0, 0.0, replicated=False, several_hosts=False)
    for step in range(1, 130):
        schedule.committed(step, step * 0.01 + step // 10 * 0.9, 1, lambda: exposure, snapshot=step == 1)
    assert schedule.typical_step_s == pytest.approx(0.1, rel=0.15)


def test_a_single_pause_does_not_make_short_steps_look_long():
    schedule = Schedule("auto")
    exposure = Exposure(3600.0, 0, 0.0, replicated=False, several_hosts=False)
    for step in range(1, 130):
        schedule.committed(step, step * 0.05 + (step > 100) * 70, 1, lambda: exposure, snapshot=step == 1)
    assert schedule.typical_step_s == pytest.approx(0.05)
