"""The invariants that the simulation checks at every event, and the check that a failed job had to fail.

* A Form's sources exist: live, complete on that host, or as at least k shards of every stripe.
* Two memberships never both apply a step and continue, and ranks act on only one Form per generation.
* The hosts that form a generation are a majority of the newest formed membership, not counting dead hosts.
* The job stops only if its state is really gone, and hangs only if no majority is left.
* A job that continues commits a step, or ends, within RESUME_NS of the last fault or repair.
* Only a step that is non-finite every time is skipped, or stops the job.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from holdfast.ckpt.parity.placement.place import survivable
from holdfast.launcher.coordinator.rpc.protocol import AgentCaller
from holdfast.launcher.coordinator.state.hosts import NO_VOTE, has_quorum
from holdfast.launcher.coordinator.state.quorum import Ask, Election, Try, may_elect
from holdfast.launcher.coordinator.state.tie_break import Claim, excludes
from holdfast.launcher.messages import BEAT_NS, SILENT_NS, ClusterChange, ClusterState, newest
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.agent import JobDone
from holdfast.proto.messages.rank import Fence, Form
from holdfast.proto.planning.plan import INITIAL_PARTITION, Partition
from holdfast.proto.recovery.durability import Durability

from .services import CONNECT_NS, LEASE_NS

if TYPE_CHECKING:
    from .disk import Disk
    from .layers import Layers
    from .liveness import Liveness
    from .machine import Machine, Parity
    from .process import Process
    from .scenario import Scenario
    from .services import Agent, Coordinator, Job

RESUME_NS = 4 * LEASE_NS
"""Three leases for an election, and one for the new leader to give up the silent hosts."""


class Oracle:
    """The part of the simulation that checks it."""

    machines: list[Machine]
    holders: dict[tuple[int, int], set[Machine]]
    now_ns: int
    size: int
    layers: Layers
    disk: Disk
    liveness: Liveness
    scenario: Scenario
    fired: list[str]

    def reach(self, a: Machine, b: Machine) -> bool:
        raise NotImplementedError

    def answers(self, a: Machine, b: Machine) -> bool:
        """Whether the machines reach each other, and neither is frozen."""
        return self.reach(a, b) and not (a.frozen or b.frozen)

    def takes_part(self, machine: Machine, other: Machine) -> bool:
        """Whether `machine` reaches `other`, and its agent is not frozen."""
        return self.answers(machine, other) and not (machine.agent is not None and machine.agent.frozen)

    def holds(self, slot: int, step: int, among: set[Machine], under: int | None = None) -> bool:
        raise NotImplementedError

    def machine_at(self, address: str) -> Machine:
        raise NotImplementedError

    def happens(self, what: str, machine: Machine) -> None:
        raise NotImplementedError

    def __init__(self) -> None:
        self.forms: list[tuple[Form, Coordinator]] = []
        self.orders: dict[int, int] = {}  # id of a Form -> its position in the history
        self.acted: dict[int, Form] = {}  # generation -> the Form under which a rank committed a step
        self.newest_commit = self.newest_step = -1
        self.stalled_at = NO_STEP  # the newest step whose parity every rank may have reported as stalled
        self.every: dict[tuple[int, int], Process] = {}  # by rank and incarnation
        self.voters: dict[int, Agent] = {}  # the newest membership that ranks acted on
        self.sent: dict[int, Agent] = {}  # the newest membership that was formed
        self.left: set[int] = set()
        self.reached: dict[int, int] = {}  # The newest step that each Form committed before another replaced it.
        self.applied: dict[tuple[int, int], Process] = {}
        self.stopped: str | None = None  # the reason
        self.takeovers = self.stepped_down = 0
        self.done = self.unasked = False
        self.log: list[str] = []
        self.redone = 0  # steps that all members had committed and then repeated
        self.cut_off: dict[Coordinator, set[Machine]] = {}  # unreachable when it decided on its last Form
        self.cut_ns = -2 * SILENT_NS  # when the newest cut began
        self.healed_ns: dict[int, int] = {}  # machine -> when its last cut ended
        self.decided_ns: dict[Coordinator, int] = {}
        self.partitions: dict[int, Partition] = {0: INITIAL_PARTITION}
        self.kept = Durability()  # the result of the newest barrier
        # machines whose ranks got that result -> (boot count, host number)
        self.keeping: dict[Machine, tuple[int, int]] = {}
        self.quiet_ns = 0  # the time of the last commit, fault or repair
        self.longest_ns = 0
        self.newest_cluster = ClusterState()  # of all that agents have received
        self.claims: list[Claim] = []  # the tie-break log

    def would_grant(self, claim: Claim) -> bool:
        return not any(excludes(earlier, claim) for earlier in self.claims)

    def note_fault(self, what: str) -> None:
        """Record a fault or a repair."""
        self.fired.append(what)
        self.liveness.disturbed()
        self.quiet_ns = self.now_ns

    def check_progress(self) -> None:
        stalled_ns = self.now_ns - self.quiet_ns
        self.longest_ns = max(self.longest_ns, stalled_ns)
        assert stalled_ns <= RESUME_NS + 4 * self.scenario.start_ns, f"{self}: stalled for {stalled_ns / 1e9:.1f} s"
        self.quiet_ns = self.now_ns

    def ordered(self, coordinator: Coordinator, order: object) -> None:
        """Observe an order that a coordinator sends."""
        match order:
            case Fence():
                self.happens("fence", coordinator.machine)
            case Form():
                self.formed(coordinator, order)
                self.happens("form", coordinator.machine)
            case ClusterState() | ClusterChange() if (
                coordinator.job is not None and coordinator.job.quorum.proposed is not None
            ):
                self.happens("propose", coordinator.machine)
            case JobDone():
                # A rank that is lost after the final barrier need not return, because its state is snapshotted.
                there = {one.rank for one in self.forms[-1][0].members if self.member(one.rank, one.incarnation)}
                there = there if self.scenario.min_ranks else {*range(self.size)}
                assert there <= self.left, f"{self}: done, but only {self.left} left in good order"
                assert len(self.left) >= self.scenario.min_ranks, f"{self}: done, by {self.left}"
                self.check_progress()
                self.done = True

    def recorded(self, coordinator: Coordinator, event: dict[str, object]) -> None:
        """Observe an event that a coordinator logs."""
        self.log.append(json.dumps(event))
        match event["event"]:
            case "coordinator_took_over":
                self.takeovers += 1
                self.happens("takeover", coordinator.machine)
            case "protected":
                self.happens("protected", coordinator.machine)
            case "coordinator_stepped_down":
                self.stepped_down += 1
            case "formed":
                self.decided_ns[coordinator] = self.now_ns
                self.cut_off[coordinator] = {m for m in self.machines if not self.takes_part(m, coordinator.machine)}
            case "stop":
                self.stop(coordinator, event["exit_code"], str(event["reason"]))

    def formed(self, coordinator: Coordinator, form: Form) -> None:
        """Check a Form as it is sent."""
        job = coordinator.job
        assert job is not None
        assert all(form.generation != other.generation or self.dead_letter(other) for other, _ in self.forms), (
            f"{self}: generation {form.generation} formed twice"
        )
        self.forms.append((form, coordinator))
        self.orders[id(form)] = len(self.forms) - 1
        self.partitions |= {one.number: one for one in (form.kept, form.partition)}
        self.layers.check(form, self.scenario.min_ranks)
        self.check_kept(form, coordinator, job)
        repeating = {bad.step for bad in self.scenario.bad_steps if bad.repeats and self.scenario.skip_nonfinite}
        assert {*form.skipped_steps} <= repeating, f"{self}: a good step is skipped: {form}"
        if form.resume_step < self.kept.sealed:  # the losses exceeded the redundancy
            self.kept = Durability(form.resume_step)
        members = {one.rank: self.member(one.rank, one.incarnation) for one in form.members}
        self.check_side(form, coordinator, members)
        assert not any(one and one.agent.flaw for one in members.values()), f"{self}: an unfit host trains: {form}"
        reached = {p.live for p in members.values() if p is not None and p.live > 0}
        if len(reached) == 1:  # otherwise a fence split a barrier; real ranks then roll forward, simulated ones cannot
            self.redone += max(0, min(reached) - form.resume_step)
        self.sent = {one.rank: self.every[one.rank, one.incarnation].agent for one in form.members}
        if all(
            process is not None and self.reach(process.machine, coordinator.machine) for process in members.values()
        ):
            unnoticed = self.decided_ns[coordinator] - self.cut_ns <= SILENT_NS + BEAT_NS
            self.check_sources(form, {rank: one for rank, one in members.items() if one is not None}, unnoticed)

    def check_kept(self, form: Form, coordinator: Coordinator, job: Job) -> None:
        """Check that a step which a barrier reported as protected survives losses within the redundancy."""
        kept, lost, silent = self.kept, 0, 0
        for machine, (boot, number) in self.keeping.items():
            there = machine.agent is not None and self.reach(machine, coordinator.machine) and machine.boot == boot
            there = there and machine not in self.cut_off[coordinator]  # a Form may be sent a lease later
            there = there and (machine, boot) not in self.disk.stopping
            is_dialling = self.now_ns - self.healed_ns.get(machine.number, -CONNECT_NS) < CONNECT_NS
            there = there and not (is_dialling and number not in job.book.live())  # its lease expired meanwhile
            lost += not there or machine.agent is None or machine.agent.protocol.me.index != number
            silent += machine.agent is not None and not machine.agent.running  # no rank reports its parity
        placement = next((one for one in job.parity.recent if one.number == kept.placement), None)
        tolerated = min(survivable(placement, set()).values(), default=0) if placement is not None else 0
        # A snapshot after a stall, and the job's last one, overwrite the buffer without parity (decide_retention).
        late = kept.placement and (self.stalled_at == kept.sealed or self.newest_step == self.scenario.until)
        step = kept.sealed if not lost and not late else kept.protected if lost + silent <= tolerated else NO_STEP
        if self.scenario.protect and form.resume_step < step <= self.recoverable({*self.keeping}, []):
            step = min(step, kept.reached())  # it may go back as far as run.safe_step, to verify the recovery
        assert form.resume_step >= step, f"{self}: step {step} is lost, of {kept}: {form}"

    def dead_letter(self, form: Form) -> bool:
        """Whether no rank ever acted on that Form."""
        return all(process.form is not form for process in self.processes())

    def processes(self) -> list[Process]:
        return [p for m in self.machines if m.agent is not None for p in m.agent.running.values() if p.alive]

    def member(self, rank: int, incarnation: int) -> Process | None:
        return next((p for p in self.processes() if (p.rank, p.incarnation) == (rank, incarnation)), None)

    def check_side(self, form: Form, coordinator: Coordinator, members: dict[int, Process | None]) -> None:
        """Check that the hosts which form a generation are a majority of the previous one, without dead hosts."""
        if not self.sent and coordinator.machine.number == 0:
            return  # until then only the first coordinator decides, whichever hosts are left
        before = self.sent or self.voters
        numbers = {agent: number for number, agent in enumerate(dict.fromkeys(before.values()))}
        voters = {rank: numbers[agent] for rank, agent in before.items()}
        dead = {number for agent, number in numbers.items() if not agent.alive}
        here = {p.agent for p in members.values() if p is not None}
        here |= {caller.stream.parties[0] for caller in coordinator.protocol.agents.values()}
        heard = {numbers[agent] for agent in here if agent in numbers}
        side = self.claims[-1].side if self.claims else ()
        granted = frozenset(number for agent, number in numbers.items() if agent.protocol.me.liveness_port in side)
        casting = granted if self.scenario.tie_log_ms else None
        assert has_quorum(voters, heard - dead, dead, casting), f"{self}: a minority {heard} of {voters} formed {form}"

    def check_sources(self, form: Form, members: dict[int, Process], unnoticed: bool) -> None:
        """With `unnoticed`, a cut is too recent to be detected, so state on its other side counts."""
        step = form.resume_step
        for rank, source in form.sources.items():
            process = members[rank]
            if source.kind == "live":
                ok = self.has(process, form)
            elif source.kind == "snapshot":
                ok = all(process.machine.has(slot, step, form.kept.number) for slot in process.keepers(form))
            elif source.kind == "disk":
                ok = step in self.disk.steps
            elif source.kind == "peer":
                ok = source.peer in members and self.has(members[source.peer], form)
            else:
                there = [m for m in self.machines if m.agent is not None]
                machines = {m for m in there if unnoticed or self.reach(m, process.machine)}
                ok = all(self.reachable(slot, step, machines, form.kept.number) for slot in process.keepers(form))
            # Finished ranks no longer report, but they finish only once the last state is protected.
            assert ok or form.fresh or (form.solo and step == self.scenario.until), (
                f"{self}: rank {rank} cannot get step {step} from {source}"
            )

    def has(self, process: Process, form: Form) -> bool:
        """Whether the process will have the resume state in its memory after it has switched partitions."""
        stays = self.layers.stays(process.partition, form.partition, process.rank)
        return process.live == form.resume_step and (stays or not process.live)

    def reachable(self, slot: int, step: int, machines: set[Machine], under: int) -> bool:
        """Whether these machines hold that snapshot of partition `under`, either complete or as k shards of each
        stripe, under any host numbers.
        """
        if self.holds(slot, step, machines, under):
            return True
        found = [kept for machine in machines for kept in machine.whole() if kept.step == step]
        return any(self.decodes(slot, kept, found, machines) for kept in found if kept.under.get(slot) == under)

    def decodes(self, slot: int, one: Parity, found: list[Parity], machines: set[Machine]) -> bool:
        """Whether the parity that was computed from the same snapshots as `one` can rebuild the slot."""
        same = [kept for kept in found if (kept.placement, kept.under) == (one.placement, one.under)]
        chunks = {chunk for kept in same for chunk in kept.chunks}
        stripes = [stripe for stripe in one.layout.stripes if any(chunk.slot == slot for chunk in stripe.data)]
        return bool(stripes) and all(
            sum(self.holds(chunk.slot, one.step, machines, one.under[chunk.slot]) for chunk in stripe.data)
            + sum((stripe.number, index) in chunks for index in range(len(stripe.parity)))
            >= len(stripe.data)
            for stripe in stripes
        )

    def recoverable(self, machines: set[Machine], processes: list[Process]) -> int:
        """The newest step that every rank could resume from with the existing state; -1 if there is none."""
        return max(self.recoverable_under(partition, machines, processes) for partition in self.partitions.values())

    def recoverable_under(self, partition: Partition, machines: set[Machine], processes: list[Process]) -> int:
        """Like `recoverable`, for the snapshots of one partition."""
        layers = self.layers
        # When layers move, state that exists only in ranks' memory may not reach the ranks that need it. It counts only
        # if nothing more than processes was lost.
        lost = any(machine.boot for machine in self.machines) or any("cut" in one for one in self.fired)
        counts = not (self.scenario.min_ranks and lost)
        live = {(p.rank, p.live) for p in processes if counts and p.partition == partition}
        steps = {step for _, step in self.holders} | {step for _, step in live}
        for step in sorted(steps - {NO_STEP}, reverse=True):
            if all(
                any((peer, step) in live for peer in layers.peers(partition, rank))
                or all(self.reachable(peer, step, machines, partition.number) for peer in layers.peers(partition, rank))
                for rank in layers.ranks(partition)
            ):
                return step
        return -1

    def committed(self, process: Process, form: Form) -> None:
        place = self.orders[id(form)]
        if place < self.newest_commit:
            # A rank that was frozen just after a barrier wakes in a step that its peers had committed by then.
            newer = self.forms[self.newest_commit][0]
            assert process.live == self.reached.get(place), f"{self}: {form} continues although {newer} did"
            return
        self.reached[place] = max(process.live, self.reached.get(place, 0))
        assert self.acted.setdefault(form.generation, form) is form, f"{self}: two memberships in {form.generation}"
        assert self.applied.setdefault((place, process.rank), process) is process, (
            f"{self}: rank {process.rank} ran twice"
        )
        if place > self.newest_commit:
            if self.newest_commit >= 0 and form.partition != self.forms[self.newest_commit][0].partition:
                self.keep(Durability(self.kept.sealed))  # its snapshots overwrite the ones that had parity
            self.newest_commit = place
            self.liveness.resumed(form)
            self.voters = {}
            for one in form.members:
                agent = self.voters[one.rank] = self.every[one.rank, one.incarnation].agent
                agent.voted = one.host
        if process.live == self.scenario.until:
            self.happens("last", process.machine)
        self.newest_step = process.live
        process.progress_ns = self.now_ns
        self.check_progress()
        if process.kept.sealed > self.kept.sealed or (place > self.newest_commit and process.kept.sealed != NO_STEP):
            self.keep(process.kept)
        self.liveness.committed(process)
        self.happens("commit", process.machine)

    def keep(self, kept: Durability) -> None:
        self.kept = kept
        self.keeping = {one.machine: (one.machine.boot, one.protocol.me.index) for one in self.sent.values()}

    def goodbye(self, process: Process) -> None:
        assert process.live == self.scenario.until, f"{self}: rank {process.rank} leaves at step {process.live}"
        self.left.add(process.rank)

    def stop(self, coordinator: Coordinator, exit_code: object, reason: str) -> None:
        """Check that the job had to stop."""
        machines = {m for m in self.machines if m.agent is not None and self.takes_part(m, coordinator.machine)}
        assert coordinator.job is not None
        slots, known = coordinator.job.ranks, coordinator.job.book.live()
        number = {m: m.agent.protocol.me.index for m in machines if m.agent is not None}
        members = [
            p
            for p in self.processes()
            if p.machine in machines
            and (p.incarnation, number[p.machine]) == (slots[p.rank].incarnation, slots[p.rank].host)
        ]
        homes = {p.machine for p in members}
        self.unasked = self.recoverable(machines, members) > self.recoverable(homes, members)
        step = max([self.recoverable(homes, members), *self.disk.steps])
        there = {machine for machine in machines if number[machine] in known}
        had_to = (
            step < self.scenario.alike
            or (self.left and step != self.scenario.until and not self.scenario.protect)
            or self.too_few(there, reason)
        )
        if "non-finite" in reason:
            repeats = any(bad.repeats and reason.startswith(f"step {bad.step} ") for bad in self.scenario.bad_steps)
            had_to = repeats and not self.scenario.skip_nonfinite
        assert exit_code == 2 or had_to, f"{self}: stopped although step {step} was available: {reason}"
        self.stopped = reason

    def too_few(self, machines: set[Machine], reason: str) -> bool:
        """Whether the job stops because no host took its ranks, and too few ranks are left."""
        if not self.scenario.min_ranks:
            return "no host became available" in reason
        places = sum(m.agent.capacity - m.agent.broken - m.agent.drained for m in machines if m.agent is not None)
        return places < self.scenario.min_ranks and ("no host became available" in reason or "is gone" in reason)

    def would_elect(self, machine: Machine) -> bool:
        """Whether all agents that can reach that machine would together elect its coordinator."""
        election = Election(machine.address)
        asking = [
            AgentCaller(m, 0, one.me, (), one.cluster, one.promised)
            for m in self.machines
            if m.agent is not None and self.takes_part(m, machine)
            for one in [m.agent.protocol]
        ]
        ports = {h.index: h.liveness_port for caller in asking for h in caller.cluster.hosts}
        election.dead = {index for index, liveness_port in ports.items() if self.refuses(machine, liveness_port)}
        if isinstance(move := election.next(asking), Ask):
            for caller in asking:
                caller.asked = caller.promised = move.term
            move = election.next(asking)
        return not isinstance(move, Try) or (move.claim is not None and self.would_grant(move.claim))

    def refuses(self, machine: Machine, liveness_port: str) -> bool:
        """Whether that machine can prove the agent's death by a refused connection."""
        other = self.machine_at(liveness_port)
        return self.reach(machine, other) and (other.agent is None or other.liveness_port != liveness_port)

    def quorum_is_left(self) -> bool:
        """Whether the live hosts of the newest membership that can reach each other have a quorum."""
        if self.newest_commit < 0:
            return False  # before the first generation only the first coordinator may decide
        numbers = {agent: number for number, agent in enumerate(dict.fromkeys(self.voters.values()))}
        voters = {rank: numbers[agent] for rank, agent in self.voters.items()}
        for machine in self.machines:
            if machine.agent is None or not machine.agent.protocol.cluster.members:
                continue
            if self.would_elect(machine):
                return True
            there = [
                m.agent.protocol.cluster for m in self.machines if m.agent is not None and self.takes_part(m, machine)
            ]
            if newest(there).generation > self.forms[self.newest_commit][0].generation:
                continue  # as far as they can determine, ranks act on a newer membership
            heard = {
                agent: n for agent, n in numbers.items() if agent.alive and self.takes_part(agent.machine, machine)
            }
            here = {number for agent, number in heard.items() if agent.protocol.me.index == agent.voted}
            dead = {n for agent, n in numbers.items() if not agent.alive and self.reach(agent.machine, machine)}
            if may_elect(voters, here, set(heard.values()) - here, dead, NO_VOTE if self.scenario.tie_log_ms else None):
                return True
        return False
