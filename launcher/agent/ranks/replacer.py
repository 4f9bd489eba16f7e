"""Acts on lost ranks and on the coordinator's placement orders: replaces, adopts and retires ranks.

A lost process is killed and disconnected, and its lease page is dropped, before its slot gets another process. While
its device is being checked, the slot gets none.
"""

import os
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from holdfast.proto.errors import DeviceFault, JobFailed
from holdfast.proto.exit_codes import left_early
from holdfast.proto.lease import Word
from holdfast.proto.log import job_log
from holdfast.proto.messages.agent import Adopt, AgentFailed, Retire, Retired
from holdfast.proto.messages.bad_device import BadDevice, DeviceFaultRepeated, blames_hardware, contradicted_by
from holdfast.proto.messages.bad_steps import BatchFailed
from holdfast.proto.messages.rank import HeldBefore, RestartPolicy
from holdfast.proto.messages.stalls import GPU_HUNG, CheckDevice

from ...options import JobOptions
from ..control.client import CoordinatorSession
from ..gpus import UUID_PREFIXES, renumbering_variables
from .device_blame import (
    DeviceErrors,
    Failure,
    Remedy,
    after_check,
    choose_place,
    has_other_place,
    signature,
    suspect_device,
)
from .devices import DeviceChecks, HostDevices
from .exit_reason import OUT_OF_MEMORY, OomKills, Raised
from .failure_detector import (
    Death,
    Health,
    Milestone,
    ScriptPosition,
    Verdict,
    ends_early,
    why_not_replace,
)
from .job_status import JobStatus
from .process_table import ProcessTable
from .spawner import Program, Spawner
from .watcher import Slot, SlotState, Watcher, describe_end, exit_of

FREE_SETUP_FAILURES: Final = 3
"""A repeated setup may fail so often at one step before that counts, because its downloads and storage can pause."""
DEVICE_GONE: Final = f"exit {os.EX_UNAVAILABLE}"
"""The exit code with which a script's own health check reports that its device is gone."""
REPEATED_SETUP: Final = "docs/guides/protect.md#the-repeated-setup"
STUCK_ABORT: Final = "exit 1"
"""How a rank ends, without an exception, if it cannot abort a communicator."""
EARLY_EXIT: Final = "exit 0"
"""The reason for the loss of a replacement that exited before it had resumed training."""


