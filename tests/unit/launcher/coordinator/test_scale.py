"""The coordinator's work grows with the number of ranks, not with its square. Work is counted in lines that are run."""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Any

import pytest

from holdfast.ckpt.parity.placement.place import decodable, place
from holdfast.ckpt.parity.placement.redundancy import HostInfo, Redundancy, SlotInfo
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.placement.repartition import Partitioner
from holdfast.launcher.coordinator.rpc.protocol import CoordinatorProtocol, Send
from holdfast.launcher.coordinator.state.fanout import rank_messages
from holdfast.launcher.messages import BEAT_NS, AgentHello, ClusterChange, ClusterState, Host, placement_of
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.agent import Acknowledged, RankExited, RankStarted
from holdfast.proto.messages.rank import Fence, Form, HeldParity, Hello, Join, LayerCost, RankMessage, TrainerJoin
from holdfast.proto.net.codec import body_of, envelope
from holdfast.proto.planning.plan import INITIAL_PARTITION, Partition, Stage

from support.counting import counted

ON_HOST, STEP = 8, 50


class Cluster:
    """Hosts that answer a coordinator at once; each has one stage of a pipeline. A rank's stream is its number."""

    def __init__(self, ranks: int, redundancy: str = "auto") -> None:
        self.job = Job(ranks, redundancy=redundancy)
        self.protocol = CoordinatorProtocol(ranks, self.job, {})
        self._hosts = [tuple(range(first, first + ON_HOST)) for first in range(0, ranks, ON_HOST)]
        self.joins = {rank: self._join(rank) for rank in range(ranks)}
        self.form = Form(0, (), 0)
        self.lines = 0

    def _join(self, rank: int) -> Join:
        peers = self._hosts[rank // ON_HOST]
        return Join(
            rank,
            STEP,
            peers,
            dict.fromkeys(peers, frozenset({STEP})),
            image_bytes=1 << 20,
            of_trainer=TrainerJoin(
                stages=() if rank else tuple(Stage(1, ranks, (2,) * ON_HOST) for ranks in self._hosts),
                costs={rank // ON_HOST: LayerCost(1.0, 1)},
                address=b"somewhere",
                links=(rank ^ 1, rank ^ ON_HOST),
            ),
        )

    def say(self, said: Iterable[tuple[Any, Any]]) -> None:
        """Deliver these messages on these streams, and then all replies to the resulting orders."""
        waiting = deque(said)
        while waiting:
            lines, outputs = counted(self.protocol.on_message, 1, *waiting.popleft())
            self.lines += lines
            for output in outputs:
                waiting += self._answers(output) if isinstance(output, Send) else ()

    def _answers(self, send: Send) -> list[tuple[Any, Any]]:
        match send.order:
            case Fence(generation):
                return [(at, replace(self.joins[at[0]], generation=generation)) for at in send.streams]
            case (ClusterState() as state) | ClusterChange(_, state):
                return [(at, Acknowledged(state.term, state.number)) for at in send.streams]
            case Form(generation) as form:
                self.form = form
                for rank, join in self.joins.items():
                    self.joins[rank] = join.with_trainer(
                        address_since=join.of_trainer.address_since or generation, last_form=generation
                    )
        return []

    def hello(self, index: int) -> tuple[str, AgentHello]:
        host = Host(index, f"host-{index}", liveness_port=f"host-{index}:1", capacity=ON_HOST)
        return host.name, AgentHello(
            host, tuple(RankStarted(rank, 0, 1) for rank in self._hosts[index]), len(self.joins)
        )

    def start(self) -> Cluster:
        size = len(self.joins)
        self.say(map(self.hello, range(len(self._hosts))))
        self.lines = 0  # an agent's hello does cost a pass over all ranks
        self.say(((rank, 0), Hello(rank, 0, 1, rank // ON_HOST, size)) for rank in range(size))
        assert len(self.form.members) == size
        return self

    def lose(self, rank: int) -> Cluster:
        self.lines, self.joins[rank] = (
            0,
            replace(self._join(rank).with_trainer(links=()), incarnation=1, live_step=NO_STEP),
        )
        host, hello = f"host-{rank // ON_HOST}", Hello(rank, 1, 1, rank // ON_HOST, len(self.joins))
        self.say([(host, RankExited(rank, 0, "SIGKILL")), (host, RankStarted(rank, 1, 2)), ((rank, 1), hello)])
        assert self.form.sources[rank].kind == "snapshot"
        return self


def growth(lines: Callable[[int], int]) -> float:
    """The factor by which the work per rank grows from 64 to 512 ranks."""
    return lines(512) / lines(64) / 8


def test_the_first_generation_costs_the_same_for_each_rank_however_many_there_are() -> None:
    assert growth(lambda ranks: Cluster(ranks, "none").start().lines) < 1.1


def test_a_loss_costs_the_same_for_each_rank_however_many_there_are() -> None:
    assert growth(lambda ranks: Cluster(ranks).start().lose(5).lines) < 1.1


def test_after_a_loss_all_but_the_lost_rank_and_its_links_get_the_same_message() -> None:
    messages = dict(rank_messages(Cluster(64).start().lose(5).form))
    assert {rank for rank, message in messages.items() if message is not messages[0]} == {4, 5, 13}
    assert not messages[0].form.addresses


def test_continuing_without_a_rank_costs_the_same_for_each_of_the_others() -> None:
    def lines(ranks: int) -> int:
        joins = {rank: join for rank, join in Cluster(ranks).joins.items() if rank != 5}
        count, division = counted(Partitioner(ranks).decide, joins, 2)
        assert (division.partition.number, division.decision.step) == (2, STEP)
        return count

    assert growth(lines) < 1.1


def test_restarting_all_ranks_of_a_script_costs_the_same_for_each() -> None:
    def lines(ranks: int) -> int:
        job = Job(ranks)
        job.restart.restart_all(0)
        count, orders = counted(job.restart.on_store, "somewhere:1")
        assert len(orders) == ranks
        return count

    assert growth(lines) < 1.1


def test_a_placement_is_encoded_once_however_often_it_is_sent() -> None:
    job = Cluster(64).start().job
    first, second = job.publisher.publish(), job.publisher.publish()
    assert first.cluster.placements[0] is second.cluster.placements[0] is second.topology.placement


def test_parity_is_not_counted_for_stripes_that_lack_nothing() -> None:
    placement = placement_of(Cluster(64).start().job.publisher.publish().cluster.placements[0])
    held = dict.fromkeys(range(64), frozenset({STEP}))
    lines, found = counted(decodable, placement, held, {})
    assert found == held
    assert lines < 4 * sum(len(stripe.data) for stripe in placement.stripes)


def test_partitions_and_parity_that_ranks_report_alike_are_read_once() -> None:
    partitions = INITIAL_PARTITION, Partition(3, (Stage(1, (0, 1), (2, 2)),))
    parity = (HeldParity(1, 0, 0, frozenset({STEP})), HeldParity(1, 1, 0, frozenset({STEP})))
    joins = [Join(rank, STEP, (0, 1), {}, partitions=partitions, parity=parity[: 1 + rank % 2]) for rank in range(3)]
    read = [body_of(RankMessage, envelope(pb.RankMessage, join)) for join in joins]
    assert read == joins
    assert read[0].partitions[1] is read[1].partitions[1]
    assert read[0].parity is read[2].parity


def test_placing_parity_costs_the_same_for_each_host() -> None:
    def lines(count: int) -> int:
        slots = [SlotInfo(host, host, 1 << 20, host // 2) for host in range(count)]
        hosts = [HostInfo(host, f"host-{host}") for host in range(count)]
        return counted(place, slots, hosts, Redundancy(2, 1), 1)[0]

    assert growth(lines) < 1.1


@pytest.mark.parametrize(("hosts", "times"), [(8, 4), (100, 2)])
def test_while_hosts_connect_a_large_job_is_updated_less_often_than_a_small_one(hosts: int, times: int) -> None:
    cluster, numbers = Cluster((hosts + 4) * ON_HOST), set()
    cluster.say(map(cluster.hello, range(hosts)))
    for beat in range(4):
        cluster.say([cluster.hello(hosts + beat)])
        orders = [one.order for one in cluster.protocol.on_tick(1 + beat * BEAT_NS) if isinstance(one, Send)]
        numbers |= {order.number for order in orders if isinstance(order, ClusterState)}
    assert len(numbers) == times
