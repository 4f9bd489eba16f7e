"""Protection comes back after every fault. The invariant is in support/simhosts/liveness.py."""

from dataclasses import replace

import pytest

from holdfast.launcher.coordinator.script import retention
from holdfast.proto.ids import NO_STEP
from holdfast.proto.recovery.durability import decide_retention

from support.simhosts import process
from support.simhosts.play import seeds, simulate
from support.simhosts.random_scenarios import checkpointed
from support.simhosts.scenario import Fault, Scenario

PREEMPTED = Scenario(
    step_ms=300,
    encode_steps=8,
    until=1000,
    checkpoint_every=3,
    write_steps=0,
    protect=True,
    passive=True,
    faults=(Fault("preempt", 0, "commit", 60, hosts=(1,)),),
)
"""The host leaves once its last step is on disk, long before that step has parity."""


def test_snapshots_parity_and_checkpoints_continue_after_a_recovery_from_each_source() -> None:
    sources = set()
    for seed in seeds(30, 500):
        sources |= simulate(seed, checkpointed).liveness.sources
    assert sources == {"live", "peer", "snapshot", "parity", "disk"}


def test_a_job_that_has_returned_to_a_checkpoint_saves_its_last_step() -> None:
    world = simulate(2, lambda _: PREEMPTED)
    assert "disk" in world.liveness.sources
    assert world.disk.newest == world.newest_step > world.forms[-1][0].resume_step


def test_a_new_coordinator_awaits_no_parity_once_one_host_is_left() -> None:
    faults = Fault("kill", 0, "commit", 54, hosts=(0, 2)), Fault("coordinator", 0, "commit", 75, hosts=(1,))
    world = simulate(2, lambda _: replace(PREEMPTED, encode_steps=1, faults=faults))
    assert world.leader().job.parity.recent
    assert world.disk.newest == world.newest_step


def test_the_simulation_detects_buffers_that_wait_for_a_step_that_no_rank_can_copy(monkeypatch) -> None:
    def retain_all(held, decided, durability, **options):
        decision = decide_retention(held, decided, durability, **options)
        return replace(decision, steps=frozenset(held)) if durability.sealed == NO_STEP else decision

    monkeypatch.setattr(retention, "decide_retention", retain_all)
    with pytest.raises(AssertionError, match="no snapshot since"):
        simulate(2, lambda _: PREEMPTED)


def test_the_simulation_detects_a_stop_that_leaves_the_last_step_without_a_buffer(monkeypatch) -> None:
    monkeypatch.setattr(process, "buffer_for_stop", lambda *_: None)
    with pytest.raises(AssertionError, match="a stop saves step"):
        simulate(0, lambda _: replace(PREEMPTED, faults=()), spares=False)
