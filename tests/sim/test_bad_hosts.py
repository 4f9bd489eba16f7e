"""A spare takes all ranks of a host with a bad device or a failing link."""

import json
from dataclasses import replace

import pytest

from holdfast.launcher.coordinator.events.bad_links import culprit

from support.coordinator import Cluster, event, host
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
