"""Tracks each local rank and takes the samples that the failure detector judges.

    pidfd, /proc/PID/stat, lease page  ──▶ Slot.sample() ──▶ failure_detector.judge() ──▶ (slot, verdict)
    activity.py, if the rank is silent ──┘

A slot is a rank's place on this host, and successive processes occupy it. Each process has its own lease page, so a
killed process that runs for another instant writes to a page that is no longer read. Ages are measured on the watcher's
own clock, which does not advance while the watcher is not running.

While every rank trains normally, samples are up to half a second apart, and a rank that begins to exit wakes the agent
(proto/exit_lock.py). At any other time, the agent checks the ranks every TICK_S.
"""

import contextlib
import mmap
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path
from typing import Final

from holdfast.ckpt.saver.step_selection import Holdings
from holdfast.proto import exit_lock
from holdfast.proto.faults import FaultKind
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import MAY_EXIT, MUST_WAIT, ON_CPU, ON_GPU, PAGE_BYTES, LeasePage, Phase, Word
from holdfast.proto.linux import ProcessHandle, memory_file
from holdfast.proto.messages.agent import Beat, RankExited
from holdfast.proto.messages.skips import StepFailed
from holdfast.proto.messages.stalls import KillRank, RankStall, Stalls, Whereabouts
from holdfast.proto.net.codec import of_proto
from holdfast.proto.recovery.slow_phases import REMEMBERED

from ...options import Limits
from ...processes import AdoptedProcess, is_running, kill_group, parse_stat
from .activity import LOOK_NS, Signs, halted
from .device_blame import DeviceError
from .failure_detector import (
    LOST,
    NOWHERE,
    Death,
    Health,
    Milestone,
    Sample,
    ScriptPosition,
    Standing,
    Verdict,
    assess,
    judge,
    settled,
)

TICK_S: Final = 0.01
JUDGE_NS: Final = 100_000_000
"""Interval between full samples of a running process. The ticks in between only check that it is still running."""

LONGEST_GAP_NS: Final = 100_000_000
"""The most that one tick adds to the clock, beyond a rest. A longer gap means that the agent itself was not running."""

HELD_BEATS: Final = 3
"""If a rank's monitor thread misses this many heartbeats, another thread may hold the GIL."""

STACK_S: Final = 0.1
"""Longest wait for the stack of a process that is about to be killed."""

OWN_CODE: Final = str(Path(__file__).parents[3]) + os.sep
"""The common prefix of the paths of Holdfast's modules."""

SLOW_NS: Final = 60_000_000_000
"""A silence of this length is logged if the rank has not joined yet. Later ones are the coordinator's concern."""

REPORT_NS: Final = 2_000_000_000
"""A rank that has made no progress for this long is reported to the coordinator."""

SETTLE_POLL_S: Final = 0.002
_PHASES: Final = {int(phase): phase for phase in Phase}


class SlotState(Enum):
    """The state of a slot."""

    RUNNING = "running"
    REPLACING = "replacing"  # its process is lost, and the next one has not started yet
    LOST = "lost"  # waiting for the coordinator to restart all ranks together
    FINISHED = "finished"  # exit code 0
    RETIRED = "retired"  # the job continues without it, until the coordinator assigns it here again
    REFUSED = "refused"  # lost and not replaced, so the job fails


@dataclass(slots=True)
class Page:
    """The lease page of one incarnation, in anonymous shared memory."""

    fd: int
    memory: mmap.mmap
    lease: LeasePage

    @staticmethod
    def create(now_ns: int, fired_mask: int) -> Page:
        """Create a page for a new process. `fired_mask` keeps scripted faults from firing a second time."""
        fd = memory_file("holdfast-lease", PAGE_BYTES)
        os.lseek(fd, PAGE_BYTES, os.SEEK_SET)  # the process writes its stack here, through the same open file
        memory = mmap.mmap(fd, PAGE_BYTES)
        lease = LeasePage(memoryview(memory))
        lease.set(Word.BEAT_NS, now_ns)
        lease.set(Word.PROGRESS_NS, now_ns)
        lease.set(Word.FIRED_MASK, fired_mask)
        return Page(fd, memory, lease)

    def written(self) -> str:
        """The text that the process has written after the page."""
        return os.pread(self.fd, 1 << 16, PAGE_BYTES).decode(errors="replace")

    def close(self) -> None:
        """Close the agent's mapping. The process keeps its own."""
        self.lease.release()
        with contextlib.suppress(BufferError):
            self.memory.close()
        os.close(self.fd)


