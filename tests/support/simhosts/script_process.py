"""A simulated rank of a `protect()` script, after runtime/protect/{loop,snapshots,guard}.py.

    setup ─▶ meet in a store ─▶ join ─▶ restore ─▶ steps: all-reduce, wait for the copy, commit ─▶ last snapshot ─▶ exit

Unlike a Trainer's rank, it ignores a fence once it trains. It has no timeouts in stores
and collectives, so a job that would need one of torch's counts as hung.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from holdfast.launcher.messages import LEASE_NS
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lost_peer import NEWS_LEASES
from holdfast.proto.messages.fingerprint import WEIGHTS, Fingerprint
from holdfast.proto.messages.rank import (
    Committed,
    Fence,
    Form,
    Join,
    NonFinite,
    Restored,
    RetentionDecision,
    ScriptJoin,
    SnapshotReport,
)
from holdfast.proto.recovery.durability import Durability
from holdfast.runtime.base.snapshot.double_buffer import free_buffer
from holdfast.runtime.protect.snapshot.retention import (
    FINISH_S,
    PAUSE_S,
    SOON_S,
    first_decision,
    worth_waiting,
)

from .network import MS, Call, S
from .process import Process

if TYPE_CHECKING:
    from .script_agent import ScriptAgent


class ScriptProcess(Process):
    """One incarnation of a rank."""

    def __init__(self, agent: ScriptAgent, rank: int, incarnation: int) -> None:
        self.order = agent.order  # determines its store
        self.group: list[ScriptProcess] = []  # the processes that its process group connects
        self.training = False
        self.keep = RetentionDecision()
        self.spared = False
        self.late = False
        self.superseded: list[int] = []
        self.on_retention: Call | None = None
        super().__init__(agent, rank, incarnation)

    def later(self, delay_ns: int, call: Call) -> None:
        """Continue the main thread, unless it has left this generation by then."""
        form = self.form
        self.after(delay_ns, lambda: call() if self.in_group() and self.form is form else None)

    def in_group(self) -> bool:
        return self.alive and self.form is not None and not self.broken

    # ---- setup

    def hello(self) -> None:
        reach_protect = super().hello
        setup_ms = 150.0 if self.incarnation and not self.order.warm else 5.0  # both APIs begin to train at once
        self.soon(lambda: self.world.stores.meet(self, self.order.store, 0, reach_protect), setup_ms)

    def peer_exited(self) -> None:
        """A collective raises. The error ends the process."""
        group = self.group

        def exit_with_error() -> None:
            if self.alive and self.group is group:
                self.end()
                self.agent.soon(lambda: self.agent.rank_died(self), 15.0)

        self.after(NEWS_LEASES * LEASE_NS, exit_with_error)

    # ---- joining a generation

    def act_on(self, order: Any) -> None:
        match order:
            case Fence():
                rebuilds = self.form and not self.training and self.form.sources[self.rank].kind == "parity"
                self.broken = bool(self.broken or rebuilds)
                self.soon(self.join, 5.0)
            case RetentionDecision():
                self.keep = order
                self.kept = Durability(order.sealed, order.protected, order.placement, order.due)
                self.start_if_free()
                if self.on_retention is not None:
                    self.later(int(PAUSE_S * S) if self.waiting else 0, self.on_retention)
                    self.on_retention = None

    def join(self) -> None:
        if not self.in_group():
            self.waiting = False
            self.training = False
            self.on_retention = None
            super().join()

    def report(self, generation: int) -> Join:
        if self.incarnation:
            self.live = NO_STEP
        return replace(super().report(generation), until=0, of_script=ScriptJoin(snapshot_every=1))

    def restore(self) -> None:
        if self.form is None or not self.in_group():
            return
        if self.form.fresh:
            self.live = 0
        super().restore()

    def restored(self, form: Form) -> None:
        self.training = True
        self.superseded = [buffer for buffer, step in enumerate(self.buffers) if step > self.live]
        self.buffers = [step if step <= self.live else NO_STEP for step in self.buffers]
        self.clear_spares(lambda step: step > self.live)
        self.keep = first_decision(self.live, self.buffers, form.placement)
        self.kept = Durability()
        self.late = False
        self.say(Restored(form.generation, self.live, restored_ns=self.world.now_ns))
        self.world.stores.all_reduce(self, "buckets", self.step)

    # ---- steps

    def step(self) -> None:
        if self.live == self.until:
            self.later(int(FINISH_S * S), self.goodbye)
            self.complete()
            return

        def reduced() -> None:
            self.update(self.world.now_ns + int(SOON_S * S))

        if not self.is_stopping:
            self.later(self.world.step_ns(), lambda: self.world.stores.all_reduce(self, "gradients", reduced))

    @property
    def decided(self) -> int:
        return self.keep.decided

    def update(self, until_ns: int) -> None:
        """Wait for the previous state's copy, then apply the step and commit it."""
        assert self.form is not None
        while self.superseded:
            self.machine.put(self.rank, self.superseded.pop(), NO_STEP)
        waits = self.waiting and not self.late and worth_waiting(self.live, self.keep, self.keeps())
        if waits or self.copying:
            self.late |= waits and self.world.now_ns > until_ns
            self.later(8 * MS, lambda: self.update(until_ns))
            return
        self.waiting = False
        generation = self.form.generation
        step = self.live + 1
        finite = step in self.form.skipped_steps or not self.world.spoils(self, step)
        report = NonFinite(generation, step, "weight", step, may_skip=self.world.scenario.skip_nonfinite)
        if finite or step > max([self.form.suspect_step, *self.form.skipped_steps]):  # a redo checks before it commits
            self.live = step
            self.world.committed(self, self.form)
            if self.first or (self.rank == 0 and step % 8 == 0):
                protected = self.kept.protected_under(), self.kept.protected
                self.say(Committed(generation, step, 1.0, self.first, *protected, self.world.now_ns))
            self.first = False
            self.drop_foreign(self.kept)
            fingerprint = Fingerprint(generation, step, {WEIGHTS: step}, passive=self.world.scenario.passive)
            self.say(replace(self.holds(step - 1), fingerprint=fingerprint))
        if not finite:
            self.say(report)
            return
        self.waiting = True
        self.spared = False
        self.start_if_free()
        self.step()

    def holds(self, step: int, *, last: bool = False) -> SnapshotReport:
        now = self.keeps()
        steps = frozenset(now[:2]) - {NO_STEP}
        holds = SnapshotReport(self.joined, step, steps, now.placement, now.parity, now.due, now.protected, last)
        return replace(holds, stalled=bool(now.stalled))

    def start_if_free(self) -> None:
        if not self.waiting or not self.alive:
            return
        buffer = free_buffer(self.buffers, self.keep, self.former)
        if self.copying:
            self.soon(self.start_if_free)
        elif buffer is not None:
            self.waiting = False
            self.late = False
            self.copy(buffer, self.kept)
        elif not self.spared and self.keep.decided >= self.live - 1:
            self.spared = True
            self.overflow(self.kept)

    def complete(self) -> None:
        """Repeat the last report until the last step is decided (ScriptRetention.complete)."""
        if self.copying:
            self.later(8 * MS, self.complete)
        elif self.keep.decided >= self.until:
            self.goodbye()
        else:
            self.on_retention = self.complete
            self.say(self.holds(self.until - self.waiting, last=True))

    def goodbye(self) -> None:
        self.leave(self.world.chance.choice((5 * MS, 500 * MS)))  # some ranks save the model

    def reset_connections(self) -> None:
        self.world.stores.exited(self)
