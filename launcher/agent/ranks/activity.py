"""Asks the kernel what a process without progress is doing. It is read only for ranks that are silent.

    /proc/PID/stat of it and its descendants ──▶ CPU time, runnable, waiting for a disk ──┐
    /proc/PID/io of the same processes       ──▶ bytes written                          ──┤
    /proc/PID/task/TID/status                ──▶ has woken up, a debugger is attached   ──┼─▶ Signs
    /proc/PID/task/TID/syscall               ──▶ timed sleep, endless wait              ──┘

Descendants count because a rank may be waiting for a compiler that it started. What cannot be read, for example on a
kernel that hides system calls, counts as no evidence, so that detection takes longer.
"""

import contextlib
import os
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from holdfast.proto.lease import Finding
from holdfast.proto.slow_storage import paused_s

from ...processes import ProcStat, children, read_stat

LOOK_NS: Final = 1_000_000_000
WORKING_LOOK_NS: Final = 4_000_000_000
"""The longest interval between the checks of a process that keeps working, as in an evaluation."""
BUSY: Final = 0.05
"""The fraction of a core that counts as busy. Threads that only contend for the GIL use 1 or 2 %."""
WRITTEN_BYTES: Final = 32 << 10
"""Writing this much between two checks is work, such as a download, which needs little CPU time. Less may be a log."""

_TICK_NS: Final = 1_000_000_000 // os.sysconf("SC_CLK_TCK")
_SLEEPS: Final = {"x86_64": {35, 230}, "aarch64": {101, 115}}.get(os.uname().machine, set())
"""nanosleep, clock_nanosleep."""
_CHILD_WAITS: Final = {"x86_64": {0, 7, 61, 247}, "aarch64": {63, 73, 260, 95}}.get(os.uname().machine, set())
"""read, poll, wait4 and waitid, in which a process waits for a child or for its output."""
_HALTS: Final = {"x86_64": {34, 130}, "aarch64": {133}}.get(os.uname().machine, set())
"""pause and rt_sigsuspend, which only a signal ends."""
_PPOLL: Final = {"x86_64": 271, "aarch64": 73}.get(os.uname().machine, -1)
"""With no descriptors and no timeout, ppoll implements pause on architectures that lack that call."""
_TIMEOUT_POINTERS: Final = {"x86_64": {202: 4, 23: 5, 270: 5, 271: 3}, "aarch64": {98: 4, 72: 5, 73: 3}}.get(
    os.uname().machine, {}
)
"""futex, select, pselect6 and ppoll -> the argument that points to the timeout."""
_TIMEOUTS_MS: Final = {"x86_64": {7: 3, 232: 4, 281: 4}, "aarch64": {22: 4}}.get(os.uname().machine, {})
"""poll, epoll_wait and epoll_pwait -> the argument that is the timeout, or negative for none."""


def system_call(pid: int, thread: int) -> tuple[int, ...]:
    """Number and arguments of the system call that a thread is blocked in. Empty if there is none or it is unknown."""
    try:
        first, *rest = Path(f"/proc/{pid}/task/{thread}/syscall").read_text().split()
        return (int(first), *(int(word, 16) for word in rest[:6])) if int(first) >= 0 else ()
    except OSError, ValueError:
        return ()


def halted(pid: int, thread: int) -> bool:
    """Whether a thread is blocked in a call that only a signal can end."""
    call = system_call(pid, thread)
    return bool(call) and (call[0] in _HALTS or (call[0] == _PPOLL and call[2] == call[3] == 0))


def has_timer(call: tuple[int, ...]) -> bool:
    """Whether a system call, as `system_call` returns it, ends by itself."""
    if call and call[0] in _TIMEOUT_POINTERS:
        return call[_TIMEOUT_POINTERS[call[0]]] != 0
    if call and call[0] in _TIMEOUTS_MS:
        return not call[_TIMEOUTS_MS[call[0]]] >> 31 & 1
    return _sleeps(call)


def _awaits_storage(pid: int, thread: int) -> bool:
    """NFS and disks wait in state D, and Lustre also in state I. FUSE sleeps like any thread, in its own function."""
    with contextlib.suppress(OSError):
        if Path(f"/proc/{pid}/task/{thread}/wchan").read_text() == "request_wait_answer":
            return True
    return _status(pid, thread).get("State") in ("D", "I")


def _sleeps(call: tuple[int, ...]) -> bool:
    return bool(call) and call[0] in _SLEEPS


