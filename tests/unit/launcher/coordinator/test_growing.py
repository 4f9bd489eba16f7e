"""Which hosts get new ranks in a job that started with fewer than it may have."""

from dataclasses import replace

import pytest

from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.events import elastic, rank_events
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.placement.repartition import Partitioner
from holdfast.proto.messages.agent import Adopt, Retire, StopJob
from holdfast.proto.messages.rank import Fence, Join
from holdfast.proto.planning.plan import Stage, stages_of
from holdfast.proto.planning.planner import grid_plan

from support.coordinator import (
    Cluster,
    S,
    host,
    of,
)

THREE_MICROBATCHES = (Stage(4, (0, 1), (2, 1)),)


class Small(Cluster):
    """Two ranks of at most five."""

    def __init__(self, home: tuple[Stage, ...] = THREE_MICROBATCHES) -> None:
        self.home = home
        super().__init__(2, min_ranks=2, max_ranks=5, redundancy="none", wait_ns=0)

    def joined(self, rank: int, live: int) -> Join:
        return super().joined(rank, live).with_trainer(stages=self.home)

    def shown(self) -> tuple[list[int], list[int]]:
        status = dispatch.status(self.job)
        return [row["rank"] for row in status["ranks"]], status["waiting"]


def test_a_host_stays_a_spare_when_no_microbatch_is_left_for_it_and_status_shows_the_ranks_in_use() -> None:
    small = Small()
    assert small.shown() == ([0, 1], [])
    assert of(Adopt, small.hello(host(2))) == [Adopt(2, 2, 1)]
    assert of(Adopt, small.hello(host(3))) == []
    assert small.shown() == ([0, 1, 2], [])


def test_a_trainer_whose_layers_cannot_move_neither_grows_nor_waits_for_hosts() -> None:
    small = Small(home=())
    assert sorted(small.job.membership.members) == [0, 1]
    assert of(Adopt, small.hello(host(2))) == []
    assert of(StopJob, dispatch.on_tick(small.job, 2 * S)) == []


def test_a_coordinator_that_took_over_asks_for_the_stages_when_a_host_has_room() -> None:
    job = Job.from_cluster(2, Small().job.publisher.publish().cluster, S, min_ranks=2, max_ranks=5)
    for index in range(2):
        dispatch.on_agent_hello(job, S, host(index), [(index, 0, 1)])
    assert of(Fence, rank_events.on_committed(job, 0, job.membership.generation, 8, S, 1.0, False)) == []
    dispatch.on_agent_hello(job, S, host(2), [])
    assert of(Fence, rank_events.on_committed(job, 0, job.membership.generation, 16, S, 1.0, False))


def test_a_new_rank_that_comes_after_the_first_trainer_leaves_again() -> None:
    small = Small()
    job = small.job
    small.hello(host(2))
    small.start(2)
    rank_events.on_join(job, S, 0, job.membership.generation, replace(small.joined(0, 0), trainer=2))
    assert of(Retire, rank_events.on_join(job, S, 2, job.membership.generation, small.joined(2, 0))) == [
        Retire(2, 2, 1)
    ]
    assert of(Adopt, small.hello(host(3))) == []


@pytest.mark.parametrize("home", [(), (Stage(4, (0, 1), (1, 1)),)], ids=["layers cannot move", "two microbatches"])
def test_a_new_rank_leaves_when_the_next_trainer_has_no_work_for_it(home: tuple[Stage, ...]) -> None:
    small = Small()
    job = small.job
    small.hello(host(2))
    small.start(2)
    elastic.on_ready(job, S, 2)
    rank_events.on_committed(job, 0, job.membership.generation, 5, S, 1.0, False)
    small.join({0: 5, 1: 5, 2: 0})
    assert sorted(job.membership.members) == [0, 1, 2]
    small.home, small.held = home, {}
    for rank in (0, 0, 1, 2):  # the first join begins the trainer
        rank_events.on_join(job, S, rank, job.membership.generation, replace(small.joined(rank, 0), trainer=2))
    assert (job.membership.trainer, sorted(job.membership.members)) == (2, [0, 1])


@pytest.mark.parametrize("interleave", [1, 2])
def test_every_rank_has_work_in_one_stage_at_any_size_that_a_job_grows_to(interleave: int) -> None:
    partitioner = Partitioner(
        2, home=stages_of(grid_plan(layers=8, stages=2, microbatches=4, replicas=1, interleave=interleave))
    )
    for size in range(3, partitioner.most_ranks() + 1):
        partition = partitioner._wanted(frozenset(range(size)), 2, None)
        assert partition is not None
        assert sorted(rank for stage in partition.stages for rank in stage.ranks) == list(range(size))
        assert all(min(stage.microbatches) > 0 and sum(stage.microbatches) == 4 for stage in partition.stages)