@dataclass(slots=True)
class Marks:
    """When each sign of life last changed, on the watcher's clock."""

    progress: tuple[int, int] = (0, 0)
    beat: int = 0
    progress_at_ns: int = 0
    beat_at_ns: int = 0
    stopped_at_ns: int = -1
    opened_at_ns: int = 0
    committed_at_ns: int = -1  # when it committed its first step
    signs: Signs | None = None  # set while it is silent
    whereabouts: Whereabouts = NOWHERE
    waited_at_ns: int = 0  # when it was last seen blocked on another rank
    verdict: Verdict | None = None  # the coordinator's
    failed_batch: StepFailed | None = None  # in which it has reported a device's error
    failed_after_loss: bool = False  # its generation was over by then, so an aborted collective may be the cause
    exiting: threading.Event | None = None  # exists once a thread waits for the process to begin its exit

    def cost_ns(self) -> int:
        """The time that the process took to its first step. Like any slow phase, it counts only for a while."""
        cost_ns = max(0, self.committed_at_ns - self.opened_at_ns)
        return cost_ns if self.progress_at_ns - self.committed_at_ns <= REMEMBERED * cost_ns else 0


@dataclass(slots=True, eq=False)
class Slot:
    """A rank's place on this host, and the process that currently occupies it."""

    local_rank: int
    rank: int
    page: Page
    proc: subprocess.Popen[bytes] | AdoptedProcess
    incarnation: int
    state: SlotState = SlotState.RUNNING
    broken: bool = False  # retired because no process can run in this slot
    adopted: bool = False  # taken over from a lost host, and unknown to torch's agent on this one
    hello: bool = False
    done: bool = False
    looping: bool = False  # the loop of its current trainer has announced its start
    repeats: bool = False  # an earlier process of the rank has run the script
    trainer: int = 1  # which of the script's Trainers the rank has reached
    fired_at_start: int = 0
    ordered: bool = False  # a fault was injected into this process by an order
    deaths: list[Death] = field(default_factory=list)
    handle: ProcessHandle | None = None
    stat_fd: int = -1
    marks: Marks = field(default_factory=Marks)

    @staticmethod
    def vacant(local_rank: int, rank: int, incarnation: int, now_ns: int, fired_mask: int = 0) -> Slot:
        """A slot for a rank that moves here. Its last process, number `incarnation`, died on another host."""
        gone = AdoptedProcess(0)
        gone.returncode = -signal.SIGKILL
        page = Page.create(now_ns, fired_mask)
        return Slot(local_rank, rank, page, gone, incarnation, SlotState.REPLACING, adopted=True)

    def inject(self, fault: FaultKind) -> None:
        """Inject a fault. Kill and stop are real signals, so that the normal detection is exercised."""
        self.ordered = True
        if fault in (FaultKind.KILL, FaultKind.STOP):
            self._signal(signal.SIGKILL if fault is FaultKind.KILL else signal.SIGSTOP)
        else:
            self.page.lease.set(Word.FAULT_ORDER, fault + 1)

    def open(self, clock_ns: int) -> None:
        """Start watching `proc`. Raises ProcessLookupError if it has already been reaped."""
        self.handle = ProcessHandle(self.proc.pid)
        self.stat_fd = os.open(f"/proc/{self.proc.pid}/stat", os.O_RDONLY | os.O_CLOEXEC)
        self.marks = Marks(progress_at_ns=clock_ns, beat_at_ns=clock_ns, opened_at_ns=clock_ns)
        self.fired_at_start = self.page.lease.get(Word.FIRED_MASK)
        self.hello = self.done = self.looping = self.ordered = False
        self.trainer = 1

    def give_to(self, proc: subprocess.Popen[bytes] | AdoptedProcess, clock_ns: int) -> None:
        """Give the slot to the next incarnation, with a new lease page."""
        self.close()
        fired = self.page.lease.get(Word.FIRED_MASK)
        notes = self.page.lease.notes()
        epoch_ends = {word: self.page.lease.get(word) for word in (Word.EPOCH_END, Word.POSSIBLE_EPOCH_END)}
        furthest = max(self.page.lease.marked_step(Word.FURTHEST_STEP, self.trainer), self.live_step)
        self.page.close()
        self.incarnation += 1
        self.page, self.proc = Page.create(time.monotonic_ns(), fired), proc
        for note in notes:
            self.page.lease.add_note(note)
        for word, value in epoch_ends.items():
            self.page.lease.set(word, value)
        self.page.lease.mark_step(Word.FURTHEST_STEP, self.trainer, furthest)
        self.open(clock_ns)
        self.state, self.repeats = SlotState.RUNNING, True

    def close(self) -> None:
        """Stop watching the process."""
        if self.handle is not None:
            self.handle.close()
        if self.stat_fd >= 0:
            os.close(self.stat_fd)
        self.handle, self.stat_fd = None, -1

    def _signal(self, number: int) -> None:
        if self.handle is not None:
            self.handle.send_signal(number)

    def _exited(self, timeout_s: float = 0.0) -> bool:
        return self.handle is None or self.handle.exited(timeout_s)

    def kill(self) -> None:
        """Send SIGKILL to the process and its group."""
        self._signal(signal.SIGKILL)
        if self.proc.returncode is None:
            kill_group(self.proc.pid)

    def resume(self) -> None:
        """Send SIGCONT to the process, if there is one."""
        self._signal(signal.SIGCONT)

    @property
    def phase(self) -> Phase:
        """The phase that the rank last reported. An unknown value counts as user code."""
        return _PHASES.get(self.page.lease.get(Word.PHASE), Phase.USER)

    @property
    def live_step(self) -> int:
        """The step of the rank's live state, or -1."""
        return self.page.lease.get(Word.STEP) - 1

    @property
    def position(self) -> ScriptPosition:
        """How far the process has come in the script."""
        passed = (True, self.hello, self.live_step >= 0, self.looping, self.done)
        return self.trainer, max(milestone for milestone in Milestone if passed[milestone])

    @property
    def gpu(self) -> int | None:
        """The index of the GPU that the process trains on, among those that it sees."""
        device = self.page.lease.get(Word.DEVICE)
        return device - ON_GPU if device >= ON_GPU else None

    @property
    def injected(self) -> bool:
        """Whether a fault was injected into this process."""
        return self.ordered or self.page.lease.get(Word.FIRED_MASK) != self.fired_at_start

    def on_failed_batch(self, encoded: str, *, after_loss: bool) -> None:
        """Record the process's report of the batch in which its device has failed."""
        self.marks.failed_batch = of_proto(StepFailed, pb.StepFailed.FromString(bytes.fromhex(encoded)))
        self.marks.failed_after_loss = after_loss

    def locate_device_error(self) -> DeviceError:
        """Where the device has failed: after the last step that it has finished, and up to the one that was queued."""
        if self.marks.failed_batch is not None:
            return DeviceError.in_batch(self.marks.failed_batch)
        lease = self.page.lease
        return DeviceError(lease.get(Word.STEP if self.gpu is None else Word.DEVICE_STEP), lease.get(Word.STEP))

    def sample(self, clock_ns: int) -> Sample:
        """Take one sample. `clock_ns` is the watcher's clock."""
        marks, lease = self.marks, self.page.lease
        # After a rank has reported that it is done, the rest of the script may take any amount of time.
        phase = Phase.DONE if self.done else self.phase  # read before the progress; see LeasePage.renew()
        progress = (lease.get(Word.PROGRESS_NS), lease.get(Word.ACTION))
        if progress != marks.progress:
            marks.progress, marks.progress_at_ns = progress, clock_ns
            marks.whereabouts = NOWHERE
        beat = lease.get(Word.BEAT_NS)
        if beat != marks.beat:
            marks.beat, marks.beat_at_ns = beat, clock_ns
        if marks.committed_at_ns < 0 and lease.get(Word.COMMIT_NS):
            marks.committed_at_ns = clock_ns
        status, stopped = self._kernel_view()
        if not stopped:
            marks.stopped_at_ns = -1
        elif marks.stopped_at_ns < 0:
            marks.stopped_at_ns = clock_ns
        sample = Sample(
            status=status,
            stopped_ns=clock_ns - marks.stopped_at_ns if stopped else 0,
            hello=self.hello,
            phase=phase,
            idle_ns=clock_ns - marks.progress_at_ns,
            beat_idle_ns=clock_ns - marks.beat_at_ns,
            finding=lease.finding,
            longest_ns=lease.get(Word.LONGEST_NS),
            cost_ns=marks.cost_ns(),
            device_stall_ns=(stall := lease.get(Word.DEVICE_STALL_NS)),
            user_queued=bool(stall & 1),
            on_gpu=self.gpu is not None,
            repeats=self.repeats,
        )
        return sample if status is not None else self._with_signs(sample, clock_ns)

    def _with_signs(self, sample: Sample, clock_ns: int) -> Sample:
        """Add the kernel's view of the process, but only if it is silent, so that a healthy rank costs nothing."""
        marks, pid = self.marks, self.proc.pid
        held = self.hello and sample.beat_idle_ns > HELD_BEATS * self.page.lease.pause_s * 1e9
        thread = self.page.lease.get(Word.THREAD) or pid
        silence_ns = max(sample.silence_ns, sample.idle_ns)
        if silence_ns < (LOOK_NS if held else self.page.lease.usual_silence_ns):
            marks.signs = None
            return replace(sample, halted=True) if held and halted(pid, thread) else sample
        signs = marks.signs = marks.signs or Signs(pid, clock_ns - silence_ns)
        signs.look(clock_ns, thread, gil_is_held=held)
        if encoded := self.page.lease.whereabouts:
            marks.whereabouts = of_proto(Whereabouts, pb.Whereabouts.FromString(encoded))
        is_current = sample.beat_idle_ns < REPORT_NS  # the monitor thread cannot run while another holds the GIL
        if is_current and marks.whereabouts.waiting_s:
            marks.waited_at_ns = clock_ns
        return replace(
            sample,
            rest_ns=signs.rest_ns,
            unworked_ns=signs.unworked_ns,
            whereabouts=marks.whereabouts if is_current else NOWHERE,
            waited_ns=max(0, marks.waited_at_ns - marks.progress_at_ns),
            debugged=signs.debugged,
            halted=held and (signs.halted or halted(pid, thread)),
        )

    def stack(self) -> str:
        """Make the process dump its stack, and return it or an empty string. Use it only just before a kill."""
        number = self.page.lease.get(Word.STACK_SIGNAL)
        if not number:
            return ""
        with contextlib.suppress(OSError):
            self._signal(number)
        deadline, text = time.monotonic() + STACK_S, ""
        while time.monotonic() < deadline:
            self._exited(0.005)
            before, text = text, self.page.written()
            if text and text == before:
                break
        return users_part(text)

    def runs(self) -> bool:
        """Whether the process is neither exiting nor stopped, and was not stopped at the last sample."""
        try:
            return self.marks.stopped_at_ns < 0 and is_running(os.pread(self.stat_fd, 1024, 0))
        except OSError:
            return False

    def may_rest(self, wake: Callable[[], None]) -> bool:
        """Whether the process trains normally, and another thread will call `wake` as soon as it begins to exit."""
        marks, lease = self.marks, self.page.lease
        if marks.exiting is None and lease.get(Word.EXIT_LOCKED):
            with contextlib.suppress(OSError, RuntimeError):  # no descriptor or thread is free, so polling continues
                memory, exiting = mmap.mmap(self.page.fd, PAGE_BYTES), threading.Event()
                threading.Thread(
                    target=_await_exit, args=(memory, exiting, wake), name="holdfast-exit", daemon=True
                ).start()
                marks.exiting = exiting
        if marks.exiting is None or marks.exiting.is_set():
            return False
        return bool(lease.step_ns) and marks.stopped_at_ns < 0 and not lease.finding

    def is_stopped(self) -> bool:
        """Whether the kernel reports the process as stopped (any thread)."""
        try:
            return parse_stat(os.pread(self.stat_fd, 1024, 0)).state == "T"
        except OSError, ValueError:
            return False

    def _kernel_view(self) -> tuple[int | None, bool]:
        """The wait status, if the process has exited or is certain to exit with it, and whether it is stopped."""
        try:
            stat = parse_stat(os.pread(self.stat_fd, 1024, 0))
        except OSError, ValueError:
            return self._collect(), False
        if stat.state == "Z" and (status := self._collect()) is not None:
            return status, False
        if stat.exiting and stat.status != 0:
            return stat.status, False  # there is no need to wait while its last thread tears down its memory
        return None, stat.state == "T"

    def _collect(self) -> int | None:
        # A main thread that exited before the other threads is also a zombie, although the process is still running.
        if not self._exited():
            return None
        # Processes left in its group, such as data loaders, would hold ports, memory and devices. They are killed
        # before the wait, because until then the group id cannot be reused.
        kill_group(self.proc.pid)
        code = self.proc.poll()
        if code is None:
            return None
        return -code if code < 0 else code << 8


