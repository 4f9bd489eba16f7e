"""The invariant that protection always comes back, in a simulated job with checkpoints.

* While a job trains without a fault, its snapshots, their parity and its checkpoints each advance within a bound.
* A stop after that saves the last step.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.proto.messages.rank import Form

from .machine import KEEP_NS
from .network import MS

if TYPE_CHECKING:
    from .process import Process
    from .world import World


class Liveness:
    """Checks the bound at every commit, and stops the job once it has held for long enough."""

    def __init__(self, world: World) -> None:
        self.world = world
        scenario = world.scenario
        encode_ms = scenario.encode_steps * world.step_ms or world.encode_ms * (1 + scenario.hosts * scenario.uneven)
        # Two buffers may have to wait for parity and for the disk in turn, and the ranks need a few steps to agree.
        steps = scenario.checkpoint_every + 2 * scenario.write_steps + 8
        # A parity service may wait for KEEP_NS to learn that its older step is no longer needed.
        self.bound_ns = int(steps * world.step_ms + 2 * encode_ms) * MS + KEEP_NS
        self.sources: set[str] = set()
        self._since_ns = 0
        self._advanced: dict[str, tuple[int, int]] = {}  # the newest step of each kind, and since when
        self._is_stopping = False

    def disturbed(self) -> None:
        self._since_ns = self.world.now_ns

    def resumed(self, form: Form) -> None:
        self.disturbed()
        self.sources |= {source.kind for source in form.sources.values()}

    def committed(self, process: Process) -> None:
        world = self.world
        if not world.scenario.checkpoint_every or self._is_stopping:
            return
        assert process.form is not None
        newest = {"snapshot": process.kept.sealed, "checkpoint": world.disk.newest}
        if process.form.placement:
            newest["parity"] = process.kept.protected
        for kind, step in newest.items() if process.rank == 0 else ():
            before, advanced_ns = self._advanced.get(kind, (None, 0))
            if step != before:
                self._advanced[kind] = step, world.now_ns
            elif world.now_ns - max(advanced_ns, self._since_ns) > self.bound_ns:
                raise AssertionError(f"{world}: no {kind} since step {step}, in step {process.live}")
        if process.live >= world.scenario.stop_at and world.now_ns - self._since_ns > 2 * self.bound_ns:
            self._is_stopping = True
            hosts = [machine for machine in world.machines if machine.agent is not None and machine.agent.running]
            world.after(world.step_ns(), lambda: world.disk.stop(hosts, self._stopped))

    def _stopped(self) -> None:
        world = self.world
        assert world.disk.newest == world.newest_step, f"{world}: a stop saves step {world.disk.newest}"
        world.done = True
