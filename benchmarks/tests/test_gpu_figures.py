"""The GPU benchmark's arithmetic."""

import pytest

from holdfast.benchmarks.gpu import figures
from holdfast.benchmarks.gpu.setup import BYTES_PER_PARAMETER, SIZES


def test_a_stall_counts_all_steps_that_a_snapshot_slows_down():
    seconds = dict.fromkeys(range(2, 30), 0.25) | {17: 0.5, 19: 0.375}
    window = figures.window_of(16)
    assert set(figures.quiet(seconds, [window])) == {0.25}
    assert figures.stall_s(seconds, window, 0.25) == 0.375


def test_the_first_step_of_a_turn_has_no_duration():
    reports = [{"step": step, "time_s": time_s} for step, time_s in ((7, 10.0), (8, 10.5), (9, 11.5))]
    assert figures.durations(reports) == {8: 0.5, 9: 1.0}


def test_a_round_without_quiet_steps_has_no_ratio():
    assert figures.ratios([[2.0, 4.0], [], [1.0]], [[2.0], [2.0], [2.0]]) == [1.5, 0.5]


@pytest.mark.parametrize(("exited_s", "exit_s", "start_s"), [(11.0, 1.0, 2.0), (14.0, 3.0, 0.0)])
def test_the_parts_of_a_recovery_add_up_even_if_the_exit_is_noticed_late(exited_s, exit_s, start_s):
    first = {"imported_s": 13.0, "built_s": 14.0, "began_s": 18.0, "time_s": 18.5}
    parts = figures.recovery_parts(10.0, exited_s, [first, first | {"began_s": 19.0, "time_s": 20.0}])
    assert parts == {"exit": exit_s, "start": start_s, "setup": 1, "restore": 4, "first_step": 0.5, "later_steps": 1.5}


@pytest.mark.parametrize(("size", "parameters"), [("135m", 134_515_008), ("1b", 1_235_814_400)])
def test_the_models_have_the_parameters_of_their_namesakes(size, parameters):
    assert SIZES[size].state_bytes == BYTES_PER_PARAMETER * parameters
