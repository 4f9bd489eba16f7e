"""Shuts a host down: hands its ranks over, lets them finish a step, saves the newest state and stops the daemons.

A stop signal starts the grace period (--checkpoint-grace), and each stage gets a fraction of it. The last write may
outlast it (services/write_limit.py). After `close()` no process or temporary file of the host is left, however far its
start-up had progressed.
"""

import contextlib
import signal
import threading
import time
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from holdfast.ckpt.memory.deadlines import allowance_s
from holdfast.ckpt.saver.step_selection import holdings
from holdfast.ckpt.universal.errors import CheckpointError
from holdfast.proto.errors import TransientError
from holdfast.proto.faults import parse_faults
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Word
from holdfast.proto.log import job_log
from holdfast.proto.messages.rank import PlannedEnd
from holdfast.proto.rank_options import GRACE_S, SETTLE_FRACTION

from .. import job_registry
from ..job_requests import Desk
from ..processes import kill_leaders
from .control.client import CoordinatorSession
from .control.liveness_port import LivenessPort
from .control.protocol import SERVE_FRACTION, Departure
from .event_loop import Loop
from .exit_code import JobInterrupted, unsaved_steps
from .host_daemons import HostDaemons
from .host_spec import Site
from .preemption import Preemption
from .ranks.supervisor import Supervisor
from .run_context import LocalRun
from .services.checkpoint_options import END_S
from .services.daemons import SaverProcess
from .telemetry.recorder import Recorder

SCRIPT_EXIT_FRACTION: Final = 0.5
"""Fraction of the grace period for scripts that handle the signal and exit by themselves."""
CHECKPOINT_POLL_S: Final = 0.25


@dataclass(slots=True)
class HostComponents:
    """Everything that must be shut down. The optional components are set as the start-up creates them."""

    daemons: HostDaemons
    loop: Loop
    preemption: Preemption
    liveness_port: LivenessPort | None = None
    session: CoordinatorSession | None = None
    supervisor: Supervisor | None = None
    recorder: Recorder | None = None
    desk: Desk | None = None


