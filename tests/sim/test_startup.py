"""One fault at any moment of a job's start-up ends in a recovery, or in an exit with a reason on every host.

A failing seed is replayed with SIM_SEED=N.
"""

import json
import os
import random
import re
from collections import Counter
from functools import partial

import pytest

from holdfast.launcher.agent.control.startup_deadlines import StartupDeadlines
from holdfast.launcher.coordinator.events import host_events
from holdfast.launcher.coordinator.recovery.waits import WaitReporter
from holdfast.proto.messages.agent import Beat

from support.simhosts import world as world_module
from support.simhosts.network import MS, S
from support.simhosts.play import seeds, simulate
from support.simhosts.random_scenarios import rough_start
from support.simhosts.scenario import Fault, Scenario
from support.variants import long_except, sample_size

KINDS = ("kill", "kill", "power", "power", "cut", "coordinator", "frozen coordinator", "rank")
SEEDS = [int(os.environ["SIM_SEED"])] if "SIM_SEED" in os.environ else range(sample_size(30, 500))


def starting(seed: int) -> Scenario:
    """One fault at a fixed time, or around the first generation. A frozen host looks like a power loss to others."""
    chance = random.Random(11 * seed + 3)
    hosts, start_ns = chance.choice((2, 3, 3, 4)), chance.choice((300 * MS, 2 * S, 8 * S))
    kind, victim = chance.choice(KINDS), chance.choice((0, chance.randrange(hosts), hosts - 1))
    on = chance.choice(("", "", "", "fence", "join", "propose", "form", "commit"))
    lasts_ns = chance.choice((0, chance.randrange(12 * S))) if kind == "cut" else 0
    fault = Fault(kind, chance.randrange(10 * MS if on else 2 * start_ns), on, lasts_ns=lasts_ns, hosts=(victim,))
    return Scenario(
        hosts=hosts,
        per_host=chance.choice((1, 2)),
        spread=chance.random() < 0.8,
        min_ranks=chance.choice((0, 0, 1)),
        alike=chance.random() < 0.7,
        start_ns=start_ns,
        until_ns=100 * S,
        faults=(fault,),
    )


def outcome(seed: int) -> str:
    world = simulate(seed, starting)
    if world.done or world.stopped:
        return "done" if world.done else "stopped"
    # An agent that knows of a generation waits for an election, for as long as the supervisor's GONE_S.
    left = [machine.agent for machine in world.machines if machine.agent is not None]
    assert all(agent.protocol.cluster.members for agent in left), f"{world}: hosts still wait for the start"
    assert all(agent.protocol.silence_ns(world.now_ns) > 30 * S for agent in left), f"{world}: a coordinator waits"
    assert left or world.exits
    return "no quorum" if left else "gave up"


def test_any_single_fault_during_the_start_up_ends_in_a_recovery_or_an_exit() -> None:
    ends = Counter((starting(seed).faults[0].kind, outcome(seed)) for seed in SEEDS)
    assert not ends["coordinator", "gave up"] + ends["frozen coordinator", "gave up"], ends
    if len(SEEDS) > 1:
        assert all(ends[kind, "done"] for kind in KINDS), ends
        assert all(ends[kind, "gave up"] for kind in ("kill", "power")), ends


@pytest.mark.parametrize("seed", [427, 862, 1157])
def test_ranks_may_reach_a_restarted_coordinator_before_their_agents(seed: int) -> None:
    assert outcome(seed) == "done"


def test_a_restarted_coordinator_repeats_a_lost_order_before_any_rank_has_connected_to_it() -> None:
    assert simulate(1159, rough_start).done


def test_a_slow_start_without_a_fault_completes() -> None:
    for seed in range(10):
        world = simulate(seed, lambda _: Scenario(hosts=3, start_ns=25 * S))
        assert (world.done, world.exits) == (True, []), f"{world}"


def test_several_faults_during_the_start_up_never_leave_a_job_waiting_without_a_reason_or_an_end() -> None:
    worlds = [simulate(seed, rough_start) for seed in SEEDS[: sample_size(12, 500)]]
    assert len(SEEDS) == 1 or any(world.done for world in worlds)


MOMENTS = ("launch", "hello", "fence", "join", "form", "restore")
"""What happens to a rank between its launch and its first step. Its hello reaches its agent before the coordinator."""


