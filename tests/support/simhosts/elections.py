"""Freezes the leader of a running job, and observes the election. The ranks stay in one long step, which is cheap.

A coordinator *serves* when it sends a heartbeat that renews the hosts' leases, or an order that changes the job.
Invariant: once a coordinator has taken over, no other serves until the next takeover, which has a later term.
"""

import heapq
import random

from holdfast.launcher.messages import FIRST
from holdfast.proto.messages.agent import Adopt, Beat, StopJob
from holdfast.proto.messages.rank import Fence, Form

from .network import MS, S
from .scenario import Scenario
from .services import LEASE_NS, Coordinator
from .world import World


class ElectionWorld(World):
    """A job of one replica on each host, whose first generation has formed."""

    timer_lag_ns = 20 * MS

    def __init__(self, seed: int, hosts: int) -> None:
        self.term = FIRST
        self.served_ns = 0  # when a successor first served
        super().__init__(seed, Scenario(hosts, replicas=hosts, redundancy="none"))
        self.run_for(300 * MS)
        assert self.forms

    def step_ns(self) -> int:
        return 1_000 * S

    def run_for(self, duration_ns: int) -> None:
        end_ns = self.now_ns + duration_ns
        while self.queue and self.queue[0][0] <= end_ns:
            self.now_ns, _, call = heapq.heappop(self.queue)
            call()
        self.now_ns = end_ns

    def recorded(self, coordinator: Coordinator, event: dict[str, object]) -> None:
        super().recorded(coordinator, event)
        if event["event"] == "coordinator_took_over" and coordinator.job is not None:
            assert coordinator.job.term > self.term, f"{self}: elected for an old term"
            self.term = coordinator.job.term

    def ordered(self, coordinator: Coordinator, order: object) -> None:
        super().ordered(coordinator, order)
        serves = not order.alone if isinstance(order, Beat) else isinstance(order, Adopt | Fence | Form | StopJob)
        if serves and coordinator.job is not None:
            assert coordinator.job.term == self.term, f"{self}: two leaders; the older one sent {order}"
            if self.takeovers and not self.served_ns:
                self.served_ns = self.now_ns

    def is_settled(self) -> bool:
        """Whether there is exactly one running leader, and every running agent follows it."""
        awake = [machine for machine in self.machines if not machine.frozen]
        coordinators = [m.coordinator for m in awake if m.coordinator is not None and not m.coordinator.frozen]
        leaders = [one for one in coordinators if one.job is not None]
        return len(leaders) == 1 and len(leaders[0].job.book.present(self.now_ns, 12)) == len(awake)


def freeze_leader(seed: int, hosts: int, *, others: tuple[int, ...] = (), kind: str = "freeze") -> int:
    """Freeze the leader and the hosts `others`. With an odd seed, each wakes at a random time within two leases.

    Returns the time until a new leader served, or 0 if the old one woke in time to continue.
    """
    chance = random.Random(~seed)
    world = ElectionWorld(seed, hosts)
    world.run_for(chance.randrange(250 * MS))
    began_ns = world.now_ns
    lasts_ns = {number: seed % 2 * chance.randrange(1, 2 * LEASE_NS) for number in (0, *others)}
    ranks = [one for one in world.processes() if kind != "freeze" or one.machine.number not in lasts_ns]
    for number, duration_ns in lasts_ns.items():
        world.freeze(world.machines[number], kind, duration_ns)
    world.run_for(max(lasts_ns.values()) + 500 * MS)
    while not world.is_settled():
        assert world.now_ns - began_ns < 3 * LEASE_NS, f"{world}: the agents have not gathered"
        world.run_for(250 * MS)
    world.run_for(300 * MS)
    assert world.served_ns or (lasts_ns[0] and not world.takeovers), f"{world}: no new leader serves"
    assert all(process.alive for process in ranks), f"{world}: a healthy host has lost its ranks"
    return max(0, world.served_ns - began_ns)
