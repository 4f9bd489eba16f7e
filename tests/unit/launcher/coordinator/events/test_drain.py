"""`holdfast drain --undo` frees the places that the drain took, wherever the rank runs by then."""

import pytest

from holdfast.launcher.cli.status import describe
from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.events import drain
from holdfast.launcher.coordinator.job import Job
from holdfast.proto.messages.agent import Adopt

from support.coordinator import (
    CHAIN,
    Paced,
    S,
    host,
    of,
    published_state,
)


def drained(*targets: str) -> Paced:
    cluster = Paced(CHAIN)
    for target in targets:
        assert drain.on_drain(cluster.job, S, target, undo=False)[1] == ""
    cluster.join(dict.fromkeys(range(4), 5))
    return cluster


def unused(job: Job) -> list[str]:
    return [one.name for one in job.book.all.values() if one.drained]


def test_rank_0_moves_when_it_is_drained_and_the_undo_frees_the_host_that_it_left() -> None:
    job = drained("0").job
    assert job.ranks[0].host == 3
    actions, refused, told = drain.on_drain(job, S, "0", undo=True)
    assert (refused, told) == ("", "host0 is available again")
    assert [(order.host, order.rank) for order in of(Adopt, actions)] == [(0, 3)]


@pytest.mark.parametrize(("target", "left"), [("0", ["host2"]), ("2", ["host0"]), ("host2", ["host0"]), ("", [])])
def test_an_undo_leaves_other_drains_in_place(target: str, left: list[str]) -> None:
    job = drained("0", "host2").job
    drain.on_drain(job, S, target, undo=True)
    assert unused(job) == left


def test_the_status_shows_a_drained_host_and_its_rank_without_a_host() -> None:
    lines = describe("job", "", dispatch.status(drained("host2").job))
    assert [line.split()[0] for line in lines if line.endswith("  waiting for a host")] == ["2"]
    assert [line.split()[2] for line in lines if line.endswith("ranks none (drained)")] == ["host2"]


def test_the_next_coordinator_can_undo_it() -> None:
    job = Job.from_cluster(4, published_state([drained("0", "1").job.publisher.publish()]), S, min_ranks=1)
    dispatch.on_agent_hello(job, S, host(0), [])
    assert drain.on_drain(job, S, "0", undo=True)[2] == "host0 is available again"
    assert unused(job) == ["host1"]


@pytest.mark.parametrize("target", ["hots2", "4", "-1"])
def test_an_unknown_target_is_refused_and_undoes_nothing(target: str) -> None:
    job = drained("2").job
    assert "is not a rank or host" in drain.on_drain(job, S, target, undo=True)[1]
    assert unused(job) == ["host2"]