@dataclass(slots=True)
class Signs:
    """Signs of life of one process during one silence. Times are on the watcher's clock."""

    pid: int
    since_ns: int
    debugged: bool = False
    halted: bool = False  # a thread is waiting forever, and the rest of the process is idle
    logged: bool = False  # the silence has been reported to the user
    _looked_ns: int = 0
    _active_ns: int = 0
    _worked_ns: int = 0
    _ticks: int = 0
    _written: int = 0
    _woke: str = ""
    _runnable: set[int] = field(default_factory=set)

    def __post_init__(self) -> None:
        self._looked_ns = self._active_ns = self._worked_ns = self.since_ns

    @property
    def rest_ns(self) -> int:
        """How long the process and its descendants had been idle at the last check."""
        return self._looked_ns - self._active_ns

    @property
    def unworked_ns(self) -> int:
        """How long they had at most slept or polled."""
        return self._looked_ns - self._worked_ns

    def summary(self, finding: Finding) -> str:
        """What the process is doing, as the predicate of a sentence."""
        if self.debugged or finding is Finding.DEBUGGED:
            return "is at a debugger's prompt"
        return "is idle" if self.rest_ns > LOOK_NS else "is busy"

    def look(self, clock_ns: int, thread: int, *, gil_is_held: bool) -> None:
        """Check again, unless the last check was too recent. `thread` is the id of the training thread."""
        passed_ns = clock_ns - self._looked_ns
        is_working = self._worked_ns == self._looked_ns and not gil_is_held
        if passed_ns < max(LOOK_NS, min(WORKING_LOOK_NS, (self._looked_ns - self.since_ns) // 4) * is_working):
            return
        family = _family(self.pid)
        ticks = sum(stat.ticks for stat in family.values())
        status = _status(self.pid, thread)
        woke = status.get("voluntary_ctxt_switches", "")
        call = system_call(self.pid, thread)
        # A process may be starved of CPU, or its disk may hang. One that only polls is seldom found like that twice.
        runnable = {pid for pid, stat in family.items() if stat.state in "RD"}
        works = abs(ticks - self._ticks) * _TICK_NS > BUSY * passed_ns or bool(runnable & self._runnable)
        written = sum(map(_written_bytes, family))
        works |= written - self._written > WRITTEN_BYTES
        self._written = written
        active = (
            works
            or self.pid in runnable
            or ((woke != self._woke or has_timer(call)) and not gil_is_held)  # otherwise it only asks for the GIL
            or _sleeps(call)
            or (call and call[0] in _CHILD_WAITS and any(_sleeps(system_call(pid, pid)) for pid in family))
            or paused_s() > 0  # The agent waits for storage, and the rank may be waiting for the same.
            or any(_awaits_storage(pid, other) for pid in family for other in _threads(pid))
        )
        self._runnable = runnable
        if works:
            self._worked_ns = clock_ns
        self.debugged = status.get("TracerPid", "0") != "0"
        self.halted = not active and gil_is_held and any(halted(self.pid, other) for other in _threads(self.pid))
        self._looked_ns, self._ticks, self._woke = clock_ns, ticks, woke
        if active:
            self._active_ns = clock_ns


def processor_ns(pid: int) -> int:
    """CPU time that the process and its descendants have used."""
    return sum(stat.ticks for stat in _family(pid).values()) * _TICK_NS


def _family(pid: int) -> dict[int, ProcStat]:
    """The process and its descendants, including those in the background that the agent has inherited."""
    found = {}
    waiting = [pid, *(child for child in children() if child != pid and _is_in_session(child, pid))]
    while waiting:
        member = waiting.pop()
        stat = read_stat(member)
        if stat is not None:
            found[member] = stat
            waiting += children(member)
    return found


def _is_in_session(pid: int, leader: int) -> bool:
    try:
        return os.getsid(pid) == leader
    except OSError:
        return False


def _written_bytes(pid: int) -> int:
    try:
        found = re.search(r"wchar: (\d+)", Path(f"/proc/{pid}/io").read_text())
    except OSError:
        return 0
    return int(found[1]) if found else 0


def _threads(pid: int) -> list[int]:
    try:
        return [int(name) for name in os.listdir(f"/proc/{pid}/task")]
    except OSError:
        return []


def _status(pid: int, thread: int) -> dict[str, str]:
    try:
        text = Path(f"/proc/{pid}/task/{thread}/status").read_text()
    except OSError:
        return {}
    return dict(re.findall(r"^(\w+):\s*(\S*)", text, re.MULTILINE))
