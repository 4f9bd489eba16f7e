"""Single decisions of a multi-host job. Complete histories are in sim/test_hosts.py."""

from dataclasses import replace

import pytest

from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.events import host_events, rank_events
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.placement.parity_placement import PLACEMENTS_KEPT, REBUILDS_TRIED, fitting
from holdfast.launcher.coordinator.state.actions import Action, Probe, Publish, Record, StepDown
from holdfast.launcher.coordinator.state.membership import State
from holdfast.launcher.messages import SILENT_NS
from holdfast.proto.messages.agent import (
    Adopt,
    AgentWelcome,
    Announce,
    JobDone,
    RankExited,
    StopJob,
    Term,
)
from holdfast.proto.messages.rank import Fence, Form, HeldBefore, Hello, Join, RestartPolicy
from holdfast.proto.messages.replacements import Replacements
from holdfast.proto.recovery.resume_step import Impossible

from support.coordinator import (
    LEASE_NS,
    UNTIL,
    Cluster,
    S,
    event,
    host,
    of,
    published_state,
    topology_of,
)

# ---- losing a host ----------------------------------------------------------------------------------------------


def test_a_host_whose_port_refuses_is_lost_at_once_and_its_rank_moves_with_a_new_incarnation() -> None:
    cluster = Cluster()
    (probe,) = of(Probe, host_events.on_agent_gone(cluster.job, cluster.now_ns + S, 2))
    assert probe == Probe(2, "host2:1")
    actions = host_events.on_probe(cluster.job, cluster.now_ns + S, 2, refused=True)
    assert of(Adopt, actions) == [Adopt(0, 2, 1)]
    (fence,) = of(Fence, actions)
    assert isinstance(fence, Fence)
    assert (fence.generation, fence.ranks) == (2, (0, 1))
    lost = event(actions, "host_lost")
    assert (lost["host"], lost["ranks"], lost["reason"]) == (2, [2], "host host2 lost: its agent is gone")
    assert published_state(actions).holders == {0: 0, 1: 1, 2: 0}


def test_a_host_that_answers_at_its_port_is_not_lost() -> None:
    cluster = Cluster()
    host_events.on_agent_gone(cluster.job, cluster.now_ns, 2)
    assert host_events.on_probe(cluster.job, cluster.now_ns, 2, refused=False) == []
    assert not cluster.job.book.all[2].lost


def test_a_refusal_that_comes_after_the_agent_is_back_proves_nothing() -> None:
    cluster = Cluster()
    host_events.on_agent_gone(cluster.job, cluster.now_ns, 2)
    cluster.hello(host(2), [(2, 0, 1)])
    assert host_events.on_probe(cluster.job, cluster.now_ns, 2, refused=True) == []


def test_a_silent_host_is_probed_and_declared_lost_only_when_its_lease_expires() -> None:
    cluster = Cluster()
    actions = cluster.pass_time(5.5, 0, 1)
    assert {probe.host for probe in actions if isinstance(probe, Probe)} == {2}
    assert of(Adopt, actions) == []
    actions = cluster.pass_time(1.5, 0, 1)
    assert of(Adopt, actions) == [Adopt(0, 2, 1)]
    assert "silent for 6." in str(event(actions, "host_lost")["reason"])
    assert cluster.job.book.dead() == set(), "silence is no proof"


@pytest.mark.parametrize("hosts", [1, 3])
def test_ranks_that_wait_for_a_silent_hosts_snapshots_resume_when_it_answers(hosts: int) -> None:
    cluster = Cluster(hosts, redundancy="none")
    job, silent = cluster.job, cluster.job.book.all[0]
    silent.held = (HeldBefore(0, dict.fromkeys(range(hosts), frozenset({6}))),)
    cluster.now_ns = silent.asked_ns = cluster.now_ns + S
    rank_events.on_rank_exited(job, cluster.now_ns, RankExited(0, 0, "SIGKILL"))
    rank_events.on_rank_started(job, cluster.now_ns, 0, 1, 7, 0, "standby")
    cluster.rank_hello(0)
    assert of(Form, cluster.join(dict.fromkeys(range(hosts), 5))) == []
    assert of(Form, [*cluster.pass_time(0.5, *range(hosts)), *cluster.learn()])


def test_a_coordinator_without_a_quorum_steps_down_and_reassigns_no_rank() -> None:
    cluster = Cluster()
    before = cluster.job.membership.generation
    actions = cluster.pass_time(7, 0)
    assert of(StepDown, actions)
    assert of(Adopt, actions) == of(Fence, actions) == []
    assert cluster.job.membership.generation == before


