"""Process handling on Linux: /proc, sessions, orphans, and ranks that another process forked.

    subreaper    A process whose parent has died becomes a child of this one, which can then wait for it. That applies
                 to standbys, which the fork server forks twice on purpose, and to the leftovers of dead ranks.
    ProcStat     One pread of /proc/PID/stat shows a death 1-2 ms after the kill. pidfd and EOF show it only after the
                 memory is torn down (measured: 82 ms per GiB).
    RankHandler  The per-rank object of torch's SubprocessContext, wrapping a Popen or an adopted process.

Invariants: each process's exit status is collected in one place only, the `poll` of its handle. Orphans are reaped only
from other sessions, so a library's own Popen never loses its exit status.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from holdfast.proto.linux import ProcessHandle
from holdfast.proto.slow_storage import StorageQueue

from .appended_file import log_descriptor

_PR_SET_CHILD_SUBREAPER: Final = 36
_PF_EXITING: Final = 0x4
_LOST_STATUS: Final = 255  # the exit code that is reported if other code has collected the real one


def become_subreaper() -> None:
    """Make orphaned descendants children of this process from now on."""
    if ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_CHILD_SUBREAPER)")


def has_descriptors(count: int = 16) -> bool:
    """Whether this process can open `count` more file descriptors. The default suffices to start and watch a process.

    Training needs no new descriptors, so an agent that has none left postpones other work and the job continues.
    """
    with contextlib.ExitStack() as stack:
        try:
            for _ in range(count):
                stack.callback(os.close, os.eventfd(0))
        except OSError:
            return False
    return True


@dataclass(frozen=True, slots=True)
class ProcStat:
    """Parts of /proc/PID/stat. `status` is the wait status of a process that is exiting or a zombie.

    `ticks`: processor time of all its threads and of the children that it has waited for, in clock ticks.
    """

    state: str
    parent: int
    group: int
    session: int
    exiting: bool
    ticks: int
    status: int
    started: int


def parse_stat(data: bytes) -> ProcStat:
    """Parse the content of /proc/PID/stat; the command name may hold spaces and parentheses."""
    fields = data[data.rindex(b")") + 2 :].split()
    return ProcStat(
        state=fields[0].decode(),
        parent=int(fields[1]),
        group=int(fields[2]),
        session=int(fields[3]),
        exiting=bool(int(fields[6]) & _PF_EXITING),
        ticks=sum(int(field) for field in fields[11:15]),
        status=int(fields[49]),
        started=int(fields[19]),
    )


def is_running(stat: bytes) -> bool:
    """Whether /proc/PID/stat shows a process that is neither stopped nor exiting. Cheaper than parse_stat()."""
    fields = stat.rpartition(b")")[2].split(maxsplit=7)
    return bool(fields) and fields[0] != b"T" and not int(fields[6]) & _PF_EXITING


def is_stopped(pid: int) -> bool:
    """Whether a signal has stopped the process. One that a debugger holds does not count."""
    with contextlib.suppress(OSError):  # Asking about a child costs a tenth of reading /proc.
        if os.waitid(os.P_PID, pid, os.WSTOPPED | os.WNOHANG | os.WNOWAIT) is None:
            return False
    stat = read_stat(pid)
    return stat is not None and stat.state == "T"


def read_stat(pid: int) -> ProcStat | None:
    """State of a process, or None if there is none."""
    try:
        return parse_stat(Path(f"/proc/{pid}/stat").read_bytes())
    except OSError, ValueError:
        return None


def start_ticks(pid: int) -> int:
    """The start time of a process in ticks, which distinguishes it from later ones with its pid; 0 if it is gone."""
    stat = read_stat(pid)
    return stat.started if stat is not None else 0


def children(of: int | str = "self") -> list[int]:
    """The children of this or another process, including adopted ones and zombies."""
    found: set[int] = set()
    with contextlib.suppress(OSError):  # the process may exit meanwhile
        for path in Path(f"/proc/{of}/task").iterdir():
            with contextlib.suppress(OSError):
                found.update(int(pid) for pid in (path / "children").read_text().split())
    return sorted(found)


def reap_orphans(known: Iterable[int]) -> int:
    """Reap the leftovers of dead ranks, for which no other code waits. Returns how many were reaped.

    Only children in other sessions are reaped. This session contains what a library started with Popen, and any process
    between fork and setsid.
    """
    with contextlib.suppress(ChildProcessError):  # listing the children takes a read for each thread
        if os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            return 0
    spared, own, reaped = set(known), os.getsid(0), 0
    for pid in children():
        if pid in spared:
            continue
        stat = read_stat(pid)
        if stat is not None and stat.state == "Z" and stat.session != own:
            with contextlib.suppress(ChildProcessError):
                reaped += os.waitpid(pid, os.WNOHANG)[0] != 0
    return reaped


def kill_group(pid: int) -> None:
    """SIGKILL the process group that `pid` leads.

    The leader must not have been reaped yet, because its number could then belong to another group.
    """
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)


def kill_leaders() -> None:
    """SIGKILL and reap every child that leads a session. These are the ranks of an aborted start."""
    for pid in children():
        stat = read_stat(pid)
        if stat is not None and stat.session == pid:
            kill_group(pid)
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)


def kill_sessions(sessions: Iterable[int]) -> list[int]:
    """SIGKILL every child in one of `sessions`, and return their pids."""
    wanted, killed = set(sessions), []
    for pid in children():
        stat = read_stat(pid)
        if stat is not None and stat.session in wanted and stat.state != "Z":
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            killed.append(pid)
    return killed


class AdoptedProcess:
    """The part of Popen's interface that torch uses, for a process that was re-parented to this one."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self.args = f"standby {pid}"
        self.returncode: int | None = None
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        """Exit code if it has ended (negative: signal), else None."""
        with self._lock:
            if self.returncode is None:
                try:
                    pid, status = os.waitpid(self.pid, os.WNOHANG)
                except ChildProcessError:
                    self.returncode = _LOST_STATUS
                else:
                    if pid:
                        self.returncode = os.waitstatus_to_exitcode(status)
            return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for the process to exit. Raises subprocess.TimeoutExpired, like Popen."""
        code = self.poll()
        if code is not None:
            return code
        with ProcessHandle(self.pid) as process:
            process.exited(timeout)
        code = self.poll()
        if code is None:
            raise subprocess.TimeoutExpired(self.args, timeout or 0.0)
        return code


class RankHandler:
    """The entry in torch's `SubprocessContext.subprocess_handlers` for a replaced rank."""

    def __init__(self, local_rank: int, proc: subprocess.Popen[bytes] | AdoptedProcess) -> None:
        self.local_rank_id = local_rank
        self.proc = proc

    def close(self, death_sig: signal.Signals | None = None) -> None:
        """Signal the rank's process group."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.proc.pid, death_sig or signal.SIGTERM)


@contextlib.contextmanager
def append_logs(stdout: str, stderr: str) -> Iterator[tuple[int | None, ...]]:
    """Open a rank's log files for appending. Yields a descriptor for each, or None for "", which means inherit."""
    with contextlib.ExitStack() as stack:
        # torch's own handler truncates the files, which would lose the earlier incarnation's output and break tailing.
        yield tuple(stack.enter_context(log_descriptor(path)) if path else None for path in (stdout, stderr))


_interpreter_checks: Final = StorageQueue(flushes_at_exit=False)


def can_start_python() -> bool:
    """Whether a start would neither fail for lack of descriptors, nor block because Python's storage has paused."""
    return has_descriptors() and _interpreter_checks.poll(_open_interpreter)


def _open_interpreter() -> None:
    with contextlib.suppress(OSError):  # The start reports it.
        os.close(os.open(sys.executable, os.O_RDONLY))


def spawn_rank(
    local_rank: int, command: Sequence[str], environment: Mapping[str, str], *, stdout: str, stderr: str
) -> RankHandler:
    """Start a fresh process for a rank in its own session, appending to its logs."""
    with append_logs(stdout, stderr) as (out, err):
        proc = subprocess.Popen(list(command), env=dict(environment), stdout=out, stderr=err, start_new_session=True)
    return RankHandler(local_rank, proc)


def as_typed(path: Path | str) -> str:
    """The path relative to the working directory, or unchanged if that directory has been removed."""
    try:
        return os.path.relpath(path)
    except OSError:
        return str(path)
