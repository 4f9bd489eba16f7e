"""Elastic jobs shrink and grow back under simulated failures at any moment of the change.

The simulator and its invariants are in support/simhosts; this file has the scenarios. Replay a seed with SIM_SEED=N.
"""

import json
import os
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.placement.rank_assignment import RankAssignment
from holdfast.launcher.coordinator.placement.repartition import Division, Partitioner
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import Join, Source, TrainerJoin
from holdfast.proto.planning.plan import Partition, Stage
from holdfast.proto.recovery.resume_step import Resume

from support.simhosts.network import MS, S
from support.simhosts.play import simulate
from support.simhosts.random_scenarios import dwindling, growing, growing_and_dwindling, noticed, troubled
from support.simhosts.scenario import Fault, Scenario
from support.variants import long_except, sample_size

SEEDS = [int(os.environ["SIM_SEED"])] if "SIM_SEED" in os.environ else range(sample_size(50, 200))


@pytest.mark.slow("hundreds of histories")
def test_a_job_continues_with_the_available_ranks_and_reaches_its_last_step() -> None:
    ends: Counter[str] = Counter()
    for seed in SEEDS:
        world = simulate(seed, dwindling)
        ends["done" if world.done else "stopped" if world.stopped else "no majority is left"] += 1
        ends["repartitioned"] += len(world.partitions) > 1
        ends["takeovers"] += world.takeovers
        ends["rebuilt"] += world.rebuilt
        assert world.stopped is None or "\n" not in world.stopped
    if len(SEEDS) > 1:
        assert ends["done"] > 0.8 * len(SEEDS), ends
        assert ends["repartitioned"] > 0.5 * len(SEEDS), ends
        assert min(ends["takeovers"], ends["rebuilt"]) > 0.1 * len(SEEDS), ends


def test_a_host_with_a_stop_notice_hands_over_and_no_step_is_done_twice() -> None:
    released = 0
    for seed in SEEDS[::5]:
        world = simulate(seed, noticed)
        assert world.done, world
        assert "host_lost" not in [json.loads(line)["event"] for line in world.log], world
        assert not world.redone, world
        released += world.released
    assert released >= len(SEEDS[::5]) // 2, "in the others the job ends first"


def test_a_handover_keeps_the_invariants_under_any_other_failure() -> None:
    for seed in SEEDS[::5]:
        simulate(seed, troubled)


def test_a_job_grows_as_far_as_it_has_hosts_places_and_microbatches() -> None:
    full = 0
    for seed in SEEDS[:: 1 if len(SEEDS) > 200 else 10]:
        world, asked = simulate(seed, growing), growing(seed)
        work = len(world.layers.home) * world.layers.microbatches
        most = min(asked.max_ranks, asked.size + asked.spares * asked.per_host, work)
        assert world.done, world
        assert asked.size <= len(world.left) <= most, world
        assert asked.zero or not world.redone, world
        full += 1 if len(world.left) == most else -1
    assert full > 0 or len(SEEDS) == 1, "in the others the job ends first"


def test_growth_keeps_the_invariants_under_any_failure() -> None:
    ends: Counter[str] = Counter()
    for seed in SEEDS:
        world = simulate(seed, growing_and_dwindling)
        grown = any(len(form.ranks) > world.size for form in world.acted.values())
        ends.update(all=1, grown=grown and world.done, takeovers=grown and world.takeovers > 0)
    assert len(SEEDS) == 1 or (ends["grown"] > 0.4 * ends["all"] and ends["takeovers"]), ends


def test_a_spare_takes_the_rank_of_a_lost_device_also_at_the_smallest_size() -> None:
    gone = Fault("gone", 0, on="commit", nth=90, hosts=(1,))
    for seed in range(5):
        world = simulate(seed, lambda _: Scenario(hosts=3, spares=1, min_ranks=3, faults=(gone,)))
        assert (world.done, len(world.forms) > 1) == (True, True), f"{world}: {world.stopped}"


@pytest.mark.parametrize("blame", ["excluded", "suspected"])
def test_a_bad_device_stays_excluded_when_the_leaders_host_is_lost(blame: str) -> None:
    faults = Fault("gone", 0, on="commit", nth=30, hosts=(1,)), Fault("kill", 0, on="commit", nth=120, hosts=(0,))
    scenario = Scenario(hosts=3, spares=2, comes_ns=(1, 1), spread=False, blame=blame, faults=faults)
    for seed in range(3):
        world = simulate(seed, lambda _: scenario)
        assert (world.done, world.takeovers > 0) == (True, True), f"{world}: {world.stopped}"
        agent = world.machines[1].agent
        assert agent is not None
        assert ([bad.suspected for bad in agent.protocol.me.bad_devices], agent.running) == ([False], {}), world