def test_hosts_that_are_cut_off_together_are_not_evicted_one_after_the_other() -> None:
    """The one that spoke last still counted as heard when the first one's lease ended."""
    cluster = Cluster(5)
    cluster.now_ns += S // 10
    cluster.beat(3)
    cluster.now_ns += S // 10
    cluster.beat(4)
    actions = cluster.pass_time(8, 0, 1)
    kinds = [type(action) for action in actions if isinstance(action, (StepDown, Adopt, Fence))]
    assert kinds[0] is StepDown


def test_hosts_that_are_all_proven_dead_are_evicted_together() -> None:
    """Each alone would seem to leave too few others: 2 of 5 that live, with 3 that are dead."""
    cluster = Cluster(5, redundancy="rs:2+3")
    actions: list[Action] = []
    for index in (0, 1, 2):
        actions += host_events.on_agent_gone(cluster.job, cluster.now_ns, index)
    for index in (0, 1, 2):
        actions += host_events.on_probe(cluster.job, cluster.now_ns, index, refused=True)
    assert of(StepDown, actions) == []
    assert {adopt.rank for adopt in actions if isinstance(adopt, Adopt)} == {0, 1, 2}


def test_a_host_evicted_for_its_silence_counts_as_dead_once_its_port_refuses() -> None:
    """It lost power and has booted again, so it no longer blocks the quorum of the others."""
    cluster = Cluster(3)
    cluster.pass_time(7, 0, 1)
    assert cluster.job.book.all[2].lost
    host_events.on_probe(cluster.job, cluster.now_ns, 2, refused=True)
    assert cluster.job.book.dead() == {2}


def test_a_host_that_comes_back_gets_a_new_number_and_is_refused_under_the_old_one() -> None:
    cluster = Cluster()
    cluster.pass_time(7, 0, 1)
    cut_off = host(2, name="host2")
    assert cluster.hello(replace(cut_off), [(2, 0, 102)]) == [AgentWelcome(2, fenced=True)]
    assert cluster.job.ranks[2].incarnation == 1, "its report of its ranks is ignored"
    told = replace(cut_off, index=-1)
    actions = cluster.hello(told)
    assert actions[0] == AgentWelcome(3)
    assert event(actions, "host_joined")["host"] == 3
    assert 3 in topology_of(actions, 3).parity_services


def test_a_rank_that_left_but_did_not_end_is_started_again_where_its_host_is_lost() -> None:
    """It had sent Goodbye, but the part of its script after training still has to run."""
    cluster = Cluster()
    for rank in range(3):
        rank_events.on_goodbye(cluster.job, cluster.now_ns, rank, 0, UNTIL)
    cluster.kill(2)
    cluster.held = {index: {index: frozenset({UNTIL})} for index in range(2)}
    cluster.start(2)
    assert not cluster.job.ranks[2].finished
    (form,) = of(Form, cluster.join({2: -1}))
    assert isinstance(form, Form)
    assert form.solo
    assert form.resume_step == UNTIL


def test_the_last_state_is_found_although_the_ranks_that_hold_it_have_left() -> None:
    cluster = Cluster(3, redundancy="xor")
    for rank in (0, 1):
        rank_events.on_rank_exited(cluster.job, cluster.now_ns, RankExited(rank, 0, "exit 0", finished=True))
    cluster.kill(2)
    cluster.held, cluster.parity = {}, {}  # the joining ranks report no snapshots
    cluster.start(2)
    actions = cluster.join({2: -1})
    assert of(StopJob, actions) == []
    (form,) = of(Form, actions)
    assert isinstance(form, Form)
    assert (form.resume_step, form.members[0].source.kind) == (UNTIL, "parity")


def test_a_host_whose_ranks_have_all_ended_takes_nothing_with_it() -> None:
    cluster = Cluster()
    rank_events.on_rank_exited(cluster.job, cluster.now_ns, RankExited(2, 0, "exit 0", finished=True))
    actions = cluster.kill(2)
    assert of(Adopt, actions) == of(Fence, actions) == []


def test_the_job_is_done_when_every_rank_has_ended_wherever_it_ran() -> None:
    cluster = Cluster()
    ended = [
        rank_events.on_rank_exited(cluster.job, cluster.now_ns, RankExited(rank, 0, "exit 0", finished=True))
        for rank in range(3)
    ]
    assert [len(of(JobDone, actions)) for actions in ended] == [0, 0, 1]


def test_a_host_that_cannot_continue_ends_the_job_with_its_name() -> None:
    (told,) = host_events.on_agent_failed(Cluster().job, 1, "its folder is another", waits=True)
    assert told == StopJob(1, "host host1: its folder is another", but=-1), "it exits only when it gets the order"
    (stop,) = host_events.on_agent_failed(Cluster().job, 1, "rank 1 died 3 times at step 4")
    assert isinstance(stop, StopJob)
    assert stop.reason == "host host1: rank 1 died 3 times at step 4"


