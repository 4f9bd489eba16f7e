"""Plays what befalls a simulated job to its end."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

from .network import MS, S
from .scenario import Scenario
from .world import World


def when(chance: random.Random, phases: Sequence[str]) -> tuple[int, str, int]:
    """A time, or a moment in some phase and a little after it."""
    if chance.random() < 0.4:
        return chance.randrange(50 * MS, 2 * S), "", 1
    return chance.choice((0, chance.randrange(30 * MS))), chance.choice(phases), chance.choice((1, 2, 3, 5, 9, 30))


def simulate(seed: int, befalls: Callable[[int], Scenario], *, spares: bool = True) -> World:
    """To its end; if it has none, because those who are left may decide nothing.

    `spares` False: no host has memory for spare buffers, which gives a seed another history.
    """
    world = World(seed, befalls(seed), spares=spares).run()
    if not world.done and world.stopped is None:
        leader = world.leader()
        status = leader.job.status() if leader is not None and leader.job is not None else "nobody is in charge"
        may_decide = world.scenario.hosts == 1 or world.quorum_is_left()
        assert not may_decide, f"{world}: hangs; {status}"
    return world
