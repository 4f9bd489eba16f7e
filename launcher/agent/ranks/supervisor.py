"""The supervisor receives every event that concerns this host's ranks and dispatches it under one lock.

    torch's main thread ── attach, view, freeze, close ─┐                ┌─▶ Replacer      replaces, adopts, retires
    coordinator session ── orders ──────────────────────┼─▶ Supervisor ──┼─▶ ProcessTable  starts, kills, reaps
    agent socket, watcher tick ─────────────────────────┘                ├─▶ JobStatus     whether and how the job ended
                                                                         └─▶ Watcher       dead and stalled ranks

Everything except the main thread's calls runs in the loop thread. Both threads take the lock for the slots and for
torch's handler and worker tables. A job is *managed* once one of its ranks has sent a hello to an agent. Invariants:

* After `freeze` returns, no process is put into a slot, so the shutdown never races with a replacement.
* The ranks of a job that is not managed are left entirely to torchrun.
"""

import contextlib
import math
import threading
import time
import traceback
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from holdfast.ckpt.memory.memfd import room
from holdfast.proto.errors import ConfigError, HoldfastError, JobFailed, TransientError
from holdfast.proto.faults import FaultKind
from holdfast.proto.lease import MAY_EXIT, Word
from holdfast.proto.log import job_log
from holdfast.proto.messages.agent import Adopt, AgentFailed, Announce, InjectOrder, JobDone, Retire, StopJob
from holdfast.proto.messages.rank import HeldBefore, RestartPolicy
from holdfast.proto.messages.stalls import CheckDevice, KillRank, Stalls
from holdfast.proto.net.channel import VIA

from ...messages import AgentOrder, Topology
from ...options import JobOptions
from ..control.client import CoordinatorSession
from ..control.protocol import NO_LEADER_S
from ..event_loop import Loop
from ..exit_code import JobInterrupted
from .devices import HostDevices
from .failure_detector import awaits_flush, awaits_last_snapshot
from .job_status import JobStatus, JobView
from .process_table import ProcessTable
from .rank_socket import AgentSocket, Welcome
from .replacer import Replacer
from .setup_memory import SETTLED_STEPS, SetupMemory, anonymous_bytes
from .spawner import Program, Spawner
from .watcher import TICK_S, Slot, SlotState, Watcher

HOUSEKEEPING_S: Final = 1.0
JUST_IN_TIME_POLL_S: Final = 0.002
REFUSAL_S: Final = 30.0
"""How long a host that refuses the job waits for the coordinator to stop all hosts."""
JOINED_TWICE: Final = (
    "has joined the job from two processes: only one of the programs that its command starts may use protect() or "
    "Trainer, so run the others as separate jobs"
)