# ---- waiting for a host -------------------------------------------------------------------------------------------


def test_ranks_wait_for_a_host_with_room_if_that_is_asked_for() -> None:
    cluster = Cluster(spread=False)
    actions = cluster.kill(2)
    assert of(Adopt, actions) == []
    assert dispatch.status(cluster.job)["waiting"] == [2]
    assert of(Adopt, cluster.hello(host(-1, name="spare"))) == [Adopt(3, 2, 1)]
    assert dispatch.status(cluster.job)["waiting"] == []


@pytest.mark.parametrize("ranks", [2, 3])
def test_a_host_that_never_comes_ends_the_job_at_its_deadline(ranks: int) -> None:
    """This also holds with a single surviving host, when no lease needs a timer."""
    cluster = Cluster(ranks, spread=False, wait_ns=20 * S)
    cluster.kill(ranks - 1)
    others = range(ranks - 1)
    assert of(StopJob, cluster.pass_time(19, *others)) == []
    due = dispatch.next_tick_ns(cluster.job)
    assert due is not None
    assert due > cluster.now_ns, "the timer sleeps until then"
    stops = of(StopJob, cluster.pass_time(2, *others))
    assert stops
    assert isinstance(stops[0], StopJob)
    assert stops[0].reason == f"no host became available for rank {ranks - 1}; add one or raise --host-wait"


# ---- messages that come late ------------------------------------------------------------------------------------


def test_messages_from_older_incarnations_change_nothing() -> None:
    cluster = Cluster()
    cluster.kill(2)
    cluster.start(2)
    job, now_ns = cluster.job, cluster.now_ns
    before = (job.membership.generation, job.membership.state, dict(job.membership.members))
    stale = replace(cluster.joined(2, 5), incarnation=0)
    assert rank_events.on_join(job, now_ns, 2, job.membership.generation, stale) == []
    assert rank_events.on_rank_started(job, now_ns, 2, 0, 1, 2, "fresh") == []
    assert rank_events.on_rank_hello(job, now_ns, Hello(2, 0, 1, 2, job.membership.world_size, 1, 5)) == []
    assert rank_events.on_rank_exited(job, now_ns, RankExited(2, 0, "SIGKILL")) == []
    assert rank_events.on_session_lost(job, 2, 0) == []
    assert (job.membership.generation, job.membership.state, dict(job.membership.members)) == before
    assert job.ranks[2].host == 0
    assert job.ranks[2].connected


def test_a_join_of_a_generation_that_another_coordinator_began_begins_a_newer_one() -> None:
    """That coordinator is gone and only the rank saw the generation, so it would wait for its Form forever."""
    cluster = Cluster()
    job = cluster.job
    actions = rank_events.on_join(job, cluster.now_ns, 1, 7, cluster.joined(1, 5))
    (fence,) = of(Fence, actions)
    assert isinstance(fence, Fence)
    assert fence.generation == 8
    assert job.membership.state is State.FORMING


# ---- committing a membership change before ranks act on it ---------------------------------------------------------


def test_a_generation_on_other_hosts_waits_until_every_required_agent_has_acknowledged_it() -> None:
    cluster = Cluster(4, redundancy="rs:2+2")
    cluster.kill(3)
    cluster.start(3)
    joins = {rank: cluster.joined(rank, 5 if rank < 3 else -1) for rank in range(4)}
    actions: list[Action] = []
    for rank, joined in joins.items():
        actions += rank_events.on_join(cluster.job, cluster.now_ns, rank, cluster.job.membership.generation, joined)
    assert of(Form, actions) == []
    told = published_state(actions)
    assert (told.incarnations[3], told.members[3]) == (1, 0)
    assert told.before == ({0: 0, 1: 1, 2: 2, 3: 3},), "an election needs a quorum of the previous members too"
    assert len(told.placements) == 2
    laid = topology_of(actions, 0).placement
    assert laid is not None
    assert laid.number == 1, "the rebuild needs the old parity, so it must not be replaced yet"
    assert of(Form, cluster.learn(1)) == [], "one of them is missing"
    stale = cluster.job.publisher.on_agent_acknowledged(1, cluster.job.term, told.number - 1)
    foreign = cluster.job.publisher.on_agent_acknowledged(1, Term(3, "another"), told.number)
    assert of(Form, stale + foreign) == []
    actions = cluster.job.publisher.on_agent_acknowledged(1, cluster.job.term, told.number)
    (form,) = of(Form, actions)
    assert isinstance(form, Form)
    assert form.generation == 2
    assert published_state(actions).before == ()
    assert topology_of(actions, 0).placement == published_state(actions).placements[-1]
    assert of(Form, cluster.learn()) == [], "once"


