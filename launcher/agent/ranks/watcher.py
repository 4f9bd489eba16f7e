"""The watcher: what is known of each local rank, and the samples that the detector judges.

    pidfd, /proc/PID/stat, lease page ──▶ Slot.sample() ──▶ detector.judge() ──▶ (slot, verdict)
    signs of life, once it is silent  ──┘

A Slot is a rank's place on this host; processes come and go in it, each with a lease page of its own, so a
killed one that still runs for an instant writes into a page that nobody reads any more. Ages are counted on
the watcher's own clock, which stands still while the watcher is not running. Not here: what follows.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from enum import Enum
from pathlib import Path
from typing import Final

from holdfast.ckpt.ipc.sockets import readable
from holdfast.proto.faults import FaultKind
from holdfast.proto.lease import HELD, LET_GO, PAGE_BYTES, LeasePage, Phase, Word
from holdfast.proto.messages import RankExited

from ...options import Limits
from ...processes import AdoptedProcess, is_running, kill_group, parse_stat
from .activity import LOOK_NS, Signs, halted
from .failure_detector import LOST, Death, Health, Sample, Standing, Verdict, judge, settled

TICK_S: Final = 0.01
JUDGE_NS: Final = 100_000_000
"""Between whole samples of a process that runs; the ticks between only ask the kernel whether it still does."""

LONGEST_GAP_NS: Final = 100_000_000
"""Time that one tick counts at most: longer gaps mean that we were not running ourselves."""

HELD_NS: Final = 300_000_000
"""A monitor thread, which beats every 100 ms, that is silent for so long may lack the GIL."""

STACK_S: Final = 0.1
"""Longest wait for the stack of a process that is about to be killed."""

OWN_CODE: Final = str(Path(__file__).parents[2]) + os.sep
"""What the paths of our modules begin with."""

SLOW_NS: Final = 60_000_000_000
"""A silence of which the operator hears."""

SETTLE_POLL_S: Final = 0.002
_PHASES: Final = {int(phase): phase for phase in Phase}


class SlotState(Enum):
    """What a slot holds."""

    RUNNING = "running"
    REPLACING = "replacing"  # its process is lost, the next one is not there yet
    LOST = "lost"  # the coordinator says when it starts anew, together with all others
    FINISHED = "finished"  # exit code 0
    RETIRED = "retired"  # the job goes on without it, until it is ordered here again
    REFUSED = "refused"  # lost, and not to be replaced: the job fails


@dataclass(slots=True)
class Page:
    """One incarnation's lease page: shared memory without a name."""

    fd: int
    memory: mmap.mmap
    lease: LeasePage

    @staticmethod
    def create(now_ns: int, fired_mask: int) -> Page:
        """A page for a new process; scripted faults that fired stay fired."""
        fd = os.memfd_create("holdfast-lease", os.MFD_CLOEXEC)
        os.ftruncate(fd, PAGE_BYTES)
        os.lseek(fd, PAGE_BYTES, os.SEEK_SET)  # the process writes its stack there, through the same open file
        memory = mmap.mmap(fd, PAGE_BYTES)
        lease = LeasePage(memoryview(memory))
        lease.set(Word.BEAT_NS, now_ns)
        lease.set(Word.PROGRESS_NS, now_ns)
        lease.set(Word.FIRED_MASK, fired_mask)
        return Page(fd, memory, lease)

    def written(self) -> str:
        """What the process has written behind the page."""
        return os.pread(self.fd, 1 << 16, PAGE_BYTES).decode(errors="replace")

    def close(self) -> None:
        """Drop our half; the process keeps its own."""
        self.lease.release()
        with contextlib.suppress(BufferError):
            self.memory.close()
        os.close(self.fd)


@dataclass(slots=True)
class Marks:
    """When, on the watcher's clock, each sign of life was last seen to change."""

    progress: tuple[int, int] = (0, 0)
    beat: int = 0
    progress_at_ns: int = 0
    beat_at_ns: int = 0
    stopped_at_ns: int = -1
    opened_at_ns: int = 0
    committed_at_ns: int = -1  # its first step
    signs: Signs | None = None  # while it is silent


