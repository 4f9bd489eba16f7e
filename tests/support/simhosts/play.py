"""Runs a scenario to its end."""

import os
import random
from collections.abc import Callable, Sequence

from holdfast.launcher.coordinator import dispatch

from ..variants import sample_size
from .network import MS, S
from .scenario import Scenario
from .world import World


def seeds(short: int, long: int) -> Sequence[int]:
    """The seeds of a search (see `sample_size`), or only SIM_SEED if that is set."""
    return [int(os.environ["SIM_SEED"])] if "SIM_SEED" in os.environ else range(sample_size(short, long))


def when(chance: random.Random, phases: Sequence[str]) -> tuple[int, str, int]:
    """Choose when a fault occurs: at a fixed time, or shortly after the nth occurrence of some phase."""
    if chance.random() < 0.4:
        return chance.randrange(50 * MS, 2 * S), "", 1
    return chance.choice((0, chance.randrange(30 * MS))), chance.choice(phases), chance.choice((1, 2, 3, 5, 9, 30))


def simulate(seed: int, make_scenario: Callable[[int], Scenario], *, spares: bool = True) -> World:
    """Run until the job ends. It may fail to end only if the surviving hosts have no quorum.

    With `spares` false, no host has memory for spare buffers, which gives a seed a different history.
    """
    world = World(seed, make_scenario(seed), spares=spares).run()
    if not world.done and world.stopped is None:
        leader = world.leader()
        status = dispatch.status(leader.job) if leader is not None and leader.job is not None else "there is no leader"
        may_decide = (world.scenario.hosts == 1 and not world.exits) or world.quorum_is_left()
        assert not may_decide, f"{world}: hangs; {status}"
        agents = [machine.agent.protocol for machine in world.machines if machine.agent is not None]
        is_led = world.scenario.start_ns and any(not agent.wait(world.now_ns) for agent in agents)
        assert not is_led, f"{world}: never starts; {status}"
    if not world.done:
        world.savers.check_exit()
    return world


def outlast(seed: int, make_scenario: Callable[[int], Scenario]) -> World:
    """Run only until every host that a fault names is gone and the others train again, from trained state."""
    world = World(seed, make_scenario(seed))
    for machine in [world.machines[number] for fault in world.faults for number in fault.hosts]:
        world.run(lambda m=machine: m.agent is None)
    step = world.newest_step
    world.run(lambda: world.newest_step > step + 1)
    assert world.done or world.newest_step > step + 1, f"{world}: {world.stopped or 'hangs'}"
    assert not any(form.fresh for form, _ in world.forms[1:]), f"{world}: the state is lost, and the job starts again"
    return world