def test_a_rank_that_restarts_on_its_own_host_needs_no_acknowledgements() -> None:
    cluster = Cluster(3, redundancy="xor")
    rank_events.on_rank_exited(cluster.job, cluster.now_ns, RankExited(2, 0, "SIGKILL"))
    rank_events.on_rank_started(cluster.job, cluster.now_ns, 2, 1, 7, 2, "standby")
    actions: list[Action] = []
    for rank in range(3):
        joined = cluster.joined(rank, 5 if rank < 2 else -1)
        actions += rank_events.on_join(cluster.job, cluster.now_ns, rank, cluster.job.membership.generation, joined)
    assert len(of(Form, actions)) == 1, "no round trip more than the joins"


def test_a_host_lost_before_it_acknowledged_is_not_waited_for_and_the_old_form_is_never_sent() -> None:
    cluster = Cluster(4, redundancy="rs:2+2")
    cluster.kill(3)
    cluster.start(3)
    for rank in range(4):
        rank_events.on_join(cluster.job, cluster.now_ns, rank, 2, cluster.joined(rank, 5 if rank < 3 else -1))
    actions = [*cluster.kill(2), *cluster.learn()]
    assert of(Form, actions) == []
    assert published_state(actions).before == ()
    cluster.start(2)
    (form,) = of(Form, cluster.join({0: 5, 1: 5, 2: -1, 3: -1}))
    assert isinstance(form, Form)
    assert form.generation == 3


def test_a_takeover_during_a_change_needs_both_memberships_until_the_newer_is_committed() -> None:
    cluster = Cluster(4, redundancy="rs:2+2")
    cluster.kill(3)
    cluster.start(3)
    told: list[Action] = []
    for rank in range(4):
        told += rank_events.on_join(cluster.job, cluster.now_ns, rank, 2, cluster.joined(rank, 5 if rank < 3 else -1))
    job = Job.from_cluster(4, published_state(told), cluster.now_ns, term=Term(1, "c1"), lease_ns=LEASE_NS)
    assert job.quorum.committed == ({0: 0, 1: 1, 2: 2, 3: 3}, {0: 0, 1: 1, 2: 2, 3: 0})
    actions: list[Action] = []
    for index in (0, 1, 2):
        actions += dispatch.on_agent_hello(job, cluster.now_ns, host(index), [(index, 0, 1)])
    number = published_state(actions).number
    assert number > 1 << 32, "higher than any number that its predecessor may have sent"
    for index in (0, 1, 2):
        actions = job.publisher.on_agent_acknowledged(index, job.term, number)
    assert job.quorum.committed == ({0: 0, 1: 1, 2: 2, 3: 0},)
    assert published_state(actions).before == ()


def test_the_first_members_are_voters_before_their_generation_is_committed() -> None:
    """They may elect another coordinator as soon as they have received the cluster state."""
    job = Job(3, lease_ns=LEASE_NS)
    for index in range(3):
        dispatch.on_agent_hello(job, S, host(index), [(index, 0, 1)])
    rank_events.on_rank_hello(job, S, Hello(0, 0, 1, 0, job.membership.world_size, 0, 0))
    for rank in range(3):
        actions = rank_events.on_join(job, S, rank, 1, Join(rank, 0, (rank,), {}, until=UNTIL))
    assert of(Form, actions) == []
    job.book.beat(8 * S, 0)
    assert of(StepDown, dispatch.on_tick(job, 8 * S))


# ---- hosts that ended their ranks themselves ----------------------------------------------------------------------


def test_a_host_that_returns_without_its_ranks_is_evicted_under_its_old_number_at_once() -> None:
    cluster = Cluster()
    back = replace(host(2), index=-1)
    actions = cluster.hello(back)
    assert of(AgentWelcome, actions) == [AgentWelcome(3)]
    assert event(actions, "host_lost")["reason"] == "host host2 lost: it terminated its own ranks"
    assert of(Adopt, actions) == [Adopt(3, 2, 1)], "it has room again"
    assert cluster.job.book.reachable(cluster.now_ns) == {0, 1, 2, 3}, "it votes under both numbers"


