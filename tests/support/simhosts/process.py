"""A simulated rank. It uses the runtime's RankProtocol, and its steps and snapshots take time and memory."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from holdfast.ckpt.memory.arena import SPARES
from holdfast.proto.errors import Fenced
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import (
    Committed,
    Fence,
    Form,
    Goodbye,
    HeldBefore,
    Hello,
    Join,
    Ready,
    RestartPolicy,
    Restored,
    Suspect,
)
from holdfast.proto.planning.plan import INITIAL_PARTITION, Partition
from holdfast.proto.recovery.durability import STEP_MAX, Durability, Holdings, ParityProgress
from holdfast.runtime.base.rank.protocol import RankProtocol
from holdfast.runtime.base.snapshot.double_buffer import (
    barrier_decision,
    buffer_for_stop,
    choose_spare,
    former,
    free_buffer,
    handed_over,
)

from .network import MS, Client, S

if TYPE_CHECKING:
    from .services import Agent


class Process(Client):
    """One incarnation of a rank."""

    def __init__(self, agent: Agent, rank: int, incarnation: int) -> None:
        super().__init__(agent.machine)
        self.agent, self.rank, self.incarnation = agent, rank, incarnation
        self.live = 0 if incarnation == 0 or self.world.scenario.alike else NO_STEP
        self.address = agent.protocol.address
        self.dial = 0
        self.until = self.world.scenario.until
        self.is_stopping = False  # its host has got a stop signal
        self.waiting = False  # the snapshot of the live state has no main buffer yet
        # The host number in its environment is the one that the agent started with.
        hello = Hello(rank, incarnation, 1, agent.site, self.world.size, live_step=self.live)
        self.protocol = RankProtocol(replace(hello, policy=RestartPolicy(self.world.scenario.protect)))
        self.joined = 0  # newest generation that it joined
        self.form: Form | None = None  # the Form of its current generation
        self.ready = not self.world.elastic  # it has finished its setup
        self.partitions: tuple[Partition, ...] = (INITIAL_PARTITION,)  # the last is its own
        self.buffers, self.under = [NO_STEP, NO_STEP], [0, 0]  # its view of its snapshot buffers
        self.former: int | None = None  # the partition that the job switched from
        self.handover_step = NO_STEP
        self.broken = self.copying = self.leaving = False
        self.kept = Durability()
        self.parity_progress = ParityProgress()
        self.first = True
        self.progress_ns = self.world.now_ns
        self.began = 0  # first step of this generation
        self.tries = self.pauses = 0
        self.world.every[rank, incarnation] = self
        self.greeted = False  # it has connected to its agent
        self.world.happens("launch", self.machine)
        if agent.flaw == "setup":
            self.soon(lambda: agent.setup_fails(self), 100.0)
            return
        self.after(self.world.start_ns(), self.hello) if self.world.scenario.start_ns else self.hello()

    def hello(self) -> None:
        """The script has reached its Trainer."""
        if self.alive:
            self.greeted, self.address = True, self.agent.protocol.address
            self.world.happens("hello", self.machine)
            self.agent.run(self.agent.supervise)
            self.soon(self.connect, 40.0)
        if not self.ready:
            self.soon(self.come, 400.0)

    # ---- its stream

    def moved(self, address: str) -> None:
        """Its agent has sent it the leader's address."""
        if self.alive and self.greeted and address != self.address:
            self.address = address
            self.hang_up()
            self.connect()

    def connect(self) -> None:
        if not self.alive or self.pipe is not None:
            return
        coordinator = self.world.coordinator_at(self.address)
        if not self.world.reach(self.machine, self.world.machine_at(self.address)):
            self.connect_after(1 * S)
        elif coordinator is None:
            self.connect_after(250 * MS)
        else:
            self.open(coordinator, self.protocol.opened(self.unsent))

    def connect_after(self, delay_ns: int) -> None:
        self.dial += 1
        dial = self.dial
        self.after(delay_ns, lambda: self.connect() if self.dial == dial else None)

    def disconnected(self) -> None:
        self.connect_after(250 * MS)

    def say(self, message: Any) -> None:
        self.protocol.send(message)
        self.send(message)

    def on_order(self, order: Any) -> None:
        before = self.protocol.current
        self.act_on(self.protocol.on_order(order))
        if self.protocol.current > before:
            self.soon(lambda: self.enter(order))

    def act_on(self, order: Any) -> None:
        if isinstance(order, Fence):
            self.soon(self.join, 5.0)

    # ---- joining a generation

    def come(self) -> None:
        """The script has finished its setup and can train."""
        self.ready = True
        if self.protocol.target:
            self.join()
        elif self.alive:
            self.say(Ready())

    def join(self) -> None:
        generation = self.protocol.target
        if not self.alive or not self.ready or self.leaving or generation == self.joined:
            return
        self.form = None
        self.waiting = False
        if self.copying:
            self.soon(self.join)
            return
        assert generation > self.joined, f"{self.world}: rank {self.rank} joins {generation} after {self.joined}"
        self.joined = generation
        self.world.happens("join", self.machine)
        self.say(self.report(generation))

    def report(self, generation: int) -> Join:
        """The report with which it joins (worker.py)."""
        layers, partition, held = self.world.layers, self.partition, self.machine.held()
        self.buffers = list(self.machine.slots.get(self.rank, self.buffers)[:2])
        self.under = list(self.machine.under.get(self.rank, self.under)[:2])
        under = max(held, default=0)
        found = Join(
            self.rank,
            self.live,
            layers.peers(partition, self.rank),
            held.pop(under, {}),
            generation=generation,
            incarnation=self.incarnation,
            until=self.until,
            image_bytes=layers.image_bytes(partition, self.rank),
            parity=self.machine.held_parity(),
            disk=frozenset(self.world.disk.steps),
            compute="threads 2" if self.agent.flaw == "threads" else "threads 1",
            code='{"__main__": "2"}' if self.agent.flaw == "code" else '{"__main__": "1"}',
            libraries='{"numpy": "2"}' if self.agent.flaw == "library" else '{"numpy": "1"}',
        )
        if not self.world.elastic:
            return found
        stages = layers.home if self.rank == 0 else ()
        return replace(
            found.with_trainer(stages=stages, costs=layers.costs(partition, self.rank), replicates=not layers.zero),
            partitions=self.partitions,
            held_under=under,
            before=tuple(HeldBefore(number, slots) for number, slots in sorted(held.items())),
        )

    @property
    def partition(self) -> Partition:
        return self.partitions[-1]

    def follow(self, form: Form) -> None:
        """Switch to the Form's partition (Worker.enter, Engine.follow)."""
        before, self.partitions = self.partition, tuple(dict.fromkeys((form.kept, form.partition)))
        if before != form.partition:
            self.world.happens("follow", self.machine)
        if before.number != form.partition.number and self.live:
            self.live = self.live if self.world.layers.stays(before, form.partition, self.rank) else NO_STEP

    def enter(self, form: Form) -> None:
        """Wake the code that waits for a Form. A newer generation may have begun meanwhile."""
        try:
            entered = self.alive and self.protocol.formed(form.generation) is form
        except Fenced:
            return
        if not entered:
            return
        self.form = form
        self.progress_ns = self.world.now_ns
        self.broken, self.first, self.tries, self.pauses = False, True, 0, 0
        if form.solo:
            self.restore()
        else:
            self.soon(lambda: self.restore() if self.form is form else None, 10.0)

    def in_group(self) -> bool:
        protocol = self.protocol
        return self.alive and self.form is not None and protocol.current == protocol.target and not self.broken

    def fail(self, what: str) -> None:
        """Report broken communication or a missing source, so that a newer generation decides again."""
        if self.in_group():
            self.broken = True
            self.say(Suspect(self.protocol.current, what))

    def restore(self) -> None:
        if not self.in_group() or self.form is None:
            return
        form = self.form
        source = form.sources[self.rank]
        if form.fallback_step != NO_STEP:
            self.machine.keep = form.fallback_step
        self.handover_step = form.handover_step
        self.follow(form)
        self.world.happens("restore", self.machine)
        if source.kind == "live":
            assert self.live == form.resume_step, f"{self.world}: rank {self.rank} is at {self.live}, not {form}"
            self.restored(form)
        elif source.kind == "peer":
            self.soon(lambda: self.from_peer(form, source.peer), 20.0)
        elif source.kind == "disk":
            self.soon(lambda: self.from_disk(form), 50.0)
        elif source.kind == "snapshot":
            self.soon(lambda: self.from_here(form), 10.0)
        else:
            self.soon(lambda: self.rebuild(form, list(self.keepers(form))), 30.0)

    def keepers(self, form: Form) -> tuple[int, ...]:
        return self.world.layers.keepers(form.kept, form.partition, self.rank)

    def from_peer(self, form: Form, peer: int) -> None:
        if not self.in_group() or self.form is not form:
            return
        other = self.world.in_form(form, peer)
        there = other is not None and other.partition == form.partition and other.live == form.resume_step
        if other is not None and there and self.world.answers(self.machine, other.machine):
            assert self.rank in self.world.layers.peers(form.partition, peer), f"{self.world}: {peer} is no peer"
            self.live = form.resume_step
            self.restored(form)
        else:  # it may not have received the Form yet
            self.after(50 * MS, lambda: self.from_peer(form, peer))

    def rebuild(self, form: Form, slots: list[int]) -> None:
        if not self.in_group() or self.form is not form:
            return
        step, under = form.resume_step, form.kept.number
        slots = [slot for slot in slots if not self.machine.has(slot, step, under)]
        if not slots:
            self.from_here(form)
            return
        slot = slots[0]
        buffers = self.machine.slots.get(slot, [NO_STEP, NO_STEP])
        buffer = min((0, 1), key=lambda buffer: (buffers[buffer], buffer))
        if not self.machine.can_rebuild(slot, step, under):
            self.fail(f"slot {slot} cannot be rebuilt")
            return
        self.machine.put(slot, buffer, NO_STEP)
        self.world.happens("rebuild", self.machine)

        def whole() -> None:
            if self.alive and self.machine.can_rebuild(slot, step, under):
                self.machine.put(slot, buffer, step, under)
                if slot == self.rank:
                    self.buffers[buffer], self.under[buffer] = step, under
                self.world.rebuilt += 1
                self.world.copied(step)
                self.rebuild(form, slots)
            else:
                self.fail(f"slot {slot} cannot be rebuilt")

        self.soon(whole, 60.0)

    def from_here(self, form: Form) -> None:
        if not self.in_group() or self.form is not form:
            return
        if not all(self.machine.has(slot, form.resume_step, form.kept.number) for slot in self.keepers(form)):
            self.fail("no complete snapshot")
            return
        self.live = form.resume_step
        self.restored(form)

    def from_disk(self, form: Form) -> None:
        if self.in_group() and self.form is form:
            self.live = form.resume_step
            self.restored(form)

    def restored(self, form: Form) -> None:
        if form.solo:
            self.say(Restored(form.generation, self.live, restored_ns=self.world.now_ns))
            self.goodbye()
            return
        self.world.barrier(self, "gate", self.resumed)

    def resumed(self, kept: Durability) -> None:
        """Pass a generation's first barrier: drop newer snapshots, and snapshot this step if it is not held.

        As in BarrierRetention, the previous partition's snapshot stays until all ranks hold a step under the new one.
        """
        assert self.form is not None
        self.kept, before, now = kept, self.form.kept.number, self.partition.number
        self.former = former(list(zip(self.buffers, self.under, strict=True)), now, (self.live, before), kept.sealed)
        self.buffers = [step if step <= self.live else NO_STEP for step in self.buffers]
        self.clear_spares(lambda step: step > self.live)
        if before == now and self.live not in self.steps():
            self.snapshot(kept, must=True)
        self.say(Restored(self.form.generation, self.live, restored_ns=self.world.now_ns))
        self.step()

    # ---- steps

    def steps(self) -> list[int]:
        """The steps in its buffers under its current partition."""
        now = self.partition.number
        return [step if under == now else NO_STEP for step, under in zip(self.buffers, self.under, strict=True)]

    def keeps(self) -> Holdings:
        one, other = self.steps()
        same = self.form is not None and self.kept.placement == self.form.placement
        placement = self.form.placement if self.form is not None else 0
        state = (placement, one, other, self.machine.progress())
        stalled = bool(placement) and self.parity_progress.is_stalled(self.world.now_ns / 1e9, state)
        if stalled:
            self.handover_step = NO_STEP
            self.world.stalled_at = self.kept.sealed
        known = self.kept.protected if same else NO_STEP
        return Holdings(one, other, *self.machine.page(), self.world.disk.due(), known, stalled)

    def step(self) -> None:
        form = self.form
        if not self.is_stopping:
            self.after(self.world.step_ns(), lambda: self.arrive(form))

    @property
    def decided(self) -> int:
        return STEP_MAX

    def on_stop_request(self) -> None:
        """Its heartbeat during a stop (Snapshots._stopped)."""
        self.is_stopping = True
        if self.waiting and not self.copying and self.in_group():
            buffer = buffer_for_stop(self.steps(), self.decided, self.world.disk.spared(self.steps(), self.kept))
            if buffer is not None:
                self.waiting = False
                self.copy(buffer, self.kept)

    def arrive(self, form: Form | None) -> None:
        if not self.in_group() or self.form is not form:
            return
        self.waiting = False
        if self.copying:
            self.soon(lambda: self.arrive(form))
        elif self.live < self.until:
            self.world.barrier(self, f"step {self.live + 1}", self.commit)
        else:
            self.world.barrier(self, f"finish {self.tries} {self.pauses}", self.finish)

    def commit(self, kept: Durability) -> None:
        assert self.form is not None
        self.live += 1
        self.world.committed(self, self.form)
        self.began = self.live if self.first else self.began
        first = self.first or kept.protected_under() != self.kept.protected_under()
        first = first or self.kept.sealed < self.began <= kept.sealed
        if self.first or (self.rank == 0 and (first or self.live % 8 == 0)):
            protected = kept.protected_under(), kept.protected
            self.say(Committed(self.form.generation, self.live, 1.0, self.first, *protected, self.world.now_ns))
        self.heard(kept)
        self.first = False
        self.drop_foreign(kept)
        self.snapshot(kept)
        self.step()

    def heard(self, kept: Durability) -> None:
        """Apply a barrier's report of what all ranks hold."""
        self.kept, self.former = kept, self.former if kept.sealed == NO_STEP else None
        if kept.protected != NO_STEP:
            self.handover_step = NO_STEP

    def snapshot(self, kept: Durability, *, must: bool = False) -> None:
        keep = barrier_decision(self.steps(), self.live, kept, must=must, former=self.former)
        contents = list(zip(self.buffers, self.under, strict=True))
        retained = handed_over(contents, self.partition.number, self.handover_step, self.former)
        buffer = free_buffer(self.steps(), keep, retained)
        self.waiting = buffer is None
        if buffer is None:
            self.overflow(kept)
        else:
            self.copy(buffer, kept)

    def drop_foreign(self, kept: Durability) -> None:
        """Drop what a recovery has left here for the ranks of other hosts (Arenas.drop_foreign)."""
        if self.form is None or kept.reached() <= self.form.resume_step:
            return
        hosts = {member.rank: member.host for member in self.form.members}
        for slot, steps in self.machine.slots.items():
            if hosts.get(slot, hosts[self.rank]) != hosts[self.rank]:
                for buffer, step in enumerate(steps):
                    if step < kept.reached():
                        self.machine.put(slot, buffer, NO_STEP)

    def copy(self, buffer: int, kept: Durability) -> None:
        self.clear_spares(lambda step: step <= kept.sealed)
        self.buffers[buffer], self.under[buffer] = NO_STEP, self.partition.number
        self.machine.put(self.rank, buffer, NO_STEP)
        self.copying, step, under = True, self.live, self.partition.number
        if kept.protected != NO_STEP:
            self.machine.keep = kept.protected

        def whole() -> None:
            if self.alive:
                self.machine.put(self.rank, buffer, step, under)
                self.buffers[buffer], self.copying = step, False
                self.world.copied(step)

        delay_ns = self.machine.copy_delay_ns
        self.after(delay_ns, whole) if delay_ns else self.soon(whole, self.world.copy_ms)

    def spares(self) -> dict[int, int]:
        """The step in each spare buffer that its machine has memory for. Machines differ in their number of spares."""
        held = self.machine.slots.get(self.rank)
        count = min(len(SPARES), (self.world.seed + self.machine.number * (self.world.seed % 2)) // 2 % 4)
        return {spare: held[spare] if held else NO_STEP for spare in SPARES[:count] if self.world.has_spare_buffers}

    def clear_spares(self, stale: Callable[[int], bool]) -> None:
        for spare, step in self.spares().items():
            if step != NO_STEP and stale(step):
                self.machine.put(self.rank, spare, NO_STEP)

    def overflow(self, kept: Durability) -> None:
        """Use a spare buffer, because both regular ones are needed (Snapshots.submit)."""
        spare, step, under = choose_spare(self.spares(), kept), self.live, self.partition.number
        if spare is None:
            self.world.skipped += 1
            return
        self.clear_spares(lambda held: held <= kept.sealed)
        self.machine.put(self.rank, spare, NO_STEP)
        self.copying = True
        self.world.spared += 1

        def whole() -> None:
            if self.alive:
                self.machine.put(self.rank, spare, step, under)
                self.copying = False

        self.soon(whole, self.world.copy_ms)

    def finish(self, kept: Durability) -> None:
        """Leave only once the last state is snapshotted on all ranks and has parity."""
        self.heard(kept)
        self.handover_step = NO_STEP
        if kept.sealed != self.until and self.tries < 3:
            self.tries += 1
            if self.until not in self.steps():
                self.snapshot(kept, must=True)
            self.arrive(self.form)
        elif kept.placement and kept.protected < self.until and self.pauses < 60:
            self.pauses += 1
            form = self.form
            self.after(50 * MS, lambda: self.arrive(form))
        else:
            self.goodbye()

    def goodbye(self) -> None:
        self.say(Goodbye(self.protocol.current, self.live))
        self.leave()

    def leave(self, most_ns: int = 20 * MS) -> None:
        self.leaving = True
        self.world.goodbye(self)
        self.world.happens("goodbye", self.machine)
        self.after(self.world.chance.randrange(most_ns), lambda: self.end(finished=True))

    # ---- exit

    def reset_connections(self) -> None:
        if self.form is not None:
            self.world.reset_peers(self, self.form)

    def end(self, *, finished: bool = False, power: bool = True) -> None:
        """End the process. With `power`, its kernel notifies the other ends of its connections."""
        if not self.alive:
            return
        self.alive = False
        self.hang_up(power=power)
        if power and not finished:
            self.reset_connections()
        if finished:
            self.agent.run(lambda: self.agent.finished_rank(self))
