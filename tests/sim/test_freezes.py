"""Elections and recovery times when hosts freeze and wake. support/simhosts/elections.py has the invariants."""

import json
from typing import Any

import pytest

from holdfast.launcher.coordinator.rpc.protocol import CoordinatorProtocol

from support.simhosts.elections import ElectionWorld, freeze_leader
from support.simhosts.network import MS, S
from support.simhosts.play import simulate
from support.simhosts.scenario import Fault, Scenario
from support.simhosts.services import LEASE_NS
from support.variants import sample_size


@pytest.mark.slow("a thousand simulated elections")
@pytest.mark.parametrize(("hosts", "sample"), [(3, 20), (4, 20), (16, 4), (128, 1)])
def test_a_frozen_leader_has_one_successor_within_a_lease(hosts: int, sample: int) -> None:
    assert 0 < max(freeze_leader(seed, hosts) for seed in range(sample_size(sample, 1_000))) < LEASE_NS


@pytest.mark.parametrize(("hosts", "others"), [(5, (1,)), (5, (3,)), (21, tuple(range(1, 10)))])
def test_the_smallest_majority_elects_a_leader_and_keeps_its_ranks(hosts: int, others: tuple[int, ...]) -> None:
    assert 0 < max(freeze_leader(seed, hosts, others=others) for seed in range(sample_size(4, 200))) < LEASE_NS


def test_a_frozen_coordinator_costs_no_rank() -> None:
    assert 0 < max(freeze_leader(seed, 3, kind="freeze coordinator") for seed in range(sample_size(10, 500))) < LEASE_NS


def test_a_leader_that_does_not_notice_its_freeze_serves_beside_its_successor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CoordinatorProtocol, "_notice_freeze", lambda *_: None)
    with pytest.raises(AssertionError, match="two leaders"):
        max(freeze_leader(seed, 3) for seed in range(1, 400, 2))


def test_agents_that_wake_at_different_times_gather_as_soon_as_they_are_a_majority() -> None:
    for seed in range(sample_size(3, 200)):
        world = ElectionWorld(seed, 7)
        lasts_ns = [0, 0, 0, *(world.chance.randrange(7 * S, 20 * S) for _ in range(4))]
        for machine, duration_ns in zip(world.machines, lasts_ns, strict=True):
            world.freeze(machine, "freeze", duration_ns)
        world.run_for(max(lasts_ns) + LEASE_NS // 2)
        assert world.is_settled(), f"{world}"


def events_after(*faults: Fault, seed: int = 0) -> list[dict[str, Any]]:
    world = simulate(seed, lambda _: Scenario(5, redundancy="rs:3+2", faults=faults))
    assert world.done, f"{world}: {world.stopped}"
    return [json.loads(line) for line in world.log]


@pytest.mark.parametrize("kind", ["freeze", "freeze agent"])
@pytest.mark.parametrize("host", [0, 2])
def test_a_host_that_wakes_makes_no_other_host_lost(kind: str, host: int) -> None:
    for seed in range(sample_size(2, 120)):
        lasts_ns = (6_200 + 2_900 * seed) % 12_000 * MS
        events = events_after(Fault(kind, 0, "commit", 100, hosts=(host,), lasts_ns=lasts_ns), seed=seed)
        assert [event["host"] for event in events if event["event"] == "host_lost"] in ([], [host]), seed


@pytest.mark.parametrize(
    ("faults", "least_s"), [((), 8), ((Fault("coordinator", 4 * S, "takeover", leader=True),), 12)]
)
def test_a_recovery_time_includes_the_detection_and_every_election(faults: tuple[Fault, ...], least_s: int) -> None:
    events = events_after(Fault("freeze", 0, "commit", 100, leader=True), *faults)
    [recovery] = [event for event in events if event["event"] == "recovery"]
    assert least_s < recovery["detect_ms"] / 1e3 < least_s + 3
    assert recovery["outage_ms"] == pytest.approx(recovery["detect_ms"] + recovery["total_ms"], abs=0.01)