def test_hosts_that_all_ended_their_ranks_resume_together_under_the_next_coordinator() -> None:
    cluster = Cluster(3, redundancy="xor")
    job = Job.from_cluster(3, published_state(cluster.formed), cluster.now_ns, term=Term(1, "c1"), lease_ns=LEASE_NS)
    actions: list[Action] = []
    for index in range(3):
        actions += dispatch.on_agent_hello(job, cluster.now_ns, replace(host(index), index=-1), [])
    assert of(StepDown, actions) == []
    assert {adopt.rank for adopt in actions if isinstance(adopt, Adopt)} == {0, 1, 2}
    assert topology_of(actions, 5).parity_services == {n: f"host{n % 3}:3" for n in range(6)}, (
        "a host's shards are requested under the number that the placement has for it"
    )


# ---- placements -------------------------------------------------------------------------------------------------


def test_the_first_generation_gets_a_placement_that_is_sent_to_every_host() -> None:
    cluster = Cluster(3, redundancy="xor")
    (form,) = of(Form, cluster.formed)
    assert isinstance(form, Form)
    assert form.placement == cluster.job.membership.generation == 1
    for me in range(3):
        told = topology_of(cluster.formed, me)
        assert told.parity_services == {h: f"host{h}:3" for h in range(3)}
        assert told.placement == published_state(cluster.formed).placements[0]
    order = [type(action) for action in cluster.formed]
    assert order.index(Publish) < order.index(Form), "hosts get the placement before the ranks resume"


def test_a_placement_stays_while_hosts_and_sizes_do_and_then_gets_a_higher_number() -> None:
    cluster = Cluster(3, redundancy="rs:2+1")
    job = cluster.job
    job.membership.on_suspect(cluster.now_ns, 0, 1, "connection broke")
    cluster.pass_time(1, 0, 1, 2)
    actions = cluster.join({0: 5, 1: 5, 2: 5})
    (form,) = of(Form, actions)
    assert isinstance(form, Form)
    assert (form.generation, form.placement) == (2, 1)
    cluster.kill(2)
    cluster.start(2)
    actions = cluster.join({0: 5, 1: 5, 2: -1})
    (form,) = of(Form, actions)
    assert isinstance(form, Form)
    assert (form.generation, form.placement) == (3, 3)
    assert event(actions, "placement") == {
        "event": "placement", "placement": 3, "k": 1, "m": 1, "stripes": job.parity.recent[-1].stripes.__len__(),
        "warnings": list(job.parity.recent[-1].warnings),
    }  # fmt: skip
    assert [placement.number for placement in job.parity.recent] == [1, 3], "old parity may still be needed"
    assert [placement.number for placement in published_state(actions).placements] == [1, 3]


def test_only_so_many_old_placements_are_kept() -> None:
    cluster = Cluster(2, redundancy="mirror")
    for round_ in range(PLACEMENTS_KEPT + 2):
        cluster.kill(1 + round_)
        new = cluster.hello(host(-1, name=f"spare{round_}"))
        assert new[0] == AgentWelcome(2 + round_)
        cluster.job.ranks[1].host = 2 + round_
        cluster.job.assignment.waiting.clear()
        cluster.start(1)
        cluster.held = {0: {0: frozenset({5}), 1: frozenset({5})}, 2 + round_: {1: frozenset({5})}}
        assert of(Form, cluster.join({0: 5, 1: 5}))
    assert len(cluster.job.parity.recent) == PLACEMENTS_KEPT
    numbers = [placement.number for placement in cluster.job.parity.recent]
    assert numbers == sorted(set(numbers))


def test_a_single_surviving_host_continues_without_parity() -> None:
    cluster = Cluster(2, redundancy="mirror")
    cluster.kill(1)
    cluster.start(1)
    (form,) = of(Form, cluster.join({0: 5, 1: -1}))
    assert isinstance(form, Form)
    assert form.placement == 0
    assert dispatch.status(cluster.job)["redundancy"] is None


@pytest.mark.parametrize(
    ("text", "hosts", "code"),
    [
        ("rs:6+2", 8, "rs:6+2"),
        ("rs:6+2", 7, "rs:5+2"),
        ("rs:6+2", 2, "rs:1+1"),
        ("rs:6+2", 1, "none"),
        ("xor", 4, "rs:3+1"),
        ("xor", 1, "none"),
        ("mirror", 5, "rs:1+1"),
        ("auto", 1, "none"),
        ("none", 4, "none"),
    ],
)
def test_after_losses_less_redundancy_is_better_than_none(text: str, hosts: int, code: str) -> None:
    assert str(fitting(text, hosts)) == code


@pytest.mark.parametrize(
    ("text", "hosts", "code"),
    [("auto", 1, "none"), *(("auto", n, "rs:1+1") for n in range(2, 6)), ("auto", 6, "rs:4+2"), ("xor", 4, "rs:3+1")],
)
def test_with_stale_copies_auto_is_a_mirror_unless_any_two_hosts_may_be_lost(text: str, hosts: int, code: str) -> None:
    assert str(fitting(text, hosts, "stale")) == code


