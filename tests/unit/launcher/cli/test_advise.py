"""Tests the model of `holdfast advise` against simulated failures, and the command's output."""

import json
import random
from dataclasses import replace
from functools import cache, partial

import pytest

from holdfast.ckpt.parity.placement.place import place, survivable
from holdfast.ckpt.parity.placement.redundancy import NONE, HostInfo, Redundancy, SlotInfo
from holdfast.launcher.cli import main
from holdfast.launcher.goodput_model import MONTH_S, LayerCosts, Workload, calibrated, estimate

SMALL = Workload(hosts=8, ranks_per_host=1, state=1 << 20, step_s=1.0)
COSTS = LayerCosts(rank_recovery_s=3.0, host_recovery_s=9.0, coordinator_s=0.0)
JOB = ["advise", "--hosts", "64", "--state", "1T", "--step", "10s", "--host-failures", "10"]


@pytest.mark.parametrize("every", [1, 16])
def test_goodput_matches_a_simulation_of_failures(every: int) -> None:
    chance = random.Random(0)
    lives = [chance.expovariate(1 / 20) for _ in range(50_000)]
    drawn = sum(max(0.0, life - 3.0) // every * every for life in lives) / sum(lives)
    found = estimate(replace(SMALL, rank_failures=MONTH_S / 20), COSTS, NONE, every, 1000)
    assert found.goodput == pytest.approx(drawn, rel=0.01)


@pytest.mark.parametrize("code", [Redundancy(1, 1), Redundancy(6, 2)], ids=str)
def test_disk_restores_match_simulated_host_losses_on_the_real_placement(code: Redundancy) -> None:
    placement = place([SlotInfo(h, h, 1 << 17) for h in range(8)], [HostInfo(h, str(h)) for h in range(8)], code, 0)
    chance, now, lost_at, fatal = random.Random(0), 0.0, dict[int, float](), 0
    spares = cache(partial(survivable, placement))
    for _ in range(8000):
        now += chance.expovariate(1 / 25)
        host = chance.randrange(8)
        lost_at[host] = now
        left = spares(frozenset(other for other, at in lost_at.items() if now - at < 10.0))
        own = [number for number, spare in spares((host,)).items() if spare < code.m]
        fatal += min(left[number] for number in own) < 0
    found = estimate(replace(SMALL, host_failures=MONTH_S / 25, days=now / 86400), COSTS, code, 1, 1000)
    assert found.disk_restores == pytest.approx(fatal, rel=0.15)


def test_the_cost_of_hosts_under_repair_matches_the_planner() -> None:
    """One of 8 replicas is absent 1 % of the time; the busiest one then has 10 of the 64 microbatches instead of 8."""
    work = replace(SMALL, host_failures=0.3, repair_s=86400.0, layers=1)
    assert estimate(work, COSTS, NONE, 1, 10).lost["missing hosts"] == pytest.approx(0.01 * 0.2, rel=0.01)


def test_a_record_gives_the_recoveries_without_their_redone_step() -> None:
    rank = {"event": "recovery", "first_step": 2, "sources": {}, "causes": [{}], "total_ms": 1500, "detect_ms": 300}
    costs = calibrated(COSTS, SMALL, [rank, rank | {"causes": [{"host": 1}], "detect_ms": 7000}])
    assert (costs.rank_recovery_s, costs.host_recovery_s) == pytest.approx((0.5, 6.5), abs=0.001)


@pytest.mark.parametrize(
    ("words", "best"),
    [
        ("", {"rs:7+1"}),
        ("--rack-size 16 --rack-failures 1", {"rs:6+2", "rs:12+4"}),
        ("--rack-size 32 --rack-failures 1", {"rs:1+1"}),
        ("--memory 33G", {"none"}),
    ],
)
def test_the_best_is_the_cheapest_that_survives(words: str, best: set[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*JOB, *words.split(), "--json"]) == 0
    chosen = json.loads(capsys.readouterr().out)["best"]["redundancy"]
    assert chosen in best
    assert main([*JOB, *words.split()]) == 0
    assert f"best: --redundancy {chosen}" in capsys.readouterr().out


@pytest.mark.parametrize(
    "words",
    ["--hosts 0", "--host-failures 0", "--rack-failures 1", "--memory 1K", "--measured /dev/null", "--stages 7"],
)
def test_bad_arguments_are_one_line(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*JOB, *words.split()]) == 2
    assert len(capsys.readouterr().err.splitlines()) == 1


def test_the_advice_says_whether_a_stopped_job_can_save(capsys):
    job = [
        "advise",
        "--hosts",
        "2",
        "--state",
        "200e9",
        "--step",
        "4s",
        "--rank-failures",
        "9",
        "--copy-rate",
        "12.5",
        "--checkpoint-grace",
        "45s",
    ]
    assert main([*job, "--disk-rate", "2", "--json"]) == 0
    stop = json.loads(capsys.readouterr().out)["stop"]
    assert stop == {"grace_s": 45, "needed_s": 4 + 1 + 50, "fits": False, "needed_disk_rate": 2.5}
    for rate, verdict in (("2.4", "cannot"), ("2.5", "can")):
        assert main([*job, "--disk-rate", rate]) == 0
        assert f"A stopped job {verdict} save within --checkpoint-grace 45s" in capsys.readouterr().out