def _await_exit(memory: mmap.mmap, exiting: threading.Event, wake: Callable[[], None]) -> None:
    with memory:
        exit_lock.await_release(memory)
    exiting.set()
    wake()


def users_part(stack: str) -> str:
    """The frames of a stack, innermost first, up to the point where Holdfast called the user's code."""
    frames = [line for line in stack.splitlines() if line.startswith("  File ")]
    ours = [OWN_CODE in frame for frame in frames]
    start = ours.index(False) if False in ours else len(frames)
    end = ours.index(True, start) if True in ours[start:] else len(frames)
    return "\n".join(frames[:end])


class Watcher:
    """All slots of the host, and the clock on which their ages are measured."""

    def __init__(self, limits: Limits) -> None:
        self.slots: dict[int, Slot] = {}
        self.limits = limits
        self.clock_ns = 0
        self._last_ns = self._due_ns = 0
        self.rest_s = 0.0
        """How long the next sample may wait, as of the last one."""
        self._samples: dict[Slot, tuple[Marks, Sample]] = {}  # a slot gets new marks with each process
        self._timeout_ns = 0
        self._setup_ns = 0
        self.is_gpu_busy: Callable[[Slot], bool | None] = lambda slot: None
        self.beat = Beat()
        """What the leader needs to know about this host's devices, as of the last full sample."""

    def advance(self, now_ns: int) -> None:
        """Advance the watcher's clock, but only by time during which it can have been watching."""
        if self._last_ns:
            self.clock_ns += min(now_ns - self._last_ns, LONGEST_GAP_NS + int(self.rest_s * 1e9))
        self._last_ns, self.rest_s = now_ns, 0.0

    def rest(self, wake: Callable[[], None], most_s: float) -> float:
        """Return how long the next sample may wait, up to `most_s`. `wake` is called if a rank exits (any thread)."""
        slots = [slot for slot in self.slots.values() if slot.state is not SlotState.RETIRED]
        calm = all(slot.state is SlotState.RUNNING and slot.may_rest(wake) for slot in slots)
        pause_s = min((slot.page.lease.pause_s for slot in slots), default=JUDGE_NS / 1e9)
        self.rest_s = max(0.0, min(pause_s, most_s)) if calm else 0.0
        return self.rest_s

    def on_hello(self, slot: Slot) -> None:
        """Record that a process has completed its setup, which may take as long in the next one."""
        slot.hello = True
        self._setup_ns = max(self._setup_ns, time.monotonic_ns() - slot.page.lease.get(Word.PROGRESS_NS))

    def _sample(self, slot: Slot) -> Sample:
        """Add what earlier processes have shown of the script, because one in its setup reports nothing."""
        self._timeout_ns = max(self._timeout_ns, slot.page.lease.get(Word.TIMEOUT_S) * 10**9)
        sample = slot.sample(self.clock_ns)
        current_s = max(one.page.lease.get(Word.TIMEOUT_S) for one in (slot, *self.slots.values()))
        timeout_ns = self._timeout_ns if sample.starts else current_s * 10**9
        busy = self.is_gpu_busy(slot) if sample.on_gpu and sample.beat_idle_ns > self.limits.device_ns // 4 else None
        return replace(sample, timeout_ns=timeout_ns, setup_ns=self._setup_ns, gpu_busy=busy)

    def running(self) -> list[Slot]:
        """The slots that hold a process."""
        return [slot for slot in self.slots.values() if slot.state is SlotState.RUNNING]

    def verdicts(self, *, own_loop: bool = False) -> Iterator[tuple[Slot, Verdict]]:
        """Judge every running slot, and yield those that are not alive."""
        if due := self.clock_ns >= self._due_ns:
            self._due_ns = self.clock_ns + JUDGE_NS
        samples = {slot: self._sample(slot) for slot in self.running() if due or not slot.runs()}
        if due:
            device = max((slot.page.lease.get(Word.DEVICE) for slot in samples), default=0)
            self.beat = Beat(device="gpu" if device >= ON_GPU else "cpu" if device == ON_CPU else "")
            self._samples = {slot: (slot.marks, sample) for slot, sample in samples.items()}
        for slot, sample in samples.items():
            verdict = judge(replace(sample, own_loop=own_loop), self.limits)
            if verdict.health is not Health.ALIVE:
                yield slot, verdict
            elif slot.marks.verdict is not None:
                yield slot, slot.marks.verdict

    def condemn(self, order: KillRank) -> None:
        """Make the next verdict on a process the coordinator's."""
        for slot in self.running():
            if (slot.rank, slot.incarnation) == (order.rank, order.incarnation):
                slot.marks.verdict = Verdict(Health.HUNG, order.reason, order.proof, order.option)

    def stalls(self) -> Stalls:
        """The ranks that were making no progress at the last full sample."""
        found: list[RankStall] = []
        for slot in self.running():
            marks, sample = self._samples.get(slot, (None, Sample()))
            is_silent = max(sample.idle_ns, sample.device_stall_ns) > max(REPORT_NS, slot.page.lease.usual_silence_ns)
            if marks is slot.marks and is_silent:
                stall = assess(sample, self.limits)
                # The limits use the watcher's clock, which lags on a busy host. The user is shown the real time.
                real_ns = time.monotonic_ns() - slot.marks.progress[0]
                stall = replace(stall, silent_ns=max(stall.silent_ns, real_ns))
                knows_device = stall.gpu_stalled and not stall.holds_gil  # The rank's monitor thread needs the GIL.
                step = slot.page.lease.get(Word.DEVICE_STEP if knows_device else Word.STEP) - 1
                found.append(replace(stall, rank=slot.rank, incarnation=slot.incarnation, step=step))
        return Stalls(tuple(found))

    def slow(self) -> Iterator[str]:
        """Yield a log line for each starting rank that has newly been silent for a long time. No action is taken."""
        for slot in self.slots.values():
            signs, lease = slot.marks.signs, slot.page.lease
            if signs is None or signs.logged or slot.done or slot.state is not SlotState.RUNNING:
                continue
            if slot.live_step >= 0 or slot.phase is Phase.WAITING:
                continue
            silent_ns, before_ns = self.clock_ns - signs.since_ns, lease.get(Word.LONGEST_NS)
            if silent_ns > max(SLOW_NS, 2 * before_ns):
                signs.logged = True
                yield (
                    f"rank {slot.rank} (pid {slot.proc.pid}) has been in {slot.phase.name.lower()} for "
                    f"{silent_ns // 10**9} s and {signs.summary(lease.finding)}; no earlier phase took more than "
                    f"{before_ns / 1e9:.1f} s"
                )

    def settle(
        self, patience_s: float, number: signal.Signals, *, stored: Callable[[], Holdings], others: bool = False
    ) -> bool:
        """On a stop, let the ranks snapshot their last reported step, then kill those that do not handle the signal.

        torch signals the remaining ranks: scripts with their own handler, and all ranks on Ctrl-C, which Python raises
        as an exception. `stored` lists the snapshot manager's steps, and `others` is whether the job has ranks on other
        hosts. The main thread calls this after it has frozen the supervisor. Returns whether there were ranks, and all
        were killed.
        """
        over = (SlotState.FINISHED, SlotState.RETIRED)
        slots = [slot for slot in self.slots.values() if slot.state not in over]
        for slot in slots:
            slot.page.lease.set(Word.STOP_REQUEST, MUST_WAIT)

        def standing(slot: Slot) -> Standing:
            lives = slot.state is SlotState.RUNNING and slot.proc.poll() is None
            return Standing.of(slot.page.lease) if lives else LOST

        def is_stored() -> bool:
            """Until a restarted manager has been offered a rank's buffers, they would vanish with the rank."""
            held = stored()
            training = [slot for slot in slots if not standing(slot).recovers]
            copied = {slot.rank: slot.page.lease.get(Word.SNAPSHOT_STEP) - 1 for slot in training}
            return all(max(held.get(rank, ()), default=NO_STEP) >= step for rank, step in copied.items())

        deadline = time.monotonic() + patience_s
        while time.monotonic() < deadline and not (settled([*map(standing, slots)], others=others) and is_stored()):
            time.sleep(SETTLE_POLL_S)
        parked = [
            slot.page.lease for slot in slots if standing(slot) is not LOST and not slot.page.lease.get(Word.OWN_END)
        ]
        while any(page.get(Word.UNFLUSHED) for page in parked) and time.monotonic() < deadline:
            time.sleep(SETTLE_POLL_S)
        killed = 0
        for slot in slots if number is not signal.SIGINT else ():
            if slot.page.lease.get(Word.OWN_END) >> (number - 1) & 1:
                # The script's handler may only set a flag, so its loop must run on to see it.
                slot.page.lease.set(Word.STOP_REQUEST, MAY_EXIT)
            elif slot.hello:
                slot.kill()
                killed += 1
        return 0 < killed == len(slots)

    def close(self) -> None:
        """Close every slot."""
        for slot in self.slots.values():
            slot.close()
            slot.page.close()
        self.slots.clear()


