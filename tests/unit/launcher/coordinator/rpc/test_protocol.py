"""How a coordinator gains and loses leadership: elections, promises, liveness ports and stepping down.

These tests run only the protocol, under a test clock. test_takeover.py covers gRPC, and sim/test_hosts.py covers
complete histories.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import pytest

from holdfast.launcher.coordinator.rpc.protocol import ELECT_NS, CoordinatorProtocol, End, Output, Send
from holdfast.launcher.coordinator.state.actions import Probe
from holdfast.launcher.coordinator.state.hosts import PROBE_NS
from holdfast.launcher.messages import AgentHello, ClusterState, Host
from holdfast.proto.messages.agent import Adopt, AgentWelcome, Beat, Promise, Promised, RankExited, RankStarted, Term
from holdfast.proto.messages.rank import Hello

S = 1_000_000_000


class Stage:
    """Agents with streams to one coordinator. `cluster` is the state that they got from a leader that is gone."""

    def __init__(self, hosts: int) -> None:
        listed = tuple(Host(i, f"host{i}", liveness_port=f"door{i}", coordinator=f"c{i}") for i in range(hosts))
        each = {index: index for index in range(hosts)}
        self.cluster = ClusterState(3, 2, 5, each, dict.fromkeys(each, 0), each, listed)
        self.protocol = CoordinatorProtocol(hosts, None, {"lease_ns": 3 * S})
        self.protocol.address = "here"
        self.now_ns = S
        self.orders: dict[str, list[Any]] = defaultdict(list)
        self.ended: dict[str, str] = {}
        self.dead: set[int] = set()
        self.visits: Counter[int] = Counter()
        self.promises = True

    def hello(self, index: int, **changes: Any) -> AgentHello:
        ranks = (RankStarted(index, 0, 1),) if 0 <= index < len(self.cluster.hosts) else ()
        host = Host(index, f"host{index}", liveness_port=f"door{index}")
        return replace(AgentHello(host, ranks, len(self.cluster.hosts), self.cluster), **changes)

    def call(self, index: int, **changes: Any) -> str:
        """An agent opens a stream; returns that stream."""
        stream = f"{index} at {self.now_ns}"
        self.say(stream, self.hello(index, **changes))
        return stream

    def say(self, stream: str, message: Any) -> None:
        self.carry(self.protocol.on_message(self.now_ns, stream, message))

    def carry(self, outputs: Iterable[Output]) -> None:
        for output in outputs:
            match output:
                case Send(order, streams):
                    for stream in map(str, streams):
                        self.orders[stream].append(order)
                        if self.promises and isinstance(order, Promise):
                            self.say(stream, Promised(order.term))
                case End(stream, refusal):
                    self.ended.setdefault(str(stream), refusal)
                case Probe(host):
                    self.visits[host] += 1
                    self.carry(self.protocol.on_probe(self.now_ns, host, refused=host in self.dead))

    def run(self, seconds: float, *beating: str) -> None:
        """Advance the clock, with heartbeats from the agents on the streams in `beating`."""
        end_ns = self.now_ns + int(seconds * S)
        while (due_ns := max(self.protocol.next_tick_ns(), self.now_ns + 1_000_000)) <= end_ns:
            self.now_ns = int(due_ns)
            self.carry(self.protocol.on_tick(self.now_ns))
            for stream in beating:
                self.say(stream, Beat())
        self.now_ns = end_ns

    def heard(self, stream: str, kind: type) -> list[Any]:
        return [order for order in self.orders[stream] if isinstance(order, kind)]


def test_a_follower_takes_over_when_a_majority_calls_it() -> None:
    stage = Stage(3)
    first = stage.call(1)
    assert stage.orders[first] == []
    second = stage.call(2)
    for stream in (first, second):
        (welcome,) = stage.heard(stream, AgentWelcome)
        assert not welcome.fenced
        assert stage.heard(stream, ClusterState)[-1].number > stage.cluster.number
    assert stage.protocol.job is not None
    assert stage.protocol.job.membership.generation == 2


def test_a_majority_that_does_not_promise_elects_no_leader_and_gets_no_heartbeat() -> None:
    """Each may have promised another coordinator meanwhile, and a heartbeat would keep leaderless ranks alive."""
    stage = Stage(3)
    stage.promises = False
    streams = [stage.call(1), stage.call(2)]
    stage.run(2)
    assert [stage.orders[stream] for stream in streams] == [[Promise(Term(1, "here"))]] * 2
    for stream in streams:
        assert stage.protocol.job is None
        stage.say(stream, Promised(Term(1, "here")))
    assert [stage.heard(stream, AgentWelcome)[0].term for stream in streams] == [Term(1, "here")] * 2


def test_a_leader_reports_at_once_that_it_has_lost_its_quorum() -> None:
    """Its agents' leases then expire before another leader can declare them lost."""
    stage = Stage(3)
    streams = [stage.call(1), stage.call(2)]
    stage.run(1, *streams)
    beats = stage.heard(streams[0], Beat)
    assert {beat.alone for beat in beats} == {False}
    stage.run(1, streams[0])
    assert stage.heard(streams[0], Beat)[-1].alone


