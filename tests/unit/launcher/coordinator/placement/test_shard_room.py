"""An elastic job shrinks only as far as its ZeRO shards fit."""

import pytest

from holdfast.launcher.coordinator.events import drain
from holdfast.launcher.coordinator.state.membership import State
from holdfast.proto.messages.agent import Announce

from support.coordinator import REPLICAS, Paced, S, of


class Sharded(Paced):
    def __init__(self, fewest):
        self.fewest = fewest
        super().__init__(REPLICAS)

    def joined(self, rank, live):
        return super().joined(rank, live).with_trainer(replicates=True, fewest_ranks=self.fewest if rank == 1 else 0)


def test_a_drain_is_refused_if_the_shards_of_any_rank_would_not_fit():
    assert "ZeRO shards need the memory of 4 ranks" in drain.on_drain(Sharded(4).job, S, "3", undo=False)[1]
    assert drain.on_drain(Sharded(3).job, S, "3", undo=False)[1] == ""


@pytest.mark.parametrize(("before", "after"), [(0, 4), (4, 4), (4, 3)])
def test_after_a_loss_the_newest_reports_decide_whether_the_job_waits_for_a_host(before, after):
    cluster = Sharded(before)
    cluster.fewest = after
    cluster.kill(3)
    cluster.join({0: 7, 1: 7, 2: 7})
    assert cluster.job.membership.state is (State.FORMING if after == 4 else State.RUNNING)
    assert ("cannot shrink" in str(of(Announce, cluster.pass_time(4, 0, 1, 2)))) == (after == 4)
