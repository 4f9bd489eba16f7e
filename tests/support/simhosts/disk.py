"""The checkpoints of a simulated job while it trains, and at a stop. Writing takes time, and ranks resume from them.

The choice of the step and of the buffers that it retains are the real ones.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from holdfast.ckpt.saver.step_selection import common, next_due
from holdfast.proto.ids import NO_STEP
from holdfast.proto.recovery.durability import Durability, reserved

from .network import MS, Call, S

if TYPE_CHECKING:
    from .machine import Machine
    from .world import World

POLL_NS = 50 * MS
SETTLE_NS = 5 * S
"""How long a stopped host's ranks may take to snapshot their last step."""


class Disk:
    """The checkpoint folder, and the saver that leads."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.steps: list[int] = []
        self.stopping: set[tuple[Machine, int]] = set()  # with their boot counts; they retain only one step
        self._every = world.scenario.checkpoint_every
        self._write_ns = world.scenario.write_steps * world.step_ms * MS
        self._reading = NO_STEP
        if self._every:
            self._poll()

    @property
    def newest(self) -> int:
        return max(self.steps, default=0)

    def due(self) -> int:
        return next_due(self.newest, self._every) if self._every else NO_STEP

    def spared(self, steps: Sequence[int], kept: Durability) -> int:
        """The step that a stop must not overwrite (SaverReservation.fallback)."""
        return self._reading if self._reading == reserved(steps, kept) != NO_STEP else kept.sealed

    def _complete(self, machine: Machine) -> list[int]:
        """The steps of which the hosts that `machine` reaches have every rank's snapshot."""
        hosts = [other for other in self.world.machines if other.agent and self.world.answers(machine, other)]
        return common([other.held().get(0, {}) for other in hosts], range(self.world.size))

    def _poll(self) -> None:
        self.world.after(POLL_NS, self._poll)
        first = self.world.in_form(self.world.forms[-1][0], 0) if self.world.forms else None
        if first is None or self._reading != NO_STEP:
            return
        named = reserved(first.steps(), first.kept)
        if named >= self.due() and (ready := [step for step in self._complete(first.machine) if step >= self.due()]):
            self._reading = named if named in ready else ready[0]
            self.world.after(self._write_ns, lambda: self._written(first.machine))

    def _written(self, machine: Machine) -> None:
        self._commit(machine, self._reading)
        self._reading = NO_STEP

    def _commit(self, machine: Machine, step: int) -> None:
        if machine.agent is not None and step > self.newest and step in self._complete(machine):
            self.steps.append(step)

    def stop(self, machines: Sequence[Machine], then: Call, waited_ns: int = 0) -> None:
        """Let the ranks of these hosts snapshot their last step, and save the newest complete one."""
        ranks = [process for process in self.world.processes() if process.machine in machines]
        self.stopping.update((machine, machine.boot) for machine in machines if not waited_ns)
        for process in ranks:
            process.run(process.on_stop_request)
        has_settled = waited_ns > 2 * self.world.step_ms * MS and not any(p.waiting or p.copying for p in ranks)
        if not has_settled and waited_ns < SETTLE_NS:
            self.world.after(POLL_NS, lambda: self.stop(machines, then, waited_ns + POLL_NS))
            return
        step = max(self._complete(machines[0]), default=NO_STEP)

        def written() -> None:
            self._commit(machines[0], step)
            then()

        self.world.after(self._write_ns, written)