def test_a_lone_host_that_sends_no_heartbeats_has_a_fresh_lease_when_a_second_host_arrives():
    stage = Stage(1)
    first = stage.call(0)
    for _ in range(100):  # Other events keep the coordinator from taking the silence for a freeze of its own.
        stage.run(0.1)
        stage.protocol.on_ping(stage.now_ns)
    stage.orders[first].clear()
    spare = stage.call(-1)
    assert isinstance(beat := stage.orders[first][0], Beat)
    assert not beat.alone
    stage.run(2, spare)
    assert sorted(stage.protocol.job.book.live()) == [0, 1]


def test_an_agents_messages_from_before_the_election_are_processed_afterwards() -> None:
    stage = Stage(3)
    stage.say(stage.call(1), RankExited(1, 0, "SIGKILL"))
    stage.call(2)
    assert stage.protocol.job is not None
    assert {rank for rank, slot in stage.protocol.job.ranks.items() if slot.alive} == {0, 2}


def test_a_leader_that_learns_of_a_later_promise_resigns_and_ends_no_rank() -> None:
    """The promised coordinator may be the leader. An election decides that, and the ranks keep training meanwhile."""
    stage = Stage(3)
    streams = [stage.call(0), stage.call(1)]
    later = stage.call(2, promised=Term(9, "another"))
    assert [stage.ended.get(stream) for stream in streams] == ["", ""]
    assert not any(welcome.fenced for stream in streams for welcome in stage.heard(stream, AgentWelcome))
    stage.run(1)
    again = stage.call(1)
    assert [stage.heard(stream, AgentWelcome)[0].term.number for stream in (later, again)] == [10, 10]


def test_a_host_that_uses_another_hosts_number_is_fenced_and_the_other_continues() -> None:
    stage = Stage(3)
    _, second = stage.call(1), stage.call(2)
    stage.say("stranger", stage.hello(2, host=Host(2, "stranger", liveness_port="elsewhere"), ranks=()))
    assert [welcome.fenced for welcome in stage.heard("stranger", AgentWelcome)] == [True]
    assert [welcome.fenced for welcome in stage.heard(second, AgentWelcome)] == [False]
    stage.carry(stage.protocol.on_end(stage.now_ns, "stranger"))
    assert stage.protocol.job is not None
    assert stage.protocol.job.book.all[2].connected


def test_a_minority_is_sent_away_within_its_deadline() -> None:
    stage = Stage(3)
    agent = stage.call(2)
    stage.run(ELECT_NS / S - 0.1)
    assert stage.ended == {}
    stage.run(0.2)
    assert stage.ended == {agent: ""}
    assert stage.orders[agent] == []


