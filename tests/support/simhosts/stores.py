"""torch's stores and collectives, through which the ranks of a `protect()` script communicate.

Checked invariants: the ranks that meet in a store have run their setup in the same way, and the ranks in a collective
are at the same step of the same generation.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from .network import MS, Call

if TYPE_CHECKING:
    from .script_agent import ScriptAgent
    from .script_process import ScriptProcess
    from .world import World


class Stores:
    """All stores of a job. The address "" is torchrun's."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.owners: dict[str, ScriptAgent] = {}
        self.arrived: dict[Any, dict[int, tuple[ScriptProcess, Call]]] = {}
        self.reducing: dict[ScriptProcess, Any] = {}

    def open(self, agent: ScriptAgent) -> str:
        """Open a store, which replaces that agent's previous one."""
        agent.opened = f"store {len(self.owners)}"
        self.owners[agent.opened] = agent
        return agent.opened

    def meet(self, process: ScriptProcess, store: str, prefix: int, then: Call) -> None:
        """Connect a process group. A rank's key stays in the store if its process dies."""
        owner = self.owners.get(store)
        if not process.alive or (owner is not None and not (owner.alive and owner.opened == store)):
            return
        if owner is not None and not self.world.takes_part(owner.machine, process.machine):
            process.after(250 * MS, lambda: self.meet(process, store, prefix, then))
            return
        arrived = self.arrived.setdefault((store, prefix), {})
        if arrived.setdefault(process.rank, (process, then))[0] is not process or len(arrived) < self.world.size:
            return
        group = [member for member, _ in arrived.values()]
        assert prefix or len({member.order.warm for member in group}) == 1, f"{self.world}: only some ranks are warm"
        for member, go_on in arrived.values():
            member.group = group
            member.soon(lambda m=member, call=go_on: self.deliver(m, group, call))

    def all_reduce(self, process: ScriptProcess, tag: str, then: Call) -> None:
        group = process.group
        form = process.form
        key = tuple(group)
        arrived = self.arrived.setdefault(key, {})
        arrived[process.rank] = process, lambda: then() if process.in_group() and process.form is form else None
        self.reducing[process] = tag, process.live, process.joined
        if len(arrived) < len(group) or form is self.world.deadlocked:
            if any(not other.alive and self.world.reach(other.machine, process.machine) for other in group):
                process.peer_exited()
            return
        del self.arrived[key]
        positions = {self.reducing.pop(member) for member in group}
        assert len(positions) == 1, f"{self.world}: one collective mixes {positions}"
        for member, go_on in arrived.values():
            member.soon(lambda m=member, call=go_on: self.deliver(m, group, call))

    def deliver(self, process: ScriptProcess, group: list[ScriptProcess], then: Call) -> None:
        """Messages across a cut arrive when it heals."""
        if not process.alive:
            return
        if all(self.world.reach(process.machine, other.machine) for other in group if other.machine.up):
            then()
        else:
            process.after(50 * MS, lambda: self.deliver(process, group, then))

    def exited(self, process: ScriptProcess) -> None:
        for other in process.group:
            waits = other in self.reducing and other.group is process.group
            if waits and self.world.reach(other.machine, process.machine):
                other.peer_exited()