@dataclass(slots=True, eq=False)
class Slot:
    """A rank's place on this host, and the process that holds it now."""

    local_rank: int
    rank: int
    page: Page
    proc: subprocess.Popen[bytes] | AdoptedProcess
    incarnation: int
    state: SlotState = SlotState.RUNNING
    broken: bool = False  # it was retired since no process can go on here
    adopted: bool = False  # a rank of a host that was lost: torch's agent here knows nothing of it
    hello: bool = False
    done: bool = False
    trainer: int = 1  # number of the script's one that it is at
    fired_at_start: int = 0
    ordered: bool = False  # a fault was injected into this process on somebody's order
    deaths: list[Death] = field(default_factory=list)
    pidfd: int = -1
    stat_fd: int = -1
    marks: Marks = field(default_factory=Marks)

    @staticmethod
    def vacant(local_rank: int, rank: int, incarnation: int, now_ns: int, fired_mask: int = 0) -> Slot:
        """A place for a rank that moves here: its last process, number `incarnation`, died elsewhere."""
        gone = AdoptedProcess(0)
        gone.returncode = -signal.SIGKILL
        page = Page.create(now_ns, fired_mask)
        return Slot(local_rank, rank, page, gone, incarnation, SlotState.REPLACING, adopted=True)

    def inject(self, fault: FaultKind) -> None:
        """Hurt the process on purpose. Kill and stop come from outside, so the detection is the real one."""
        self.ordered = True
        if fault in (FaultKind.KILL, FaultKind.STOP):
            number = signal.SIGKILL if fault is FaultKind.KILL else signal.SIGSTOP
            signal.pidfd_send_signal(self.pidfd, number)
        else:
            self.page.lease.set(Word.FAULT_ORDER, fault + 1)

    def open(self, clock_ns: int) -> None:
        """Begin to watch `proc`. Raises ProcessLookupError if it is gone and waited for."""
        self.pidfd = os.pidfd_open(self.proc.pid)
        self.stat_fd = os.open(f"/proc/{self.proc.pid}/stat", os.O_RDONLY | os.O_CLOEXEC)
        self.marks = Marks(progress_at_ns=clock_ns, beat_at_ns=clock_ns, opened_at_ns=clock_ns)
        self.fired_at_start = self.page.lease.get(Word.FIRED_MASK)
        self.hello = self.done = self.ordered = False
        self.trainer = 1

    def give_to(self, proc: subprocess.Popen[bytes] | AdoptedProcess, clock_ns: int) -> None:
        """The next incarnation holds the place, with a page of its own."""
        self.close()
        fired = self.page.lease.get(Word.FIRED_MASK)
        self.page.close()
        self.incarnation += 1
        self.page, self.proc = Page.create(time.monotonic_ns(), fired), proc
        self.open(clock_ns)
        self.state = SlotState.RUNNING

    def close(self) -> None:
        """Watch it no more."""
        for descriptor in (self.pidfd, self.stat_fd):
            if descriptor >= 0:
                os.close(descriptor)
        self.pidfd = self.stat_fd = -1

    def kill(self) -> None:
        """SIGKILL the process and its group. The pidfd makes sure that it is this process."""
        with contextlib.suppress(ProcessLookupError):
            signal.pidfd_send_signal(self.pidfd, signal.SIGKILL)
        if self.proc.returncode is None:
            kill_group(self.proc.pid)

    def resume(self) -> None:
        """SIGCONT, if it runs."""
        if self.pidfd >= 0:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(self.pidfd, signal.SIGCONT)

    @property
    def phase(self) -> Phase:
        """What the rank last said it does; a value that no phase has counts as user code."""
        return _PHASES.get(self.page.lease.get(Word.PHASE), Phase.USER)

    @property
    def live_step(self) -> int:
        """Step of its live state, -1 for none."""
        return self.page.lease.get(Word.STEP) - 1

    @property
    def injected(self) -> bool:
        """Whether somebody hurt this process on purpose."""
        return self.ordered or self.page.lease.get(Word.FIRED_MASK) != self.fired_at_start

    def sample(self, clock_ns: int) -> Sample:
        """Look once; `clock_ns` is the watcher's clock."""
        marks, lease = self.marks, self.page.lease
        # After its goodbye a rank may take as long as it likes for what its user has left to do.
        phase = Phase.DONE if self.done else self.phase  # before the progress: see LeasePage.renew()
        progress = (lease.get(Word.PROGRESS_NS), lease.get(Word.ACTION))
        if progress != marks.progress:
            marks.progress, marks.progress_at_ns = progress, clock_ns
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
            cost_ns=max(0, marks.committed_at_ns - marks.opened_at_ns),
        )
        return sample if status is not None else self._with_signs(sample, clock_ns)

    def _with_signs(self, sample: Sample, clock_ns: int) -> Sample:
        """Ask the kernel too, once there is a silence to explain: a healthy rank costs nothing."""
        marks, pid = self.marks, self.proc.pid
        held = self.hello and sample.beat_idle_ns > HELD_NS
        thread = self.page.lease.get(Word.THREAD) or pid
        if sample.silence_ns < LOOK_NS:
            marks.signs = None
            return replace(sample, halted=True) if held and halted(pid, thread) else sample
        signs = marks.signs = marks.signs or Signs(pid, clock_ns - sample.silence_ns)
        signs.look(clock_ns, thread, gil_is_held=held)
        return replace(
            sample,
            rest_ns=signs.rest_ns,
            debugged=signs.debugged,
            halted=held and (signs.halted or halted(pid, thread)),
        )

    def stack(self) -> str:
        """Where the process is, in its own words; empty if it cannot tell. Only for one that is to be killed."""
        number = self.page.lease.get(Word.STACK_SIGNAL)
        if not number:
            return ""
        with contextlib.suppress(OSError):
            signal.pidfd_send_signal(self.pidfd, number)
        deadline, text = time.monotonic() + STACK_S, ""
        while time.monotonic() < deadline:
            readable(self.pidfd, 0.005)
            before, text = text, self.page.written()
            if text and text == before:
                break
        return users_part(text)

    def runs(self) -> bool:
        """Whether it is neither ending nor stopped, nor was at the last sample."""
        try:
            return self.marks.stopped_at_ns < 0 and is_running(os.pread(self.stat_fd, 1024, 0))
        except OSError:
            return False

    def is_stopped(self) -> bool:
        """Whether the kernel shows it as stopped (any thread)."""
        try:
            return parse_stat(os.pread(self.stat_fd, 1024, 0)).state == "T"
        except (OSError, ValueError):
            return False

    def _kernel_view(self) -> tuple[int | None, bool]:
        """(wait status if the process has ended or is sure to end with it, whether it is stopped)."""
        try:
            stat = parse_stat(os.pread(self.stat_fd, 1024, 0))
        except (OSError, ValueError):
            return self._collect(), False
        if stat.state == "Z":
            return self._collect(), False
        if stat.exiting and stat.status != 0:
            return stat.status, False  # the memory is still being torn down: no need to wait for that
        return None, stat.state == "T"

    def _collect(self) -> int | None:
        # A leader that ended before its threads is a zombie too, without having ended.
        if not readable(self.pidfd):
            return None
        # What it left behind in its group (data loaders) would keep ports, memory and devices. Before the
        # wait: until then nobody else can have the group's number.
        kill_group(self.proc.pid)
        code = self.proc.poll()
        if code is None:
            return None
        return -code if code < 0 else code << 8


