"""The choice of the interval between snapshots."""

import math

import numpy as np
import pytest

from holdfast.proto.errors import ConfigError
from holdfast.proto.lease import StepCommit
from holdfast.proto.recovery.interval import (
    INTERVALS,
    Burst,
    History,
    Tally,
    best_interval,
    checked_every,
    checkpoint_interval,
    chosen_every,
    failure_rate,
    fallback_fraction,
    loss_rate,
    marks_default,
    recurring_cost_s,
    time_taken_s,
)


@pytest.mark.parametrize("mtbf_s", [300, 3600, 3 * 3600, 86400, 50 * 86400])
@pytest.mark.parametrize(("step_s", "snapshot_s"), [(2.0, 0.3), (0.5, 0.05), (20.0, 10.0)])
def test_the_interval_is_the_power_of_two_nearest_to_youngs_formula(step_s, snapshot_s, mtbf_s):
    young = math.sqrt(2 * snapshot_s * mtbf_s) / step_s
    assert abs(math.log2(best_interval(step_s, snapshot_s, 1 / mtbf_s) / young)) <= 0.65


def test_free_snapshots_are_taken_in_every_step_and_no_interval_is_unbounded():
    assert best_interval(1.0, 0.0, 1 / 3600) == 1
    assert best_interval(0.001, 5.0, 1e-9) == max(INTERVALS)


def test_a_jobs_own_failures_outweigh_the_expected_rate():
    assert failure_rate(3 * 3600, 0, 0.0) == 1 / 10800
    assert 1 / failure_rate(3 * 3600, 288, 86400) == pytest.approx(300, rel=0.15)


@pytest.mark.parametrize(
    ("cost_s", "write_s", "mtbf_s", "expected_s"),
    [(2, 10, 40_000, 390), (0, 1, 40_000, 60), (2, 60, 40_000, 540), (2, 600, 40_000, 1800), (2, 4000, 40_000, 4000)],
)
def test_checkpoints_have_youngs_interval_unless_the_storage_must_rest(cost_s, write_s, mtbf_s, expected_s):
    assert checkpoint_interval(cost_s, write_s, 1 / mtbf_s) == pytest.approx(expected_s)


def test_parity_makes_losses_rare_until_the_experiment_has_had_some():
    assert [1 / loss_rate(1000, Tally(), has_parity=has) for has in (False, True)] == pytest.approx([2000, 20_000])
    assert 1 / loss_rate(1000, Tally(running_s=80_000, failures=500, losses=9), has_parity=True) == pytest.approx(1e4)


def test_a_cost_that_occurs_once_does_not_count_for_checkpoints():
    assert [recurring_cost_s(costs) for costs in ([], [90], [90, 0.5], [90, 0.5, 0.5], [90, 8, 8])] == [2, 2, 2, 0.5, 8]


def test_a_checkpoint_costs_what_its_steps_take_beyond_the_usual_ones_of_their_generation():
    def commit(step, time, seconds, generation=2):
        return StepCommit(time, seconds, 0.0, step, 0, generation, 1)

    before = [
        commit(9, 0, 50, generation=1),
        commit(10, 60, 60),
        commit(11, 62, 2),
        commit(12, 92, 30),
        commit(13, 94, 2),
    ]
    assert time_taken_s(before, commit(18, 107, 2)) == 3
    assert time_taken_s(before, commit(18, 107, 2, generation=3)) is None
    assert time_taken_s(before, before[-1]) is None


def test_a_launch_that_has_not_saved_its_last_step_counts_as_one_loss():
    first = History().continued("a").at(100, Tally(), has_ended=False).at(160, Tally(failures=2), has_ended=False)
    assert first.continued("a").at(150, Tally(), has_ended=False) == first, "a new host, whose clock is behind"
    second = first.continued("b").at(900, Tally(), has_ended=False).at(940, Tally(failures=1), has_ended=True)
    assert second.continued("c").earlier == Tally(running_s=100, failures=3, losses=1)


def test_replicas_cover_all_but_the_update_and_the_loss_of_them_all():
    assert fallback_fraction(replicated=False, several_hosts=False, updating=0.1) == 1
    assert fallback_fraction(replicated=True, several_hosts=False, updating=0.2) == pytest.approx(0.28)
    assert fallback_fraction(replicated=True, several_hosts=True, updating=0.2) == pytest.approx(0.6)


@pytest.mark.parametrize(("given", "expected"), [("auto", "auto"), (3, 3), (np.int64(4), 4), (1e3, 1000)])
def test_every_is_a_number_of_steps_or_auto(given, expected):
    assert checked_every(given) == expected


@pytest.mark.parametrize("given", [0, -1, 2.5, math.nan, math.inf, "3", "Auto", None])
def test_any_other_every_is_refused(given):
    with pytest.raises(ConfigError, match='every must be an integer of at least 1 or "auto"'):
        checked_every(given)


def test_a_burst_lasts_from_a_failure_that_undoes_all_progress_until_a_long_calm():
    burst = Burst()
    found = []
    for step, after_failure in [(0, False), (0, False), (256, True), (256, True), (272, True), (2048, True)]:
        burst.resumed(1, step, after_failure=after_failure)
        found.append(burst.is_on)
    assert found == [False, False, False, True, True, False]


@pytest.mark.parametrize(
    ("named", "is_implied", "expected"),
    [({}, True, "auto"), ({"every": 1}, True, 1), ({"every": 5}, True, 5), ({"every": 5}, False, "auto")],
)
def test_the_scripts_interval_beats_an_implied_one_even_if_it_equals_the_default(named, is_implied, expected):
    @marks_default("every")
    def protect(*, every=1):
        return chosen_every(checked_every(every), "auto", is_implied=is_implied)

    assert protect(**named) == expected