@dataclass(eq=False)
class Replacer:
    """Owns the restart budget and the history of failures. It runs in the loop thread."""

    options: JobOptions
    session: CoordinatorSession
    watcher: Watcher
    spawner: Spawner
    processes: ProcessTable
    status: JobStatus
    held: Callable[[], tuple[HeldBefore, ...]]
    """Returns the snapshots that this host's snapshot manager holds."""
    devices: HostDevices

    def __post_init__(self) -> None:
        self._may_shrink = self.options.min_ranks > 0
        self._used = 0
        self._has_given_up = False
        self._trainer = 1
        self._furthest: ScriptPosition = (1, Milestone.NONE)  # of this host's processes so far
        self._rejoining: dict[int, int] = {}  # local rank -> the incarnation that another rank's loss has interrupted
        self._raised = Raised()
        self._last_error = ""  # the exception of the last lost process, with its message
        self._oom = OomKills()
        self._device_errors = DeviceErrors()
        self._checks = DeviceChecks(self.options, self.devices, self.processes.gpus, self.processes.reclaim.is_over)
        self._listed: tuple[BadDevice, ...] | None = None  # the bad devices that the files were last updated for
        self.best_step = -1
        """The newest step that a local rank had reached when one of them last exited, or -1."""
        self._setup_failures = Counter[tuple[int, int, int]]()  # by local rank, trainer and step
        self.policy = RestartPolicy.REPLACE_ONE
        self.template: Program | None = None
        """How to start a rank that is adopted from another host."""
        self.spawner.at_once = self._standbys_needed

    @property
    def can_recover(self) -> bool:
        """Whether the options let the job survive the loss of a rank."""
        return bool(self.options.budget) or self._may_shrink

    def _standbys_needed(self) -> int:
        """One for each rank if they all restart in new forks, because the slowest of them delays the others."""
        forks_all = self.policy.coordinated and not self.options.warm_standbys
        return len(self.watcher.running()) if forks_all and self.can_recover else 1

    def on_exception(self, slot: Slot, message: Mapping[str, Any]) -> None:
        """Record the exception with which a rank is about to exit."""
        log = self.spawner.programs[slot.local_rank].stderr
        tried = self._is_being_tried(str(message["where"]))
        self._raised.record(slot.rank, message, log, step=slot.live_step, shown_elsewhere=tried)

    def on_rejoining(self, slot: Slot, rejoining: bool) -> None:
        """Record whether a process is rejoining after another rank's loss, of which its exit may be a consequence."""
        self._rejoining[slot.local_rank] = slot.incarnation if rejoining else -1

    def on_hello(self, slot: Slot) -> None:
        """Let a new process see what it must watch, and that the fault `device` was injected into its place."""
        slot.page.lease.set(Word.WATCHED_STEP, self._device_errors.watched_step(slot.rank, self._bad_devices()))
        slot.page.lease.set(Word.MARKS_COLLECTIVES, self.spawner.times_collectives)
        if slot.local_rank in self._checks.injected:
            slot.page.lease.set(Word.DEVICE_BROKEN, 1)

    def close(self) -> None:
        """End the checks that are running, and record the last changes to the bad devices."""
        self._checks.close()
        self._record_devices()

    def advance_trainer(self, number: int) -> bool:
        """If a rank has reached a new Trainer of the script, forget the steps and deaths so far and return True."""
        if number <= self._trainer:
            return False
        self._trainer = number
        self.best_step = -1
        for slot in self.watcher.slots.values():
            slot.deaths.clear()
            self._device_errors.forget(slot.rank)
        return True

    # ---- lost ranks -----------------------------------------------------------------------------------

    def on_lost(self, slot: Slot, verdict: Verdict, now_ns: int) -> None:
        """Handle a process that is dead, dying or about to be killed. The coordinator is notified first."""
        self._note_positions()
        if verdict.health is Health.FINISHED and slot.repeats and ends_early(slot.position, self._furthest):
            verdict = Verdict(Health.EXITED, EARLY_EXIT)
        in_setup = self.spawner.setup_failure(slot)
        is_free = bool(in_setup) and self._count_setup_failure(slot, verdict)
        verdict = self._report_exit(slot, verdict, now_ns)
        slots = self.watcher.slots.values()
        self.best_step = max([self.best_step, *(other.live_step for other in slots if other.trainer == self._trainer)])
        if verdict.health is Health.FINISHED:
            slot.state = SlotState.FINISHED
            slot.close()
            return
        self.processes.disconnect(slot)
        self._last_error = self._raised.describe(slot.rank)
        raised = self._raised.take(slot.rank) or (in_setup.partition(": ")[0] if verdict.reason == "exit 1" else "")
        if slot.page.lease.get(Word.DEVICE_BROKEN):
            self._checks.injected.add(slot.local_rank)
        if (bad := self._known_bad(slot, verdict)) is not None:
            self._move(slot, bad)
            return
        device_error = self._raised.is_device_error(raised) or slot.local_rank in self._checks.injected
        device_error |= slot.marks.failed_batch is not None
        if not device_error and self._is_consequence(slot, verdict, raised):
            self._vacate(slot)
            return
        # torch's watchdog rethrows a CUDA error in its own thread, which aborts the process without a Python exception.
        device_error |= verdict.reason == "SIGABRT" and slot.gpu is not None
        if is_free and not device_error:
            job_log.info(f"the setup of rank {slot.rank} failed, and is tried again")
            self._vacate(slot)
            return
        is_excused = slot.injected or slot.marks.failed_after_loss
        slot.deaths.append(Death(self.best_step, verdict.reason, is_excused, raised))
        self._replace_or_give_up(slot, in_setup, device_error=device_error)

    def _count_setup_failure(self, slot: Slot, verdict: Verdict) -> bool:
        """Returns whether the next try is free. A setup that has run alone is first repeated with all ranks."""
        if verdict.health is Health.FINISHED or slot.hello or self._raised.blames_device(slot.rank):
            return False
        if self.spawner.training_since is None or self.spawner.alone:
            return False
        place = slot.local_rank, self._trainer, max(self.best_step, slot.live_step)
        self._setup_failures[place] += 1
        return self._setup_failures[place] <= FREE_SETUP_FAILURES

    def _replace_or_give_up(self, slot: Slot, in_setup: str, *, device_error: bool) -> None:
        """Count the slot's last death against the budget."""
        death = slot.deaths[-1]
        refusal = why_not_replace(slot.rank, slot.deaths, self._used, self.options.budget)
        refusal = refusal and refusal + self._circumstances(slot, in_setup)
        if death.reason == EARLY_EXIT:
            early = f"rank {slot.rank} exited with code 0 before it resumed training, so the job is unfinished"
            self._give_up(slot, early + self._circumstances(slot, in_setup), raised=True)
            return
        if (failure := self._suspect_device(slot, device_error, refusal)) is not None:
            if device_error and not death.injected and not blames_hardware(death.raised):
                failure = self._device_errors.record(slot.rank, slot.locate_device_error(), failure)
            self._checks.begin(slot, self.spawner.programs[slot.local_rank], failure, gpu_job=self._is_gpu_job())
        elif refusal:
            self._give_up(slot, refusal, raised=bool(death.raised))
            return
        self._used += 1
        self._vacate(slot)

    def _is_consequence(self, slot: Slot, verdict: Verdict, raised: str) -> bool:
        """Whether the process has ended because of another loss, which has been counted."""
        rejoining = self._rejoining.get(slot.local_rank) == slot.incarnation
        if self.policy.coordinated:
            # Each host that is turned away leaves the others in the same collective of the setup.
            rejoining |= self.session.last_beat.lacks_hosts and any(host.unfit for host in self.session.cluster.hosts)
            return rejoining or any(other.state is SlotState.LOST for other in self.watcher.slots.values())
        # Processes that have never trained count, or they could end each other for ever.
        return rejoining and verdict.reason == STUCK_ABORT and not raised and bool(slot.page.lease.get(Word.COMMITS))

    def _vacate(self, slot: Slot) -> None:
        """Replace a Trainer's rank at once. A script's waits for the coordinator's order."""
        if self.policy.coordinated:
            slot.state = SlotState.LOST
            return
        slot.state = SlotState.REPLACING
        self._replace(slot)

    def retry_pending(self) -> None:
        """Give each waiting slot its fork if that is ready, or a fresh process if the fork has taken too long."""
        for slot in self.watcher.slots.values():
            if slot.state is SlotState.REPLACING:
                self._replace(slot)

    def _note_positions(self) -> None:
        """Call before processes are replaced."""
        self._furthest = max([self._furthest, *(slot.position for slot in self.watcher.slots.values())])

    def _circumstances(self, lost: Slot, in_setup: str) -> str:
        """What else the user must know about a rank that is given up. `in_setup` says where its setup ended."""
        if in_setup or (lost.repeats and lost.position[1] < Milestone.RESTORED <= self._furthest[1]):
            return f"; the script's setup failed when repeated{in_setup and ': '}{in_setup} (see {REPEATED_SETUP})"
        left = [slot for slot in self.watcher.slots.values() if slot.state is SlotState.FINISHED and not slot.done]
        return "".join(f"; before that, {left_early(slot.rank, max(0, slot.live_step))}" for slot in left[:1])

    def _report_exit(self, slot: Slot, verdict: Verdict, now_ns: int) -> Verdict:
        if verdict.reason == "SIGKILL" and not slot.injected and self._oom.one_more():
            verdict = Verdict(verdict.health, OUT_OF_MEMORY)
            job_log.warning(f"rank {slot.rank} was {OUT_OF_MEMORY}")
        raised = self._raised.describe(slot.rank) or self.spawner.setup_failure(slot)
        exited = replace(exit_of(slot, verdict, now_ns), raised=raised)
        if verdict.proof:
            job_log.warning(describe_end(verdict, exited))
        self.session.send(exited)
        return verdict

    def _give_up(self, slot: Slot, reason: str, *, raised: bool) -> None:
        """Continue without the rank if the job may shrink, and fail the job otherwise. A newcomer only leaves."""
        if self.session.me.is_new:
            self._retire(slot)
            self._has_given_up = True
            message = self._last_error.partition(": ")[2]
            self.session.send(AgentFailed(reason if message in reason else f"{reason} ({message})", waits=True))
            return
        if self._may_shrink:
            job_log.warning(reason)
            self._retire(slot)
            slot.broken = True
            self.session.send(AgentFailed(reason, rank=slot.rank, held=self.held()))
            return
        self.status.give_up(slot)
        self.session.send(AgentFailed(reason))
        # torch does not know an adopted rank, and has nothing to add to an exception that was already printed.
        if slot.adopted or (raised and not self.status.decided_by_coordinator):
            self.status.fail(JobFailed(reason))
        else:
            job_log.warning(reason)

    def _replace(self, slot: Slot) -> None:
        if slot.local_rank in self._checks:
            return
        if self.policy.coordinated and slot.proc.poll() is None and not self.spawner.has_warm_standby(slot):
            return  # the old process holds host and device memory until it has exited
        self.processes.launch(slot)

    # ---- bad devices ----------------------------------------------------------------------------------

    def misplaced(self) -> dict[Slot, Verdict]:
        """The ranks that torch has started on devices that an earlier run excluded, once their scripts have chosen one.

        By then it is known whether all ranks must restart together.
        """
        excluded = {bad.place for bad in self.session.me.bad_devices if not bad.suspected}
        slots = [slot for slot in self.watcher.running() if slot.local_rank in excluded] if excluded else []
        verdict = Verdict(Health.EXITED, "its device is excluded")
        return {slot: verdict for slot in slots if slot.page.lease.get(Word.DEVICE)}

    def check_stalled(self, order: CheckDevice) -> None:
        """Check one of several stalled GPUs. If all pass, the next processes record which one holds up the rest."""
        self.spawner.times_collectives = True
        failure = Failure(error=GPU_HUNG, reason=f"the GPU of rank {order.rank} stalled", final=False, insists=False)
        for slot in self.watcher.running():
            if (slot.rank, slot.incarnation) == (order.rank, order.incarnation):
                self._checks.begin(slot, self.spawner.programs[slot.local_rank], failure, gpu_job=True)

    def follow_checks(self) -> None:
        """Act on the checks that have ended. A slot whose rank stays gets its next process as after any other loss."""
        self._record_devices()
        for slot, failure, device, found in self._checks.results():
            bad = BadDevice(device, slot.local_rank, slot.rank, failure.reason, step=self.best_step)
            match after_check(failure, healthy=not found, may_move=self._may_move(bad, failure.error)):
                case Remedy.EXCLUDE:
                    self._move(slot, replace(bad, reason=f"rank {slot.rank} failed with {failure.error}, and {found}"))
                case Remedy.TRY_ELSEWHERE:
                    self._move(slot, replace(bad, error=failure.error, suspected=True))
                case Remedy.GIVE_UP:
                    self._give_up(slot, failure.reason, raised=any(death.raised for death in slot.deaths[-1:]))
                case Remedy.SKIP:
                    assert failure.batch is not None
                    slot.deaths.clear()
                    self._device_errors.forget(slot.rank)
                    self.session.send(BatchFailed(slot.rank, failure.batch))
                case Remedy.REPLACE:
                    job_log.info(f"device {device} passed its check, so rank {slot.rank} stays on it")

    def _known_bad(self, slot: Slot, verdict: Verdict) -> BadDevice | None:
        """The device of a lost rank, if it is known to be bad without a check."""
        for bad in self.session.me.bad_devices:
            if bad.place == slot.local_rank and not bad.suspected:
                return replace(bad, rank=slot.rank)
        if not self._may_shrink or verdict.reason != DEVICE_GONE:
            return None
        program = self.spawner.programs[slot.local_rank]
        device, _ = self._checks.identify(slot, program, gpu_job=self._is_gpu_job())
        return BadDevice(device, slot.local_rank, slot.rank, f"rank {slot.rank} reported that its device is gone")

    def _suspect_device(self, slot: Slot, device_error: bool, refusal: str) -> Failure | None:
        if self._used >= self.options.budget and not self._may_shrink:
            return None  # a move would be one more replacement
        death = slot.deaths[-1]
        if death.raised.startswith(DeviceFaultRepeated.__name__):
            refusal = refusal or f"the device of rank {slot.rank} has failed two audits"
        blames = death.raised.startswith(DeviceFault.__name__) or death.reason == DEVICE_GONE
        insists = not death.injected and (blames or self._is_being_tried(signature(death)))
        if self.session.me.is_new and not (device_error or insists):
            return None  # the entire host is under suspicion
        return suspect_device(slot.rank, slot.deaths, device_error=device_error, insists=insists, refusal=refusal)

    def _may_move(self, bad: BadDevice, error: str) -> bool:
        """Whether the leader has a place for the rank, or would end the job because the error has followed it."""
        cluster = self.session.cluster
        followed = contradicted_by(error, bad.step, self._bad_devices())
        return (
            self._may_shrink
            or bool(followed)
            or has_other_place(cluster.hosts, cluster.holders, self.session.index, bad)
        )

    def _move(self, slot: Slot, bad: BadDevice) -> None:
        self.devices.record(bad)
        self._device_errors.forget(slot.rank)
        self._retire(slot)
        slot.broken = True
        self.session.send(AgentFailed(bad.reason, rank=slot.rank, held=self.held(), device=bad))

    def _bad_devices(self) -> list[BadDevice]:
        return [bad for host in self.session.cluster.hosts if not host.lost for bad in host.bad_devices]

    def _is_being_tried(self, error: str) -> bool:
        return any(bad.suspected and bad.error == error for bad in self._bad_devices())

    def _is_gpu_job(self) -> bool:
        """For a process that died before it chose a device."""
        devices = {host.device for host in (self.session.me, *self.session.cluster.hosts)}
        return "gpu" in devices or "cpu" not in devices

    def _record_devices(self) -> None:
        if (listed := self.session.me.bad_devices) is not self._listed:
            self.devices.follow(self._listed or (), listed)
            self._listed = listed

    # ---- orders of the coordinator --------------------------------------------------------------------

    def adopt(self, order: Adopt) -> None:
        """Start a process for a rank of a lost host, or for any rank when all ranks restart."""
        rank, incarnation = order.rank, order.incarnation
        template = self._find_template()
        slots = list(self.watcher.slots.values())
        known = next((slot for slot in slots if slot.rank == rank and slot.state is not SlotState.RETIRED), None)
        if template is None or (known is not None and known.incarnation >= incarnation):
            return
        if self.status.error or self._has_given_up or any(slot.state is SlotState.REFUSED for slot in slots):
            return  # the job is ending, but a restart was already under way
        self._note_positions()
        if order.policy.coordinated:
            self.policy = RestartPolicy.RESTART_ALL
            self._cancel_starts_before(incarnation)
            self.spawner.meet(order.store or self.spawner.open_store(self.session.me.address), order)
            if known is not None:
                self._rejoining[known.local_rank] = -1
                self._restart(known, incarnation)
                return
        if known is not None and known.state is SlotState.RUNNING:
            self._restart(known, incarnation)
            return
        local_rank = known.local_rank if known is not None else self._free_place(rank)
        self._checks.cancel(local_rank)
        fired = max((s.page.lease.get(Word.FIRED_MASK) for s in slots if s.rank == rank), default=0)
        slot = Slot.vacant(local_rank, rank, incarnation - 1, time.monotonic_ns(), fired | order.fired)
        self.template = template
        renumbering = {} if template.virtual_local_rank else self._renumbering(rank, local_rank)
        self.spawner.programs[local_rank] = template.for_adopted(rank, local_rank, renumbering)
        self.watcher.slots[local_rank] = slot
        job_log.info(f"rank {rank} was reassigned to this host")
        self._replace(slot)

    def retire(self, order: Retire) -> None:
        """Kill a rank that the job no longer runs on this host."""
        for slot in [slot for slot in self.watcher.slots.values() if slot.rank == order.rank]:
            if slot.incarnation <= order.incarnation and slot.state is not SlotState.RETIRED:
                self._retire(slot)
        if self.policy.coordinated:
            self.session.send(Retired(self.held()))

    def become_spare(self) -> None:
        """Kill all local ranks and close their slots, but remember how to start a rank."""
        for slot in self.watcher.slots.values():
            self.processes.terminate(slot)
        self.template = self._find_template()
        self._checks.close()
        self.watcher.close()
        self.spawner.forget()

    def _cancel_starts_before(self, incarnation: int) -> None:
        """A process of an earlier restart must not start now: it would leave its address in this restart's store."""
        for slot in self.watcher.slots.values():
            if slot.state is SlotState.REPLACING and slot.incarnation + 1 < incarnation:
                slot.state = SlotState.LOST

    def _free_place(self, rank: int) -> int:
        me, slots = self.session.me, self.watcher.slots
        left = {place: slot.rank for place, slot in slots.items() if slot.state is SlotState.RETIRED}
        bad = {*(one.place for one in me.bad_devices), *(place for place in left if slots[place].broken)}
        return choose_place(rank, me.all_places, slots.keys() - left.keys(), left, bad)

    def _renumbering(self, rank: int, place: int) -> dict[str, str]:
        """Give a spare GPU the number of the one that it replaces. Scripts save on local rank 0, for example."""
        gpus = self.devices.gpus
        slots = self.watcher.slots
        numbers = {other: self.spawner.programs[other].local_number for other in slots}
        used = {numbers[other] for other in slots.keys() - {place} if slots[other].state is not SlotState.RETIRED}
        if place >= len(gpus) or not gpus[place].startswith(UUID_PREFIXES):  # Only NVIDIA's GPUs have these names.
            return {}
        if place not in used and not any(bad.device in gpus for bad in self.session.me.bad_devices):
            return {}
        earlier = {numbers[other] for other, slot in slots.items() if slot.rank == rank}
        free = set(range(len(gpus))) - used
        return renumbering_variables(place, min(free & earlier or free, default=place), len(gpus), os.environ)

    def _find_template(self) -> Program | None:
        return self.template or next(iter(self.spawner.programs.values()), None)

    def _retire(self, slot: Slot) -> None:
        self._checks.cancel(slot.local_rank)
        self.processes.terminate(slot)
        slot.close()
        slot.state, self.status.decided_by_coordinator = SlotState.RETIRED, True

    def _restart(self, slot: Slot, incarnation: int) -> None:
        """Kill the slot's process, if it has one, and start the next once it has exited."""
        self.processes.terminate(slot)
        slot.state, slot.incarnation = SlotState.REPLACING, incarnation - 1
        self._replace(slot)
