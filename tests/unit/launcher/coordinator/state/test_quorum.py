"""The rules for elections and for committing a membership change. Complete histories are in sim/test_hosts.py."""

from dataclasses import dataclass

from hypothesis import given
from hypothesis import strategies as st

from holdfast.launcher.coordinator.state.hosts import has_quorum
from holdfast.launcher.coordinator.state.quorum import (
    Ask,
    Elected,
    Election,
    JointQuorum,
    Try,
    configurations,
    may_elect,
)
from holdfast.launcher.messages import FIRST, ClusterState, Host
from holdfast.proto.messages.agent import Term

THREE = {0: 0, 1: 1, 2: 2}


@dataclass
class Agent:
    """An agent that calls a follower."""

    host: Host
    cluster: ClusterState
    promised: Term = FIRST
    asked: Term = FIRST


def hosts(count: int, *, proven: tuple[int, ...] = ()) -> tuple[Host, ...]:
    return tuple(Host(index, liveness_port=f"door-{index}", proven=index in proven) for index in range(count))


def cluster(count: int = 3, **more: object) -> ClusterState:
    members = {rank: rank for rank in range(count)}
    given = {"number": 5, "generation": 2, "members": members, "hosts": hosts(count), **more}
    return ClusterState(**given)  # type: ignore[arg-type]


def agents(*indices: int, known: ClusterState | None = None, fenced: tuple[int, ...] = ()) -> list[Agent]:
    """The agents in `fenced` have terminated their ranks and have no host number."""
    known = known or cluster()
    return [Agent(Host(-1 if index in fenced else index, liveness_port=f"door-{index}"), known) for index in indices]


# ---- elections --------------------------------------------------------------------------------------------------


def test_hosts_that_ended_their_ranks_vote_under_the_numbers_that_they_had() -> None:
    assert may_elect(THREE, {0}, {1}, ())
    assert may_elect(THREE, (), {1, 2}, ()), "all of them: a network that was gone everywhere"


def test_hosts_that_ended_their_ranks_cannot_speak_for_the_dead() -> None:
    """Hosts 0 and 1 may have evicted host 2, continued, and died. Host 2 would have no record of that."""
    assert has_quorum(THREE, {2}, {0, 1})
    assert may_elect(THREE, {2}, (), {0, 1}), "that host has missed nothing"
    assert not may_elect(THREE, (), {2}, {0, 1})
    assert may_elect(THREE, (), {1, 2}, {0}), "a majority of all three is present, so one of them has seen any change"


@given(
    st.dictionaries(st.integers(0, 7), st.integers(0, 5), min_size=1),
    st.sets(st.integers(0, 5)),
    st.sets(st.integers(0, 5)),
    st.data(),
)
def test_every_electing_quorum_includes_a_host_that_acknowledged_the_new_members(
    voters: dict[int, int], acknowledged: set[int], asking: set[int], data: st.DataObject
) -> None:
    """`learnt` holds all hosts that were alive and not evicted then. Evicted hosts had terminated their ranks."""
    dead_then = data.draw(st.sets(st.integers(0, 5))) - acknowledged - asking
    given_up = set(voters.values()) - acknowledged - dead_then
    if not has_quorum(voters, acknowledged, dead_then):
        return
    dead_now = dead_then | data.draw(st.sets(st.sampled_from(sorted(acknowledged)))) if acknowledged else dead_then
    here = asking - dead_now
    former = here & given_up
    if may_elect(voters, here - former, former, dead_now) and set(voters.values()) - dead_now:
        assert here & acknowledged, (
            f"{here} (ended their ranks: {former}) elect and know nothing of what {acknowledged} learnt"
        )


def test_before_the_first_generation_no_leader_is_elected() -> None:
    assert Election("c").next(agents(0, 1, 2, known=ClusterState(number=1, hosts=hosts(3)))) == Try()
    assert configurations(ClusterState()) == ()


def test_missing_hosts_are_probed_and_a_refusal_removes_them_from_the_count() -> None:
    election = Election("c")
    wanted = election.next(agents(2))
    assert isinstance(wanted, Try)
    assert [host.index for host in wanted.hosts] == [0, 1]
    election.dead = {0, 1}
    assert isinstance(election.next(agents(2)), Ask)


def test_a_quorum_is_not_enough_until_it_has_promised() -> None:
    election, asking = Election("c"), agents(1, 2)
    assert election.next(asking) == Ask(Term(1, "c"), (0, 1))
    asking[0].promised = asking[0].asked = asking[1].asked = Term(1, "c")
    assert election.next(asking) == Ask(Term(1, "c"), ()), "asked already"
    asking[1].promised = Term(1, "c")
    assert election.next(asking) == Elected(Term(1, "c"), asking[0].cluster)


