"""Bursts of stop notices and losses, and unfit replacements. Replay a seed with SIM_SEED=N."""

from collections import Counter
from dataclasses import replace
from typing import Any

import pytest

from holdfast.launcher.coordinator.placement.handover import Before, Handover
from holdfast.proto.ids import NO_STEP

from support.simhosts.network import S
from support.simhosts.play import outlast, seeds, simulate
from support.simhosts.random_scenarios import badly_replaced, reclaimed
from support.simhosts.scenario import Fault, Scenario
from support.variants import long_except

REASONS = {
    "release": (2, "it has Holdfast 2, and the job has 1"),
    "library": (2, "it has numpy 2, and the job has 1"),
    "threads": (2, "(threads 2; the job has threads 1)"),
    "code": (2, "another version of the script"),
    "setup": (1, "FileNotFoundError"),
}
LOSS = Fault("kill", 0, "protected", hosts=(1,))


def test_handovers_and_the_losses_that_parity_covers_never_discard_the_state() -> None:
    seen: Counter[str] = Counter()
    for seed in seeds(40, 500):
        world = outlast(seed, reclaimed)
        seen.update(all=1, both=world.released > 0 and any("kill" in fault for fault in world.fired))
    assert seen["both"] >= seen["all"] // 2, seen


def test_parity_follows_a_rank_that_changes_its_host_but_not_its_layers_after_a_repartition() -> None:
    world = outlast(6572, reclaimed)
    assert world.released
    assert world.turned_away


MUTANTS: dict[str, Any] = {"needs": False, "on_formed": NO_STEP, "before_change": Before.NOTHING}


@pytest.mark.parametrize("method", long_except(MUTANTS, "needs"))
def test_each_rule_of_a_handover_is_needed(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Handover, method, lambda *_: MUTANTS[method])
    with pytest.raises(AssertionError, match="is lost"):
        _ = [outlast(seed, reclaimed) for seed in range(400)]


def test_a_host_hands_over_even_if_parity_takes_longer_than_its_grace_period() -> None:
    notice = Fault("notice", 0, "commit", 6, hosts=(1,))
    scenario = Scenario(min_ranks=1, step_ms=400, encode_steps=15, grace_ns=4 * S, faults=(notice,))
    for seed in seeds(3, 20):
        world = simulate(seed, lambda _: scenario)
        assert (world.done, world.seen.get("uncovered"), world.released) == (True, 1, 0), world


def test_unfit_spares_are_turned_away_until_a_fit_one_comes() -> None:
    for seed in seeds(15, 200):
        world = simulate(seed, badly_replaced)
        assert world.done, f"{world}: {world.stopped}"


@pytest.mark.parametrize("protect", [False, True])
def test_each_unfit_spare_gets_its_own_reason(protect: bool) -> None:
    comes_ns = tuple(range(S, 7 * S, S))
    scenario = Scenario(spares=6, spread=False, comes_ns=comes_ns, flaws=(*REASONS,), faults=(LOSS,))
    world = simulate(0, lambda _: replace(scenario, protect=protect))
    assert world.done, world
    for flaw, (exit_code, reason) in REASONS.items():
        assert world.turned_away[flaw].exit_code == exit_code
        assert reason in world.turned_away[flaw].reason


def test_unfit_spares_do_not_extend_the_wait_for_a_host() -> None:
    comes_ns = (4 * S, 8 * S, 12 * S)
    scenario = Scenario(spares=3, spread=False, wait_ns=10 * S, comes_ns=comes_ns, flaws=("code",) * 2, faults=(LOSS,))
    world = simulate(0, lambda _: scenario)
    assert "host m4 was turned away (it has another version of the script); no host" in str(world.stopped)
