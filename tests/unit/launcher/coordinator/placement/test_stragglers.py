"""Slow ranks are reported and get less work, and noise changes nothing."""

import math
import random
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
import torch

from holdfast.launcher.cli.status import describe
from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.events import elastic
from holdfast.launcher.coordinator.placement.stragglers import REPORTS, Stragglers
from holdfast.launcher.coordinator.state.actions import Action
from holdfast.proto.messages.rank import Fence, Pace
from holdfast.proto.planning.plan import Stage
from holdfast.runtime.base.rank import layer_timer, phase_timer
from holdfast.runtime.base.rank.step_timing import PaceWindow

from support.coordinator import (
    CHAIN,
    REPLICAS,
    Paced,
    event,
    of,
)


def test_a_slow_replica_gets_fewer_microbatches_and_gets_them_back() -> None:
    paced = Paced(REPLICAS)
    actions = paced.report([1, 1, 3, 1], 50)
    assert event(actions, "straggler") == {
        "event": "straggler",
        "rank": 2,
        "host": "host2",
        "slowdown": 3.0,
        "phase": "compute",
    }
    assert paced.job.partitioner.now.stages == (Stage(4, (0, 1, 2, 3), (5, 5, 1, 5)),)
    assert "slow: rank 2 on host2, by a factor of 3.0, in its forward and backward passes" in describe(
        "job", "", dispatch.status(paced.job)
    )
    (plan,) = [
        line for line in describe("job", "", dispatch.status(paced.job)) if line.startswith("layers 0-3: rank 0")
    ]
    assert "1 (5 microbatches, load 100%), 2 (1 microbatches, load 60%)" in plan
    assert event(paced.report([1, 1, 1, 1], 50), "straggler")["slowdown"] == 1.0
    assert paced.job.partitioner.now.stages == ()
    assert dispatch.status(paced.job)["stragglers"] == []
    assert [row["load"] for row in dispatch.status(paced.job)["stages"]] == [[1.0] * 4]


@pytest.mark.parametrize("slowdown", [3, 1000])
def test_a_slow_stage_gets_less_to_compute(slowdown: int) -> None:
    paced = Paced(CHAIN)
    assert len(of(Fence, paced.report([1, slowdown, 1, 1], 50))) == 1
    (stage,) = [stage for stage in paced.job.partitioner.now.stages if 1 in stage.ranks]
    assert stage.layers * stage.microbatches[stage.ranks.index(1)] <= 6 * 16 / 2


def test_a_job_of_fixed_size_only_reports_a_straggler() -> None:
    actions = Paced(REPLICAS, min_ranks=0).report([1, 1, 3, 1], REPORTS)
    assert event(actions, "straggler")["rank"] == 2
    assert of(Fence, actions) == []


def test_no_rank_is_a_straggler_when_all_are_slow() -> None:
    assert Paced(CHAIN).report([4, 4, 4, 4], 50) == []


def report_phases(paced: Paced, phases: list[dict[str, float]]) -> list[Action]:
    reports = [Pace(paced.job.membership.generation, {}, 0.0, own, 0.5) for own in phases]
    return [action for _ in range(20) for pair in enumerate(reports) for action in elastic.on_pace(paced.job, 0, *pair)]


def test_a_slow_loader_is_named_once_moves_no_layers_and_the_rank_that_waits_for_it_is_not_named() -> None:
    paced = Paced(REPLICAS)
    usual, waiting = {"data": 0.02, "script": 0.01}, {"data": 0.02, "script": 0.41}
    record, line = report_phases(paced, [waiting, usual, usual | {"data": 0.42}, usual])
    assert record.event == {"event": "straggler", "rank": 2, "host": "host2", "slowdown": 5.0, "phase": "data"}
    assert line.line == "rank 2 on host2 takes 5.0 times as long as expected, loading data"
    assert "slow: rank 2 on host2, by a factor of 5.0, loading data" in describe("job", "", dispatch.status(paced.job))
    assert (paced.job.partitioner.stragglers.speeds(), paced.job.planned.reason) == ({}, "")
    assert report_phases(paced, [usual] * 4)[1].line == "rank 2 on host2 is no longer slow"


def test_equally_slow_loaders_and_stages_with_other_optimizers_cause_no_verdict() -> None:
    assert report_phases(Paced(CHAIN), [{"data": 0.4}] * 4) == []
    assert report_phases(Paced(CHAIN), [{f"optimizer {stage}": 0.1 * stage} for stage in range(4)]) == []


def test_a_rank_reports_its_mean_wait_for_data_but_not_an_evaluation(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0
    clock = SimpleNamespace(monotonic=lambda: now_s, perf_counter=lambda: now_s)
    for module in (phase_timer, layer_timer):
        monkeypatch.setattr(module, "time", clock)

    def loader() -> Iterator[int]:
        nonlocal now_s
        for step in range(20):
            now_s += 4 * (step % 4 == 0)  # as with four workers
            yield step

    timer, reports = phase_timer.PhaseTimer(torch.device("cpu"), enabled=True), []
    for step in timer.reading(loader()):
        with timer.during("script"):
            now_s += 1 + 8 * (step % 8 == 0)
        reports.append(timer.committed(1, None))
    assert [(pace.phases, pace.step_s) for pace in reports if pace] == [({"script": 1, "data ": 1}, 3)]


def test_layers_that_are_a_small_part_of_the_step_do_not_count() -> None:
    stragglers = Stragglers()
    assert not any(stragglers.record(rank, Pace(1, {0: 1 + 4 * rank}, 0.05)) for _ in range(20) for rank in range(2))


def test_noise_causes_no_verdict() -> None:
    """Steps vary by 10 %, and one of ten takes up to five times as long."""
    chance, stragglers, windows = random.Random(1), Stragglers(), [PaceWindow() for _ in range(8)]
    for _ in range(3000):
        for rank, window in enumerate(windows):
            seconds = chance.lognormvariate(0, 0.1) * (chance.uniform(1, 5) if chance.random() < 0.1 else 1)
            pace = window.add(Pace(1, {rank % 4: seconds}, 0.9), seconds)
            assert pace is None or not stragglers.record(rank, pace)


def test_a_rank_that_always_contradicts_its_verdict_changes_it_ever_more_rarely() -> None:
    stragglers, reports = Stragglers(), 4000
    stragglers.record(0, Pace(1, {0: 1.0}, 0.9))
    changes = sum(stragglers.record(1, Pace(1, {0: 1.0 if stragglers.slow else 3.0}, 0.9)) for _ in range(reports))
    assert 2 <= changes <= math.log2(reports)


def test_a_rank_reports_less_often_later_in_a_generation() -> None:
    window = PaceWindow()
    reported = [step for step in range(1, 249) if window.add(Pace(1, {0: 0.25}, 0.9), 0.25)]
    assert reported == [*range(4, 121, 4), 184, 248]