class HostShutdown:
    """The shutdown sequence of one host. Its methods are called by the main thread."""

    def __init__(self, job: str, run: LocalRun, site: Site, parts: HostComponents) -> None:
        self._job = job
        self._run = run
        self._site = site
        self._parts = parts
        self.closed = False
        self.awaits_ranks = False
        """Whether the ranks of a stopped host have had their time to snapshot, and are being terminated."""
        self._deadline: float | None = None  # end of the grace period, once the run has been stopped
        self._handed_over = False
        self._stopped_at = NO_STEP

    @property
    def started(self) -> bool:
        """Whether the shutdown has begun (any thread)."""
        return self.closed or self._deadline is not None

    def hand_over(self, number: signal.Signals) -> None:
        """On SIGTERM in an elastic job, ask the other hosts to continue without this one. Call it before freeze().

        It starts the grace period. It returns at once if too few hosts would remain, as when all receive the signal.
        """
        if number is not signal.SIGTERM or not (self._site.several and self._run.options.min_ranks):
            return
        session, supervisor = self._parts.session, self._parts.supervisor
        assert session is not None
        assert supervisor is not None
        grace_s = self._parts.daemons.saving.grace_s
        self._begin_grace()
        supervisor.keep_training()
        until_s = time.monotonic() + grace_s * SERVE_FRACTION
        departure = session.leave(grace_s)
        self._handed_over = departure is not Departure.FAILED
        lacks_parity = any(host.awaits_checkpoint for host in session.cluster.hosts if host.index == session.index)
        if lacks_parity and self._parts.daemons.saver is None:
            job_log.warning("warning: the remaining hosts have no parity, and the job has no --checkpoint-dir")
        elif departure is Departure.UNCOVERED or (lacks_parity and not self._await_checkpoint(until_s)):
            job_log.warning(
                f"warning: the grace period of {grace_s:g} s ends before parity or a checkpoint covers the state that "
                "this host has handed over. Until then, a further lost host may lose it; raise --checkpoint-grace"
            )

    def _await_checkpoint(self, until_s: float) -> bool:
        """Whether the other hosts save this host's last step or a later one in time, even if storage blocks."""
        daemons = self._parts.daemons
        saver = daemons.saver
        assert saver is not None
        step = max((buffer.step for buffer in daemons.manager.buffers()), default=NO_STEP)

        def poll() -> None:
            while not self.closed:
                with contextlib.suppress(OSError, CheckpointError):  # The saving hosts report storage errors.
                    if saver.on_disk(NO_STEP).step >= step:
                        return saved.set()
                time.sleep(CHECKPOINT_POLL_S)

        saved = threading.Event()
        threading.Thread(target=poll, name="holdfast-handover", daemon=True).start()
        return saved.wait(until_s - time.monotonic())

    def settle(self, number: signal.Signals, *, stopped: bool) -> int:
        """Before the ranks are terminated, let them snapshot the last step that they reported.

        Returns:
            The number of seconds that scripts with their own signal handler may take to exit.
        """
        supervisor, grace_s = self._parts.supervisor, self._parts.daemons.saving.grace_s
        assert supervisor is not None
        if stopped:
            self._begin_grace()
        if stopped and not self._handed_over and supervisor.watcher.running() and (session := self._parts.session):
            session.send(PlannedEnd())
        are_killed = supervisor.watcher.settle(
            grace_s * SETTLE_FRACTION,
            number,
            stored=lambda: holdings(self._parts.daemons.manager.buffers()),
            others=stopped and self._site.several,
        )
        self._stopped_at = max((slot.live_step for slot in supervisor.watcher.running()), default=NO_STEP)
        self.awaits_ranks = stopped and not self._handed_over
        saver = self._parts.daemons.saver
        if self.awaits_ranks and are_killed and saver is not None:
            saver.begin_final()  # A rank needs seconds to release its GPU and its locked memory.
        return max(1, int(grace_s * SCRIPT_EXIT_FRACTION))

    def close(self) -> None:
        """Stop everything. Idempotent. Call it after the ranks have exited: they exit when the agent socket closes."""
        if self.closed:
            return
        self.closed = True
        parts = self._parts
        daemons, session, supervisor = parts.daemons, parts.session, parts.supervisor
        idle = self._site.index < 0 and supervisor is not None and not supervisor.has_ranks
        finished = supervisor is None or supervisor.status.finished
        with contextlib.ExitStack() as stack:
            # The callbacks run in reverse order, and each runs even if an earlier one raised.
            stack.callback(self._close_recorder, finished)  # last, so that saving never waits for the report
            stack.callback(daemons.remove_directory)
            stack.callback(job_registry.remove, self._job)
            stack.callback(self._kill_untracked_ranks)
            stack.callback(daemons.manager.close)
            if daemons.parity_service is not None:  # the last checkpoint may need parity
                stack.callback(daemons.parity_service.close)
            # A stopped host leaves the job only after it has saved. The other hosts, which may be stopped later or not
            # at all, then retain that step and write their part of it instead of rolling back to a recoverable step.
            stopped = self._deadline is not None
            if not stopped:
                stack.callback(self._save_snapshot, finished=finished, idle=idle)
            for part in (daemons.coordinator, parts.liveness_port, parts.preemption, parts.desk, session):
                if part is not None:
                    stack.callback(part.close)
            if finished and session is not None and session.address == daemons.coordinator.address:
                stack.callback(session.await_others, self._run.options.host_lease_s)
            if stopped:
                stack.callback(self._save_snapshot, finished=finished, idle=idle)
            if supervisor is not None:
                stack.callback(supervisor.close)
                stack.callback(self._report_unfired, supervisor)
            stack.callback(daemons.restore_directory)
            stack.callback(parts.loop.stop)

    def _report_unfired(self, supervisor: Supervisor) -> None:
        """Name the scripted faults that have not fired, so that a test of the recovery does not pass unnoticed."""
        if self._run.handover and not supervisor.managed and supervisor.status.error is not None:
            return  # The program starts its own ranks, so the command starts again with these faults.
        fired = {slot.rank: slot.page.lease.get(Word.FIRED_MASK) for slot in supervisor.watcher.slots.values()}
        for index, fault in enumerate(parse_faults(self._run.options.faults)):
            if fault.rank in fired and not fired[fault.rank] >> index & 1:
                job_log.warning(f"warning: the fault {fault} has not fired: the rank has not reached that point")

    def _begin_grace(self) -> None:
        if self._parts.recorder is not None:
            self._parts.recorder.stopping()
        left_s = self._run.end_time - time.time()  # a scheduler may signal minutes before the time limit
        is_near = left_s < max(END_S, self._parts.daemons.stop_s())
        grace_s = max(self._parts.daemons.saving.grace_s, left_s if is_near else 0)
        self._deadline = self._deadline or time.monotonic() + grace_s

    def _save_snapshot(self, *, finished: bool, idle: bool) -> None:
        """Write the newest snapshot after the ranks have exited, with the running saver or with a temporary one."""
        run, daemons, supervisor = self._run, self._parts.daemons, self._parts.supervisor
        manager, saver, saving = daemons.manager, daemons.saver, daemons.saving
        if self._deadline is None:
            timeout_s = END_S + allowance_s(sum(buffer.nbytes for buffer in manager.buffers()))
        else:
            timeout_s = max(1.0, self._deadline - time.monotonic())
        stall_s = 0.0 if self._has_fixed_deadline() else GRACE_S
        finish = partial(SaverProcess.finish, patience_s=timeout_s, stall_s=stall_s, signals=run.signals)
        if self._handed_over or (self._parts.session is not None and self._parts.session.me.unfit):
            run.saved = True  # the other hosts have the state
            if saver is not None:
                saver.child.end(0.0)
        elif saver is not None:
            run.saved = finish(saver, finished=finished, exports=self._deadline is None)
            run.disk = saver.on_disk(supervisor.replacer.best_step if supervisor is not None else NO_STEP)
            if finished or self._deadline is not None:
                trained = max(self._stopped_at, supervisor.replacer.best_step if supervisor and finished else NO_STEP)
                if run.saved and (line := unsaved_steps(run.disk, trained)):
                    job_log.warning(line)
                    if saving.exports is not None:
                        run.disk = replace(run.disk, unexported=f"step {trained} has no model folder")
        elif idle:
            run.saved = True  # a spare that never had ranks has no state
        elif finished or self._has_other_hosts():
            return  # a script that finished has had time to save its own results
        elif saving.rescue and run.folder is not None and run.events is not None and (buffers := manager.buffers()):
            run.saved = True  # unless there is a new step
            if any(buffer.step > max(saving.start, 0) for buffer in buffers):
                saver = daemons.make_saver(saving.into(run.folder))
                saver.child.start()
                run.saved = finish(saver)

    def _has_fixed_deadline(self) -> bool:
        return self._deadline is not None and self._parts.daemons.saving.is_grace_given

    def _has_other_hosts(self) -> bool:
        session = self._parts.session
        return self._site.hosts != 1 or (session is not None and len(session.liveness_ports) > 1)

    def _close_recorder(self, finished: bool) -> None:
        recorder, supervisor = self._parts.recorder, self._parts.supervisor
        if recorder is not None:
            assert supervisor is not None
            can_resume = isinstance(supervisor.status.error, JobInterrupted) and self._run.disk.is_working
            can_resume |= isinstance(supervisor.status.error, TransientError)
            outcome = "finished" if finished else "stopped" if can_resume or self._deadline is not None else "failed"
            leads = supervisor.spawner.coordinator == self._parts.daemons.coordinator.address
            recorder.close(outcome, leads=leads, deadline=self._deadline if self._has_fixed_deadline() else None)

    def _kill_untracked_ranks(self) -> None:
        if self._parts.supervisor is not None and not self._parts.supervisor.attached:
            kill_leaders()  # torch failed while it started the ranks, so it lost track of them
