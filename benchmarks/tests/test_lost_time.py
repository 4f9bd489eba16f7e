"""The arithmetic of `holdfast bench lost_time`, `job` and `overhead`. Nothing is timed here."""

from __future__ import annotations

import random
import sys
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest

from holdfast.benchmarks.harness.lockstep import Turn
from holdfast.benchmarks.harness.logged import LoggedJob, log_step
from holdfast.benchmarks.harness.slow_storage import SlowStorage
from holdfast.benchmarks.recovery import faults, job, job_times, lost_time, lost_time_model
from holdfast.benchmarks.throughput import overhead


def system(title: str, *, every: int = 20, intervals: float = 0.5, **changes: Any) -> dict[str, Any]:
    failure = {"downtime": 4.0, "redone": intervals * every + 1, "intervals": intervals, "every": every, "new_step": 5}
    line = {"title": title, "replicas": True, "kind": "replayed", "mtbf_s": 300.0, "step_s": 1.0, "pairs": [(1, 1)]}
    return {**line, "saves": [2.0], "every": every, "rate": None, "failures": [failure], "losses": [], **changes}


@pytest.mark.parametrize("kills", [1, 2, 5])
def test_kills_fall_on_average_in_the_middle_of_an_interval(kills: int) -> None:
    phases = lost_time.phases(kills, random.Random(kills))
    assert (len(phases), fmean(phases)) == (kills, pytest.approx(0.5))


def test_a_baseline_is_computed_at_youngs_interval_whatever_interval_it_ran_with() -> None:
    lost = [1 - lost_time_model.computed(system("DCP", every=every), 1.0, 86400) for every in (10, 40)]
    assert lost == [pytest.approx((2 * 2 / 86400) ** 0.5 + 5 / 86400, rel=0.01)] * 2


def test_a_job_that_survives_every_kill_still_pays_for_its_periodic_snapshots_and_for_returns_to_them() -> None:
    line = system("Holdfast", intervals=0.0, rate=0.1 / 300, fallback=0.1)
    assert 1 - lost_time_model.computed(line, 1.0, 86400) == pytest.approx(2 / 1024 + (5 + 51.2) / 86400, rel=0.01)


def test_the_speed_of_the_machine_during_a_run_does_not_change_the_ratio() -> None:
    (group,) = lost_time_model.curves([system("Holdfast", step_s=3.0), system("DCP")]).values()
    assert group["Holdfast"] == group["DCP"]


def test_a_slower_step_is_lost_time_and_its_noise_widens_the_interval() -> None:
    line = system("torchft", intervals=0.0, saves=[], pairs=[(1.0, 1.0), (1.5, 1.0)] * 8)
    (group,) = lost_time_model.curves([line]).values()
    point = group["torchft"][0]
    assert point["goodput"] == pytest.approx((300 / 1.25 - 5) / 300)
    assert point["interval"] == pytest.approx([1 / 1.375 - 5 / 300, 1 / 1.125 - 5 / 300], abs=0.025)


def test_an_observed_point_is_never_compared_with_a_computed_one() -> None:
    summary = lost_time_model.summary([system("Holdfast"), system("DCP"), system("torchft", kind="computed")])
    assert "| 5 min, replayed | 5 min, computed |" in summary
    assert "| Holdfast / best baseline |  | 1.00 |" in summary
    assert "measured:" not in summary


@pytest.mark.parametrize(("losses", "agree"), [([3.0, None, 1.0, 0.5], True), ([3.0, 2.0, 1.0000001], False)])
def test_exact_systems_must_have_the_same_losses(losses: list[float | None], agree: bool) -> None:
    found = [system("Holdfast", losses=losses), system("DCP", losses=[3.0, 2.0, 1.0]), system("torchft")]
    assert lost_time_model.compare_losses(found)[1] == agree


def test_the_mean_step_spreads_a_snapshot_over_its_interval_and_the_share_ignores_the_machines_speed() -> None:
    def turn(training_s: float, outside: float, first: bool = False) -> Turn:
        return Turn(0, training_s * (1 + outside), training_s * (1 + outside), training_s, first, first, not first)

    pairs = [(turn(2, 0.01), turn(1, 0)), (turn(2, 0.01), turn(1, 0))]
    line = overhead.summarize(pairs, [turn(2, 0.41, first=True), turn(2, 0.11)], {"every": 100, "rate": None})
    assert line["mean"] == pytest.approx({"outside": 1.015, "clock": 2.03, "cpu": 2.03})