def test_copies_of_stages_are_stored_on_hosts_without_an_adjacent_stage() -> None:
    cluster = Cluster(4, redundancy="auto", recovery="stale", stage_of={0: 2, 1: 3, 2: 0, 3: 1})
    placement = cluster.job.parity.current
    assert placement is not None
    assert (placement.k, placement.m) == (1, 1)
    kept = {(chunk.slot, stripe.parity[0]) for stripe in placement.stripes for chunk in stripe.data}
    assert kept == {(2, 0), (0, 2), (3, 1), (1, 3)}, "stages 0 and 2, 1 and 3"
    assert placement.warnings == ()


# ---- what can be survived -----------------------------------------------------------------------------------------


def tolerated(job: Job) -> object:
    found = dispatch.status(job)["redundancy"]
    assert isinstance(found, dict)
    return found["losses_tolerated"]


def test_status_promises_nothing_before_parity_is_there() -> None:
    cluster = Cluster(4, redundancy="rs:2+2")
    assert tolerated(cluster.job) == 0
    (record,) = of(Record, cluster.job.parity.on_protected(1, 5))
    assert isinstance(record, Record)
    assert record.event == {"event": "protected", "placement": 1, "step": 5, "losses_tolerated": 2}
    assert tolerated(cluster.job) == 2
    assert cluster.job.parity.on_protected(1, 6) == [], "once a placement"


def test_status_counts_lost_hosts_until_redundancy_is_complete_again() -> None:
    cluster = Cluster(4, redundancy="rs:2+2")
    cluster.job.parity.on_protected(1, 5)
    cluster.kill(3)
    assert tolerated(cluster.job) == 1
    cluster.start(3)
    cluster.join({0: 5, 1: 5, 2: 5, 3: -1})
    assert tolerated(cluster.job) == 0, "a new placement, without any parity yet"
    cluster.job.parity.on_protected(1, 6)
    assert tolerated(cluster.job) == 0, "of the old placement"
    cluster.job.parity.on_protected(2, 6)
    assert tolerated(cluster.job) == 2
    status = dispatch.status(cluster.job)["redundancy"]
    assert isinstance(status, dict)
    assert (status["code"], status["placement"], status["protected_step"]) == ("rs:1+2", 2, 6)


def test_status_shows_when_parity_lags_too_far_behind_to_protect_anything() -> None:
    cluster = Cluster(4, redundancy="rs:2+2")
    cluster.job.parity.on_protected(1, 5)
    cluster.job.parity.on_protected(0, -1)
    assert tolerated(cluster.job) == 0
    cluster.job.parity.on_protected(1, 5)
    assert tolerated(cluster.job) == 2


def test_a_lost_rank_is_rebuilt_from_what_others_hold() -> None:
    cluster = Cluster(3, redundancy="xor")
    cluster.kill(2)
    cluster.start(2)
    (form,) = of(Form, cluster.join({0: 5, 1: 5, 2: -1}))
    assert isinstance(form, Form)
    assert form.resume_step == 5
    assert {rank: source.kind for rank, source in form.sources.items()} == {0: "live", 1: "live", 2: "parity"}


def test_survivors_go_back_to_the_step_that_has_parity() -> None:
    cluster = Cluster(3, redundancy="xor")
    cluster.kill(2)
    cluster.parity = {index: frozenset({4}) for index in range(3)}
    cluster.start(2)
    (form,) = of(Form, cluster.join({0: 5, 1: 5, 2: -1}))
    assert isinstance(form, Form)
    assert form.resume_step == 4
    assert {rank: source.kind for rank, source in form.sources.items()} == {0: "snapshot", 1: "snapshot", 2: "parity"}


def test_the_parity_services_learn_a_lost_ranks_new_host_before_it_joins_and_until_the_form() -> None:
    cluster = Cluster(3, redundancy="xor")
    cluster.hello(host(3))
    order = topology_of(cluster.kill(2), 3).replacements
    assert order == Replacements(cluster.job.membership.generation, {2: 3}, decoded=(2,))
    cluster.start(2)
    assert topology_of(cluster.join({0: 5, 1: 5, 2: -1}), 3).replacements is None