def dying_early(seed: int, *, with_coordinator: bool = False) -> Scenario:
    """A rank dies at one of these moments, on one host or on each. Seeds go through the APIs, sizes and moments."""
    chance = random.Random(13 * seed + 5)
    protect, hosts, moment = seed % 2 == 0, 1 + seed // 2 % 3, MOMENTS[seed // 6 % len(MOMENTS)]
    per_host = chance.choice((1, 1, 2))
    nth = chance.choice((1, chance.randint(1, hosts * per_host))) if moment not in ("fence", "form") else 1
    delay_ns = chance.choice((0, chance.randrange(50 * MS)))
    faults = [Fault("rank", delay_ns, moment, nth, count=chance.choice((1, hosts)))]
    if with_coordinator:
        faults.append(Fault("coordinator", delay_ns + chance.randrange(30 * MS), moment, nth, hosts=(0,)))
    return Scenario(
        hosts=hosts,
        per_host=per_host,
        protect=protect,
        alike=True,
        start_ns=chance.choice((0, 0, 300 * MS, 2 * S)),
        until_ns=100 * S,
        faults=tuple(faults),
    )


def assert_ends(seed: int, *, with_coordinator: bool = False) -> bool:
    """Returns whether the job has recovered. It may end instead only if a rank died unsupervised, as under torchrun."""
    world = simulate(seed, partial(dying_early, with_coordinator=with_coordinator))
    assert world.done or "a rank failed, as under torchrun" in world.exits, f"{world}: {world.stopped}"
    assert world.done or world.stopped or not any(machine.agent for machine in world.machines), f"{world}: hosts wait"
    return world.done


@pytest.mark.parametrize("with_coordinator", [False, True], ids=["alone", "with the coordinator"])
def test_a_ranks_death_between_its_launch_and_its_first_step_ends_in_a_recovery_or_an_exit(with_coordinator) -> None:
    recovered = {assert_ends(seed, with_coordinator=with_coordinator) for seed in seeds(36, 1500)}
    assert "SIM_SEED" in os.environ or recovered == {False, True}


def test_the_simulation_notices_a_coordinator_that_learns_of_protect_only_from_ranks(monkeypatch) -> None:
    on_beat = host_events.on_beat
    monkeypatch.setattr(host_events, "on_beat", lambda *given: on_beat(*given[:-1], Beat()))
    with pytest.raises(AssertionError, match=r"hangs|stands still"):  # noqa: PT012
        for seed in range(6, 1000, 36):
            assert_ends(seed)


def test_a_wait_for_a_host_is_reported_on_every_host_until_it_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    loss = Fault("power", 0, on="commit", nth=9, lasts_ns=50 * S, safe=True, hosts=(2,))
    scenario = Scenario(spread=False, wait_ns=60 * S, faults=(loss,))
    world = simulate(0, lambda _: scenario)
    waits = [event for event in map(json.loads, world.log) if event["event"].startswith("wait")]
    assert world.done
    assert waits[0]["diagnosis"].startswith("waiting for a host for rank 2 (host m2 was lost: silent for")
    assert waits[0]["diagnosis"].endswith("unless one joins, the job stops in 60 s (--host-wait)")
    assert waits[-1] == {"event": "wait_ended", "seconds": pytest.approx(50, abs=1)}
    monkeypatch.setattr(WaitReporter, "on_tick", lambda *_: [])
    with pytest.raises(AssertionError, match="stands still without a reason"):
        simulate(0, lambda _: scenario)


def test_a_wait_names_the_newest_loss_after_a_second_takeover() -> None:
    losses = tuple(Fault("kill", 0, on="commit", nth=nth, lasts_ns=20 * S, safe=True, leader=True) for nth in (3, 12))
    world = simulate(0, lambda _: Scenario(spread=False, wait_ns=60 * S, faults=losses))
    events = list(map(json.loads, world.log))
    lost = [event["reason"].split()[1] for event in events if event["event"] == "host_lost"]
    assert len(set(lost)) == 2
    assert re.findall(r"host (\w+) was lost", "".join(world.log)) == lost


MUTANTS = {
    "agents wait without a deadline": (StartupDeadlines, "overdue", lambda *_, **__: ""),
    "ranks that were never reported have no host": (host_events, "_assign_founders", lambda *_: []),
    "a restarted first coordinator always stands by": (world_module, "has_formed", lambda _: True),
}


@pytest.mark.parametrize("mutant", long_except(MUTANTS, "agents wait without a deadline"))
def test_the_simulation_notices_a_broken_rule_of_the_start_up(mutant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*MUTANTS[mutant])
    with pytest.raises(AssertionError):  # noqa: PT012
        for seed in range(400):
            assert outcome(seed) != "gave up" or "coordinator" not in starting(seed).faults[0].kind
