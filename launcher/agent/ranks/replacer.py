"""Acts on lost ranks and on the coordinator's placement orders: replaces, adopts and retires ranks.

A lost process is killed and disconnected, and its lease page is dropped, before its slot gets another process.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from holdfast.proto.errors import JobFailed
from holdfast.proto.lease import Word
from holdfast.proto.messages import Adopt, AgentFailed, HeldBefore, Retire, Retired

from ...options import JobOptions
from ...processes import tell
from ..control.client import CoordinatorSession
from .exit_reason import OUT_OF_MEMORY, OomKills, Raised
from .failure_detector import Death, Health, Refuse, Verdict, decide_replacement
from .job_status import JobStatus
from .process_table import ProcessTable
from .spawner import Program, Starter
from .watcher import Slot, SlotState, Watcher, describe_end, exit_of

DEVICE_GONE: Final = f"exit {os.EX_UNAVAILABLE}"
"""The exit code with which a script's own health check reports that its device is gone."""


class Replacer:
    """Owns the restart budget and the history of failures. It runs in the loop thread."""

    def __init__(
        self,
        options: JobOptions,
        session: CoordinatorSession,
        *,
        watcher: Watcher,
        starter: Starter,
        processes: ProcessTable,
        status: JobStatus,
        held: Callable[[], tuple[HeldBefore, ...]],
    ) -> None:
        """`held` returns the snapshots that this host's snapshot manager holds."""
        self._session = session
        self._watcher = watcher
        self._starter = starter
        self._processes = processes
        self._status = status
        self._held = held
        self._budget = options.budget
        self._may_shrink = options.min_ranks > 0
        self._used = 0
        self._trainer = 1
        self._raised = Raised()
        self._oom = OomKills()
        self.best_step = -1
        """The newest step that a local rank had reached when one of them last exited, or -1."""
        self.together = False
        """The script has its own training loop, so all ranks restart when one is lost."""
        self.template: Program | None = None
        """How to start a rank that is adopted from another host."""

    @property
    def can_recover(self) -> bool:
        """Whether the options let the job survive the loss of a rank."""
        return bool(self._budget) or self._may_shrink

    def on_exception(self, slot: Slot, message: Mapping[str, Any]) -> None:
        """Record the exception with which a rank is about to exit."""
        self._raised.record(slot.rank, message, self._starter.programs[slot.local_rank].stderr)

    def advance_trainer(self, number: int) -> bool:
        """If a rank has reached a new Trainer of the script, forget the steps and deaths so far and return True."""
        if number <= self._trainer:
            return False
        self._trainer, self.best_step = number, -1
        for slot in self._watcher.slots.values():
            slot.deaths.clear()
        return True

    # ---- lost ranks -----------------------------------------------------------------------------------

    def on_lost(self, slot: Slot, verdict: Verdict, now_ns: int) -> None:
        """Handle a process that is dead, dying or about to be killed. The coordinator is notified first."""
        verdict = self._report_exit(slot, verdict, now_ns)
        slots = self._watcher.slots.values()
        self.best_step = max([self.best_step, *(other.live_step for other in slots if other.trainer == self._trainer)])
        if verdict.health is Health.FINISHED:
            slot.state = SlotState.FINISHED
            slot.close()
            return
        self._processes.disconnect(slot)
        raised = self._raised.take(slot.rank)
        if self.together and any(other.state is SlotState.LOST for other in slots):
            slot.state = SlotState.LOST  # a consequence of the other rank's loss, which has been counted
            return
        slot.deaths.append(Death(self.best_step, verdict.reason, slot.injected, raised))
        decision = decide_replacement(slot.rank, slot.deaths, self._used, self._budget)
        if self._may_shrink and verdict.reason == DEVICE_GONE:
            decision = Refuse(f"rank {slot.rank} reported that its device is gone")
        if isinstance(decision, Refuse):
            self._give_up(slot, decision.reason, raised=bool(raised))
            return
        self._used += 1
        if self.together:
            slot.state = SlotState.LOST
            return
        slot.state = SlotState.REPLACING
        self._replace(slot)

    def retry_pending(self) -> None:
        """Give each waiting slot its fork if that is ready, or a fresh process if the fork has taken too long."""
        for slot in self._watcher.slots.values():
            if slot.state is SlotState.REPLACING:
                self._replace(slot)

    def _report_exit(self, slot: Slot, verdict: Verdict, now_ns: int) -> Verdict:
        if verdict.reason == "SIGKILL" and not slot.injected and self._oom.one_more():
            verdict = Verdict(verdict.health, OUT_OF_MEMORY)
            tell(f"rank {slot.rank} was {OUT_OF_MEMORY}")
        exited = exit_of(slot, verdict, now_ns)
        if verdict.proof:
            tell(describe_end(verdict, exited))
        self._session.say(exited)
        return verdict

    def _give_up(self, slot: Slot, reason: str, *, raised: bool) -> None:
        """Continue without the rank if the job may shrink, and fail the job otherwise."""
        if self._may_shrink:
            tell(reason)
            self._retire(slot)
            slot.broken = True
            self._session.say(AgentFailed(reason, rank=slot.rank, held=self._held()))
            return
        self._status.give_up(slot)
        self._session.say(AgentFailed(reason))
        # torch does not know an adopted rank, and has nothing to add to an exception that was already printed.
        if slot.adopted or (raised and not self._status.decided_by_coordinator):
            self._status.fail(JobFailed(reason))
        else:
            tell(reason)

    def _replace(self, slot: Slot) -> None:
        if self.together and slot.proc.poll() is None:
            return  # the old process holds host and device memory until it has exited
        self._processes.launch(slot)

    # ---- orders of the coordinator --------------------------------------------------------------------

    def adopt(self, order: Adopt) -> None:
        """Start a process for a rank of a lost host, or for any rank when all ranks restart."""
        rank, incarnation = order.rank, order.incarnation
        template = self._find_template()
        slots = list(self._watcher.slots.values())
        known = next((slot for slot in slots if slot.rank == rank and slot.state is not SlotState.RETIRED), None)
        if template is None or (known is not None and known.incarnation >= incarnation):
            return
        if order.together:
            self.together = True
            self._starter.meet(order.store or self._starter.open_store(self._session.own_address), order)
            if known is not None:
                self._restart(known, incarnation)
                return
        # Reuse the slot of a retired rank: its device is free, unless the device was the reason for retiring it.
        free = sorted([s for s in slots if s.state is SlotState.RETIRED], key=lambda s: (s.broken, s.rank != rank))
        place = known or next(iter(free), None)
        local_rank = place.local_rank if place is not None else 1 + max(self._watcher.slots, default=-1)
        fired = max((s.page.lease.get(Word.FIRED_MASK) for s in slots if s.rank == rank), default=0)
        slot = Slot.vacant(local_rank, rank, incarnation - 1, time.monotonic_ns(), fired)
        self._starter.programs[local_rank] = template.for_adopted(rank, local_rank)
        self._watcher.slots[local_rank] = slot
        tell(f"rank {rank} was reassigned to this host")
        self._replace(slot)

    def retire(self, order: Retire) -> None:
        """Kill a rank that the job no longer runs on this host."""
        for slot in [slot for slot in self._watcher.slots.values() if slot.rank == order.rank]:
            if slot.incarnation <= order.incarnation and slot.state is not SlotState.RETIRED:
                self._retire(slot)
        if self.together:
            self._session.say(Retired(self._held()))

    def become_spare(self) -> None:
        """Kill all local ranks and close their slots, but remember how to start a rank."""
        for slot in self._watcher.slots.values():
            self._processes.terminate(slot)
        self.template = self._find_template()
        self._watcher.close()
        self._starter.forget()

    def _find_template(self) -> Program | None:
        return self.template or next(iter(self._starter.programs.values()), None)

    def _retire(self, slot: Slot) -> None:
        self._processes.terminate(slot)
        slot.close()
        slot.state, self._status.decided_by_coordinator = SlotState.RETIRED, True

    def _restart(self, slot: Slot, incarnation: int) -> None:
        """Kill the slot's process, if it has one, and start the next once it has exited."""
        self._processes.terminate(slot)
        slot.state, slot.incarnation = SlotState.REPLACING, incarnation - 1
        self._replace(slot)