def test_a_step_that_a_survivor_completed_after_the_kill_is_not_new(monkeypatch: pytest.MonkeyPatch) -> None:
    with LoggedJob() as job:
        monkeypatch.chdir(job.folder)
        job.start([sys.executable, "-S", "-c", ""])
        for rank, step, pid, seconds in [(1, 7, 11, 9), (0, 8, 10, 10.1), (1, 8, 21, 14), (1, 9, 21, 15)]:
            log_step(rank, step, pid=pid, ns=seconds * 1e9)
        fault = faults.Fault(rank=1, last_step=job.steps(1)[0], step_s=1.0, recoveries=0, killed_ns=10**10)
        assert faults.until_new_step(job, fault) == {"recovery_s": 5, "beyond_s": 3, "steps_twice": 1}
        assert faults.until_resumed(job, fault)["recovery_s"] == 4


def test_every_system_is_credited_with_the_fastest_step() -> None:
    _, warm = faults.summarize(
        {"torchrun": [{"recovery_s": 11, "step_s": 1}], "warm": [{"recovery_s": 3, "step_s": 2}]}
    )
    assert (warm["lost_s"]["median"], warm["ratio"]["lost_s"]) == (2, 0.2)


def timeline(*, step_s: float = 2.0, every: int = 0, start_s: float = 30.0, killed_after: int = 0) -> dict[str, Any]:
    """100 steps, and 5 s to save the model. A checkpoint takes 6 s, and a kill in the middle of a step 20 s."""
    steps, kills_s = [], []
    now_s = start_s
    number = 0
    while number < 100:
        number += 1
        now_s += step_s
        steps.append([number, now_s, len(kills_s), step_s / 5])
        now_s += 6 * bool(every and number % every == 0)
        if number == killed_after and not kills_s:
            kills_s.append(now_s + step_s / 2)
            now_s = kills_s[0] + 20
            number -= number % every if every else 0
    return {"steps": steps, "total_s": now_s + 5, "ending_s": 5.0, "every": every, "kills_s": kills_s}


def test_an_entire_job_has_the_costs_that_it_was_built_with() -> None:
    own = job_times.Timeline.of(timeline(step_s=2.1, start_s=40, killed_after=50))
    baseline = job_times.Timeline.of(timeline(every=20, killed_after=50))
    contest = job_times.Contest(own, baseline)
    assert baseline.save_costs() == pytest.approx([3, 3, 3, 3])
    assert own.downtimes() + baseline.downtimes() == pytest.approx([20 / 2.1, 10])
    assert contest.lost(baseline) == pytest.approx(1 - 235 / (235 + 5 * 6 + 1 + 20 + 10 * 2))
    assert contest.lost(own) == pytest.approx(1 - 235 / (40 + 210 + 1.05 + 20 + 5))
    assert contest.step_ratios() == pytest.approx([1.05] * len(contest.step_ratios())) != []
    assert contest.start_cost_s() == pytest.approx(10 + 20 * 0.1)


def test_the_summary_computes_youngs_loss_for_rare_failures_and_reports_other_weights() -> None:
    recorded = []
    for name in job.CONTESTS:
        kill = 50 if name.endswith("_kills") else 0
        raw = [
            timeline(every=20 * (name in job.EQUAL_SAVES), killed_after=kill),
            timeline(every=20, killed_after=kill),
        ]
        weights = ["a", name if name == "dcp" else "a"]
        recorded += 2 * [{"contest": name, "raw": raw, "weights": weights, "snapshot_every": 16}]
    *lines, verdict = job.summary(recorded)
    lost = {line["system"]: line["12 days"].split()[0] for line in lines if "system" in line}
    assert lost == {"holdfast": f"{6 / 1800:.1%}", **dict.fromkeys(job.BASELINES, f"{(2 * 6 / 12 / 86400) ** 0.5:.1%}")}
    assert verdict["failed"]


def test_a_writer_waits_until_the_slow_storage_has_carried_its_bytes_and_not_for_its_childs() -> None:
    storage = SlowStorage(100e6)
    assert storage.waiting({1: 4096, 2: 50_000_000}, 1.0) == {2}
    assert storage.waiting({1: 8192, 2: 50_000_000}, 1.4) == {2}
    assert storage.waiting({1: 8192, 2: 50_000_000}, 1.5) == set()
    assert storage.waiting({1: 50_008_192}, 1.6) == set()


def test_kills_are_spread_over_the_job_and_repeat_half_an_interval_after_the_lag() -> None:
    moments = job_times.kill_moments(200, [0.25, 0.75], every=20, lag=2)
    assert moments == [47, 157]


def test_the_job_runs_under_the_readmes_command() -> None:
    words = job.Setup(system="holdfast", model="m", steps=1, every=0).command()
    options = " ".join(words[words.index("run") : -4])
    assert f"\nholdfast {options} finetune.py\n" in (Path(__file__).parents[2] / "README.md").read_text()