@pytest.mark.parametrize(
    ("policy", "has_spare", "decoded"),
    [
        (RestartPolicy.REPLACE_ONE, True, ()),
        (RestartPolicy.RESTART_ALL, True, (2,)),
        (RestartPolicy.RESTART_ALL, False, ()),
    ],
)
def test_a_share_is_not_decoded_early_where_a_replica_may_provide_it(
    policy: RestartPolicy, has_spare: bool, decoded: tuple[int, ...]
) -> None:
    cluster = Cluster(3, redundancy="xor")
    placement = cluster.job.parity.current
    assert placement is not None
    replicated = replace(placement, slots=tuple(replace(slot, replicas=0) for slot in placement.slots))
    if has_spare:
        cluster.hello(host(3))
    cluster.kill(2)
    cluster.job.membership.policy = policy
    order = cluster.job.parity.replacements(replicated, -1)
    assert order is not None
    assert order.decoded == decoded


def test_parity_of_another_step_does_not_help() -> None:
    cluster = Cluster(3, redundancy="xor")
    cluster.kill(2)
    cluster.parity = {index: frozenset({3}) for index in range(3)}
    cluster.start(2)
    (stop,) = of(StopJob, cluster.join({0: 5, 1: 5, 2: -1}))
    assert isinstance(stop, StopJob)


def test_an_unsurvivable_loss_gives_one_line_that_names_the_missing_state() -> None:
    cluster = Cluster(4, redundancy="xor")
    cluster.kill(2)
    cluster.kill(3)
    for rank in (2, 3):
        cluster.start(rank)
    (stop,) = of(StopJob, cluster.join({0: 5, 1: 5, 2: -1, 3: -1}))
    assert isinstance(stop, StopJob)
    assert stop.exit_code == 1
    assert "\n" not in stop.reason
    for part in ("rank 2, 3", "after step 5", "2 hosts were lost (host2, host3)", "rs:3+1", "too few parity shards"):
        assert part in stop.reason


def test_a_rebuild_that_always_fails_ends_the_job() -> None:
    """The shards are reported but unreachable, for example because a parity service is dead."""
    cluster = Cluster(3, redundancy="xor")
    cluster.kill(2)
    cluster.start(2)
    for _ in range(REBUILDS_TRIED):
        (form,) = of(Form, cluster.join({0: 5, 1: 5, 2: -1}))
        assert isinstance(form, Form)
        cluster.job.membership.on_suspect(
            cluster.now_ns, 2, cluster.job.membership.generation, "that snapshot cannot be rebuilt"
        )
        cluster.pass_time(1, 0, 1)
    (stop,) = of(StopJob, cluster.join({0: 5, 1: 5, 2: -1}))
    assert isinstance(stop, StopJob)
    assert "rank 2 after step 5" in stop.reason


def test_the_message_about_lost_state_names_the_placement_that_had_parity() -> None:
    cluster = Cluster(3, redundancy="rs:2+1")
    cluster.job.parity.on_protected(1, 5)
    cluster.kill(1)
    # The first loss led to a new placement, and the second came before that had any parity.
    cluster.job.ranks[1].host = 2
    cluster.job.parity.on_formed({rank: cluster.joined(rank, 5) for rank in range(3)}, cluster.job.partitioner.now, 3)
    assert cluster.job.parity.current is not None
    assert (cluster.job.parity.current.k, cluster.job.parity.current.m) == (1, 1)
    cluster.kill(2)
    line = cluster.job.parity.why_lost(Impossible(5, (1, 2)))
    assert "2 hosts were lost" in line
    assert "redundancy rs:2+1 tolerates 1 at a time" in line


def test_warnings_of_a_placement_are_printed_once() -> None:
    cluster = Cluster(3)
    job = cluster.job
    crowded = [replace(h, domain="rack") for h in job.book.all.values()]
    said = []
    for round_ in range(2):
        for told in crowded:
            job.book.all[told.index].domain = f"rack{round_}"
        job.parity.current = None
        said += of(
            Announce,
            job.parity.on_formed({rank: cluster.joined(rank, 5) for rank in range(3)}, cluster.job.partitioner.now, 3),
        )
    assert len(said) <= 2
    assert all("failure domain" in line.line for line in said if isinstance(line, Announce))


# ---- takeover by another coordinator ------------------------------------------------------------------------------


def successor(cluster: Cluster, actions: list[Action]) -> Job:
    return Job.from_cluster(
        cluster.ranks, published_state(actions), cluster.now_ns, lease_ns=LEASE_NS, redundancy="xor"
    )


