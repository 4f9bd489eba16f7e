"""An elastic job loses and regains complete tensor-parallel groups, and ZeRO-3 keeps its single stage."""

from dataclasses import replace

import pytest

from holdfast.launcher.coordinator.events import drain
from holdfast.launcher.coordinator.placement.repartition import Partitioner
from holdfast.proto.messages.agent import Retire
from holdfast.proto.messages.rank import Join, TrainerJoin
from holdfast.proto.planning.plan import Stage

from support.coordinator import REPLICAS, Paced, S, host, of

HOME = (Stage(3, (0, 1), (8, 8)), Stage(3, (2, 3), (8, 8)))


class Grouped(Paced):
    def joined(self, rank, live):
        return replace(super().joined(rank, live).with_trainer(tensor_parallel=2), disk=frozenset({5}))


@pytest.mark.parametrize("is_known", [True, False], ids=["", "by a new coordinator"])
@pytest.mark.parametrize("lost", [1, 2, 3])
def test_a_lost_rank_without_a_spare_retires_one_group(lost, is_known):
    cluster = Grouped(HOME)
    cluster.job.partitioner.group_size = 2 if is_known else 1
    cluster.kill(lost)
    cluster.join({0: 5})
    assert set(cluster.job.assignment.absent()) == cluster.job.assignment.waiting.keys() == {2, 3}
    if lost == 1:
        cluster.start(1)
    cluster.join({0: 5, 1: 5})
    assert cluster.job.partitioner.now.stages == (Stage(6, (0, 1), (8, 8)),)
    cluster.hello(host(4))
    assert cluster.job.assignment.coming == {2, 3}


def test_with_a_spare_only_the_lost_rank_is_replaced():
    cluster = Grouped(HOME)
    cluster.hello(host(4))
    assert not of(Retire, cluster.kill(3))
    assert (cluster.job.ranks[3].host, set(cluster.job.assignment.absent())) == (4, set())


@pytest.mark.parametrize(("min_ranks", "leaving"), [(2, {2, 3}), (3, set())])
def test_a_drain_takes_the_group_and_counts_it_against_the_minimum(min_ranks, leaving):
    job = Grouped(HOME, min_ranks).job
    assert bool(drain.on_drain(job, S, "3", undo=False)[1]) == (not leaving)
    assert job.assignment.leaving == leaving


def test_only_a_rank_with_the_same_slices_lends_its_state():
    home = (Stage(4, (0, 1, 2, 3), (4,) * 4),)
    joins = {
        rank: Join(rank, 5 if rank < 4 else -1, (rank,), {}, of_trainer=TrainerJoin(stages=home, replicates=True))
        for rank in range(6)
    }
    sources = Partitioner(4, group_size=2).decide(joins, 2).decision.sources
    assert [(sources[rank].kind, sources[rank].peer % 2) for rank in (4, 5)] == [("peer", 0), ("peer", 1)]


@pytest.mark.parametrize("ranks", [1, 3, 7, 15])
def test_a_single_stage_stays_one(ranks):
    partitioner = Partitioner(4, one_stage=True)
    joins = {rank: Join(rank, 0, (rank,), {}, of_trainer=TrainerJoin(stages=REPLICAS)) for rank in range(ranks)}
    (stage,) = partitioner.decide(joins, 2).partition.stages
    assert (sorted(stage.ranks), partitioner.better()) == ([*range(ranks)], None)
