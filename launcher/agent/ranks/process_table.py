"""Puts processes into slots, keeps torch's worker tables consistent with them, and reaps dead processes."""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from holdfast.proto.messages.agent import RankStarted

from ...processes import RankHandler, kill_sessions, reap_orphans
from ..control.client import CoordinatorSession
from ..gpus import nvml_name
from ..torch_compat import close_logs
from .gpu_reclaim import GpuReclaim
from .gpu_watch import GpuWatch
from .rank_socket import AgentSocket
from .spawner import Program, Spawner
from .watcher import Page, Slot, SlotState, Watcher


@dataclass(eq=False)
class ProcessTable:
    """The rank processes of this host. Methods that change a slot are called under the supervisor's lock."""

    watcher: Watcher
    spawner: Spawner
    link: AgentSocket
    session: CoordinatorSession
    on_started: Callable[[Slot, Program], None]
    """Called whenever a process has taken a slot."""

    def __post_init__(self) -> None:
        self._handlers: dict[int, Any] = {}  # the two tables of torch's agent; a new process enters both at once
        self._workers: list[Any] = []
        self._dead: list[Any] = []  # killed or replaced, and not yet waited for
        self._unix_sessions: set[int] = set()
        self.reclaim = GpuReclaim()
        self.gpus = GpuWatch()
        self.watcher.is_gpu_busy = lambda slot: self.gpus.is_busy(self._gpu_of(slot) or "")
        self.daemon_pids: Callable[[], list[int]] = list
        """Children of the agent that other code waits for, and that must not be reaped here."""

    def reset(self, handlers: dict[int, Any], workers: list[Any], programs: dict[int, Program]) -> None:
        """Take torch's tables for a new set of ranks, and close the slots of the previous set."""
        self._handlers, self._workers = handlers, workers
        self.spawner.programs = programs
        self.spawner.forget()
        self.watcher.close()

    def open_slots(self, incarnation: int) -> None:
        """Create a slot for each process that torch has started."""
        now_ns = time.monotonic_ns()
        for local_rank, handler in self._handlers.items():
            rank = int(self._workers[local_rank].global_rank)
            slot = Slot(local_rank, rank, Page.create(now_ns, 0), handler.proc, incarnation)
            slot.open(self.watcher.clock_ns)
            self.watcher.slots[local_rank] = slot
            self._report_start(slot, "standby" if isinstance(handler, RankHandler) else "fresh")

    def launch(self, slot: Slot) -> None:
        """Start the slot's next process. While its GPU or a fork is pending, the slot stays REPLACING: call again."""
        started = self.spawner.launch(slot) if self.reclaim.is_over(slot.local_rank) else None
        if started is None:
            return
        handler = started.handler
        if not slot.adopted:
            old, self._handlers[slot.local_rank] = self._handlers[slot.local_rank], handler
            self._workers[slot.local_rank].id = handler.proc.pid
            close_logs(old)
        self.spawner.programs[slot.local_rank].keep_error_file(slot.incarnation)
        self._dead.append(slot.proc)
        slot.give_to(handler.proc, self.watcher.clock_ns)
        self._report_start(slot, started.source)
        self.spawner.refill_after(slot)

    def disconnect(self, slot: Slot) -> None:
        """Kill the slot's process and close its connection to the agent."""
        slot.kill()
        self.link.drop(slot.local_rank)
        if (gpu := self._gpu_of(slot)) is not None:
            shared = any(self._gpu_of(other) == gpu for other in self.watcher.running() if other is not slot)
            warm = self.spawner.warm
            self.reclaim.begin(
                slot.local_rank, slot.proc, gpu, lambda: shared or (warm is not None and warm.has(slot.local_rank))
            )

    def _gpu_of(self, slot: Slot) -> str | None:
        index = slot.gpu
        return None if index is None else nvml_name(index, self.spawner.programs[slot.local_rank].environment)

    def terminate(self, slot: Slot) -> None:
        """Kill the slot's process if it is running, and wait for it later."""
        if slot.state is SlotState.RUNNING:
            self.disconnect(slot)
            self._dead.append(slot.proc)

    def reap(self) -> None:
        """Wait for dead ranks, and for orphans that the agent has inherited as subreaper."""
        self._dead = [process for process in self._dead if process.poll() is None]
        self._reap_orphans()

    def close(self) -> None:
        """Kill every process that is left in the Unix session of any rank, and reap it."""
        self.gpus.close()
        deadline = time.monotonic() + 2.0
        while kill_sessions(self._unix_sessions) and time.monotonic() < deadline:
            self._reap_orphans()
        for process in self._dead:
            process.poll()
        self._reap_orphans()

    def _report_start(self, slot: Slot, source: str) -> None:
        self._unix_sessions.add(slot.proc.pid)
        self.session.send(RankStarted(slot.rank, slot.incarnation, slot.proc.pid, source, self.spawner.store))
        self.on_started(slot, self.spawner.programs[slot.local_rank])

    def _reap_orphans(self) -> None:
        known = [slot.proc.pid for slot in self.watcher.slots.values()] + self.daemon_pids()
        known += self.spawner.pids
        known += [process.pid for process in self._dead]
        known += [handler.proc.pid for handler in self._handlers.values()]
        reap_orphans(known)
