"""`protect()` jobs under simulated failures: restarts, warm standbys and redone steps.

test_hosts.py has the losses of hosts, for both APIs. Replay a seed with SIM_SEED=N.
"""

import json
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from holdfast.launcher.coordinator.script import redo as script_redo
from holdfast.launcher.coordinator.script import retention
from holdfast.launcher.coordinator.script.redo import ScriptRedo
from holdfast.launcher.coordinator.script.restart import ScriptRestart
from holdfast.proto.recovery.durability import decide_retention

from support.simhosts.network import MS, S
from support.simhosts.play import seeds, simulate
from support.simhosts.random_scenarios import as_script, restarting
from support.simhosts.scenario import BadStep, Fault, Scenario
from support.simhosts.world import World
from support.variants import long_except, sample_size

RANK_DIES = Fault("rank", 0, on="commit", nth=30)


def events(world: World, name: str) -> list[dict[str, Any]]:
    return [event for event in map(json.loads, world.log) if event["event"] == name]


def finish(seed: int, *faults: Fault, **options: Any) -> World:
    world = simulate(seed, lambda _: replace(as_script(Scenario(faults=faults), seed), **options))
    assert world.done, f"{world}: {world.stopped}"
    return world


def search(seed: int) -> World:
    """Only a step that is always bad, or a failure before any rank has reached protect(), may end such a job."""
    world = simulate(seed, restarting)
    too_early = bool(world.exits) and not world.forms
    assert world.done or too_early or "non-finite" in (world.stopped or ""), f"{world}: {world.stopped}"
    return world


def test_a_script_finishes_whatever_happens_to_its_ranks_and_coordinators() -> None:
    seen: Counter[str] = Counter()
    for seed in (chosen := seeds(24, 1000)):
        world = search(seed)
        seen["warm"] += any(event["source"] == "warm" for event in events(world, "rank_started"))
        seen.update(event["action"] for event in events(world, "step_redone"))
    assert len(chosen) == 1 or all(seen[what] for what in ("warm", "continued", "skipped", "stopped")), seen


@pytest.mark.parametrize("hosts", [1, 3])
def test_a_coordinator_may_die_at_any_moment_of_a_restart(hosts: int) -> None:
    for seed in range(sample_size(6, 100)):
        again = Fault("coordinator", seed * 13 % 200 * MS, on="adopt", leader=True)
        assert len(finish(seed, RANK_DIES, again, hosts=hosts, per_host=3 // hosts).fired) == 2


def test_a_rank_that_finished_on_a_lost_host_restarts_elsewhere() -> None:
    moved = 0
    for seed in range(sample_size(6, 40)):
        host = Fault("kill", 30 * MS, on="goodbye", hosts=(1,))
        world = finish(seed, host, Fault("rank", 60 * MS, on="goodbye", hosts=(0, 2)))
        moved += len(world.forms) > 1 and not events(world, "host_lost")[0]["ranks"]
    assert moved


def test_a_rank_that_dies_during_its_first_snapshot_restarts_the_script_from_step_0() -> None:
    """The other ranks may have snapshotted step 2 by then."""
    fault = Fault("rank", 60 * MS, on="commit", nth=4, hosts=(0,))
    world = World(0, Scenario(protect=True, faults=(fault,)))
    world.machines[0].copy_delay_ns = 1 * S
    assert world.run().done, f"{world}: {world.stopped}"
    assert world.forms[1][0].fresh


def test_a_rank_that_dies_just_before_the_others_reach_protect_restarts_them() -> None:
    worlds = [finish(seed, Fault("rank", 0, on="hello"), hosts=1, per_host=3) for seed in range(6)]
    assert "a rank was lost during startup" in [one["reason"] for world in worlds for one in events(world, "fence")]


def test_a_transient_bad_step_is_redone_and_one_that_repeats_is_skipped() -> None:
    world = finish(0, bad_steps=(BadStep(5, rank=1), BadStep(9, repeats=True)), skip_nonfinite=True)
    assert [(one["step"], one["action"]) for one in events(world, "step_redone")] == [(5, "continued"), (9, "skipped")]


# ---- the simulation detects planted bugs --------------------------------------------------------------------------


def retaining(rule: Any) -> Any:
    """Return decide_retention() with another `rule` for the retained steps."""
    return lambda held, *rest, **named: replace(decide_retention(held, *rest, **named), steps=frozenset(rule(held)))


MUTANTS: dict[str, tuple[Any, str, Any]] = {
    "a successor ignores an unfinished restart": (ScriptRestart, "on_connected", lambda *_: []),
    "a restart reuses an incarnation": (ScriptRestart, "_next_incarnation", lambda _: 1),
    "a redo waits for a report from every rank": (script_redo, "GATHER_NS", 1000 * S),
    "the redone step is forgotten": (ScriptRedo, "suspect_step", 0),
    "no snapshot is retained": (retention, "decide_retention", retaining(lambda held: ())),
    "every snapshot is retained": (retention, "decide_retention", retaining(lambda held: held)),
}


@pytest.mark.parametrize("mutant", long_except(MUTANTS, "the redone step is forgotten", "every snapshot is retained"))
def test_the_search_detects_a_broken_rule(mutant: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*MUTANTS[mutant])
    with pytest.raises(AssertionError, match="SIM_SEED"):
        all(map(search, range(1000)))