def test_a_half_without_the_lowest_rank_waits_until_the_other_halfs_ports_refuse() -> None:
    stage = Stage(2)
    agent = stage.call(1)
    stage.run(1)
    assert stage.visits[0] > 1
    assert stage.orders[agent] == [], "a host whose liveness port accepts connections is alive"
    stage.dead = {0}
    stage.run(1)
    assert stage.heard(agent, Adopt) == [Adopt(1, 0, 1)]


def test_several_hosts_that_are_dead_do_not_make_the_new_leader_step_down() -> None:
    stage = Stage(5)
    stage.dead = {0, 1, 2}
    streams = [stage.call(3), stage.call(4)]
    assert {order.rank for stream in streams for order in stage.heard(stream, Adopt)} == {0, 1, 2}
    assert not any(welcome.fenced for stream in streams for welcome in stage.heard(stream, AgentWelcome))


def test_hosts_that_an_earlier_leader_found_dead_do_not_count_in_the_next_election() -> None:
    stage = Stage(5)
    for host in stage.cluster.hosts[:2]:
        host.lost, host.proven = "its agent is gone", True
    stage.dead = {2}
    streams = [stage.call(3), stage.call(4)]
    assert all(stage.heard(stream, AgentWelcome) for stream in streams)


def test_before_the_first_generation_no_follower_takes_over() -> None:
    """There are no voters yet, so each side of a network partition would consider itself the job."""
    stage = Stage(2)
    young = ClusterState(number=1, hosts=stage.cluster.hosts)
    streams = [stage.call(index, cluster=young) for index in (0, 1)]
    stage.run(ELECT_NS / S)
    assert stage.ended == dict.fromkeys(streams, "")


def test_the_newest_cluster_state_among_the_callers_is_used() -> None:
    stage = Stage(3)
    stage.call(1)
    stage.call(2, cluster=replace(stage.cluster, number=9, generation=4))
    assert stage.protocol.job is not None
    assert stage.protocol.job.membership.generation == 4


def test_ports_of_missing_hosts_are_tried_one_at_a_time_however_long_it_takes() -> None:
    """Otherwise each result would trigger probes of all other hosts, doubling their number each time."""
    stage = Stage(5)
    stage.call(4)
    stage.run(ELECT_NS / S)
    assert set(stage.visits) == {0, 1, 2, 3}
    assert max(stage.visits.values()) <= ELECT_NS // PROBE_NS + 1


def test_a_leader_that_hears_too_few_ends_its_agents_ranks_and_its_streams() -> None:
    stage = Stage(3)
    talks, silent = stage.call(0), stage.call(1)
    stage.run(4, talks)
    for stream in (talks, silent):
        assert stage.heard(stream, AgentWelcome)[-1] == AgentWelcome(-1, True, Term(1, "here")), (
            "agents would ignore an order without the term"
        )
        assert stage.ended[stream] == ""
    assert stage.protocol.job is None
    again = stage.call(0)
    assert stage.orders[again] == [], "it decides nothing any more"


def test_a_stream_that_does_not_begin_with_hello_is_refused() -> None:
    stage = Stage(1)
    stage.say("agent", Beat())
    assert "hello" in stage.ended["agent"]


@pytest.mark.parametrize(("rank", "size", "refused"), [(5, 2, True), (0, 3, True), (0, 2, False)])
def test_a_rank_of_another_job_is_refused_and_one_without_a_leader_is_sent_away(
    rank: int, size: int, refused: bool
) -> None:
    stage = Stage(2)
    stage.say("rank", Hello(rank, 0, 1, 0, size))
    stage.run(ELECT_NS / S)
    assert bool(stage.ended["rank"]) == refused


def test_a_rank_that_connects_before_the_election_is_admitted_after_it() -> None:
    stage = Stage(3)
    stage.say("rank", Hello(1, 0, 1, 1, 3, generation=2))
    stage.call(1)
    stage.call(2)
    assert stage.protocol.job is not None
    assert stage.protocol.job.ranks[1].connected