def exit_of(slot: Slot, verdict: Verdict, detected_ns: int) -> RankExited:
    """The coordinator's report of a lost rank. For a hung process that is still alive, it includes the stack."""
    # A rank that dies in a long evaluation was working until its last heartbeat, or until its GPU stalled.
    lease = slot.page.lease
    working_ns = 0 if verdict.health is Health.HUNG else lease.get(Word.BEAT_NS) - lease.get(Word.DEVICE_STALL_NS)
    return RankExited(
        rank=slot.rank,
        incarnation=slot.incarnation,
        reason=verdict.reason,
        detected_ns=detected_ns,
        last_progress_ns=max(lease.get(Word.PROGRESS_NS), working_ns),
        finished=verdict.health is Health.FINISHED,
        phase=slot.phase.name.lower(),
        proof=verdict.proof,
        stack=slot.stack() if verdict.health is Health.HUNG and verdict.proof else "",
        fired=slot.page.lease.get(Word.FIRED_MASK),
        step=max(0, slot.live_step),
        in_loop=slot.live_step >= 0 and not slot.done,
    )


def describe_end(verdict: Verdict, exited: RankExited) -> str:
    """The log message for a rank that is killed: the reason, the option that sets the timeout, and the stack."""
    why = f"killing rank {exited.rank}, {verdict.reason}: {verdict.proof} (raise {verdict.option} to wait longer)"
    return f"{why}\n{exited.stack}" if exited.stack else why
