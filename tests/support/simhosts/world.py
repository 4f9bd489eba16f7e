"""The simulated world: clock, network, machines, groups of ranks, and faults."""

import heapq
import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from holdfast.ckpt.parity.placement.place import survivable
from holdfast.ckpt.parity.placement.redundancy import Placement, SlotInfo
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.event_log import has_formed, last_generation
from holdfast.launcher.messages import placement_of
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.messages.agent import StopJob
from holdfast.proto.messages.rank import Form
from holdfast.proto.recovery.durability import Durability, Holdings

from .disk import Disk
from .layers import Layers
from .liveness import Liveness
from .machine import Machine
from .network import MS, Actor, Call, Pipe, S
from .oracle import Oracle
from .process import Process
from .savers import Savers
from .scenario import Fault, Scenario
from .script_agent import ScriptAgent
from .services import LEASE_NS, WAIT_NS, Agent, Coordinator
from .standstill import Standstill
from .stores import Stores


@dataclass(eq=False)
class Barrier:
    """The ranks that have arrived at a barrier, their values, and their continuations."""

    waiting: dict[int, tuple[Process, Holdings, Callable[[Durability], None]]] = field(default_factory=dict)


class World(Oracle):
    """Clock, network and machines, checked by the oracle."""

    timer_lag_ns = 0  # if set, a coordinator sets its timer once per burst of events, as the real server does

    def __init__(self, seed: int, scenario: Scenario, *, spares: bool = True) -> None:
        super().__init__()
        self.has_spare_buffers = spares
        self.seed, self.scenario, self.size = seed, scenario, scenario.size
        self.layers = Layers(scenario.size, scenario.replicas, zero=scenario.zero, most=scenario.max_ranks)
        self.chance = random.Random(seed)
        self.now_ns = self.count = self.ticks = 0
        self.queue: list[tuple[int, int, Call]] = []
        self.pipes: list[Pipe] = []
        self.cuts: list[frozenset[int]] = []
        self.holders: dict[tuple[int, int], set[Machine]] = {}
        self.barriers: dict[tuple[int, str], Barrier] = {}
        self.fired: list[str] = []
        self.exits: list[str] = []  # the reasons of agents that exited by themselves
        self.turned_away: dict[str, StopJob] = {}  # by flaw
        self.seen: dict[str, int] = {}
        self.faults = list(scenario.faults)
        self.self_fenced = self.rebuilt = self.skipped = self.spared = self.released = 0
        self.layouts: dict[bytes, Placement] = {}
        self.step_ms, self.copy_ms = self.chance.choice((20, 60, 120)), self.chance.choice((3.0, 12.0, 40.0))
        self.step_ms = scenario.step_ms or self.step_ms
        self.encode_ms = self.chance.choice((8.0, 40.0, 150.0))
        self.options = {
            "lease_ns": LEASE_NS,
            "redundancy": scenario.redundancy,
            "spread": scenario.spread,
            "wait_ns": scenario.wait_ns or WAIT_NS,
            "min_ranks": scenario.min_ranks,
            "max_ranks": scenario.max_ranks,
        }
        self.elastic = scenario.min_ranks > 0
        self.machines = [Machine(self, number) for number in range(scenario.hosts + scenario.spares)]
        self.agent_class = ScriptAgent if scenario.protect else Agent
        self.deadlocked: Form | None = None
        self.standstill = Standstill(self)
        self.stores = Stores(self)
        self.savers = Savers(self)
        self.disk = Disk(self)
        self.liveness = Liveness(self)
        self.spoiled: dict[int, int] = {}  # bad step -> the generation that first computed it
        self._start()

    def __repr__(self) -> str:
        return f"SIM_SEED={self.seed} t={self.now_ns / 1e9:.3f} {self.fired}"

    def _start(self) -> None:
        first, comes_ns = self.machines[0], iter(self.scenario.comes_ns)
        first.coordinator = Coordinator(first, self.logged())
        for machine in self.machines:
            if machine is not first:
                machine.coordinator = Coordinator(machine)
            if machine.number >= self.scenario.hosts:
                self.after(next(comes_ns, 200 * MS), lambda m=machine: self.back(m))
                continue
            per_host, delay_ns = self.scenario.per_host, self.start_ns()
            machine.agent = agent = self.agent_class(machine, machine.number, first.address, per_host, delay_ns)
            ranks = range(machine.number * per_host, (machine.number + 1) * per_host)
            self.voters |= dict.fromkeys(ranks, agent)
            if self.scenario.start_ns:
                agent.early, agent.attached = [], False
                self.after(delay_ns + self.start_ns(), lambda a=agent, r=ranks: a.attach(r))
            else:
                agent.attach(ranks)
        for fault in self.faults:
            if not fault.on:
                self.after(fault.ns, lambda f=fault: self.strike(f))

    # ---- machinery

    def at(self, at_ns: int, call: Call) -> None:
        self.count += 1
        heapq.heappush(self.queue, (at_ns, self.count, call))

    def after(self, delay_ns: int, call: Call) -> None:
        self.at(self.now_ns + delay_ns, call)

    def soon(self, call: Call, most_ms: float = 3.0) -> None:
        self.at(self.now_ns + self.chance.randrange(int(most_ms * MS)) + 1, call)

    def start_ns(self) -> int:
        """How long one stage of the start-up takes."""
        return self.chance.randrange(self.scenario.start_ns) if self.scenario.start_ns else 0

    def step_ns(self) -> int:
        return self.chance.randrange(self.step_ms * MS)

    def run(self, until: Callable[[], bool] = lambda: False) -> World:
        while self.queue and not self.done and self.stopped is None and not until():
            self.now_ns, _, call = heapq.heappop(self.queue)
            if self.now_ns > self.scenario.until_ns:
                break
            call()
            self.standstill.check()
            assert self.ticks < 50_000, f"{self}: the coordinator's timer never rests"
        return self

    def reach(self, a: Machine, b: Machine) -> bool:
        if not (a.up and b.up):
            return False
        return a is b or all((a.number in cut) == (b.number in cut) for cut in self.cuts)

    def machine_at(self, address: str) -> Machine:
        return self.machines[int(address.partition(":")[0])]

    def coordinator_at(self, address: str) -> Coordinator | None:
        machine = self.machine_at(address)
        return machine.coordinator if machine.address == address else None

    def layout(self, message: pb.Placement) -> Placement:
        text = message.SerializeToString(deterministic=True)
        if text not in self.layouts:
            self.layouts[text] = placement_of(message)
        return self.layouts[text]

    # ---- snapshots

    def holds(self, slot: int, step: int, among: set[Machine], under: int | None = None) -> bool:
        """`under` is the partition under which the snapshot must have been made; None accepts any."""
        found = self.holders.get((slot, step), ())
        if under is None:
            return not among.isdisjoint(found)
        return any(machine in among and machine.has(slot, step, under) for machine in found)

    def size_of(self, slot: SlotInfo, under: int) -> int:
        """The size of a snapshot that was made under that partition."""
        return self.layers.image_bytes(self.partitions[under], slot.slot)

    def common_step(self, homes: Mapping[int, Machine]) -> int:
        """The newest step that each of these slots has in a buffer on its machine."""
        steps = set.intersection(*(set(machine.slots.get(slot, ())[:2]) for slot, machine in homes.items()))
        return max(steps, default=-1)

    def copied(self, step: int) -> None:
        if self.elastic or all(self.holders.get((slot, step)) for slot in range(self.size)):
            self.poke()

    def poke(self) -> None:
        for machine in self.machines:
            if machine.placement is not None:
                machine.wake()

    # ---- groups

    def in_form(self, form: Form, rank: int) -> Process | None:
        for machine in self.machines:
            if machine.agent is not None:
                process = machine.agent.running.get(rank)
                if process is not None and process.alive and process.form is form:
                    return process
        return None

    def reset_peers(self, gone: Process, form: Form) -> None:
        for rank in form.ranks:
            other = self.in_form(form, rank)
            if other is not None and self.reach(gone.machine, other.machine):
                other.soon(lambda p=other: p.fail("connection reset") if p.form is form else None, 5.0)

    def barrier(self, process: Process, tag: str, then: Callable[[Durability], None]) -> None:
        form = process.form
        assert form is not None
        key = (self.orders[id(form)], tag)
        barrier = self.barriers.setdefault(key, Barrier())
        barrier.waiting[process.rank] = (process, process.keeps(), then)
        if len(barrier.waiting) < len(form.ranks) or form is self.deadlocked:
            return
        del self.barriers[key]
        rows = [barrier.waiting[rank][1] for rank in sorted(barrier.waiting)]
        before = process.kept if tag != "gate" else Durability(fallback=form.fallback_step)
        kept = Durability.of(rows, form.placement, before)
        members = [entry[0].machine for entry in barrier.waiting.values()]
        for member, _, go_on in barrier.waiting.values():
            member.soon(lambda p=member, then=go_on: self.pass_barrier(p, form, members, lambda: then(kept)))

    def pass_barrier(self, process: Process, form: Form, members: list[Machine], go_on: Call) -> None:
        """Continue once the other ranks' messages have arrived. Messages across a cut arrive when it heals."""
        if not process.in_group() or process.form is not form:
            return
        if all(self.reach(process.machine, m) for m in members if m.up):
            go_on()
        else:
            process.after(50 * MS, lambda: self.pass_barrier(process, form, members, go_on))

    # ---- faults

    def happens(self, what: str, machine: Machine) -> None:
        self.seen[what] = self.seen.get(what, 0) + 1
        for fault in self.faults:
            if fault.on == what and fault.nth == self.seen[what]:
                self.after(fault.ns, lambda f=fault: self.strike(f))

    def leader(self) -> Coordinator | None:
        led = [m.coordinator for m in self.machines if m.coordinator is not None and m.coordinator.job is not None]
        led = [coordinator for coordinator in led if not coordinator.frozen]
        return max(led, key=lambda c: (len(c.protocol.agents), -c.machine.number), default=None)

    def tolerates(self) -> int:
        """How many hosts may be lost now, given the job's reported protection and the hosts that really live."""
        leader = self.leader()
        placement = leader.job.parity.current if leader is not None and leader.job is not None else None
        if (
            leader is None
            or leader.job is None
            or placement is None
            or leader.job.parity.protected[0] != placement.number
        ):
            return 0
        living = {
            m.agent.protocol.me.index
            for m in self.machines
            if m.agent is not None and self.takes_part(m, leader.machine)
        }
        lost = {host.host for host in placement.hosts} - living
        return min(survivable(placement, lost).values(), default=0)

    def strike(self, fault: Fault) -> None:  # noqa: C901
        if fault.safe and self.tolerates() < fault.count:
            if not self.left:
                self.after(100 * MS, lambda: self.strike(fault))
            return
        living = [m for m in self.machines if m.agent is not None]
        leader = self.leader()
        if fault.leader and leader is not None and leader.machine in living:
            living.remove(leader.machine)
            living = [leader.machine, *self.chance.sample(living, len(living))]
        else:
            living = self.chance.sample(living, len(living))
        victims = [self.machines[number] for number in fault.hosts] or living[: fault.count]
        if fault.kind in ("drain", "back"):
            self.order(fault.kind, victims)
            return
        kind = "kill" if fault.safe and fault.kind == "power" and not self.keeps_quorum(victims) else fault.kind
        if fault.safe and kind == "kill" and not self.keeps_quorum(victims, proven=True):
            # wait until a silent host is declared lost
            self.after(100 * MS, lambda: None if self.left else self.strike(fault))
            return
        self.note_fault(f"{kind} {[m.number for m in victims]} at {self.now_ns / 1e9:.3f}")
        if kind == "deadlock" and self.forms:
            self.deadlocked = self.forms[-1][0]
        if kind == "preempt":
            self.disk.stop(victims, lambda: self.preempted(victims, fault.lasts_ns))
        if kind == "cut":
            self.cut(victims, fault.lasts_ns)
        for machine in victims:
            if kind in ("kill", "power"):
                self.lose(machine, power=kind == "kill")
                if fault.lasts_ns:
                    self.after(fault.lasts_ns, lambda m=machine: self.back(m))
            elif kind == "notice" and machine.agent is not None:
                machine.agent.protocol.leave(self.now_ns, self.scenario.grace_ns)
                machine.agent.drained = machine.agent.capacity
            elif kind in ("coordinator", "frozen coordinator"):
                self.restart_coordinator(machine, 0 if kind == "coordinator" else 3 * S)
            elif kind.startswith("freeze"):
                self.freeze(machine, kind, fault.lasts_ns)
            elif kind in ("rank", "gone"):
                self.kill_rank(machine, gone=kind == "gone")

    def preempted(self, victims: list[Machine], lasts_ns: int) -> None:
        numbers = tuple(machine.number for machine in victims)
        self.strike(Fault("kill", 0, lasts_ns=lasts_ns, hosts=numbers))

    def spoils(self, process: Process, step: int) -> bool:
        """Whether this step makes that rank's state non-finite."""
        for bad in self.scenario.bad_steps:
            applies = bad.step == step and bad.rank in (None, process.rank)
            if applies and (bad.repeats or self.spoiled.setdefault(step, process.joined) == process.joined):
                self.happens("nonfinite", process.machine)
                return True
        return False

    def keeps_quorum(self, victims: list[Machine], *, proven: bool = False) -> bool:
        """Whether the other hosts are a majority without these. With `proven`, their death will be certain."""
        leader = self.leader()
        if leader is None or leader.job is None:
            return False
        left = {m.agent.protocol.me.index for m in self.machines if m.agent is not None and m not in victims}
        dead = {m.agent.protocol.me.index for m in victims if proven and m.agent is not None}
        return leader.job.quorum.decides(left, leader.job.book.dead() | dead)

    def cut(self, victims: list[Machine], lasts_ns: int) -> None:
        cut = frozenset(m.number for m in victims)
        self.cuts.append(cut)
        self.cut_ns = self.now_ns
        if lasts_ns:
            self.after(lasts_ns, lambda: self.heal(cut))

    def freeze(self, machine: Machine, kind: str, lasts_ns: int) -> None:
        """Stop a host, its agent or its coordinator. The machine stands for its snapshot manager and parity service."""
        agent = machine.agent
        coordinator = machine.coordinator
        if agent is None:
            return
        parts: dict[str, list[Actor | None]] = {
            "freeze": [machine, agent, coordinator, *agent.running.values()],
            "freeze agent": [agent],
            "freeze coordinator": [coordinator],
        }
        actors = [actor for actor in parts[kind] if actor is not None and not actor.frozen]
        for actor in actors:
            actor.frozen = True
        self.cut_ns = self.now_ns

        def wake() -> None:
            self.note_fault(f"woke {machine.number} at {self.now_ns / 1e9:.3f}")
            for actor in self.chance.sample(actors, len(actors)):
                actor.thaw()
            self.poke()

        def check_health() -> None:
            if coordinator is not None and coordinator is machine.coordinator and coordinator.frozen:
                self.restart_coordinator(machine)

        if lasts_ns:
            self.after(lasts_ns, wake)
        if kind == "freeze coordinator":
            agent.after(3 * S + self.chance.randrange(2 * S), check_health)

    def heal(self, cut: frozenset[int]) -> None:
        self.cuts.remove(cut)
        self.healed_ns |= dict.fromkeys(cut, self.now_ns)
        self.note_fault(f"healed {sorted(cut)} at {self.now_ns / 1e9:.3f}")
        self.flush()

    def flush(self) -> None:
        self.pipes = [pipe for pipe in self.pipes if any(pipe.open) or any(pipe.held)]
        for pipe in self.pipes:
            pipe.flush()
        self.poke()

    def lose(self, machine: Machine, *, power: bool) -> None:
        """Destroy a machine's processes and memory. Without `power`, no kernel is left to reset its connections."""
        agent, coordinator = machine.agent, machine.coordinator
        machine.up = power
        machine.agent = machine.coordinator = None
        if coordinator is not None:
            coordinator.die(power=power)
        if agent is not None:
            agent.die(power=power)
        machine.boot += 1
        machine.clear()
        machine.thaw()
        self.poke()

    def back(self, machine: Machine) -> None:
        """Restart the host as a spare, with the job's current address."""
        leader = self.leader()
        if machine.agent is not None:
            return
        machine.up = True
        if leader is None or not self.reach(machine, leader.machine):
            self.after(1 * S, lambda: self.back(machine))
            return
        self.note_fault(f"back {machine.number} at {self.now_ns / 1e9:.3f}")
        machine.coordinator = machine.coordinator or Coordinator(machine)
        machine.agent = self.agent_class(machine, -1, leader.machine.address, self.scenario.per_host)
        self.flush()

    def order(self, what: str, hosts: list[Machine]) -> None:
        """As an operator, drain ranks or a host, or undo that after their devices may have been repaired."""
        leader = self.leader()
        if leader is None:
            return
        for machine in hosts:
            assert machine.agent is not None
            ranks = [str(rank) for rank in machine.agent.running]
            target = self.chance.choice([machine.agent.protocol.me.name, *ranks])
            if what == "back":
                target = self.chance.choice([target, ""])
                machine.agent.broken = self.chance.choice((0, machine.agent.broken))
            refused, told = leader.drain(target, undo=what == "back")
            if not refused and what == "drain":
                machine.agent.drained += told.count(",") + 1  # count the listed ranks; some may not have started yet
            for other in self.machines if what == "back" else ():
                if other.agent is not None and other.agent.protocol.me.name in told:
                    other.agent.drained = 0
            self.note_fault(f"{what} {target!r} at {self.now_ns / 1e9:.3f}: {refused or told}")

    def restart_coordinator(self, machine: Machine, frozen_ns: int = 0) -> None:
        """Restart a coordinator. It is first silent for `frozen_ns`, until its agent kills it."""
        old = machine.coordinator
        if old is None:
            return
        machine.coordinator = None
        old.alive = False
        self.after(frozen_ns, lambda: old.die(power=True)) if frozen_ns else old.die(power=True)
        boot = machine.boot

        def again() -> None:
            if machine.boot == boot and machine.agent is not None:
                leads = self.scenario.hosts == 1 or not (machine.number or boot or has_formed(self.log))
                machine.coordinator = Coordinator(machine, self.logged() if leads else None)

        self.after(frozen_ns + 300 * MS + self.chance.randrange(700 * MS), again)

    def logged(self) -> Job:
        """The job as restored from the first coordinator's event log."""
        generation, members = last_generation(self.log)
        job = Job(self.size, generation=generation, members=members, **self.options)  # type: ignore[arg-type]
        job.book.reserved = self.scenario.hosts
        job.quorum.tie_epoch = 1 if self.scenario.tie_log_ms else 0
        return job

    def kill_rank(self, machine: Machine, *, gone: bool) -> None:
        assert machine.agent is not None
        running = [p for p in machine.agent.running.values() if p.alive]
        if running:
            process = self.chance.choice(running)
            process.end()
            process.agent.soon(lambda: process.agent.rank_died(process, gone=gone), 15.0)
