"""Jobs that cannot continue save what they hold. The invariants are in support/simhosts/savers.py."""

from dataclasses import replace

import pytest

from holdfast.ckpt.parity.placement import coverage
from holdfast.launcher.agent.control.protocol import AgentProtocol
from holdfast.proto.recovery.save_duty import SaveDuty

from support.simhosts import savers
from support.simhosts.network import S
from support.simhosts.play import seeds, simulate
from support.simhosts.random_scenarios import as_script, unreplaced
from support.simhosts.scenario import Fault, Scenario

WAITS = Scenario(hosts=4, spread=False, faults=(Fault("power", 0, "commit", 100, hosts=(0,)),))
LOSES_QUORUM = Scenario(hosts=2, until_ns=40 * S, faults=(Fault("power", 0, "commit", 50, hosts=(0,)),))
both_ends = pytest.mark.parametrize("scenario", [WAITS, LOSES_QUORUM], ids=["expired wait", "lost quorum"])


@both_ends
@pytest.mark.parametrize("protect", [False, True], ids=["Trainer", "protect"])
def test_the_survivors_save_the_protected_step(scenario: Scenario, protect: bool) -> None:
    world = simulate(0, lambda _: replace(scenario, protect=protect))
    assert not world.done
    assert world.savers.saved >= world.kept.protected > 0


@pytest.mark.parametrize("protect", [False, True], ids=["Trainer", "protect"])
def test_a_new_leader_knows_how_far_the_job_had_come(protect: bool) -> None:
    world = simulate(0, lambda _: replace(WAITS, protect=protect))
    assert world.takeovers
    assert 0 < world.leader().job.membership.step <= world.newest_step


@both_ends
@pytest.mark.parametrize("rule", ["duty", "decoding"])
def test_the_simulation_detects_discarded_state(scenario: Scenario, rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if rule == "duty":
        monkeypatch.setattr(AgentProtocol, "save_duty", lambda *_: SaveDuty.NONE)
    else:
        monkeypatch.setattr(coverage, "decodable", lambda *_: {})
    with pytest.raises(AssertionError, match="in memory"):
        simulate(0, lambda _: scenario)


def test_only_the_roster_keeps_a_minority_from_saving(monkeypatch: pytest.MonkeyPatch) -> None:
    faults = Fault("cut", 0, "commit", 40, hosts=(1,)), Fault("power", 0, "commit", 60, hosts=(0,))
    scenario = replace(LOSES_QUORUM, faults=faults)
    assert not simulate(0, lambda _: scenario).savers.saved
    monkeypatch.setattr(savers, "is_left_behind", lambda *_: False)
    with pytest.raises(AssertionError, match="a minority saves"):
        simulate(0, lambda _: scenario)


def test_hosts_that_are_never_replaced_break_no_invariant() -> None:
    for seed in seeds(8, 500):
        simulate(seed, lambda seed: as_script(unreplaced(seed), seed // 2) if seed % 2 else unreplaced(seed))