class Supervisor:
    """Supervises the ranks of this host. `host` is its name in messages."""

    def __init__(
        self,
        loop: Loop,
        session: CoordinatorSession,
        options: JobOptions,
        host: str,
        devices: HostDevices | None = None,
    ) -> None:
        self._loop = loop
        self._session = session
        self._host = host
        self.lock = threading.RLock()
        """While it is held, torch's tables do not change."""
        self._frozen = True
        self.managed = False
        """Whether a rank of the job has sent a hello, on this host or another (any thread)."""
        self._deferred: list[AgentOrder] = []  # orders that arrived before the ranks were started
        self._restarts: list[AgentOrder] = []  # orders that wait for a snapshot just in time
        self._relay = ""
        self._fence_s = 0.0
        self._led_ns = 0
        self.attached = False
        """Whether every rank that torch has started has a slot."""
        self.on_topology: Callable[[Topology], None] = lambda topology: None
        self.on_process: Callable[[Slot, Program], None] = lambda slot, program: None  # a process has taken a slot
        self.on_trainer: Callable[[int], None] = lambda trainer: None  # the script has reached its next Trainer
        self.on_checkpoints: Callable[..., None] = lambda *request: None  # requested by the script
        self.held: Callable[[], tuple[HeldBefore, ...]] = tuple  # the snapshots in this host's snapshot manager
        self.watcher = Watcher(options.limits)
        self.spawner = Spawner()
        self._link = AgentSocket(loop, on_hello=self._on_hello, on_message=self._on_message)
        self.status = JobStatus(self.watcher)
        self._stalls = Stalls()  # as last reported
        self._setup_memory = SetupMemory()
        self._processes = ProcessTable(
            self.watcher, self.spawner, self._link, session, lambda slot, program: self.on_process(slot, program)
        )
        self.replacer = Replacer(
            options,
            session,
            watcher=self.watcher,
            spawner=self.spawner,
            processes=self._processes,
            status=self.status,
            held=lambda: self.held(),
            devices=devices or HostDevices(host),
        )

    # ---- main thread ----------------------------------------------------------------------------------

    def listen(self, name: str, daemon_pids: Callable[[], list[int]]) -> None:
        """Open the agent socket before the loop starts. `daemon_pids` returns children that must not be reaped."""
        self._processes.daemon_pids = daemon_pids
        self._link.listen(name)
        self._loop.repeat(HOUSEKEEPING_S, self._housekeep)

    def several_hosts(self, fence_s: float) -> None:
        """Declare a multi-host job: the coordinator ends it, and the ranks are killed after `fence_s` without one."""
        self.status.decided_by_coordinator, self._fence_s = True, fence_s

    def attach(self, handlers: dict[int, Any], workers: list[Any], programs: dict[int, Program], epoch: int) -> None:
        """Take over the ranks that torch has started or restarted. `epoch` is their common incarnation."""
        with self.lock:
            self._processes.reset(handlers, workers, programs)
            self.managed = False
            self._processes.open_slots(epoch)
            self._unfreeze()

    def stand_by(self, template: Program) -> None:
        """Start as a spare, which has no ranks until the coordinator assigns some."""
        with self.lock:
            self.replacer.template = template
            self._unfreeze()
            self._begin_watching()

    def view(self) -> JobView:
        """The state of the job. It is consistent while the caller holds `lock`."""
        return self.status.view(managed=self.managed)

    def freeze(self) -> None:
        """Stop replacing ranks. When this returns, no replacement is in progress."""
        with self.lock:
            self._frozen = True
            if self.managed:
                for slot in self.watcher.slots.values():
                    slot.resume()  # a stopped process would make the shutdown wait for its timeout

    def keep_training(self) -> None:
        """Make ranks ignore the stop signal if they received it together with the agent, which ends them later."""
        with self.lock:
            for slot in self.watcher.slots.values():
                slot.page.lease.set(Word.STOP_REQUEST, MAY_EXIT)

    def close(self) -> None:
        """Kill the remaining processes and free everything. Call it after the ranks and the loop have ended."""
        with self.lock:
            self._frozen = True
        self.replacer.close()
        self.spawner.close()
        self._link.close()
        self.watcher.close()
        self._processes.close()

    # ---- any thread -----------------------------------------------------------------------------------

    @property
    def has_ranks(self) -> bool:
        """Whether this host has any slots."""
        return bool(self.watcher.slots)

    def pids(self) -> list[int]:
        """Process ids of the running ranks, the standbys and the fork server."""
        with self.lock:
            return [slot.proc.pid for slot in self.watcher.running()] + self.spawner.pids

    def rank_pids(self) -> list[int]:
        """Process ids of this host's ranks."""
        return [slot.proc.pid for slot in list(self.watcher.slots.values())]

    def stopped_ranks(self) -> list[int]:
        """The ranks whose processes the kernel reports as stopped."""
        return [slot.rank for slot in list(self.watcher.slots.values()) if slot.is_stopped()]

    def awaits_last_snapshot(self, waited_s: float) -> bool:
        """Whether a local rank may still snapshot its last step, `waited_s` after a failure."""
        with self.lock:
            return any(awaits_last_snapshot(slot.page.lease, waited_s) for slot in self.watcher.running())

    def on_order(self, order: AgentOrder) -> None:
        """Queue an order of the coordinator for the loop thread."""
        self._loop.post(lambda: self._execute_or_defer(order))

    def fence(self, reason: str) -> None:
        """Kill the local ranks, because this host was declared lost or may have been."""
        self._loop.post(lambda: self._fence(reason))

    def end(self, error: HoldfastError) -> None:
        """Make this host exit with `error`."""
        self._loop.post(lambda: self.status.fail(error))

    def refuse(self, reason: str) -> None:
        """Report that this host cannot run the job as configured."""
        # The host exits together with the others. If it left first, they would declare it lost and continue without it.
        self.status.refusal = ConfigError(reason)
        self._session.send(AgentFailed(reason, waits=True))
        self._loop.post(lambda: self._loop.later(REFUSAL_S, lambda: self.status.fail(ConfigError(reason))))

    # ---- the agent socket -----------------------------------------------------------------------------

    def on_coordinator_moved(self, address: str) -> None:
        """Send the leader's new address to the ranks."""
        self.spawner.coordinator = address
        self._link.push({"coordinator": self._route()})

    def relay_by(self, address: str) -> None:
        """Make the ranks reach the leader through this host's own coordinator, which listens at `address`."""
        self._relay = address
        self._link.push({"coordinator": self._route()})

    def _route(self) -> str:
        leader = self.spawner.coordinator
        return leader if self._relay in ("", leader) else f"{self._relay}{VIA}{leader}"

    def _on_hello(self, rank: int, incarnation: int, policy: RestartPolicy) -> Welcome | None:
        with self.lock:  # also held while torch starts the ranks, so a fast rank waits instead of being refused
            for slot in self.watcher.slots.values():
                if (slot.rank, slot.incarnation, slot.state) == (rank, incarnation, SlotState.RUNNING):
                    if slot.hello:
                        self.status.fail(ConfigError(f"rank {rank} {JOINED_TWICE}"))
                        return None
                    self.spawner.on_hello()
                    self.replacer.policy = max(self.replacer.policy, policy)
                    self._begin_watching()
                    self.watcher.on_hello(slot)
                    if not any(one.adopted or not one.hello for one in self.watcher.slots.values()):
                        self.spawner.training_since = self.spawner.training_since or time.time()
                    self.replacer.on_hello(slot)
                    return Welcome(slot.local_rank, {"coordinator": self._route()}, slot.page.fd)
        return None

    def _on_message(self, local_rank: int, message: dict[str, Any]) -> None:  # noqa: C901
        if message.get("is_transient"):
            self._session.send(AgentFailed(str(message["config_error"]), is_transient=True))
            self.status.fail(TransientError(str(message["config_error"])))
        elif "config_error" in message and self._session.me.is_new:
            self.refuse(str(message["config_error"]))
        elif "config_error" in message:
            self.status.fail(ConfigError(str(message["config_error"])))
        slot = self.watcher.slots[local_rank]
        if "raised" in message:
            self.replacer.on_exception(slot, message["raised"])
        if "failed_batch" in message:
            slot.on_failed_batch(str(message["failed_batch"]), after_loss=bool(message["after_loss"]))
        if "done" in message:
            slot.done, slot.looping = message["done"], True
        if "failed" in message:
            self._session.send(AgentFailed(str(message["failed"])))
            self.status.fail(JobFailed(str(message["failed"])))
        if "passed_over" in message:
            slot.trainer = int(message["passed_over"])
        if "checkpoints" in message:
            self.on_checkpoints(*message["checkpoints"])
        if "rejoining" in message:
            self.replacer.on_rejoining(slot, bool(message["rejoining"]))
        if "skips_weights" in message:
            self._setup_memory.is_settled = True
        if "imports" in message:
            self.spawner.learn(local_rank, message["imports"], message.get("environment"), len(self.watcher.slots))
        if "trainer" in message:
            slot.done, slot.looping, slot.trainer = False, False, int(message["trainer"])
            if self.replacer.advance_trainer(slot.trainer):
                self.on_trainer(slot.trainer)

    # ---- orders of the coordinator --------------------------------------------------------------------

    def _execute_or_defer(self, order: AgentOrder) -> None:
        with self.lock:
            # Orders are sent once, so one that arrives while the ranks start is deferred. A stop takes effect at once.
            if isinstance(order, Adopt) and not self.managed:
                self._deferred.append(order)  # the job may never become managed
            elif isinstance(order, (Adopt, Retire)) and self.replacer.policy.coordinated and not self._frozen:
                self._restarts.append(order)
                if len(self._restarts) == 1:
                    self._restart_after_snapshots(time.monotonic())
            elif not self._frozen or isinstance(order, StopJob):
                self._execute(order)
            elif not self.attached:
                self._deferred.append(order)

    def _restart_after_snapshots(self, since_s: float) -> None:
        """Carry out the orders that end or start a script's processes, once no local rank has anything to save."""
        with self.lock:
            waited_s = time.monotonic() - since_s
            flushes = any(awaits_flush(slot.page.lease, waited_s) for slot in self.watcher.running())
            if not self._frozen and (flushes or self.awaits_last_snapshot(waited_s)):
                self._loop.later(JUST_IN_TIME_POLL_S, lambda: self._restart_after_snapshots(since_s))
                return
            for slot in () if self._frozen else self.watcher.running():
                slot.page.lease.set(Word.LIVE_STEP, 0)  # the next orders of this restart must not wait again
                slot.page.lease.set(Word.UNFLUSHED, 0)
            orders, self._restarts = self._restarts, []
            for order in () if self._frozen else orders:
                self._execute(order)

    def _unfreeze(self) -> None:
        self._frozen, self.attached = False, True
        self._requeue_deferred()

    def _requeue_deferred(self) -> None:
        deferred, self._deferred = self._deferred, []
        for order in deferred:
            self.on_order(order)

    def _execute(self, order: AgentOrder) -> None:
        match order:
            case InjectOrder(rank, kind):
                self._inject(rank, kind)
            case StopJob():
                self.status.on_stop_order(order)
            case Announce(line):
                job_log.warning(line)
            case Adopt():
                self.replacer.adopt(order)
            case Retire():
                self.replacer.retire(order)
            case KillRank():
                self.watcher.condemn(order)
            case CheckDevice():
                self.replacer.check_stalled(order)
            case Topology():
                self.on_topology(order)
            case JobDone():
                self.status.done = True

    def _inject(self, rank: int, kind: str) -> None:
        slot = next((slot for slot in self.watcher.running() if slot.rank == rank), None)
        if slot is None or kind.upper() not in FaultKind.__members__:
            job_log.warning(f"fault {kind!r} for rank {rank} not injected: no such rank or kind")
            return
        slot.inject(FaultKind[kind.upper()])

    def _fence(self, reason: str) -> None:
        with self.lock:
            if self._frozen:
                return
            if self.watcher.slots:
                job_log.warning(f"{reason}: killing this host's ranks and waiting to be assigned new ones")
            self._restarts.clear()
            self.replacer.become_spare()
        self._session.fenced(self.held())

    # ---- timers and other callbacks -------------------------------------------------------------------

    def on_pool_change(self) -> None:
        """Retry pending replacements, because a standby became ready or was lost."""
        with self.lock:
            if not self._frozen:
                self.replacer.retry_pending()

    def on_crash(self, error: BaseException) -> None:
        """End the job in an orderly way after a callback raised, which is a bug in Holdfast."""
        if self.status.error is None:
            with contextlib.suppress(OSError, ValueError):  # stderr may be closed or full
                traceback.print_exception(error)
        self.status.fail(JobFailed(f"the agent failed: {type(error).__name__}: {error}", host=self._host))

    def _begin_watching(self) -> None:
        if not self.managed:
            self.managed = True
            if not self.replacer.can_recover:  # torchrun recipes often spell out its default of 0
                job_log.warning(
                    "warning: with --max-restarts 0 the first rank that dies ends the job; leave it out to recover"
                )
            self._loop.every(TICK_S, self._tick)
            self._requeue_deferred()

    def _tick(self) -> None:
        now_ns = time.monotonic_ns()
        self.watcher.advance(now_ns)
        with self.lock:
            if self._frozen or not self.managed:
                return
            lost = dict(self.watcher.verdicts(own_loop=not self.replacer.policy.owns_step))
            self._session.report(replace(self.watcher.beat, policy=self.replacer.policy))
            for slot, verdict in (self.replacer.misplaced() | lost).items():
                self._link.drain(slot.local_rank)  # the rank's last message may say why it exited
                if self.status.error is None and not (self.status.refusal and self._session.me.is_new):
                    self.replacer.on_lost(slot, verdict, now_ns)
            self.replacer.follow_checks()
            self.replacer.retry_pending()
            self.spawner.refill_if_due()
            self.spawner.teach_if_due(self.watcher.slots.values())
            if self.replacer.policy.coordinated:
                self.spawner.prepare_warm_standbys(self.watcher.slots.values())
        silence_s = self._session.silence_s if self.status.decided_by_coordinator else 0.0
        if silence_s > self._fence_s and self.watcher.slots:
            self._fence(f"no coordinator has answered for {silence_s:.1f} s")
        if silence_s <= self._fence_s:
            self._led_ns = self.watcher.clock_ns
        # The watcher's clock stands still while this agent is frozen, so one that wakes has time to find the leader.
        awake_s = (self.watcher.clock_ns - self._led_ns) / 1e9
        if min(silence_s, self._fence_s + awake_s) > NO_LEADER_S and not self.status.done:
            self.status.fail(
                JobInterrupted(
                    f"no coordinator has answered for {silence_s:.0f} s: the job has ended or is unreachable"
                )
            )
        with self.lock:
            until_fence_s = self._fence_s - silence_s if self._fence_s else math.inf
            self._loop.rest(self.watcher.rest(lambda: self._loop.post(lambda: None), until_fence_s))
            if self.watcher.rest_s and self.status.error is None and not self.status.done:
                self.status.changing.clear()
            else:
                self.status.changing.set()

    def _housekeep(self) -> None:
        self._processes.reap()
        if not self._frozen:
            self.spawner.refill()
            self._follow_other_hosts()
        self.status.fail_if_unkillable()
        self._report_stalls()
        if not self._setup_memory.is_settled:
            self._follow_setup_memory()

    def _follow_setup_memory(self) -> None:
        ranks_bytes = anonymous_bytes(self.rank_pids())
        with self.lock:
            steps = [slot.page.lease.get(Word.STEP) for slot in self.watcher.running()]
        if self.spawner.training_since is None:
            self._setup_memory.observe(ranks_bytes)
        elif min(steps, default=0) >= SETTLED_STEPS:
            beside_ranks = self.spawner.warm is not None
            if line := self._setup_memory.warning(ranks_bytes, room().available_bytes, beside_ranks=beside_ranks):
                job_log.warning(line)

    def _report_stalls(self) -> None:
        for line in self.watcher.slow():
            job_log.warning(line)
        with self.lock:
            if self._frozen:
                return
            stalls = self.watcher.stalls()
        if stalls.ranks or self._stalls.ranks:
            self._session.send(stalls)
        self._stalls = stalls

    def _follow_other_hosts(self) -> None:
        """Start watching once remote ranks have sent a hello: local ranks may hang or die before they send one."""
        if self.status.decided_by_coordinator and not self.managed and (beat := self._session.last_beat).managed:
            with self.lock:
                if not self._frozen:
                    self.replacer.policy = max(self.replacer.policy, beat.policy)
                    self._begin_watching()
