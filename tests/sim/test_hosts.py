"""Multi-host jobs under simulated failures: hosts die, lose power or are cut off, and leaders are lost at any moment.

The simulator and its invariants are in support/simhosts; this file has the scenarios. Replay a seed with SIM_SEED=N.
"""

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import pytest

from holdfast.launcher.agent.control.protocol import AgentProtocol
from holdfast.launcher.coordinator.placement import parity_placement
from holdfast.launcher.coordinator.state import quorum as quorum_module
from holdfast.launcher.coordinator.state.hosts import HostBook, has_quorum
from holdfast.launcher.coordinator.state.quorum import JointQuorum, configurations
from holdfast.proto.ids import NO_STEP
from holdfast.proto.recovery.durability import Durability, newest_common

from support.simhosts import machine as machine_module
from support.simhosts import process as process_module
from support.simhosts.network import MS, S
from support.simhosts.play import seeds, simulate
from support.simhosts.random_scenarios import anything, as_script, deadlocking, freezing, interrupted, promised
from support.simhosts.scenario import Fault, Scenario
from support.simhosts.world import World
from support.variants import LONG, long_except, sample_size


def promised_uneven(seed: int) -> Scenario:
    """The same with hosts that encode at different speeds."""
    return replace(promised(seed), uneven=True)


SEEDS = seeds(60, 500)


@dataclass(frozen=True)
class Api:
    """Runs scenarios with a Trainer or with protect()."""

    protect: bool

    def simulate(self, seed: int, make_scenario: Callable[[int], Scenario]) -> World:
        scenario = make_scenario(seed)
        return simulate(seed, lambda _: as_script(scenario, seed) if self.protect else scenario)

    def play(self, *faults: Fault, seed: int = 0, **scenario: Any) -> World:
        return self.simulate(seed, lambda _: Scenario(faults=faults, **scenario))


@pytest.fixture(params=["Trainer", "protect"])
def api(request: pytest.FixtureRequest) -> Api:
    return Api(protect=request.param == "protect")


@pytest.mark.slow("hundreds of simulated histories")
def test_seeds_reach_the_last_step_or_stop_with_one_justified_line(api: Api) -> None:
    ends: Counter[str] = Counter()
    for seed in SEEDS:
        world = api.simulate(seed, anything)
        ends["done" if world.done else "stopped" if world.stopped else "no majority is left"] += 1
        ends["takeovers"] += world.takeovers
        ends["stepped down"] += world.stepped_down
        ends["fenced themselves"] += world.self_fenced
        ends["rebuilt"] += world.rebuilt
        ends["formed again"] += max(0, len(world.forms) - 1)
        if world.stopped is not None:
            assert "\n" not in world.stopped
    if len(SEEDS) > 1:
        assert ends["done"] > len(SEEDS) // 2, ends
        assert ends["no majority is left"] < len(SEEDS) // 6, f"too many jobs lost their quorum: {ends}"
        for what in ("stopped", "takeovers", "stepped down", "fenced themselves", "rebuilt", "formed again"):
            assert ends[what] > len(SEEDS) // 20, f"too little happened: {ends}"


@pytest.mark.slow("hundreds of histories")
def test_losses_within_what_status_promises_are_always_survived(api: Api) -> None:
    rebuilt = 0
    for seed in (chosen := seeds(20, 250)):
        world = api.simulate(seed, promised if seed % 4 else promised_uneven)
        assert world.stopped is None, f"{world}: {world.stopped}"
        assert world.done, f"{world}: no end"
        rebuilt += world.rebuilt
    assert len(SEEDS) == 1 or rebuilt > min(100, 0.8 * len(chosen))


def test_freezes_among_other_faults_break_no_invariant(api: Api) -> None:
    done = [api.simulate(seed, freezing).done for seed in seeds(6, 300)]
    assert len(done) == 1 or sum(done) > len(done) // 2


