"""The invariant that a job never stands still for 30 s without reporting why."""

from .network import S

STILL_NS = 30 * S
NEWS_NS = 3 * S
"""From the end of one reported wait to the first step, or to the report of the next wait."""


class Standstill:
    """Checks, once in each simulated second, what every running agent would answer at /healthz."""

    def __init__(self, world):
        self.world = world
        self.due_ns = 0
        self.commits = 0
        self.deadlines = {}

    def check(self):
        world = self.world
        if world.now_ns < self.due_ns:
            return
        self.due_ns = world.now_ns + S
        # Until a rank connects or a host is lost, the script runs its own setup, and may never use Holdfast.
        is_setup = "hello" not in world.seen and all(m.agent for m in world.machines[: world.scenario.hosts])
        if is_setup or self.commits != world.seen.get("commit", 0):
            self.commits = world.seen.get("commit", 0)
            self.deadlines.clear()
        for agent in [machine.agent for machine in world.machines if hasattr(machine.agent, "steps")]:  # it has begun
            deadline_ns = self.deadlines.setdefault(agent, world.now_ns + STILL_NS - S)
            protocol = agent.protocol
            if protocol.wait(world.now_ns) or protocol.last_beat.wait or protocol.last_beat.stalled or agent.frozen:
                self.deadlines[agent] = max(deadline_ns, world.now_ns + NEWS_NS)
            else:
                assert world.now_ns < deadline_ns, f"{world}: host {agent.machine.number} stands still without a reason"
