"""How an agent finds the leader: order, timeouts and promises. No threads, streams or real clock are used."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.launcher.agent.control.protocol import (
    LEADER_RETRY_NS,
    RETRY_NS,
    STANDBY_NS,
    AgentProtocol,
    Dial,
    HangUp,
    Knock,
    Led,
    Pause,
    Ping,
    PingAll,
    candidates,
)
from holdfast.launcher.coordinator.rpc.protocol import ELECT_NS
from holdfast.launcher.messages import FOLLOWER, SILENT_NS, ClusterState, Host
from holdfast.proto.messages.agent import (
    Acknowledged,
    AgentWelcome,
    Beat,
    Promise,
    Promised,
    RankExited,
    RankStarted,
    Term,
)

S = 1_000_000_000


def known(*addresses: str, lost: int = -1, term: int = 0) -> ClusterState:
    hosts = [Host(index, liveness_port=f"{address}'s", coordinator=address) for index, address in enumerate(addresses)]
    if lost >= 0:
        hosts[lost].lost = "gone"
    return ClusterState(1, hosts=tuple(hosts), term=Term(term))


# ---- order of candidates-----------------------------------------------------------------------------------------


def test_the_last_leader_is_tried_first_and_then_the_hosts_in_order() -> None:
    assert candidates("b", known("a", "b", "c")) == ["b", "a", "c"]


def test_agents_that_lost_the_same_leader_try_hosts_in_the_same_order() -> None:
    cluster = known("a", "b", "c")
    shuffled = ClusterState(hosts=tuple(reversed(cluster.hosts)))
    assert candidates("a", shuffled) == candidates("a", cluster) == ["a", "b", "c"]


def test_lost_hosts_and_hosts_without_a_coordinator_are_not_tried() -> None:
    assert candidates("a", known("a", "b", "", "d", lost=1)) == ["a", "d"]


def test_the_last_leader_is_tried_even_without_a_cluster_state() -> None:
    assert candidates("a", ClusterState()) == ["a"]


# ---- finding the leader ------------------------------------------------------------------------------------------


class Agent(AgentProtocol):
    """Host 0, led by "a" so far. The addresses in `there` answer as followers, and the others refuse."""

    def __init__(self, *there: str) -> None:
        super().__init__(Host(0, coordinator="a"), 1, lambda: 0.0)
        self.address, self.there, self.now_ns = "a", there, S
        self.steps = self.walk(self.now_ns)
        assert next(self.steps) == Dial("a")
        self.opened(self.now_ns, ())
        assert self.on_message(AgentWelcome(0), known("a", "b", "c")) == [Acknowledged(Term(), 1)]

    def on_message(self, *orders: Any) -> list[Any]:
        return [deed for order in orders for deed in self.on_order(self.now_ns, order)]

    def next_call(self) -> str:
        """End the stream, and return the coordinator that the agent calls next."""
        step = self.steps.send((self.now_ns, False))
        while not isinstance(step, Dial):
            self.now_ns += RETRY_NS if isinstance(step, Pause) else 0
            for ping in step.pings if isinstance(step, PingAll) else ():
                self.on_answer(ping.address, FOLLOWER if ping.address in self.there else None)
            step = self.steps.send((self.now_ns, isinstance(step, Knock) and step.address in self.there))
        self.opened(self.now_ns, ())
        return step.address

    def patience_ns(self) -> int:
        """How long the agent stays with a silent coordinator."""
        began_ns = self.now_ns
        while HangUp() not in self.on_beat(self.now_ns):
            self.now_ns += RETRY_NS
        return self.now_ns - began_ns


def test_after_a_short_partition_an_agent_returns_to_its_leader_without_an_election() -> None:
    agent = Agent("b")
    assert agent.next_call() == "b"
    assert Ping("a") in agent.on_beat(agent.now_ns)
    agent.there = ("a", "b", "c")
    assert agent.on_answer("a", 0) == [HangUp()]
    assert agent.next_call() == "a"
    assert agent.on_beat(agent.now_ns) == [Beat()]


def test_an_old_leader_that_answers_late_does_not_take_an_agent_from_the_new_one() -> None:
    agent = Agent("b")
    assert agent.next_call() == "b"
    agent.on_message(AgentWelcome(0, term=Term(1)))
    assert agent.on_answer("a", 0) == []


def test_an_agent_whose_leader_falls_silent_asks_the_next_coordinator_and_is_led_by_it() -> None:
    agent = Agent("b", "c")
    assert SILENT_NS < agent.patience_ns() <= SILENT_NS + RETRY_NS
    assert agent.next_call() == "b"
    assert agent.on_message(AgentWelcome(0)) == [Led("b")]
    assert agent.address == "b"


def test_a_leader_whose_agent_is_alive_gets_time_to_restart() -> None:
    agent = Agent("a's", "b")
    began_ns = agent.now_ns
    assert agent.next_call() == "b"
    assert LEADER_RETRY_NS < agent.now_ns - began_ns <= LEADER_RETRY_NS + 2 * RETRY_NS


def test_an_agent_gives_a_follower_time_to_take_over() -> None:
    """Not having heard a leader for a long time is no reason by itself to leave."""
    agent = Agent("b")
    agent.patience_ns()
    assert agent.next_call() == "b"
    assert agent.patience_ns() > STANDBY_NS > ELECT_NS


def test_an_agent_waits_for_the_first_coordinator_in_order_but_not_for_later_ones() -> None:
    agent = Agent()
    assert agent.steps.send((agent.now_ns, False)) == PingAll((Ping("a"), Ping("b"), Ping("c")))
    agent.on_answer("b", FOLLOWER)
    assert not agent.has_surveyed()
    agent.on_answer("a", None)
    assert agent.has_surveyed()
    assert agent.steps.send((agent.now_ns + agent.ping_timeout_ns, False)) == Dial("b")


def test_an_agent_that_missed_an_election_leaves_its_follower_for_the_leader_that_probes_it() -> None:
    agent = Agent("b")
    assert agent.next_call() == "b"
    assert agent.on_probed("c") == [Ping("c")]
    assert agent.on_answer("c", 1) == [HangUp()]


def test_heartbeats_that_were_queued_while_an_agent_was_frozen_renew_no_lease() -> None:
    agent = Agent()
    agent.now_ns += 10 * S
    agent.on_message(Beat(), Beat())
    assert agent.silence_ns(agent.now_ns) == 10 * S
    assert HangUp() in agent.on_beat(agent.now_ns)


@pytest.mark.parametrize(("there", "called"), [("bc", "b"), ("", "abc")])
def test_an_agent_that_no_coordinator_accepts_does_not_spin(there: str, called: str) -> None:
    agent = Agent(*there)
    began_ns = agent.now_ns
    calls = [agent.next_call() for _ in range(12)]
    assert set(calls) == set(called)
    assert agent.now_ns - began_ns >= 5 * RETRY_NS


def test_a_leader_that_steps_down_ends_the_ranks_of_its_hosts_at_once() -> None:
    fenced = AgentWelcome(-1, fenced=True)
    assert Agent().on_message(fenced) == [fenced], "the other hosts assume that these ranks have exited"


def test_a_coordinator_without_a_quorum_keeps_its_agents_but_renews_no_lease() -> None:
    for alone, silence_ns in ((True, S), (False, 0)):
        agent = Agent()
        agent.now_ns += S
        agent.on_message(Beat(alone))
        assert agent.silence_ns(agent.now_ns) == silence_ns
        assert agent.patience_ns() > SILENT_NS


# ---- promises -----------------------------------------------------------------------------------------------------


def test_an_agent_acknowledges_promises_and_cluster_states() -> None:
    term = Term(3)
    said = Agent().on_message(Promise(term), AgentWelcome(0, term=term), known("a", "b", term=3))
    assert said == [Promised(term), Acknowledged(term, 1)]


@pytest.mark.parametrize(("hosts", "sent"), [("a", [0] * 6), ("ab", [1] * 6)])
def test_only_a_lone_host_omits_heartbeats_and_never_one_with_news(hosts: str, sent: list[int]) -> None:
    agent = Agent()
    agent.on_message(AgentWelcome(0), replace(known(*hosts), members={0: 0}))
    assert [len(agent.on_beat(agent.now_ns)) for _ in range(6)] == sent
    assert agent.on_message(Beat()) == ([] if any(sent) else [Beat()]), "a lone host answers the leader's instead"
    agent.own_beat = Beat(device="gpu")
    assert agent.on_beat(agent.now_ns) == [agent.own_beat]


@pytest.mark.parametrize(("hosts", "patience_s"), [("a", 6), ("ab", 1)])
def test_a_leader_counts_as_heard_until_its_heartbeat_is_late(hosts, patience_s):
    agent = Agent()
    agent.on_message(AgentWelcome(0), replace(known(*hosts), members={0: 0}), Beat())
    assert agent.hears_leader(agent.now_ns + patience_s * S)
    assert not agent.hears_leader(agent.now_ns + patience_s * S + 1)


def test_an_agent_that_promised_a_term_ignores_an_older_coordinator() -> None:
    """It neither follows that coordinator nor counts it as a leader, and it repeats the promise when it reconnects."""
    agent = Agent("b")
    agent.on_message(Promise(Term(3, "x")))
    assert agent.next_call() == "b"
    agent.now_ns += S
    assert agent.on_message(AgentWelcome(0, term=Term(2, "y"))) == [HangUp()]
    assert (agent.address, agent.silence_ns(agent.now_ns) >= S) == ("a", True)
    (hello,) = agent.opened(agent.now_ns, ())
    assert hello.promised == Term(3, "x")  # type: ignore[union-attr]


def test_the_cluster_state_of_the_newer_coordinator_is_kept() -> None:
    agent = Agent()
    told = known("a", "b", term=2), known("a", "c", term=2), known("a", "d", term=1)
    assert agent.on_message(*told) == [Acknowledged(Term(2), 1)] * 2
    assert agent.cluster is told[1], "from one coordinator, the last state wins"


# ---- reconnecting -------------------------------------------------------------------------------------------------


def test_a_new_stream_starts_with_live_ranks_then_unsent_messages_then_finished_ranks() -> None:
    agent = Agent()
    lives, dies, replaced = RankStarted(0, 0, 1), RankExited(1, 0, "SIGKILL"), RankStarted(1, 1, 2)
    finished = RankExited(2, 0, "exit 0", finished=True)
    for message in (lives, RankStarted(1, 0, 1), RankStarted(2, 0, 1), finished, dies, replaced):
        agent.send(message)
    hello, *others = agent.opened(agent.now_ns, (Beat(), Promised(Term(1)), dies, replaced))
    assert hello.ranks == (lives, RankStarted(2, 0, 1))  # type: ignore[union-attr]
    assert others == [dies, replaced, finished]


def test_a_host_that_was_fenced_asks_for_a_new_number_and_names_no_ranks() -> None:
    agent = Agent()
    agent.send(RankStarted(0, 2, 3))
    agent.fenced()
    (hello,) = agent.opened(agent.now_ns, ())
    assert (hello.host.index, hello.ranks) == (-1, ())  # type: ignore[union-attr]
