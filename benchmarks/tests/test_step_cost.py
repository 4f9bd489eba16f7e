"""The arithmetic of `holdfast bench step_cost`. Nothing is timed here."""

import pytest

from holdfast.benchmarks.harness.time_slices import Slice, own_clock_s
from holdfast.benchmarks.throughput.step_cost import blocks


@pytest.mark.parametrize(("now_s", "own_s"), [(9, 0), (11, 1), (13, 2), (15, 2.75), (99, 3.5)])
def test_a_clock_runs_only_in_its_slices_and_not_for_other_jobs_daemons(now_s, own_s):
    assert own_clock_s([Slice(10, 2, 0), Slice(14, 2, 0.5)], now_s) == own_s


@pytest.mark.parametrize(("count", "sizes"), [(3, [1, 1, 1]), (20, [2, 3] * 4)])
def test_blocks_have_every_round_once(count, sizes):
    assert blocks([{"a": 1, "b": 2}] * count) == [{"a": size, "b": 2 * size} for size in sizes]
