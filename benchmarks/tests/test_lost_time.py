"""The arithmetic of `holdfast bench lost_time`, and of the recovery times. Nothing is timed here."""

import itertools
import json
import math
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.benchmarks import tables
from holdfast.benchmarks.harness.launch import HOLDFAST_RUN, RECOMMENDED
from holdfast.benchmarks.harness.logged import LoggedJob, log_step
from holdfast.benchmarks.recovery import faults, job, job_times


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


def test_the_first_save_is_not_a_recurring_cost() -> None:
    extra_s = {11: 7.0, 18: 1.0, 19: 0.5, 25: 1.5}
    ends_s = itertools.accumulate(2.0 + extra_s.get(number, 0.0) for number in range(1, 30))
    steps = [job_times.Step(number, end_s) for number, end_s in enumerate(ends_s, 1)]
    saves = job_times.Saves(job_times.durations(steps), dict.fromkeys((10, 17, 24), 5))
    costs_s = [saves.cost_s(step) for step in saves.windows]
    assert (job_times.recurring_s(costs_s), job_times.one_time_s(costs_s)) == (1.5, 5.5)


DCP = job_times.Baseline(step_s=1.0, saves_s=[7.0, 1.5], write_s=2.0, restart_s=12.5)
OWN = job_times.Protected(
    step_s=1.0,
    cpu_s=3e-4,
    counted_cpu_s=1e-4,
    snapshots_s=[0.4, 0.4],
    saves_s=[0.5, 0.5],
    write_s=2.0,
    restart_s=7.0,
    relaunch_s=18.0,
    is_saved_by_replica=False,
    repeated=0,
    updating=0.1,
)
DAY_S = 86400.0


def test_rare_failures_cost_youngs_loss_and_the_restart() -> None:
    assert DCP.lost(DAY_S) == pytest.approx(math.sqrt(2 * 1.5 / DAY_S) + 20 / DAY_S, rel=0.01)
    idle_checkpoints = math.sqrt(0.5 / (2 * 30 * DAY_S))
    killed = 1e-4 + math.sqrt(2 * 0.4 / DAY_S) + 7 / DAY_S + idle_checkpoints
    assert OWN.lost(DAY_S, loses_host=False) == pytest.approx(killed, rel=0.02)
    idle_snapshots = 0.4 / 1024  # the power of two for one failure in 30 days
    lost = 1e-4 + math.sqrt(2 * 0.5 / DAY_S) + 20 / DAY_S + idle_snapshots
    assert OWN.lost(DAY_S, loses_host=True) == pytest.approx(lost, rel=0.02)


def test_a_replica_that_saves_the_step_helps_only_where_deferring_pays() -> None:
    replicated = replace(OWN, is_saved_by_replica=True)
    assert replicated.lost(DAY_S, loses_host=False) < 0.6 * OWN.lost(DAY_S, loses_host=False)
    assert replace(replicated, cpu_s=0.01).lost(DAY_S, loses_host=False) == OWN.lost(DAY_S, loses_host=False)


def test_the_page_gets_the_newest_run_against_its_best_baseline(tmp_path: Path) -> None:
    slower = replace(DCP, saves_s=[9.0, 9.0])
    recorded = []
    for options, baselines in (("", {"a": slower}), (" --saves 2", {"a": slower, "b": DCP})):
        recorded += [{"run": {"command": f"python -m holdfast.benchmarks job{options}"}}]
        recorded += job.lost_time("ddp", OWN, baselines)
    (tmp_path / "job.jsonl").write_text("".join(f"{json.dumps(line)}\n" for line in recorded))
    page = tables.filled(
        "before\n| one failure in | 5 min |\n|---|---|\n| old | 1% |\n\nafter\n", tmp_path
    ).splitlines()
    assert (page[0], len(page), page[-1]) == ("before", 8, "after")
    assert page[3].endswith(f"| {DCP.lost(DAY_S):.2%} | {DCP.lost(12 * DAY_S):.2%} | `lost_time job --saves 2` |")


def test_the_job_runs_under_the_readmes_command() -> None:
    words = job.Setup(model="m").command((*HOLDFAST_RUN, *RECOMMENDED))
    options = " ".join(words[words.index("run") : -2])
    assert f"\nholdfast {options} finetune.py\n" in (Path(__file__).parents[2] / "README.md").read_text()
