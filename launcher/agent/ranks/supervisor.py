"""The supervisor: what happens when a rank of this host says hello, dies or hangs, or an order comes.

    torch's main thread ── attach, view, freeze, close ──▶ ┌────────────┐ ◀── agent socket, watcher tick
    coordinator session ── orders ──────────────────────▶ │ Supervisor │ ──▶ zygote, coordinator, session
                                                           └────────────┘
Everything but the four calls of the main thread runs in the loop's thread. One lock is held by both for the
slots, torch's handler table and its worker ids. Invariants:

* after `freeze` returns no process is put into a slot any more: shutdown never races a replacement;
* a lost process is fenced (killed, connection closed, lease page dropped) before its slot is given away;
* a job none of whose ranks ever said hello is torchrun's alone: nothing here touches its ranks.

Not here: where processes come from, and the standbys (starter.py); what is done to all slots alike (watcher.py).
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
import traceback
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from holdfast.proto import exit_codes as exits
from holdfast.proto.channel import VIA
from holdfast.proto.errors import ConfigError, HoldfastError, JobFailed, TryAgain
from holdfast.proto.faults import FaultKind
from holdfast.proto.lease import LET_GO, Word
from holdfast.proto.messages import (
    Adopt,
    AgentFailed,
    Announce,
    HeldBefore,
    InjectOrder,
    JobDone,
    RankStarted,
    Retire,
    Retired,
    StopJob,
)

from ...messages import AgentOrder, Topology
from ...options import JobOptions
from ...processes import RankHandler, kill_sessions, reap_orphans, tell
from ..control.client import CoordinatorSession
from ..event_loop import Loop
from ..exit_code import JobInterrupted
from .exit_reason import OUT_OF_MEMORY, OomKills, Raised
from .failure_detector import Death, Health, Refuse, Verdict, decide_replacement
from .rank_socket import AgentSocket, Welcome
from .spawner import Program, Started, Starter
from .watcher import TICK_S, Page, Slot, SlotState, Watcher, describe_end, exit_of

HOUSEKEEPING_S: Final = 1.0
UNKILLABLE_S: Final = 30.0
GONE_S: Final = 120.0  # a host without ranks waits so long for a coordinator that does not answer
HEARD_S: Final = 30.0  # longest wait of a host that refuses the job until the coordinator has stopped all of them
LAST_WORD_S: Final = 5.0  # ranks have ended well: longest wait for what the coordinator has to say about it
DEVICE_GONE: Final = f"exit {os.EX_UNAVAILABLE}"  # what a script's own check may say
QUIET_WAIT_NS: Final = 30_000_000_000
STALL_NS: Final = 90_000_000_000  # ranks of one host that all wait for so long wait for nobody


@dataclass(frozen=True, slots=True)
class JobView:
    """What the main thread must know of a managed job."""

    managed: bool
    ended: bool  # nothing left to watch: all finished, or one lost for good
    stop: HoldfastError | None
    good: bool = False  # every rank of the job has finished, wherever it ran


class Supervisor:
    """See the module's docstring."""

    def __init__(self, loop: Loop, session: CoordinatorSession, options: JobOptions, host: str) -> None:
        self._loop = loop
        self._session = session
        self._budget = options.budget
        self._host = host
        self._lock = threading.RLock()
        self._frozen = True
        self._managed = False
        self._stop: HoldfastError | None = None
        self._refusal: ConfigError | None = None  # why this host cannot run the job
        self.watcher = Watcher(options.limits)
        self._handlers: dict[int, Any] = {}  # the two tables of torch's agent: a new process appears in both at once
        self._workers: list[Any] = []
        self._corpses: list[Any] = []
        self._sessions: set[int] = set()
        self._used = 0
        self._best_step = -1
        self._trainer = 1
        self._together = False  # a script with a loop of its own: if one rank is lost, all start anew
        self._refused_at = 0.0
        self._relay = ""
        self._quiet_told = False
        self._link = AgentSocket(loop, on_hello=self._on_hello, on_message=self._on_message)
        self.starter = Starter()
        self._raised = Raised()
        self._oom = OomKills()
        self._service_pids: Callable[[], list[int]] = list
        self._shrinks = options.min_ranks > 0  # the job may go on with fewer ranks
        self._several = False  # hosts, or a rank that torch has started is gone: its tables do not tell the job's end
        self._done = False
        self._finished_at = 0.0
        self._early: list[Any] = []  # orders that came before the ranks were there
        self._fence_s = 0.0
        self.template: Program | None = None  # how a rank of another host is started here
        self.on_topology: Callable[[Topology], None] = lambda told: None
        self.on_process: Callable[[Slot, Program], None] = lambda slot, program: None  # it has taken the slot
        self.on_trainer: list[Callable[[int], None]] = []
        self.on_checkpoints: Callable[[str, int | None], None] = lambda folder, every: None  # a script asks for them
        self.held: Callable[[], tuple[HeldBefore, ...]] = tuple  # what the snapshot manager has of ranks
        self.attached = False  # whether every rank that torch has started is known here

    # ---- main thread --------------------------------------------------------------------------------

    def listen(self, name: str, service_pids: Callable[[], list[int]]) -> None:
        """Open the agent socket, before the loop starts. `service_pids`: children that others wait for."""
        self._service_pids = service_pids
        self._link.listen(name)
        self._loop.later(HOUSEKEEPING_S, self._housekeep)

    def attach(self, handlers: dict[int, Any], workers: list[Any], programs: dict[int, Program], epoch: int) -> None:
        """torch has started (or restarted) all ranks; `epoch` is their common incarnation."""
        with self._lock:
            self._handlers, self._workers = handlers, workers
            self.starter.programs = programs
            self.starter.forget()
            self.watcher.close()
            self._managed = False
            now_ns = time.monotonic_ns()
            for local_rank, handler in handlers.items():
                rank = int(workers[local_rank].global_rank)
                slot = Slot(local_rank, rank, Page.create(now_ns, 0), handler.proc, epoch)
                slot.open(self.watcher.clock_ns)
                self.watcher.slots[local_rank] = slot
                self._tell_started(slot, "standby" if isinstance(handler, RankHandler) else "fresh")
            self._begin()

    def several_hosts(self, fence_s: float) -> None:
        """This is one host of several: it ends with the job, and its ranks end after so long without a coordinator."""
        self._several, self._fence_s = True, fence_s

    def stand_by(self, template: Program) -> None:
        """A host without ranks of its own, until it is given some."""
        with self._lock:
            self.template = template
            self._begin()
            self._begin_watching()

    def view(self) -> JobView:
        """State of the job, consistent while the caller holds `locked()`."""
        states = {slot.state for slot in self.watcher.slots.values()}
        finished = not self._several and states == {SlotState.FINISHED}
        ended = SlotState.REFUSED in states or (finished and self._all_is_said())
        return JobView(self._managed, ended, self._stop, good=self._several and self._done)

    def _all_is_said(self) -> bool:
        """Whether the coordinator's last lines are here: that a run was not exact must be told, however busy we are."""
        self._finished_at = self._finished_at or time.monotonic()
        return self._done or time.monotonic() - self._finished_at > LAST_WORD_S

    @property
    def finished(self) -> bool:
        """Whether every rank has ended well, here and elsewhere."""
        states = {slot.state for slot in self.watcher.slots.values()}
        return self._done if self._several else states == {SlotState.FINISHED}

    @property
    def step(self) -> int:
        """The newest step that a rank of this host had reached when one of them last ended; -1 for none."""
        return self._best_step

    @property
    def has_ranks(self) -> bool:
        """Whether this host was given any."""
        return bool(self.watcher.slots)

    @property
    def managed(self) -> bool:
        """Whether a rank of the job has said hello, here or elsewhere (any thread)."""
        return self._managed

    def rank_pids(self) -> list[int]:
        """Processes of this host's ranks (any thread)."""
        return [slot.proc.pid for slot in list(self.watcher.slots.values())]

    def stopped_ranks(self) -> list[int]:
        """Ranks whose processes the kernel shows as stopped (any thread)."""
        return [slot.rank for slot in list(self.watcher.slots.values()) if slot.is_stopped()]

    def locked(self) -> threading.RLock:
        """The lock under which torch's tables do not change."""
        return self._lock

    def freeze(self) -> None:
        """No replacement from now on. When this returns, none is under way either."""
        with self._lock:
            self._frozen = True
            if self._managed:
                for slot in self.watcher.slots.values():
                    slot.resume()  # a stopped process would make the shutdown wait for its timeout

    def keep_training(self) -> None:
        """Ranks that got the host's stop signal too are to ignore it: the agent ends them."""
        with self._lock:
            for slot in self.watcher.slots.values():
                slot.page.lease.set(Word.HOLD, LET_GO)

    def close(self) -> None:
        """Once torch has ended the ranks and the loop has stopped: end what is left, free everything."""
        with self._lock:
            self._frozen = True
        self.starter.close()
        self._link.close()
        self.watcher.close()
        deadline = time.monotonic() + 2.0
        while kill_sessions(self._sessions) and time.monotonic() < deadline:
            self._reap()
        for corpse in self._corpses:
            corpse.poll()
        self._reap()

    # ---- ranks --------------------------------------------------------------------------------------

    def _on_hello(self, rank: int, incarnation: int, pid: int) -> Welcome | None:
        with self._lock:  # held while torch starts the ranks: a quick one is not refused, it waits
            for slot in self.watcher.slots.values():
                if (slot.rank, slot.incarnation, slot.state) == (rank, incarnation, SlotState.RUNNING):
                    self._begin_watching()
                    slot.hello = True
                    return Welcome(slot.local_rank, {"coordinator": self._way()}, slot.page.fd)
        return None

    def _begin_watching(self) -> None:
        if not self._managed:
            self._managed = True
            if not self._budget and not self._shrinks:  # recipes for torchrun often spell out its default
                tell("warning: with --max-restarts 0 the first rank that dies ends the job; leave it out to recover")
            self._loop.every(TICK_S, self._tick)
            self._obey_early()

    def _on_message(self, local_rank: int, message: dict[str, Any]) -> None:
        if "config_error" in message:
            self._end_job(ConfigError(str(message["config_error"])))
        slot = self.watcher.slots[local_rank]
        if "raised" in message:
            self._raised.heard(slot.rank, message["raised"], self.starter.programs[local_rank].stderr)
        if "done" in message:
            slot.done = message["done"]
        if "checkpoints" in message:
            self.on_checkpoints(*message["checkpoints"])
        if "together" in message:
            self._together = True
        if "imports" in message:
            self.starter.learn(local_rank, message["imports"], message["environment"], len(self.watcher.slots))
        if "trainer" in message:
            slot.done, slot.trainer = False, int(message["trainer"])
            self._at_trainer(slot.trainer)

    def _at_trainer(self, number: int) -> None:
        """A rank is at that trainer of the script; the steps of a new one, and who died at them, are counted anew."""
        if number > self._trainer:
            self._trainer, self._best_step = number, -1
            for slot in self.watcher.slots.values():
                slot.deaths.clear()
            for follow in self.on_trainer:
                follow(number)

    def on_coordinator_moved(self, address: str) -> None:
        """The coordinator in charge listens there from now on."""
        self.starter.coordinator = address
        self._link.push({"coordinator": self._way()})

    def relay_by(self, address: str) -> None:
        """This host's own coordinator listens there: the ranks reach the one in charge by it."""
        self._relay = address
        self._link.push({"coordinator": self._way()})

    def _way(self) -> str:
        leader = self.starter.coordinator
        return leader if self._relay in ("", leader) else f"{self._relay}{VIA}{leader}"

    def _tick(self) -> None:
        now_ns = time.monotonic_ns()
        self.watcher.advance(now_ns)
        with self._lock:
            if self._frozen or not self._managed:
                return
            for slot, verdict in list(self.watcher.verdicts()):
                self._lost(slot, verdict, now_ns)
            self._serve_waiting()
            self.starter.refill_if_due()
        silence_s = self._session.silence_s if self._several else 0.0
        if silence_s > self._fence_s and self.watcher.slots:
            self._fence(f"no coordinator was heard for {silence_s:.1f} s")
        if silence_s > GONE_S and not self._done:
            self._end_job(
                JobInterrupted(f"no coordinator was heard for {silence_s:.0f} s: the job has ended, or is out of reach")
            )

    def _lost(self, slot: Slot, verdict: Verdict, now_ns: int) -> None:
        """A slot's process is dead, dying, or about to be killed. The coordinator hears of it first."""
        self._link.drain(slot.local_rank)  # what it said last may be why it ended
        if self._stop is not None:
            return
        if verdict.reason == "SIGKILL" and not slot.injected and self._oom.one_more():
            verdict = Verdict(verdict.health, OUT_OF_MEMORY)
            tell(f"rank {slot.rank} was {OUT_OF_MEMORY}")
        exited = exit_of(slot, verdict, now_ns)
        if verdict.proof:
            tell(describe_end(verdict, exited))
        self._session.say(exited)
        there = [s.live_step for s in self.watcher.slots.values() if s.trainer == self._trainer]
        self._best_step = max([self._best_step, *there])
        if verdict.health is Health.FINISHED:
            slot.state = SlotState.FINISHED
            slot.close()
            return
        slot.kill()
        self._link.drop(slot.local_rank)
        raised = self._raised.take(slot.rank)
        if self._together and any(other.state is SlotState.LOST for other in self.watcher.slots.values()):
            slot.state = SlotState.LOST  # by the loss of another one, and that counts
            return
        slot.deaths.append(Death(self._best_step, verdict.reason, slot.injected, raised))
        decision = decide_replacement(slot.rank, slot.deaths, self._used, self._budget)
        if self._shrinks and verdict.reason == DEVICE_GONE:
            decision = Refuse(f"rank {slot.rank} says that its device is gone")
        if isinstance(decision, Refuse) and self._shrinks:
            tell(decision.reason)
            self._retire(slot)
            slot.broken = True
            self._session.say(AgentFailed(decision.reason, rank=slot.rank, held=self.held()))
            return
        if isinstance(decision, Refuse):
            slot.state, self._refused_at = SlotState.REFUSED, time.monotonic()
            self._session.say(AgentFailed(decision.reason))
            if slot.adopted or (raised and not self._several):  # torch knows nothing of it, or nothing more to say
                self._end_job(JobFailed(decision.reason))
            else:
                tell(decision.reason)
            return
        self._used += 1
        if self._together:
            slot.state = SlotState.LOST
            return
        slot.state = SlotState.REPLACING
        self._replace(slot)

    def _replace(self, slot: Slot) -> None:
        if self._together and slot.proc.poll() is None:
            return  # it holds memory, of a device too, until it has ended
        started = self.starter.launch(slot)
        if started is not None:
            self._install(slot, started)

    def _serve_waiting(self) -> None:
        """Slots that wait for a fork get it if it has come, or a fresh process if that took too long."""
        for slot in self.watcher.slots.values():
            if slot.state is SlotState.REPLACING:
                self._replace(slot)

    def _install(self, slot: Slot, started: Started) -> None:
        """Give the slot to the new process: in torch's tables, in ours, and in what others are told."""
        handler = started.handler
        if not slot.adopted:
            old, self._handlers[slot.local_rank] = self._handlers[slot.local_rank], handler
            self._workers[slot.local_rank].id = handler.proc.pid
            for log in filter(None, (old._stdout, old._stderr)):
                log.close()
        self.starter.programs[slot.local_rank].keep_error_file(slot.incarnation)
        self._corpses.append(slot.proc)
        slot.give_to(handler.proc, self.watcher.clock_ns)
        self._tell_started(slot, started.source)
        self.starter.refill_after(slot)

    def pids(self) -> list[int]:
        """Processes that run as ranks now, and those that may be the next."""
        with self._lock:
            return [slot.proc.pid for slot in self.watcher.running()] + self.starter.pids

    def _tell_started(self, slot: Slot, source: str) -> None:
        self._sessions.add(slot.proc.pid)
        self._session.say(RankStarted(slot.rank, slot.incarnation, slot.proc.pid, source, self.starter.store))
        self.on_process(slot, self.starter.programs[slot.local_rank])

    # ---- orders of the coordinator (posted by the session's thread) --------------------------------

    def on_order(self, order: AgentOrder) -> None:
        """An order came (any thread)."""
        self._loop.post(lambda: self._obey(order))

    def _obey(self, order: AgentOrder) -> None:
        with self._lock:
            # One that comes while the ranks are being started counts as well, a stop at once: nobody says it twice.
            if isinstance(order, Adopt) and not self._managed:
                self._early.append(order)  # the script may be torchrun's alone
            elif not self._frozen or isinstance(order, StopJob):
                self._obey_locked(order)
            elif not self.attached:
                self._early.append(order)

    def _begin(self) -> None:
        """The ranks that this host begins with are known."""
        self._frozen, self.attached = False, True
        self._obey_early()

    def _obey_early(self) -> None:
        early, self._early = self._early, []
        for order in early:
            self.on_order(order)

    def _obey_locked(self, order: AgentOrder) -> None:
        match order:
            case InjectOrder(rank, kind):
                self._inject(rank, kind)
            case StopJob(reason=reason, interrupted=True):
                self._end_job(self._refusal or JobInterrupted(reason))
            case StopJob(exit_code, reason):
                kind_of_end = {exits.USAGE: ConfigError, exits.AGAIN: TryAgain}.get(exit_code, JobFailed)
                self._end_job(self._refusal or kind_of_end(reason))
            case Announce(line):
                tell(line)
            case Adopt():
                self._adopt(order)
            case Retire(_, rank, incarnation):
                for slot in [slot for slot in self.watcher.slots.values() if slot.rank == rank]:
                    if slot.incarnation <= incarnation and slot.state is not SlotState.RETIRED:
                        self._retire(slot)
                if self._together:
                    self._session.say(Retired(self.held()))
            case Topology():
                self.on_topology(order)
            case JobDone():
                self._done = True

    def _adopt(self, order: Adopt) -> None:
        """Start a process for a rank of a lost host, or for any rank if all start anew."""
        rank, incarnation = order.rank, order.incarnation
        template = self.template or next(iter(self.starter.programs.values()), None)
        slots = list(self.watcher.slots.values())
        known = next((slot for slot in slots if slot.rank == rank and slot.state is not SlotState.RETIRED), None)
        if template is None or (known is not None and known.incarnation >= incarnation):
            return
        if order.together:
            self._together = True
            self.starter.meet(order.store or self.starter.open_store(self._session.own_address), order)
            if known is not None:
                self._start_anew(known, incarnation)
                return
        # The place of one that has left: its device is free, unless it was lost with it.
        free = sorted([s for s in slots if s.state is SlotState.RETIRED], key=lambda s: (s.broken, s.rank != rank))
        place = known or next(iter(free), None)
        local_rank = place.local_rank if place is not None else 1 + max(self.watcher.slots, default=-1)
        fired = max((s.page.lease.get(Word.FIRED_MASK) for s in slots if s.rank == rank), default=0)
        slot = Slot.vacant(local_rank, rank, incarnation - 1, time.monotonic_ns(), fired)
        self.starter.programs[local_rank] = template.for_adopted(rank, local_rank)
        self.watcher.slots[local_rank] = slot
        tell(f"rank {rank} goes on here")
        self._replace(slot)

    def _end_process(self, slot: Slot) -> None:
        if slot.state is SlotState.RUNNING:
            slot.kill()
            self._link.drop(slot.local_rank)
            self._corpses.append(slot.proc)

    def _retire(self, slot: Slot) -> None:
        """The job goes on without it."""
        self._end_process(slot)
        slot.close()
        slot.state, self._several = SlotState.RETIRED, True

    def _start_anew(self, slot: Slot, incarnation: int) -> None:
        """Its process ends, if there is one, and another one begins when it has."""
        self._end_process(slot)
        slot.state, slot.incarnation = SlotState.REPLACING, incarnation - 1
        self._replace(slot)

    def fence(self, reason: str) -> None:
        """This host was given up, or cannot know: its ranks end (any thread)."""
        self._loop.post(lambda: self._fence(reason))

    def end(self, error: HoldfastError) -> None:
        """This host ends with that error (any thread)."""
        self._loop.post(lambda: self._end_job(error))

    def refuse(self, reason: str) -> None:
        """The job cannot be run like this on this host (any thread)."""
        # It ends with the others: if it went before they knew, they would take it for lost, and go on without it.
        self._refusal = ConfigError(reason)
        self._session.say(AgentFailed(reason, waits=True))
        self._loop.post(lambda: self._loop.later(HEARD_S, lambda: self._end_job(ConfigError(reason))))

    def _fence(self, reason: str) -> None:
        with self._lock:
            if self._frozen:
                return
            if self.watcher.slots:
                tell(f"{reason}: the ranks of this host end, it waits to be given others")
            for slot in self.watcher.slots.values():
                self._end_process(slot)
            self.template = self.template or next(iter(self.starter.programs.values()), None)
            self.watcher.close()
            self.starter.forget()
        self._session.fenced(self.held())

    def _inject(self, rank: int, kind: str) -> None:
        slot = next((slot for slot in self.watcher.running() if slot.rank == rank), None)
        if slot is None or kind.upper() not in FaultKind.__members__:
            tell(f"fault {kind!r} for rank {rank} not injected: no such rank or kind")
            return
        slot.inject(FaultKind[kind.upper()])

    def _end_job(self, error: HoldfastError) -> None:
        if self._stop is None:  # every rank reports the same mistake: it is told once
            self._stop = error

    # ---- housekeeping -------------------------------------------------------------------------------

    def on_pool_change(self) -> None:
        """A standby came or went."""
        with self._lock:
            if not self._frozen:
                self._serve_waiting()

    def on_crash(self, error: BaseException) -> None:
        """A callback raised: a bug of ours. The job ends in order instead of hanging."""
        if self._stop is None:
            with contextlib.suppress(OSError, ValueError):  # as in tell()
                traceback.print_exception(error)
        self._end_job(JobFailed(f"the agent failed: {type(error).__name__}: {error}", host=self._host))

    def _housekeep(self) -> None:
        self._loop.later(HOUSEKEEPING_S, self._housekeep)
        self._corpses = [corpse for corpse in self._corpses if corpse.poll() is None]
        self._reap()
        if not self._frozen:
            self.starter.refill()
            self._follow_other_hosts()
        self._give_up_if_unkillable()
        for line in self.watcher.slow():
            tell(line)
        waiting_ns = self.watcher.all_waiting_ns() if self._managed else 0
        if waiting_ns > QUIET_WAIT_NS and not self._quiet_told:
            tell(f"all ranks of {self._host} wait for peers since {waiting_ns // 10**9} s")
        self._quiet_told = waiting_ns > QUIET_WAIT_NS
        if waiting_ns > STALL_NS and not self._several:
            self._link.push({"stalled": True})  # with several hosts a rank elsewhere may be at work

    def _follow_other_hosts(self) -> None:
        """Ranks of other hosts have said hello and wait for ours, which may hang or die before they say it too."""
        if self._several and not self._managed and (beat := self._session.last_beat).managed:
            with self._lock:
                if not self._frozen:
                    self._together = self._together or beat.together
                    self._begin_watching()

    def _give_up_if_unkillable(self) -> None:
        """torch waits for the exit of the rank that failed the job; one stuck in the kernel never exits."""
        for slot in self.watcher.slots.values():
            if slot.state is SlotState.REFUSED and time.monotonic() > self._refused_at + UNKILLABLE_S:
                self._end_job(JobFailed("a killed rank does not end: it is stuck in the kernel", rank=slot.rank))

    def _reap(self) -> None:
        known = [slot.proc.pid for slot in self.watcher.slots.values()] + self._service_pids()
        known += self.starter.pids
        known += [corpse.pid for corpse in self._corpses]
        known += [handler.proc.pid for handler in self._handlers.values()]
        reap_orphans(known)