def test_a_healthy_job_is_taken_over_without_a_new_generation() -> None:
    cluster = Cluster(3, redundancy="xor")
    job = successor(cluster, cluster.formed)
    assert (job.membership.generation, job.membership.state, job.membership.step, job.parity.number) == (
        1,
        State.RUNNING,
        5,
        1,
    )
    actions: list[Action] = []
    for index in range(3):
        actions += dispatch.on_agent_hello(job, cluster.now_ns, host(index), [(index, 0, 100 + index)])
        actions += rank_events.on_rank_hello(
            job, cluster.now_ns, Hello(index, 0, 100 + index, index, job.membership.world_size, 1, 5)
        )
    assert of(Fence, actions) == of(Adopt, actions) == []
    assert job.membership.generation == 1
    assert published_state(actions).number > published_state(cluster.formed).number


def test_the_next_coordinator_has_the_same_voters_placements_and_incarnations() -> None:
    cluster = Cluster(3, redundancy="xor")
    cluster.kill(2)
    cluster.start(2)
    actions = cluster.join({0: 5, 1: 5, 2: -1})
    job = successor(cluster, actions)
    assert job.quorum.committed == ({0: 0, 1: 1, 2: 0},)
    assert [placement.number for placement in job.parity.recent] == [1, 2]
    assert [slot.incarnation for slot in job.ranks.values()] == [0, 0, 1]
    assert job.book.all[2].lost
    assert job.book.dead() == {2}
    assert dispatch.on_agent_hello(job, cluster.now_ns, host(2), [])[0] == AgentWelcome(2, fenced=True)


def test_hosts_that_stay_silent_after_a_takeover_are_lost_after_a_fresh_lease() -> None:
    cluster = Cluster(3)
    cluster.now_ns += 20 * S
    job = successor(cluster, cluster.formed)
    for index in (1, 2):
        dispatch.on_agent_hello(job, cluster.now_ns, host(index), [(index, 0, 1)])
    assert of(Adopt, dispatch.on_tick(job, cluster.now_ns + S)) == []
    for _ in range(14):
        cluster.now_ns += S // 2
        for index in (1, 2):
            job.book.beat(cluster.now_ns, index)
        actions = dispatch.on_tick(job, cluster.now_ns)
        if of(Adopt, actions):
            break
    assert of(Adopt, actions) == [Adopt(1, 0, 1)]


def test_a_rank_that_was_on_its_way_to_a_host_that_is_lost_too_gets_another_place() -> None:
    """Rank 2 was assigned to host 0, which then died with the leader. Only the cluster state records that."""
    cluster = Cluster(3)
    told = cluster.kill(2)
    assert published_state(told).holders[2] == 0
    job = successor(cluster, told)
    adopted: list[Action] = []
    adopted += dispatch.on_agent_hello(job, cluster.now_ns, host(1), [(1, 0, 1)])
    adopted += host_events.on_probe(job, cluster.now_ns, 0, refused=True)
    assert {adopt.rank for adopt in adopted if isinstance(adopt, Adopt)} == {0, 2}
    assert all(adopt.host == 1 for adopt in adopted if isinstance(adopt, Adopt))


def test_a_rank_that_waited_for_a_host_keeps_waiting_under_the_next_coordinator() -> None:
    cluster = Cluster(3, spread=False)
    told = cluster.kill(2)
    job = Job.from_cluster(3, published_state(told), cluster.now_ns, lease_ns=LEASE_NS, spread=False, wait_ns=5 * S)
    assert dispatch.status(job)["waiting"] == [2]
    assert of(StopJob, dispatch.on_tick(job, cluster.now_ns + 6 * S))
    dispatch.on_agent_hello(job, cluster.now_ns, host(0), [(0, 0, 1)])
    (adopt,) = of(Adopt, dispatch.on_agent_hello(job, cluster.now_ns, host(-1, name="spare"), []))
    assert isinstance(adopt, Adopt)
    assert adopt.incarnation > 1, "the rank may have been assigned since, to an unknown host"


def test_an_order_to_start_a_rank_that_was_lost_with_the_stream_is_given_again() -> None:
    cluster = Cluster(3)
    assert of(Adopt, cluster.kill(2)) == [Adopt(0, 2, 1)]
    host_events.on_agent_gone(cluster.job, cluster.now_ns, 0)
    assert of(Adopt, cluster.hello(host(0), [(0, 0, 100)])) == [Adopt(0, 2, 1)]
    assert of(Adopt, cluster.hello(host(0), [(0, 0, 100), (2, 1, 7)])) == []


def test_a_starting_host_gets_no_order_for_the_ranks_that_it_is_about_to_start() -> None:
    job = Job(2, lease_ns=LEASE_NS)
    assert of(Adopt, dispatch.on_agent_hello(job, S, host(0), [])) == []


def test_a_job_with_one_host_needs_no_timer() -> None:
    cluster = Cluster(2)
    cluster.kill(1)
    cluster.now_ns += 3 * SILENT_NS
    assert dispatch.next_tick_ns(cluster.job) is None