def test_one_host_may_fail_in_the_middle_of_a_ranks_recovery(api: Api) -> None:
    for seed in seeds(8, 400):
        world = api.simulate(seed, interrupted)
        hosts = sum(fault.kind not in ("rank", "coordinator") for fault in world.faults)
        assert world.done or hosts > 1, f"{world}: {world.stopped}"


def test_a_deadlock_of_all_ranks_is_recovered_even_if_the_leader_fails_meanwhile(api: Api) -> None:
    for seed in seeds(6, 200):
        world = api.simulate(seed, deadlocking)
        assert world.done, f"{world}: {world.stopped}"
        assert len(world.faults) > 1 or sum('"event": "hang"' in line for line in world.log) == 1, f"{world}"


# ---- single histories ---------------------------------------------------------------------------------------------


def test_a_minority_that_is_cut_off_steps_down_and_returns_as_a_spare(api: Api) -> None:
    for seed in range(sample_size(4, 10)):
        cut = Fault("cut", 600 * MS, hosts=(0,), lasts_ns=9 * S)
        world = api.play(cut, seed=seed, hosts=3, redundancy="xor")
        assert world.done, f"{world}"
        assert world.takeovers == 1
        assert all(coordinator.machine.number != 0 for _, coordinator in world.forms[1:])


def test_a_leaders_host_and_its_successors_host_may_be_lost_one_after_the_other(api: Api) -> None:
    for seed in range(sample_size(4, 10)):
        first = Fault("kill", 600 * MS, count=1, leader=True, safe=True)
        second = Fault("kill", 0, on="takeover", leader=True)
        world = api.play(first, second, seed=seed, hosts=5, redundancy="rs:3+2")
        assert world.done, f"{world}"
        assert world.takeovers == 2


def test_coordinators_that_die_while_a_generation_is_formed_leave_no_rank_waiting(api: Api) -> None:
    for seed in range(sample_size(8, 20)):
        again = [Fault("coordinator", 0, on="join", nth=nth, count=3) for nth in (4, 5, 7)]
        world = api.play(Fault("rank", 500 * MS), Fault("rank", 520 * MS), *again, seed=seed, hosts=3, redundancy="xor")
        assert world.done, f"{world}"


def headless(seed: int) -> Scenario:
    """The leader's host dies, and the other coordinators die while its ranks are being reassigned."""
    moment = random.Random(seed).randrange(60 * MS)
    dead = Fault("kill", 900 * MS, leader=True, safe=True), Fault("coordinator", moment, on="adopt", count=3)
    return Scenario(hosts=4, redundancy="rs:2+2", faults=dead)


def test_the_next_coordinator_learns_of_a_generation_from_its_ranks(api: Api) -> None:
    for seed in range(0, 24, 1 if LONG else 3):
        world = api.simulate(seed, headless)
        assert world.done, f"{world}"


