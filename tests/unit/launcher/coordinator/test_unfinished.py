"""A job succeeds only if it has finished, and does not restart forever."""

import pytest

from holdfast.launcher.agent.ranks.failure_detector import Milestone, ends_early
from holdfast.launcher.coordinator.events import rank_events
from holdfast.launcher.coordinator.generation import start
from holdfast.launcher.coordinator.script.restart import IDLE_RESTARTS
from holdfast.proto.messages.agent import JobDone, RankExited, StopJob
from holdfast.proto.messages.rank import RestartPolicy

from support.coordinator import Cluster, of


def leave(cluster: Cluster, rank: int, step: int, *, in_loop: bool = True) -> list:
    return rank_events.on_rank_exited(
        cluster.job, cluster.now_ns, RankExited(rank, 0, "", finished=True, step=step, in_loop=in_loop)
    )


@pytest.mark.parametrize(("step", "in_loop", "done"), [(7, True, True), (9, True, False), (9, False, False)])
def test_ranks_may_leave_their_loop_only_at_the_same_step(step: int, in_loop: bool, done: bool) -> None:
    cluster = Cluster(2)
    actions = [*leave(cluster, 1, 7), *leave(cluster, 0, step, in_loop=in_loop)]
    assert bool(of(JobDone, actions)) == done
    stops = [(stop.exit_code, stop.reason.partition(",")[0]) for stop in of(StopJob, actions)]
    assert stops == [(1, "rank 1 exited with code 0 after step 7")] * (not done)


def test_a_rank_that_has_left_is_named_when_another_one_needs_it() -> None:
    cluster = Cluster(2)
    leave(cluster, 1, 7)
    cluster.job.membership.on_suspect(cluster.now_ns, 0, cluster.job.membership.generation, "connection closed")
    cluster.pass_time(0.5, 0, 1)
    assert of(StopJob, cluster.join({0: 7}))[0].reason.startswith("rank 1 exited with code 0 after step 7")


def test_restarts_that_no_agent_counts_are_limited_until_a_new_step_is_committed() -> None:
    cluster = Cluster(1)
    job = cluster.job
    job.membership.policy = RestartPolicy.RESTART_ALL

    def restarts(count: int) -> list:
        return [one for _ in range(count) for one in of(StopJob, start.begin(job, cluster.now_ns, "no reason", {}))]

    assert restarts(IDLE_RESTARTS) == []
    job.membership.commit(0, 6, 0.0)
    assert restarts(IDLE_RESTARTS) == []
    assert [stop.exit_code for stop in restarts(1)] == [1]


@pytest.mark.parametrize(
    ("reached", "furthest", "early"),
    [
        ((1, Milestone.NONE), (1, Milestone.NONE), True),
        ((1, Milestone.CONNECTED), (1, Milestone.RESTORED), True),
        ((1, Milestone.RESTORED), (1, Milestone.LOOPING), True),
        ((1, Milestone.LOOPING), (1, Milestone.LOOPING), False),
        ((1, Milestone.RESTORED), (1, Milestone.DONE), False),
        ((1, Milestone.DONE), (2, Milestone.CONNECTED), True),
    ],
)
def test_a_replacement_must_catch_up_before_it_exits(reached: tuple, furthest: tuple, early: bool) -> None:
    assert ends_early(reached, furthest) == early
