"""The arithmetic of `holdfast bench lost_time`, and of the recovery times. Nothing is timed here."""

import random
import sys
from pathlib import Path
from statistics import fmean
from typing import Any

import pytest

from holdfast.benchmarks.harness.logged import LoggedJob, log_step
from holdfast.benchmarks.harness.slow_storage import SlowStorage
from holdfast.benchmarks.recovery import faults, job, job_times


@pytest.mark.parametrize("kills", [1, 2, 5])
def test_kills_fall_on_average_in_the_middle_of_an_interval(kills: int) -> None:
    phases = job_times.phases(kills, random.Random(kills))
    assert (len(phases), fmean(phases)) == (kills, pytest.approx(0.5))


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
