"""A spare takes all ranks of a host with a bad device or a failing link."""

import json
from dataclasses import replace

import pytest

from holdfast.launcher.coordinator.events.bad_links import RECENT_NS, culprit
from holdfast.launcher.coordinator.events.drain import on_drain
from holdfast.launcher.coordinator.events.host_events import on_rank_failed
from holdfast.launcher.coordinator.job import Job
from holdfast.proto.messages.agent import Term

from support.coordinator import LEASE_NS, Cluster, event, host
from support.simhosts.play import seeds, simulate
from support.simhosts.random_scenarios import as_script
from support.simhosts.scenario import Fault, Scenario
from support.simhosts.services import Agent
from support.simhosts.world import World

each_api = pytest.mark.parametrize("api", [lambda scenario, _: scenario, as_script], ids=["trainer", "protect"])


def ranks_by_machine(world):
    assert world.done, f"{world}: {world.stopped}"
    return [sorted(machine.agent.running) for machine in world.machines]


@each_api
@pytest.mark.parametrize("blame", ["excluded", "suspected"])
def test_the_ranks_of_a_host_with_a_bad_device_stay_together(api, blame):
    fault = Fault("gone", 0, on="commit", nth=150, hosts=(1,))
    scenario = Scenario(hosts=2, per_host=3, spares=1, spread=False, blame=blame, faults=(fault,))
    for seed in seeds(4, 100):
        assert ranks_by_machine(simulate(seed, lambda seed: api(scenario, seed))) == [[0, 1, 2], [], [3, 4, 5]]


@each_api
def test_a_host_whose_links_are_stuck_twice_is_replaced(api, monkeypatch):
    happens = World.happens
    assess = Agent.assess

    def with_stuck_link(world, what, machine):
        if world.seen.get("commit", 0) > 40 and machine.number == 1 and what in ("commit", "restore"):
            world.deadlocked = world.forms[-1][0]
        happens(world, what, machine)

    def with_unsent_data(agent, process):
        stall = assess(agent, process)
        sent = {0: 1, 4: 1} if process.rank == 2 else {}
        return replace(stall, whereabouts=replace(stall.whereabouts, waiting_s=5.0, sent=sent))

    monkeypatch.setattr(World, "happens", with_stuck_link)
    monkeypatch.setattr(Agent, "assess", with_unsent_data)
    for seed in seeds(2, 100):
        world = simulate(seed, lambda seed: api(Scenario(per_host=2, spares=1), seed))
        assert ranks_by_machine(world) == [[0, 1], [], [4, 5], [2, 3]]
        kinds = [json.loads(line)["event"] for line in world.log]
        assert [kind for kind in kinds if kind in ("hang", "host_excluded")] == ["hang", "hang", "host_excluded"]


@pytest.mark.parametrize(
    ("earlier", "latest", "expected"),
    [([], [{0, 1}], None), ([{0, 1}], [{2, 3}], None), ([{0, 1}], [{0, 1}], 1), ([{0, 1}], [{0, 3}], 0)],
)
def test_only_a_host_on_all_stuck_links_is_blamed(earlier, latest, expected):
    assert culprit([*map(frozenset, earlier)], [*map(frozenset, latest)]) == expected


def test_a_spare_that_keeps_losing_contact_is_excluded_until_it_is_needed():
    cluster = Cluster(spread=False)
    for index in (3, 4, 5):
        cluster.hello(host(-1, name="flaky"))
        assert cluster.job.book.all[index].places == 1
        cluster.pass_time(7, 0, 1, 2)
    assert event(cluster.hello(host(-1, name="flaky")), "host_excluded")["name"] == "flaky"
    assert cluster.job.book.all[6].places == 0
    cluster.kill(2)
    cluster.pass_time(1, 0, 1, 6)
    assert cluster.job.ranks[2].host == 6


def lose_contact(cluster, times):
    for _ in range(times):
        cluster.hello(host(-1, name="flaky"))
        cluster.pass_time(7, 0, 1, 2)


def with_excluded_spare():
    cluster = Cluster(spread=False)
    lose_contact(cluster, 3)
    cluster.hello(host(-1, name="flaky"))
    return cluster


def change_leader(cluster):
    state = cluster.job.publisher.publish().cluster
    cluster.job = Job.from_cluster(3, state, cluster.now_ns, term=Term(1, "c1"), lease_ns=LEASE_NS, spread=False)
    for known in state.hosts:
        if not known.lost:
            cluster.hello(host(known.index, name=known.name), [(known.index, 0, 100)] if known.index < 3 else [])


def test_the_next_leader_uses_an_excluded_host_when_it_is_needed():
    cluster = with_excluded_spare()
    change_leader(cluster)
    assert cluster.job.book.all[6].places == 0
    cluster.kill(2)
    cluster.pass_time(1, 0, 1, 6)
    assert cluster.job.ranks[2].host == 6


def test_a_new_leader_does_not_take_old_losses_for_recent_ones():
    cluster = Cluster(spread=False)
    lose_contact(cluster, 3)
    cluster.now_ns += 2 * RECENT_NS
    change_leader(cluster)
    cluster.hello(host(-1, name="flaky"))
    assert cluster.job.book.all[6].places == 1


@pytest.mark.parametrize("is_undone", [False, True])
def test_only_the_operator_ends_the_exclusion_of_a_host_that_loses_contact_again(is_undone):
    cluster = with_excluded_spare()
    cluster.now_ns += 2 * RECENT_NS
    if is_undone:
        on_drain(cluster.job, cluster.now_ns, "flaky", undo=True)
    cluster.pass_time(7, 0, 1, 2)
    cluster.hello(host(-1, name="flaky"))
    assert cluster.job.book.all[7].places == is_undone


def test_a_former_exclusion_does_not_return_a_place_that_has_failed_since():
    cluster = with_excluded_spare()
    on_drain(cluster.job, cluster.now_ns, "flaky", undo=True)
    cluster.kill(2)
    assert cluster.job.ranks[2].host == 6
    on_rank_failed(cluster.job, cluster.now_ns, 6, 2, "it fails at once", ())
    cluster.pass_time(1, 0, 1, 6)
    assert cluster.job.book.all[6].places == 0
