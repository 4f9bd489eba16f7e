"""Jobs with a rendezvous file lose contact with exactly half of their hosts. Replay a seed with SIM_SEED=N."""

from dataclasses import replace
from typing import Any

import pytest

from support.simhosts import oracle
from support.simhosts.network import MS, S
from support.simhosts.play import seeds, simulate
from support.simhosts.random_scenarios import as_script, halved
from support.simhosts.scenario import Fault, Scenario
from support.simhosts.world import World

both_apis = pytest.mark.parametrize("protect", [False, True], ids=["Trainer", "protect"])


def play(*faults: Fault, protect: bool = False, **more: Any) -> World:
    scenario = Scenario(hosts=2, protect=protect, tie_log_ms=50.0, faults=faults)
    return simulate(0, lambda _: replace(scenario, **more))


@both_apis
@pytest.mark.parametrize("lost", [(0,), (1,), (0, 1), (2, 3)])
def test_either_half_survives_a_power_loss_of_the_other(lost: tuple[int, ...], protect: bool) -> None:
    half = len(lost)
    fault = Fault("power", 0, "commit", 50 * half, hosts=lost)
    world = play(fault, protect=protect, hosts=2 * half, redundancy=f"rs:{half}+{half}")
    assert world.done, world
    assert not world.self_fenced


@pytest.mark.parametrize("lasts_ns", [1500 * MS, 3500 * MS])
def test_the_winner_of_a_short_partition_may_be_lost_afterwards(lasts_ns: int) -> None:
    cut = Fault("cut", 0, "commit", 2, lasts_ns=lasts_ns, hosts=(1,))
    world = play(cut, Fault("power", 0, "commit", 76, hosts=(0,)))
    assert world.done, world
    assert len({claim.side for claim in world.claims}) == 2


def test_the_loser_of_a_tie_does_not_resume_when_the_winner_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    faults = Fault("cut", 0, "commit", 40, lasts_ns=30 * S, hosts=(1,)), Fault("power", 0, "commit", 60, hosts=(0,))
    world = play(*faults, until_ns=60 * S)
    assert not world.done
    assert not world.takeovers
    monkeypatch.setattr(oracle, "excludes", lambda earlier, claim: False)
    with pytest.raises(AssertionError, match=r"a minority|formed twice|continues although"):
        play(*faults)


@both_apis
def test_repeated_ties_among_other_faults_break_no_invariant(protect: bool) -> None:
    for seed in seeds(8, 500):
        simulate(seed, lambda seed: as_script(halved(seed), seed) if protect else halved(seed))


def test_a_rank_that_wakes_after_its_replacement_commits_no_new_step() -> None:
    assert simulate(1765, halved).done
