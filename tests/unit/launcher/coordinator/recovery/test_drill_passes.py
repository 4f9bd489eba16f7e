"""The coordinator's part of a drill: when it replaces the ranks, starts again, and gives its verdict."""

import pytest

from holdfast.launcher.coordinator.events import rank_events
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.recovery.drill import ATTEMPTS
from holdfast.proto.messages.agent import RankExited, StopJob
from holdfast.proto.messages.drill import DrillReport
from holdfast.proto.messages.rank import DrillOrder, Form, Hello, Join, RestartPolicy

from support.coordinator import event, of

RANKS = (0, 1)
BASE = 4


def form(job, step):
    """Start new processes that hold a snapshot of `step`, and return the number of their pass."""
    generation = job.membership.generation
    actions = []
    for rank in RANKS:
        rank_events.on_rank_hello(job, 1, Hello(rank, generation, 1, 0, 2, policy=RestartPolicy.RESTART_ALL))
    for rank in RANKS:
        joined = Join(rank, -1, (rank,), {rank: frozenset({step})}, frozenset(), incarnation=generation)
        actions += rank_events.on_join(job, 1, rank, job.membership.generation, joined)
    return of(Form, actions)[-1].drill_pass


def report(job, *outcomes):
    generation = job.membership.generation
    actions = []
    for rank, outcome in enumerate(outcomes):
        sent = DrillReport(generation=generation, base_step=BASE, last_step=7, outcome=outcome)
        actions += rank_events.on_drill_report(job, 1, rank, sent)
    return actions


@pytest.fixture
def job():
    """A job whose ranks are being replaced after the first pass."""
    job = Job(2)
    job.drill.wanted = True
    assert form(job, 0) == 1
    assert [order.proceed for order in of(DrillOrder, report(job, "repeat", "repeat"))] == [False]
    return job


def test_the_verdict_waits_for_every_rank_and_one_rank_can_ask_for_a_third_pass(job):
    assert form(job, BASE) == 2
    assert report(job, "passed") == []
    report(job, "passed", "repeat")
    assert form(job, BASE) == 3
    actions = report(job, "passed", "passed")
    assert event(actions, "drill")["outcome"] == "passed"
    assert [order.proceed for order in of(DrillOrder, actions)] == [True]


def test_one_failing_rank_ends_the_job(job):
    form(job, BASE)
    (stop,) = of(StopJob, report(job, "passed", "failed"))
    assert "drill failed: on rank 1" in stop.reason
    assert stop.discarded_steps == 7


def test_a_failed_drill_keeps_the_steps_of_a_job_that_has_resumed():
    job = Job(2)
    job.drill.wanted = True
    form(job, BASE - 1)
    report(job, "repeat", "repeat")
    form(job, BASE)
    (stop,) = of(StopJob, report(job, "passed", "failed"))
    assert stop.discarded_steps == 0


def test_a_kill_in_the_second_pass_starts_the_drill_again(job):
    form(job, BASE)
    killed = RankExited(1, job.ranks[1].incarnation, "SIGKILL", from_outside=True)
    assert not of(StopJob, rank_events.on_rank_exited(job, 1, killed))
    assert form(job, BASE) == 1


def test_a_job_that_never_returns_to_the_drills_step_is_not_restarted_for_ever(job):
    stops = []
    for _ in range(ATTEMPTS):
        assert form(job, BASE - 1) == 1
        stops += of(StopJob, report(job, "repeat", "repeat"))
    (stop,) = stops
    assert "cannot resume from its newest snapshot" in stop.reason


def test_a_new_coordinator_lets_the_waiting_ranks_continue():
    job = Job(2)
    form(job, 0)
    actions = report(job, "repeat", "repeat")
    assert [(order.proceed, order.ranks) for order in of(DrillOrder, actions)] == [(True, (0,)), (True, (1,))]
    assert event(actions, "drill")["outcome"] == "abandoned"