def users_part(stack: str) -> str:
    """The frames of a stack, innermost first, up to where our runtime called the user's code."""
    frames = [line for line in stack.splitlines() if line.startswith("  File ")]
    ours = [OWN_CODE in frame for frame in frames]
    start = ours.index(False) if False in ours else len(frames)
    end = ours.index(True, start) if True in ours[start:] else len(frames)
    return "\n".join(frames[:end])


class Watcher:
    """All slots of the host, and the clock on which their ages are counted."""

    def __init__(self, limits: Limits) -> None:
        self.slots: dict[int, Slot] = {}
        self.limits = limits
        self.clock_ns = 0
        self._last_ns = self._due_ns = 0

    def advance(self, now_ns: int) -> None:
        """Let the watcher's clock go on, but by no more than it can have watched."""
        if self._last_ns:
            self.clock_ns += min(now_ns - self._last_ns, LONGEST_GAP_NS)
        self._last_ns = now_ns

    def running(self) -> list[Slot]:
        """The slots that hold a process."""
        return [slot for slot in self.slots.values() if slot.state is SlotState.RUNNING]

    def verdicts(self) -> Iterator[tuple[Slot, Verdict]]:
        """Judge every running slot; yields what is not alive."""
        if due := self.clock_ns >= self._due_ns:
            self._due_ns = self.clock_ns + JUDGE_NS
        for slot in self.running():
            if due or not slot.runs():
                verdict = judge(slot.sample(self.clock_ns), self.limits)
                if verdict.health is not Health.ALIVE:
                    yield slot, verdict

    def slow(self) -> Iterator[str]:
        """A line for each silence that has become long enough to be worth one; nothing follows from it yet."""
        for slot in self.slots.values():
            signs, lease = slot.marks.signs, slot.page.lease
            if signs is None or signs.told or slot.done or slot.state is not SlotState.RUNNING:
                continue
            silent_ns, before_ns = self.clock_ns - signs.since_ns, lease.get(Word.LONGEST_NS)
            if silent_ns > max(SLOW_NS, 2 * before_ns):
                signs.told = True
                yield (
                    f"rank {slot.rank} (pid {slot.proc.pid}) is in {slot.phase.name.lower()} since "
                    f"{silent_ns // 10**9} s and {signs.summary(lease.finding)}; no phase before took more than "
                    f"{before_ns / 1e9:.1f} s"
                )

    def all_waiting_ns(self) -> int:
        """For how long all running ranks of this host have been blocked on peers; 0 if one is not."""
        running = self.running()
        if not running or not all(slot.hello and slot.phase is Phase.WAITING and not slot.done for slot in running):
            return 0
        return self.clock_ns - max(slot.marks.progress_at_ns for slot in running)

    def settle(self, patience_s: float, number: signal.Signals, *, others: bool = False) -> None:
        """The job is stopped: have the ranks keep what they told, and end those that a signal would simply end.

        The others get it from torch: scripts that listen to it, and Ctrl-C, which Python raises.
        `others`: the job has ranks on other hosts. For the main thread, once the supervisor is frozen.
        """
        over = (SlotState.FINISHED, SlotState.RETIRED)
        slots = [slot for slot in self.slots.values() if slot.state not in over]
        for slot in slots:
            slot.page.lease.set(Word.HOLD, HELD)

        def standing(slot: Slot) -> Standing:
            lives = slot.state is SlotState.RUNNING and slot.proc.poll() is None
            return Standing.of(slot.page.lease) if lives else LOST

        pause, deadline = threading.Event(), time.monotonic() + patience_s
        while not settled([standing(slot) for slot in slots], others=others) and time.monotonic() < deadline:
            pause.wait(SETTLE_POLL_S)
        for slot in slots if number is not signal.SIGINT else ():
            if slot.page.lease.get(Word.OWN_END):
                # Its handler may only make a note, for the script's loop to find.
                slot.page.lease.set(Word.HOLD, LET_GO)
            elif slot.hello:
                slot.kill()

    def close(self) -> None:
        """Close every slot."""
        for slot in self.slots.values():
            slot.close()
            slot.page.close()
        self.slots.clear()


def exit_of(slot: Slot, verdict: Verdict, detected_ns: int) -> RankExited:
    """What the coordinator is told of a slot's loss; of a process that is yet to be killed also where it is."""
    return RankExited(
        rank=slot.rank,
        incarnation=slot.incarnation,
        reason=verdict.reason,
        detected_ns=detected_ns,
        last_progress_ns=slot.page.lease.get(Word.PROGRESS_NS),
        finished=verdict.health is Health.FINISHED,
        phase=slot.phase.name.lower(),
        proof=verdict.proof,
        stack=slot.stack() if verdict.health is Health.HUNG and verdict.proof else "",
    )


def describe_end(verdict: Verdict, exited: RankExited) -> str:
    """What the operator reads of a process that is ended: why, what would have waited longer, and where it was."""
    why = f"rank {exited.rank} is ended, {verdict.reason}: {verdict.proof} ({verdict.option} waits longer)"
    return f"{why}\n{exited.stack}" if exited.stack else why
