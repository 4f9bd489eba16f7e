"""Single decisions about hosts that leave or join an elastic job. Complete histories are in sim/test_elastic.py."""

from holdfast.launcher.agent.control.protocol import AgentProtocol
from holdfast.launcher.coordinator.events import drain, rank_events
from holdfast.launcher.coordinator.job import Job
from holdfast.proto.messages.agent import Retire, StopJob
from holdfast.proto.messages.rank import Fence, Form, PlannedEnd, Restored

from support.coordinator import (
    CHAIN,
    Paced,
    S,
    host,
    of,
    published_state,
)


def test_notices_of_too_many_hosts_are_refused_before_anything_moves() -> None:
    job = Paced(CHAIN, min_ranks=2).job
    actions = [action for index in (0, 1, 2, 0, 1) for action in drain.on_leaving(job, S, index)]
    assert of(Fence, actions) == []
    assert [one.notice for one in job.book.all.values()] == ["refused"] * 3 + [""]
    late = AgentProtocol(host(3), 4, float)
    late.on_order(S, published_state(actions))
    assert late.notice() == "refused", "without asking a coordinator that has stopped"


def test_a_rank_leaves_only_once_its_last_step_is_in_a_snapshot_which_the_next_coordinator_knows_of() -> None:
    cluster = Paced(CHAIN)
    job = cluster.job
    drain.on_leaving(job, S, 3)
    assert len(of(Fence, drain.on_leaving(job, 2 * S, 3))) == 1
    assert of(Retire, cluster.join(dict.fromkeys(range(4), 7))) == []
    cluster.held = {index: {index: frozenset({5, 7})} for index in range(4)}
    for rank in range(4):
        rank_events.on_restored(job, rank, Restored(job.membership.generation, 7))
    left = cluster.join(dict.fromkeys(range(4), 7))
    assert of(Retire, left) == [Retire(3, 3, 0)]
    assert Job.from_cluster(4, published_state(left), S).book.all[3].held[0].held == {3: {5, 7}}
    assert [one.resume_step for one in cluster.join(dict.fromkeys(range(3), 7)) if isinstance(one, Form)] == [7]


def test_a_job_is_not_stopped_while_a_rank_starts_on_a_host_that_may_hold_the_missing_state() -> None:
    cluster = Paced(CHAIN)
    cluster.kill(3)
    cluster.hello(host(4))
    cluster.held[4] = cluster.held[3]
    assert of(StopJob, cluster.join(dict.fromkeys(range(3), 5))) == []
    cluster.start(3)
    assert len(of(Form, cluster.join({3: -1}))) == 1


def test_all_ranks_hear_of_a_stopped_host_once_also_before_they_have_agreed_on_an_interval() -> None:
    job = Paced(CHAIN).job
    assert job.recoveries.on_planned_end() == [PlannedEnd(job.membership.generation, (0, 1, 2, 3))]
    assert job.recoveries.on_planned_end() == []
