"""A simulated host's agent and coordinator, which run the real protocols on the simulated clock and network.

Only I/O is modelled: starting a process and connecting take time, and the kernel reports a process's exit. Everything
else is AgentProtocol and CoordinatorProtocol.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import TYPE_CHECKING, Any

from holdfast.launcher.agent.control.protocol import (
    RETRY_NS,
    AgentProtocol,
    Departure,
    Dial,
    HangUp,
    Knock,
    Led,
    Pause,
    Ping,
    PingAll,
)
from holdfast.launcher.agent.control.startup_deadlines import StartupDeadlines
from holdfast.launcher.agent.ranks.failure_detector import Death, why_not_replace
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.rpc.protocol import CoordinatorProtocol, End, Output, Send
from holdfast.launcher.coordinator.state.actions import Probe, Record
from holdfast.launcher.coordinator.state.tie_break import Claim, Verdict
from holdfast.launcher.messages import BEAT_NS, AgentMessage, Host, Topology
from holdfast.proto.messages.agent import (
    Acknowledged,
    Adopt,
    AgentFailed,
    AgentWelcome,
    Beat,
    Leaving,
    Promised,
    RankExited,
    RankStarted,
    Retire,
    StopJob,
)
from holdfast.proto.messages.bad_device import PLACE, BadDevice
from holdfast.proto.messages.rank import HeldBefore, RestartPolicy
from holdfast.proto.messages.stalls import RankStall, Stalls, Whereabouts

from .network import MS, SERVER, Client, Party, Pipe, S
from .process import Process

if TYPE_CHECKING:
    from .machine import Machine

LEASE_NS = 6 * S
WAIT_NS = 30 * S
FENCE_NS = 4_800 * MS
CONNECT_NS = 400 * MS
KNOCK_NS = 1 * S
OVERDUE_NS = 5 * S


class Agent(Client):
    """One host's agent, and the processes that it has started."""

    def __init__(self, machine: Machine, index: int, leader: str, capacity: int, delay_ns: int = 0) -> None:
        """`delay_ns` is the time until its services are up."""
        super().__init__(machine)
        self.flaw = dict(enumerate(self.world.scenario.flaws, self.world.scenario.hosts)).get(machine.number, "")
        self.deaths: list[Death] = []
        me = Host(
            index,
            name=f"m{machine.number}",
            liveness_port=machine.liveness_port,
            coordinator=machine.address,
            parity_service=machine.address,
            capacity=capacity,
            domain=f"d{machine.number}",
            release="2" if self.flaw == "release" else "1",
        )
        self.site = self.voted = index  # `voted` is its number in the newest membership that ranks acted on
        self.protocol = AgentProtocol(me, self.world.size, self.world.chance.random)
        self.protocol.address = leader
        self.running: dict[int, Process] = {}
        self.slots: dict[int, int] = {}  # rank -> incarnation
        self.capacity, self.broken = capacity, 0  # its places, and how many of them have lost their device
        self.drained = 0  # places that are needed elsewhere
        self.early: list[Adopt] | None = None  # orders that are deferred until it supervises its ranks
        self.attached = True
        self.surveying = False
        self.after(delay_ns, self.begin) if delay_ns else self.begin()

    def begin(self) -> None:
        self.steps = self.protocol.walk(self.world.now_ns)
        self.deadlines = StartupDeadlines(
            self.world.now_ns, hosts=self.world.scenario.hosts, wait_ns=WAIT_NS, lease_ns=LEASE_NS
        )
        self.soon(self.go_on, 5.0)
        self.after(self.world.chance.randrange(BEAT_NS), self.beat)
        self.after(FENCE_NS, self.check_lease)

    # ---- its stream

    def go_on(self, there: bool | None = None) -> None:
        """Take the next step in connecting to a coordinator. `there` is the result of the previous one."""
        if not self.alive:
            return
        match self.steps.send(None if there is None else (self.world.now_ns, there)):  # type: ignore[arg-type]
            case Pause():
                self.after(RETRY_NS, lambda: self.go_on(False))
            case PingAll(pings):
                self.surveying = True
                self.do(pings)
                self.end_survey()
            case Knock(address) | Dial(address) as step:
                machine, coordinator = self.world.machine_at(address), self.world.coordinator_at(address)
                if not self.world.reach(self.machine, machine):
                    self.after(CONNECT_NS, lambda: self.go_on(False))
                elif isinstance(step, Dial) and coordinator is not None:
                    self.open(coordinator, self.protocol.opened(self.world.now_ns, self.unsent))
                else:
                    there = coordinator is not None or (machine.agent is not None and machine.liveness_port == address)
                    self.soon(lambda: self.go_on(there))

    def end_survey(self) -> None:
        if self.surveying and self.protocol.has_surveyed():
            self.surveying = False
            self.soon(lambda: self.go_on(False))

    def ping(self, address: str) -> None:
        """A running coordinator answers, and the kernel refuses for a dead one. Otherwise the ping times out."""
        pending = True

        def answered(term: int | None) -> None:
            nonlocal pending
            if pending and self.alive:
                pending = False
                self.do(self.protocol.on_answer(address, term))
                self.end_survey()

        def serve() -> None:
            term = None
            if coordinator is not None and coordinator.alive:
                outputs, term = coordinator.protocol.on_ping(self.world.now_ns)
                coordinator.carry(outputs)
            self.soon(lambda: answered(term))

        coordinator = self.world.coordinator_at(address)
        self.after(self.protocol.ping_timeout_ns, lambda: answered(None))
        if self.world.reach(self.machine, self.world.machine_at(address)):
            (coordinator or self).soon(serve)

    def disconnected(self) -> None:
        self.soon(lambda: self.go_on(False))

    def leave(self) -> None:
        if self.pipe is not None:
            self.hang_up()
            self.disconnected()

    def say(self, message: AgentMessage) -> None:
        self.protocol.send(message)
        self.send(message)

    def beat(self) -> None:
        if self.alive and self.world.scenario.hosts > 1:
            if self.protocol.last_beat.managed:
                self.supervise()
            if reason := self.protocol.overdue(self.world.now_ns, self.deadlines):
                self.give_up(reason)
        if self.alive:
            self.do(self.protocol.on_beat(self.world.now_ns))
            self.after(BEAT_NS, self.beat)
            self.report_stalls()
            self.world.savers.poll(self)

    def report_stalls(self) -> None:
        """Only a deadlocked generation is reported, so that the hang detector cannot hide a bug of the protocols."""
        if self.world.deadlocked is None:
            return
        ranks = [one for one in self.running.values() if one.alive and one.form is self.world.deadlocked]
        self.send(Stalls(tuple(map(self.assess, ranks))))

    def assess(self, process: Process) -> RankStall:
        silent_ns = self.world.now_ns - process.progress_ns
        return RankStall(
            rank=process.rank,
            incarnation=process.incarnation,
            step=process.live,
            activity="waiting",
            silent_ns=silent_ns,
            overdue=silent_ns > OVERDUE_NS,
            whereabouts=Whereabouts(line="train.py:1", interruptible=not self.world.scenario.protect),
        )

    def on_order(self, order: Any) -> None:
        self.do(self.protocol.on_order(self.world.now_ns, order))
        if self.protocol.cluster.number > self.world.newest_cluster.number:
            self.world.newest_cluster = self.protocol.cluster
        if isinstance(order, StopJob) and order.only >= 0:
            assert self.flaw, f"{self.world}: a fit host is turned away: {order.reason}"
            self.world.turned_away[self.flaw] = order
            self.soon(lambda: self.world.lose(self.machine, power=True) if self.alive else None, 300.0)
        departure = self.protocol.departure(self.world.now_ns) if self.protocol.leaving else None
        if departure in (Departure.RELEASED, Departure.UNCOVERED):
            self.world.released += departure is Departure.RELEASED
            self.world.happens(departure.name.lower(), self.machine)
            self.world.lose(self.machine, power=True)

    def do(self, deeds: Iterable[Any]) -> None:
        for deed in deeds:
            match deed:
                case Beat() | Promised() | Acknowledged() | Leaving():
                    self.send(deed)
                case HangUp():
                    self.leave()
                case Ping(address):
                    self.ping(address)
                case Led(address):
                    for process in self.running.values():
                        process.soon(lambda p=process, a=address: p.moved(a))
                case AgentWelcome():
                    self.fence()
                case Topology():
                    self.machine.topology(deed)
                case Retire(_, rank, incarnation) if self.slots.get(rank, incarnation + 1) <= incarnation:
                    self.retire(rank)
                case Adopt() if self.early is not None:
                    self.early.append(deed)
                case Adopt(_, rank, incarnation) if self.slots.get(rank, -1) < incarnation:
                    self.adopt(deed)

    # ---- its ranks

    def adopt(self, order: Adopt) -> None:
        self.slots[order.rank] = order.incarnation - 1
        self.world.happens("adopt", self.machine)
        self.soon(lambda: self.start(order.rank, order.incarnation), 60.0)

    def attach(self, ranks: range) -> None:
        """torch starts the ranks that this host begins with."""
        self.attached = True
        for rank in ranks if self.alive else ():
            self.slots[rank] = -1
            self.start(rank, 0)

    def supervise(self) -> None:
        """Begin to supervise, because a rank has connected on this host or another."""
        if self.attached:
            self.do(self.protocol.report(Beat(policy=RestartPolicy(self.world.scenario.protect))))
        if self.early is not None and self.attached:
            early, self.early = self.early, None
            self.do(early)

    def give_up(self, reason: str) -> None:
        """Exit with a reason."""
        self.world.exits.append(reason)
        self.world.lose(self.machine, power=True)

    def start(self, rank: int, incarnation: int) -> None:
        if not self.alive or self.slots.get(rank) != incarnation - 1:
            return
        self.slots[rank] = incarnation
        self.running[rank] = process = Process(self, rank, incarnation)
        self.say(RankStarted(rank, incarnation, 1, "fresh"))
        if self.broken and len(self.running) > self.capacity - self.broken:
            self.broken -= 1  # this process gets the broken place, and will fail
            self.soon(lambda: self.fails(process), 100.0)

    def fails(self, process: Process) -> None:
        """Fail a process that has no device."""
        process.end()
        self.rank_died(process, gone=True)

    def setup_fails(self, process: Process) -> None:
        """The script raises before it trains (Replacer.on_lost)."""
        if not process.alive:
            return
        process.end()
        self.deaths.append(Death(-1, "exit 1", False, "FileNotFoundError at train.py:1"))
        self.rank_died(process)
        if reason := why_not_replace(process.rank, self.deaths, len(self.deaths), 100):
            self.retire(process.rank)
            self.say(AgentFailed(reason, waits=True))

    def rank_died(self, process: Process, *, gone: bool = False) -> None:
        """Handle a rank's exit. With `gone`, its device is lost too."""
        if not self.alive or self.running.get(process.rank) is not process:
            return
        if self.early is not None:
            return self.give_up("a rank failed, as under torchrun")
        self.say(RankExited(process.rank, process.incarnation, "killed", self.world.now_ns))
        if gone:
            self.broken += 1
            self.retire(process.rank)
            self.send(
                AgentFailed("its device is gone", rank=process.rank, held=self.held(), device=self.blame(process))
            )
        else:
            self.replace(process)

    def replace(self, process: Process) -> None:
        self.soon(lambda: self.start(process.rank, process.incarnation + 1), 60.0)

    def blame(self, process: Process) -> BadDevice | None:
        """The device of a failed process. It is the first of this host that is not known to be bad."""
        if not self.world.scenario.blame:
            return None
        known = {bad.place for bad in self.protocol.me.bad_devices}
        place = min({*range(self.capacity)} - known, default=0)
        suspected = self.world.scenario.blame == "suspected"
        return BadDevice(f"{PLACE}{place}", place, process.rank, "its device is gone", suspected=suspected)

    def held(self) -> tuple[HeldBefore, ...]:
        return tuple(HeldBefore(number, slots) for number, slots in self.machine.held().items())

    def retire(self, rank: int) -> None:
        """End a rank that the job continues without."""
        self.world.happens("retire", self.machine)
        process = self.running.pop(rank, None)
        del self.slots[rank]
        if process is not None:
            process.end()

    def finished_rank(self, process: Process) -> None:
        if self.alive and self.running.get(process.rank) is process:
            self.say(RankExited(process.rank, process.incarnation, "exit 0", self.world.now_ns, finished=True))

    def fence(self) -> None:
        """Terminate all ranks, because this host was declared lost or cannot rule that out."""
        if not self.attached:
            return
        for process in self.running.values():
            process.end()
        self.running, self.slots = {}, {}
        self.protocol.fenced(self.held())
        self.leave()

    def check_lease(self) -> None:
        if not self.alive:
            return
        silence_ns = self.protocol.silence_ns(self.world.now_ns)
        if silence_ns > FENCE_NS and self.slots and self.early is None:
            self.world.self_fenced += 1
            self.fence()
        self.after(max(0, FENCE_NS - silence_ns) + 20 * MS, self.check_lease)

    def die(self, *, power: bool) -> None:
        self.alive = False
        for process in self.running.values():
            process.end(power=power)
        self.hang_up(power=power)


