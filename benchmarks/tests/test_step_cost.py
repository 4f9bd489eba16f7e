"""The arithmetic of `holdfast bench step_cost`. Nothing is timed here."""

import pytest

from holdfast.benchmarks.harness import own_cpu
from holdfast.benchmarks.harness.time_slices import Slice, own_clock_s
from holdfast.benchmarks.throughput.step_cost import blocks


@pytest.mark.parametrize(("now_s", "own_s"), [(9, 0), (11, 1), (13, 2), (15, 2.75), (99, 3.5)])
def test_a_clock_runs_only_in_its_slices_and_not_for_other_jobs_daemons(now_s, own_s):
    assert own_clock_s([Slice(10, 2, 0), Slice(14, 2, 0.5)], now_s) == own_s


@pytest.mark.parametrize(("count", "sizes"), [(3, [1, 1, 1]), (20, [2, 3] * 4)])
def test_blocks_have_every_round_once(count, sizes):
    assert blocks([{"a": 1, "b": 2}] * count) == [{"a": size, "b": 2 * size} for size in sizes]


def test_the_hooks_time_has_what_they_call_but_not_the_training_that_they_wrap(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = [0]
    monkeypatch.setattr(own_cpu.time, "thread_time", lambda: clock[0])

    def work(ticks: int) -> None:
        clock[0] += ticks

    @own_cpu.training
    def forward() -> None:
        work(1000)
        own["hook"]()

    def framework() -> None:
        work(10_000)
        forward()

    own = {"work": work, "framework": framework}
    source = "def hook(): work(1)\ndef steps():\n while True: work(10); framework(); work(100); yield"
    exec(compile(source, "own.py", "exec"), own)
    steps = own["steps"]()
    hooks = own_cpu.Hooks(lambda file: file == "own.py")
    hooks.profile()
    next(steps)
    hooks.time()
    for _ in range(2):
        next(steps)
        work(100_000)
    hooks.stop()
    assert (hooks.seconds, hooks.entries) == (222, 6)
