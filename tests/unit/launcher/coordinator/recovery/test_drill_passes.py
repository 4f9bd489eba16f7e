"""The coordinator's part of a drill: when it replaces the ranks, starts again, and gives its verdict."""

import pytest

from holdfast.launcher.coordinator.events import rank_events
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.recovery.drill import ATTEMPTS
from holdfast.launcher.messages import ClusterState
from holdfast.proto.messages.agent import RankExited, StopJob
from holdfast.proto.messages.drill import DrillPhase, DrillReport, DrillState
from holdfast.proto.messages.rank import DrillOrder, Form, Hello, Join, RestartPolicy

from support.coordinator import event, of

RANKS = (0, 1)
BASE = 4


def form(job, step, recorded=None):
    """Start new processes that hold a snapshot of `step`, and return the number of their pass."""
    generation = job.membership.generation
    actions = []
    for rank in RANKS:
        rank_events.on_rank_hello(job, 1, Hello(rank, generation, 1, 0, 2, policy=RestartPolicy.RESTART_ALL))
    for rank in RANKS:
        joined = Join(rank, -1, (rank,), {rank: frozenset({step})}, frozenset(), incarnation=generation, drill=recorded)
        actions += rank_events.on_join(job, 1, rank, job.membership.generation, joined)
    drill = of(Form, actions)[-1].drill
    return drill and drill.number


def report(job, *outcomes, **facts):
    generation = job.membership.generation
    actions = []
    for rank, outcome in enumerate(outcomes):
        sent = DrillReport(generation=generation, base_step=BASE, last_step=7, outcome=outcome, **facts)
        actions += rank_events.on_drill_report(job, 1, rank, sent)
    return actions


def new_job():
    job = Job(2)
    job.drill.recall(DrillState(phase=DrillPhase.WANTED))
    return job


def raises(job, rank, error, **facts):
    exited = RankExited(rank, job.ranks[rank].incarnation, "exit 1", raised=error, **facts)
    return of(StopJob, rank_events.on_rank_exited(job, 1, exited))


@pytest.fixture
def job():
    """A job whose ranks are being replaced after the first pass."""
    job = new_job()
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
    assert job.drill.state.phase is DrillPhase.STARTING_OVER
    assert (form(job, 0), job.drill.state.phase) == (0, DrillPhase.DONE)


@pytest.mark.parametrize(
    ("is_intact", "starts_alike", "proceeds"),
    [(False, True, False), (False, False, False), (True, True, False), (True, False, True)],
)
def test_a_rehearsal_is_kept_only_if_it_is_intact_and_a_new_start_would_differ(job, is_intact, starts_alike, proceeds):
    form(job, BASE)
    actions = report(job, "passed", "passed", is_intact=is_intact, starts_alike=starts_alike)
    assert [order.proceed for order in of(DrillOrder, actions)] == [proceeds]


def test_one_failing_rank_ends_the_job(job):
    form(job, BASE)
    (stop,) = of(StopJob, report(job, "passed", "failed"))
    assert "drill failed: on rank 1" in stop.reason
    assert job.drill.state.phase is DrillPhase.REPEATING, "the hosts save nothing in this phase"


def test_an_error_ends_the_job_only_when_it_happens_again_and_no_device_explains_it(job):
    assert not raises(job, 0, "OSError at train.py:3: stale handle")
    assert not raises(job, 0, "NameError at train.py:9: x")
    for _ in range(2):
        assert not raises(job, 1, "RuntimeError at train.py:5: ECC", from_outside=True)
    (stop,) = raises(job, 1, "NameError at train.py:9: y")
    assert (stop.exit_code, "NameError at train.py:9" in stop.reason) == (2, True)


def test_the_remedy_fits_the_api(job):
    form(job, BASE)
    (stop,) = of(StopJob, report(job, "failed", "failed", lost=("tokens",), api="framework"))
    assert "your callback" in stop.reason
    assert "run." not in stop.reason


def test_a_recorded_pass_replaces_the_drill():
    job = new_job()
    assert form(job, 20, DrillState(phase=DrillPhase.DONE, passed=True, lost=("tokens",))) is None
    assert job.drill.state.lost == ("tokens",)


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


def test_a_new_leader_finishes_the_drill(job):
    successor = Job(2)
    successor.recall(1, ClusterState(drill=job.publisher.publish().cluster.drill))
    successor.recall(1, ClusterState(drill=DrillState(phase=DrillPhase.RECORDING, version=1, number=1)))
    assert form(successor, BASE) == 2
    assert event(report(successor, "passed", "failed"), "drill")["outcome"] == "failed"