class Coordinator(Party):
    """One host's coordinator."""

    def __init__(self, machine: Machine, job: Job | None = None) -> None:
        super().__init__(machine.world)
        self.machine = machine
        self.alive = True
        self.protocol = CoordinatorProtocol(self.world.size, job, self.world.options)
        self.protocol.address = machine.address
        self.pipes: dict[Pipe, None] = {}  # ordered, so that a seed always gives the same history
        self.due_ns = inf
        self.retimes = False

    @property
    def job(self) -> Job | None:
        return self.protocol.job

    def on_message(self, pipe: Pipe, message: Any) -> None:
        if self.alive:
            self.pipes[pipe] = None
            self.carry(self.protocol.on_message(self.world.now_ns, pipe, message))
        else:
            pipe.close(SERVER)  # its kernel resets connections with data in flight

    def ended(self, pipe: Pipe) -> None:
        if self.alive:
            self.carry(self.protocol.on_end(self.world.now_ns, pipe))

    def carry(self, outputs: Iterable[Output]) -> None:
        for output in outputs:
            match output:
                case Send(order, pipes):
                    self.world.ordered(self, order)
                    for pipe in pipes:
                        pipe.send(SERVER, order)
                case End(pipe):
                    pipe.close(SERVER)
                case Probe(host, liveness_port):
                    self.knock(host, liveness_port)
                case Claim():
                    self.soon(lambda claim=output: self.claim(claim), self.world.scenario.tie_log_ms)
                case Record(event):
                    self.world.recorded(self, event)
        if not self.world.timer_lag_ns:
            self.set_timer()
        elif not self.retimes:
            self.retimes = True
            self.after(self.world.timer_lag_ns, self.set_timer)

    def claim(self, claim: Claim) -> None:
        """Append to the tie-break log. Sometimes the file system reports an error, even after a successful write."""
        if not self.alive:
            return
        verdict = Verdict.GRANTED if self.world.would_grant(claim) else Verdict.REFUSED
        if verdict is Verdict.GRANTED:
            self.world.claims.append(claim)
            self.world.happens("claim", self.machine)
        if self.world.chance.random() < 0.1:
            verdict = Verdict.UNAVAILABLE

        def answered() -> None:
            if self.alive:
                self.carry(self.protocol.on_verdict(self.world.now_ns, verdict))

        self.soon(answered, self.world.scenario.tie_log_ms)

    def set_timer(self) -> None:
        self.retimes = False
        due_ns = max(self.protocol.next_tick_ns(), self.world.now_ns + MS)
        if due_ns < self.due_ns:
            self.due_ns = due_ns
            self.after(int(due_ns) - self.world.now_ns, lambda: self.tick(due_ns))

    def tick(self, due_ns: float) -> None:
        if due_ns == self.due_ns and self.alive:
            self.due_ns = inf
            self.world.ticks += 1
            self.carry(self.protocol.on_tick(self.world.now_ns))

    def knock(self, host: int, liveness_port: str) -> None:
        refused = self.world.refuses(self.machine, liveness_port)

        def answered() -> None:
            if self.alive:
                self.carry(self.protocol.on_probe(self.world.now_ns, host, refused=refused))

        other = self.world.machine_at(liveness_port)
        if self.world.reach(self.machine, other):
            if self.job is not None and not refused and (agent := other.agent) is not None:
                agent.run(lambda: agent.do(agent.protocol.on_probed(self.protocol.address)))
            self.soon(answered)
        else:
            self.after(KNOCK_NS, answered)

    def drain(self, target: str, *, undo: bool) -> tuple[str, str]:
        outputs, refused, told = self.protocol.on_drain(self.world.now_ns, target, undo=undo)
        self.carry(outputs)
        return refused, told

    def die(self, *, power: bool) -> None:
        self.alive = False
        for pipe in self.pipes:
            pipe.close(SERVER) if power else pipe.vanish(SERVER)
        self.thaw()  # connections that it never accepted are reset too
