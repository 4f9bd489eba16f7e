"""The checkpoint savers of a simulated job that lacks hosts, and the invariants about what they save.

The agents' duties, the coverage of parity and the roster's rules are the real ones. Writing takes no time, and no
simulated rank resumes from these checkpoints (disk.py has those of a running job).

* A job never exits while its hosts hold a newer recoverable snapshot than it saved, unless others have continued.
* A job whose wait for a host expires has saved before that.
* Hosts that were left behind save nothing once the others have committed a step.

After the layers of an elastic job have moved, only the snapshots of the newest partition count.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.ckpt.parity.placement.coverage import coverage
from holdfast.proto.ids import NO_STEP
from holdfast.proto.recovery.save_duty import HostList, SaveDuty, by_seniority, is_left_behind

from .network import S

if TYPE_CHECKING:
    from .machine import Machine
    from .services import Agent
    from .world import World

SURVEY_NS = 2 * S
SETTLED_NS = 20 * S
"""This long after the last fault, the hosts have noticed it and saved."""


def known_to(machine: Machine) -> HostList:
    return HostList(machine.told, tuple(by_seniority(machine.hosts)))


class Savers:
    """The checkpoint folder, and every host's saver."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.saved = 0
        self.roster = HostList()
        self._written: dict[Agent, HostList] = {}
        self._survey_ns: dict[Agent, int] = {}

    def poll(self, agent: Agent) -> None:
        """One turn of that host's saver."""
        machine = agent.machine
        now_ns = self.world.now_ns
        duty = agent.protocol.save_duty(now_ns)
        listed = known_to(machine)
        is_senior = listed.addresses[:1] == (machine.address,)
        if duty is not SaveDuty.CUT_OFF and is_senior and listed != self._written.get(agent):
            self.roster = self._written[agent] = listed
        if duty is not SaveDuty.NONE and now_ns >= self._survey_ns.get(agent, 0):
            self._survey_ns[agent] = now_ns + SURVEY_NS
            holding = {number: other.address for number, other in machine.asked().items() if other.held()}
            if duty is SaveDuty.WAITING or by_seniority(holding)[:1] == [machine.address]:
                self._save(machine)

    def _save(self, machine: Machine) -> None:
        if is_left_behind(machine.address, known_to(machine), self.roster) or not machine.held():
            return
        world = self.world
        asked = machine.asked()
        under = max(machine.held())
        held = [other.held().get(under, {}) for other in asked.values()]
        snapshots = [(slot, step) for slots in held for slot, steps in slots.items() for step in steps]
        parity = {number: [(kept.placement, kept.step) for kept in other.whole()] for number, other in asked.items()}
        layouts = {kept.placement: kept.layout for other in asked.values() for kept in other.whole()}
        step = coverage(snapshots, parity, layouts.values()).newest(world.layers.ranks(world.partitions[under]))
        if step > self.saved:
            members = {agent.machine for agent in world.voters.values()}
            assert machine in members or self._is_with_the_job(machine), f"{world}: a minority saves step {step}"
            self.saved = step

    def _is_with_the_job(self, machine: Machine) -> bool:
        """Whether the newest cluster state that any agent has ever received lists that host as alive."""
        hosts = self.world.newest_cluster.hosts
        return any(host.liveness_port == machine.liveness_port and not host.lost for host in hosts)

    def check_exit(self) -> None:
        """Let the hosts of a job that has not finished write their final checkpoint, and check what is saved."""
        world = self.world
        living = [m for m in world.machines if m.agent is not None and not m.frozen and not m.agent.frozen]
        has_waited = world.stopped is None or "no host became available" in world.stopped
        if not (has_waited and world.now_ns - world.quiet_ns > SETTLED_NS):
            for machine in living:
                self._save(machine)
        entitled = [machine for machine in living if self._is_with_the_job(machine)]
        for machine in entitled:
            side = {other for other in entitled if world.reach(machine, other)}
            step = self._recoverable(side)
            assert step <= self.saved, f"{world}: exits with step {step} in memory, and step {self.saved} on disk"

    def _recoverable(self, side: set[Machine]) -> int:
        under = max((number for machine in side for number in machine.held()), default=None)
        if under is None:
            return NO_STEP
        return self.world.recoverable_under(self.world.partitions[under], side, [])