def test_excluding_and_clearing_devices_keeps_the_invariants_under_any_other_failure() -> None:
    seeds = SEEDS[: max(1, len(SEEDS) // 4)]
    done = sum(simulate(seed, lambda one: replace(dwindling(one), blame="excluded")).done for seed in seeds)
    assert done > 0.7 * len(seeds)


def test_the_wait_for_a_host_begins_when_too_few_ranks_are_left() -> None:
    job = Job(3, min_ranks=2, wait_ns=10 * S)
    job.assignment.unassign(0, 2)
    job.assignment.unassign(100 * S, 1)
    assert [bool(dispatch.on_tick(job, at * S)) for at in (101, 111)] == [False, True]


FOUND = {
    1: "a coordinator that takes over waits for a rank that is never started",
    9: "it ends the job when a device is lost before rank 0 has joined again",
    43: "what a host has kept is forgotten when its last rank has lost its device",
    60: "a coordinator that restarts on a single host waits for a rank that has gone",
    166: "the same as 43, and the job goes back to what parity there is",
    493: "a rank whose host is not known yet cannot be drained",
    1210: "the next coordinator continues without rank 0, or waits for a host in vain",
    1480: "the job ends while a rank starts on the host that holds the missing state",
    1829: "a rank without layers is started after the last step, and the coordinator raises",
    1962: "an operator's order keeps a restarted coordinator from recalling the cluster state",
    2938: "the oracle counts on a host that was cut off when the step to resume from was chosen",
    2952: "rank 0 finds no place on a host that has more ranks than places",
    2966: "ranks form before the agent is back, and the next coordinator hears of no members",
    3088: "the next coordinator counts on a rank that has left its place to another",
    4594: "a rank that is back when the others have left has no layers, and the coordinator raises",
    4867: "a device is lost before the first generation, and the next coordinator waits for its rank",
}
"""Regression seeds, and the bug that each one exposed."""


@pytest.mark.parametrize("seed", FOUND, ids=str)
def test_regression_seeds_end_or_stop_with_a_reason(seed: int) -> None:
    world = simulate(seed, dwindling, spares=False)
    assert world.done or world.stopped, f"{FOUND[seed]}: {world}"


def test_a_coordinator_that_was_cut_off_and_replaced_does_not_start_the_job_again_when_another_host_dies() -> None:
    """Its own agent has terminated its ranks, and it can prove the death of one of the two other hosts."""
    faults = (
        Fault("cut", 600 * MS, hosts=(0,), lasts_ns=5_800 * MS),
        Fault("kill", 6_390 * MS, hosts=(2,)),
        Fault("cut", 6_399 * MS, hosts=(1,), lasts_ns=5_000 * MS),
    )
    for seed in range(8):
        world = simulate(seed, lambda _: Scenario(3, replicas=3, min_ranks=1, alike=True, faults=faults))
        assert (world.done, world.stepped_down > 0) == (True, True), f"{world}"
        assert world.forms[-1][0].resume_step > 0, f"{world}"


def test_a_host_without_ranks_that_alone_holds_a_snapshot_is_waited_for_as_long_as_its_lease() -> None:
    faults = Fault("gone", 0, on="commit", nth=30, hosts=(2,)), Fault("cut", 0, "form", 2, 1, 5 * S, hosts=(2,))
    for seed in range(10):
        world = simulate(seed, lambda _: Scenario(hosts=3, redundancy="none", min_ranks=1, faults=faults))
        assert (world.done, world.forms[-1][0].resume_step > 0) == (True, True), f"{world}: {world.stopped}"


def test_a_coordinator_that_never_heard_rank_0_lets_a_rank_catch_up_after_the_last_step() -> None:
    partitioner, now = Partitioner(2), Partition(3)
    partitioner.recall([Partition(2, (Stage(2, (0, 1, 2), (2, 1, 1)),)), now])
    joined = Join(1, NO_STEP, (1,), {1: frozenset({40})}, partitions=(now,), held_under=3)
    assert partitioner.decide({1: joined}, 5, solo=True).decision == Resume(40, sources={1: Source("snapshot")})


def test_the_next_coordinator_recalls_the_current_partition_even_if_a_later_one_was_abandoned() -> None:
    home, first, second = (Stage(1, (0,), (4,)), Stage(2, (1,), (4,))), Partitioner(2), Partitioner(2)
    joins = {
        rank: Join(rank, 7, (rank,), {rank: frozenset({7})}, of_trainer=TrainerJoin(stages=home)) for rank in (0, 1)
    }
    assert first.decide(joins, 2, better=(Stage(2, (0,), (4,)), Stage(1, (1,), (4,)))).partition.number == 2
    assert first.decide(joins, 3).partition.number == 0
    second.recall(first.known.values())
    replaced = second.decide({1: Join(1, NO_STEP, (1,), {1: frozenset({40})})}, 4, solo=True)
    assert replaced == Division(Partition(0), Partition(0), Resume(40, sources={1: Source("snapshot")}))


def test_a_replica_that_is_replaced_after_the_last_step_needs_no_share_of_a_rank_that_had_left() -> None:
    partitioner = Partitioner(3)
    partitioner.recall([Partition(2, (Stage(2, (0, 1), (3, 3)),))])
    joined = Join(
        1,
        NO_STEP,
        (0, 1, 2),
        dict.fromkeys((0, 1), frozenset({40})),
        held_under=2,
        of_trainer=TrainerJoin(replicates=True),
    )
    assert partitioner.decide({1: joined}, 5, solo=True).decision == Resume(40, sources={1: Source("snapshot")})


# ---- the simulation detects planted bugs --------------------------------------------------------------------------


MUTANTS: dict[str, tuple[Any, str, Any]] = {
    "layers that move count as live": (Partitioner, "_moving", lambda *_, **named: set()),
    "the next coordinator recalls nothing": (Job, "recall", lambda *_: None),
    "a job shrinks below --min-ranks": (RankAssignment, "can_continue_without", lambda self, without: True),
    "no rank makes room for rank 0": (RankAssignment, "_displaced_by_rank_0", lambda *_: None),
}


@pytest.mark.parametrize("mutant", long_except(MUTANTS, "a job shrinks below --min-ranks"))
def test_the_simulation_detects_a_broken_elasticity_rule(mutant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*MUTANTS[mutant])
    for seed in range(400):
        try:
            simulate(seed, dwindling)
        except AssertionError, KeyError, ValueError:
            return
    raise AssertionError("the bug was not detected")