def test_a_host_lost_while_parity_is_rebuilt_is_recovered_from_the_old_parity(api: Api) -> None:
    struck = 0
    for seed in range(24):
        first = Fault("kill", 900 * MS, count=1, safe=True)
        second = Fault("kill", seed % 4 * 10 * MS, on="re-encode", nth=1 + seed // 4 % 3)
        world = api.play(first, second, seed=seed, hosts=4 + seed % 2, redundancy="rs:2+2")
        assert world.done, f"{world}: {world.stopped}"
        struck += len(world.fired) == 2
    assert struck > 12


@pytest.mark.parametrize("commits", [4 * 20, 4 * 39 - 2], ids=["all ranks have committed", "half have"])
def test_the_snapshot_of_a_live_resume_step_spares_the_step_that_has_old_parity(commits: int) -> None:
    """Host 0 takes over the other replica of its stage, and dies before the new parity is complete."""
    for seed in range(24, 24 + sample_size(10, 100)):
        first = Fault("kill", 0, on="commit", nth=commits, hosts=(2,))
        second = Fault("kill", seed % 4 * 40 * MS, on="re-encode", hosts=(0,))
        job = {"hosts": 4, "replicas": 2, "redundancy": "rs:2+2", "encode_steps": seed % 3 * 2}
        world = Api(protect=False).play(first, second, seed=seed, **job)
        assert world.done, f"{world}: {world.stopped}"


def test_parity_that_takes_twenty_steps_protects_a_host(api: Api) -> None:
    for seed in range(6):
        world = api.play(Fault("kill", 0, on="commit", nth=3 * 38), seed=seed, encode_steps=20)
        assert world.done, f"{world}: {world.stopped}"
        assert world.rebuilt, f"{world}"


def test_all_but_one_host_may_die_at_once_if_their_death_is_certain(api: Api) -> None:
    for seed in range(sample_size(4, 10)):
        world = api.play(Fault("kill", 900 * MS, hosts=(0, 1, 2), safe=True), seed=seed, hosts=4, redundancy="rs:1+3")
        assert world.done, f"{world}"


def test_the_last_host_to_lose_its_rank_after_training_finds_its_state_on_those_that_have_left(api: Api) -> None:
    for seed in range(sample_size(4, 10)):
        world = api.play(Fault("kill", 0, on="goodbye", nth=2), seed=seed, hosts=3, redundancy="xor")
        assert world.done, f"{world}"


def silent(seed: int) -> Scenario:
    """All hosts are cut off from each other for longer than a lease, so each terminates its ranks."""
    cuts = tuple(Fault("cut", 600 * MS, hosts=(number,), lasts_ns=20 * S) for number in range(3))
    return Scenario(hosts=3, redundancy="xor", faults=cuts)


def test_a_network_that_is_gone_for_longer_than_a_lease_ends_no_job(api: Api) -> None:
    for seed in range(sample_size(4, 10)):
        world = api.simulate(seed, silent)
        assert world.done, f"{world}: all hosts and snapshots exist, but there is no leader"
        assert world.self_fenced == 3


def silent_and_dead(seed: int) -> Scenario:
    """Like `silent`, but one host dies meanwhile. Its state is only in parity stored under former host numbers."""
    scenario = silent(seed)
    return replace(scenario, faults=(*scenario.faults, Fault("kill", 10 * S, hosts=(2,))))


def test_hosts_that_ended_their_ranks_rebuild_one_that_died_meanwhile(api: Api) -> None:
    assert sum(api.simulate(seed, silent_and_dead).rebuilt > 0 for seed in range(6)) > 2


MOMENTS = [(ns * MS // 3, "propose", 2) for ns in range(8)] + [(0, "form", 2)] * 8 + [(0, "propose", 3)] * 4


def apart(seed: int) -> Scenario:
    """Two hosts are dead, spares take their ranks; {0, 6, 7} is half of the new members, {1, 2, 3} most of the old."""
    dead = Fault("kill", 900 * MS, hosts=(4, 5))
    ns, on, nth = MOMENTS[seed % len(MOMENTS)]
    cut = Fault("cut", ns, on=on, nth=nth, hosts=(0, 6, 7))
    return Scenario(hosts=6, spares=2, redundancy="rs:1+5", until_ns=40 * S, faults=(dead, cut))


def test_two_sides_that_are_cut_apart_while_a_generation_is_formed_never_both_train(api: Api) -> None:
    for seed in range(len(MOMENTS)):
        api.simulate(seed, apart)


def orphan(seed: int) -> Scenario:
    """Host 2 is cut off and a spare takes its rank. It returns just as the hosts that continued without it die."""
    cut = Fault("cut", 600 * MS, hosts=(2,), lasts_ns=6_600 * MS)
    dead = Fault("kill", (6_900 + 10 * seed) * MS, hosts=(0, 1))
    return Scenario(hosts=3, spares=1, redundancy="rs:1+2", faults=(cut, dead))


def test_a_host_that_was_cut_off_does_not_resume_when_the_hosts_that_continued_without_it_die(api: Api) -> None:
    """It has proof that all other hosts in its cluster state are dead, and it is alone."""
    for seed in range(0, 24, 1 if LONG else 3):
        world = api.simulate(seed, orphan)
        assert all(
            coordinator.machine.number != 2 or len(coordinator.protocol.agents) > 1 for _, coordinator in world.forms
        )


def test_a_coordinator_that_steps_down_leaves_no_rank_alive_that_its_successor_has_replaced(api: Api) -> None:
    """Cut off with a host that has promised to follow the successor, it learns of that before its own lease ends."""
    for seed in range(sample_size(4, 10)):
        alone = Fault("cut", 600 * MS, hosts=(0,), lasts_ns=3_500 * MS)
        together = Fault("cut", 4 * MS, on="takeover", hosts=(0, 3), lasts_ns=(6_200 + 50 * seed) * MS)
        world = api.play(alone, together, seed=seed, hosts=3, spares=2, redundancy="xor")
        assert world.done, f"{world}"


def shifting(seed: int) -> Scenario:
    """The leader is cut off, and the network is partitioned differently each time that a successor takes over."""
    chance = random.Random(5 * seed + 2)
    hosts, spares = chance.choice((3, 3, 4, 5)), chance.choice((1, 2))
    cuts = [Fault("cut", 600 * MS, leader=True, lasts_ns=chance.randrange(2 * S, 5 * S))]
    for nth in range(1, chance.choice((2, 3, 4))):
        side = (nth,) if chance.random() < 0.5 else tuple(chance.sample(range(hosts + spares), 2))
        ns, lasts_ns = chance.choice((0, chance.randrange(5 * MS))), chance.randrange(1 * S, 7 * S)
        cuts.append(Fault("cut", ns, on="takeover", nth=nth, hosts=side, lasts_ns=lasts_ns))
    return Scenario(hosts=hosts, spares=spares, redundancy=f"rs:{hosts - 2}+2", faults=tuple(cuts))


@pytest.mark.slow("a hundred simulated histories")
def test_hosts_that_one_coordinator_leads_are_not_given_up_by_the_one_before(api: Api) -> None:
    """The old leader's leases on them expire earlier, and a host may return to it after promising the new leader."""
    for seed in seeds(8, 100):
        world = api.simulate(seed, shifting)
        assert world.done, f"{world}: {world.stopped}"


def test_hosts_that_all_ended_their_ranks_before_the_first_parity_resume_from_their_snapshots() -> None:
    """One of them misses the election, or returns just after its lease; one gets no rank that would report for it."""
    world = simulate(1229, shifting, spares=False)
    assert world.done, f"{world}: {world.stopped}"


def unprotected(seed: int) -> Scenario:
    """Without parity, the first host is cut off for longer than its lease, and a spare takes its rank."""
    cut = Fault("cut", 600 * MS, hosts=(0,), lasts_ns=(9_000 + 500 * seed) * MS)
    return Scenario(hosts=4, spares=1, redundancy="none", faults=(cut,))


def test_a_host_that_alone_holds_a_state_is_waited_for_beyond_its_lease_but_not_for_ever(api: Api) -> None:
    for seed in range(sample_size(4, 10)):
        world = api.simulate(seed, unprotected)
        assert (world.done, world.forms[-1][0].resume_step > 0) == (True, True), f"{world}: {world.stopped}"
    world = api.simulate(60, unprotected)
    assert ("is lost" in (world.stopped or ""), world.now_ns < 25 * S) == (True, True), f"{world}"


@pytest.mark.parametrize("rule", ["fenced", "may_return"])
def test_such_a_state_is_lost_without_any_one_of_these_rules(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    fenced = AgentProtocol.fenced
    broken = (lambda protocol, held: fenced(protocol)) if rule == "fenced" else lambda *_: []
    monkeypatch.setattr(HostBook if rule == "may_return" else AgentProtocol, rule, broken)
    assert any(simulate(seed, unprotected).stopped for seed in range(10))


# ---- the simulation detects planted bugs --------------------------------------------------------------------------


def found(make_scenario: Callable[[int], Scenario], chosen: range) -> bool:
    for seed in chosen:
        try:
            world = simulate(seed, make_scenario)
        except AssertionError, KeyError:
            return True
        if make_scenario in (promised, promised_uneven) and not world.done:
            return True
    return False


def older_buffer(steps: list[int], keep: object, former: int | None) -> int:
    return steps.index(min(steps))


def older_parity(kept: list[Any], keep: int, everywhere: object) -> int:
    empty = {0, 1} - {one.buffer for one in kept}
    return min(empty) if empty else int(min(kept, key=lambda one: one.step).buffer)


def smallest_of_the_newest(rows: Any, placement: int, before: Durability | None = None) -> Durability:
    ready = placement != 0 and all(row[2] == placement for row in rows)
    protected = min(row[3] for row in rows) if ready else NO_STEP
    return Durability(newest_common([row[:2] for row in rows]), protected, placement)


def silence_is_death(voters: Any, heard: Any, dead: Any, casting: Any) -> bool:
    return has_quorum(voters, heard, set(voters.values()) - set(heard))


def the_fenced_speak_for_the_dead(voters: Any, here: Any, former: Any, dead: Any, casting: Any) -> bool:
    return has_quorum(voters, {*here, *former}, dead)


def the_newest_alone(cluster: Any) -> Any:
    return configurations(replace(cluster, before=()))


def by_number(cluster: Any, asking: Any) -> Any:
    return {one.host.index for one in asking}, set()


def now_only(book: Any) -> Any:
    return {index: host.parity_service for index, host in book.live().items()}


def anybody(voters: Any, heard: Any, dead: Any, casting: Any) -> bool:
    return bool(heard)


def any_step_will_do(placement: Any, data: Any, parity: Any) -> Any:
    return {slot.slot: frozenset().union(*data.values()) for slot in placement.slots}


def who_leads(rule: Any) -> list[tuple[Any, str, Any]]:
    return [(quorum_module, "has_quorum", rule)]


MUTANTS: dict[str, tuple[Callable[[int], Scenario], list[tuple[Any, str, Any]]]] = {
    "the older buffer is overwritten, protected or not": (promised, [(process_module, "free_buffer", older_buffer)]),
    "the older parity is overwritten, kept or not": (promised, [(machine_module, "choose_buffer", older_parity)]),
    "protected is the smallest of the newest steps": (
        promised_uneven,
        [(Durability, "of", staticmethod(smallest_of_the_newest))],
    ),
    "a silent host counts as dead": (anything, who_leads(silence_is_death)),
    "any set of hosts is a quorum": (anything, who_leads(anybody)),
    "shards of any step will do": (anything, [(parity_placement, "decodable", any_step_will_do)]),
    "ranks act on an unacknowledged membership": (
        apart,
        [(JointQuorum, "waits", lambda *_: False), (JointQuorum, "is_acknowledged", lambda *_: True)],
    ),
    "only the newest members are asked": (apart, [(quorum_module, "configurations", the_newest_alone)]),
    "a fenced host discounts dead hosts": (orphan, [(quorum_module, "may_elect", the_fenced_speak_for_the_dead)]),
    "a fenced host has no vote": (silent, [(quorum_module, "_numbers", by_number)]),
    "parity is asked for under new numbers": (silent_and_dead, [(HostBook, "parity_services", now_only)]),
}


@pytest.mark.parametrize(
    "mutant", long_except(MUTANTS, "any set of hosts is a quorum", "the older buffer is overwritten, protected or not")
)
def test_the_simulation_detects_a_broken_rule(mutant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    make_scenario, changes = MUTANTS[mutant]
    for owner, name, value in changes:
        monkeypatch.setattr(owner, name, value)
    assert found(make_scenario, range(400)), "the bug was not detected"