def test_a_term_is_later_than_all_that_were_promised_to_others() -> None:
    election, asking = Election("a"), agents(1, 2)
    asking[0].promised = Term(7, "b")
    assert election.next(asking) == Ask(Term(8, "a"), (0, 1))
    asking[1].promised = Term(8, "z")  # it came from z, so agents that promised this coordinator may count for z too
    assert election.next(asking) == Ask(Term(9, "a"), (0, 1))
    assert Election("a").next(agents(1, 2, known=cluster(term=Term(4, "x")))) == Ask(Term(5, "a"), (0, 1))


def test_the_newest_cluster_state_among_the_callers_determines_the_voters() -> None:
    moved = cluster(number=9, generation=3, members={0: 2, 1: 1, 2: 2})
    asking = [*agents(1), *agents(0, known=moved)]
    assert isinstance(Election("c").next(asking[:1] + agents(0)), Ask)
    wanted = Election("c").next(asking)
    assert isinstance(wanted, Try), "host 2 has two ranks now, 0 none"
    assert [host.index for host in wanted.hosts] == [2]


def test_an_uncommitted_membership_also_needs_a_quorum_of_the_previous_one() -> None:
    """{0, 6, 7} is half of the new members, with the lowest rank; {1, 2, 3} are most of those before them."""
    before = {rank: rank for rank in range(6)}
    members = {0: 0, 1: 1, 2: 2, 3: 3, 4: 6, 5: 7}
    new = cluster(8, members=members, hosts=hosts(8, proven=(4, 5)), before=(before,))
    old = cluster(6, hosts=hosts(8, proven=(4, 5)))
    assert isinstance(Election("c").next(agents(0, 6, 7, known=new)), Try)
    assert isinstance(Election("c").next(agents(1, 2, 3, known=old)), Ask)
    assert isinstance(Election("c").next(agents(0, 1, 2, 6, known=new)), Ask)


def test_an_agent_is_known_by_its_port_whatever_number_another_coordinator_gave_it() -> None:
    """Two coordinators gave the number 1 to different hosts. The cluster state determines which one counts."""
    stranger = Agent(Host(1, liveness_port="another"), cluster())
    assert isinstance(Election("c").next([*agents(0), stranger]), Try)
    assert isinstance(Election("c").next([*agents(0), *agents(1, fenced=(1,))]), Ask)


# ---- committing new members -------------------------------------------------------------------------------------


def proposal() -> JointQuorum:
    quorum = JointQuorum(committed=(THREE,))
    quorum.propose({0: 0, 1: 1, 2: 4}, 7)
    return quorum


def test_new_members_are_committed_when_all_live_hosts_of_both_memberships_acknowledge_them() -> None:
    quorum = proposal()
    quorum.acknowledged = {0: 7, 1: 6, 4: 8}
    assert quorum.missing({0, 1, 2, 4}) == {1, 2}
    quorum.acknowledged[1] = 9
    assert not quorum.is_acknowledged({0, 1, 2, 4}, quorum.knowing(), ()), (
        "host 2 is alive, and a majority is not enough"
    )
    assert quorum.missing({0, 1, 4}) == set(), "host 2 was declared lost"
    assert quorum.is_acknowledged({0, 1, 4}, quorum.knowing(), ())
    quorum.commit()
    assert (quorum.committed, quorum.proposed, quorum.before) == (({0: 0, 1: 1, 2: 4},), None, ())


def test_a_minority_cannot_commit_whichever_hosts_were_evicted() -> None:
    quorum = proposal()
    quorum.acknowledged = {0: 7, 4: 7}
    assert quorum.missing({0, 4}) == set()
    assert not quorum.is_acknowledged({0, 4}, {0, 4}, ())
    assert quorum.is_acknowledged({0, 4}, {0, 4}, {1, 2})


def test_a_withdrawn_proposal_has_no_voters() -> None:
    quorum = proposal()
    assert quorum.newest == {0: 0, 1: 1, 2: 4}
    assert quorum.before == (THREE,)
    quorum.withdraw()
    assert (quorum.newest, quorum.before) == (THREE, ())
    assert quorum.decides({0, 1}, ())
    assert not quorum.decides({0, 4}, ())


def test_the_first_members_are_voters_as_soon_as_they_are_proposed() -> None:
    quorum = JointQuorum()
    assert quorum.decides((), ()), "no other coordinator may decide yet"
    quorum.propose(THREE, 1)
    assert not quorum.decides({2}, ())
    assert quorum.before == ()
